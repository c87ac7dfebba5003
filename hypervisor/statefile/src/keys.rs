//! Derives the keys of files from a cluster's key, in this process or in its jailer.
//!
//! A jailed process never gets the cluster's key. It gets only the keys of single files, and only for the VMs that its
//! jailer's grants list.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::OnceLock;

use bellwether_broker::{Grants, Serve, Service, call, refused};
use bellwether_types::VmId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::cipher::random;

/// A key, with the salt that it was derived or masked with.
pub type Salted = ([u8; 16], [u8; 32]);

/// An operation on the cluster's key.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Derivation {
    /// Derives the key of a file that this cluster writes.
    File { salt: [u8; 16], epoch: u64, generation: u64 },
    /// Encrypts (masks) the key of another cluster's file with this cluster's key and a new salt.
    Mask([u8; 32]),
    /// Reverses `Mask`.
    Unmask(Salted),
}

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct ClusterKey(pub [u8; 32]);

impl ClusterKey {
    pub fn id(&self) -> [u8; 8] {
        let name =
            blake3::derive_key("Bellwether 2026-12-17 name of a key of state files", &self.0);
        std::array::from_fn(|at| name[at])
    }

    pub fn derive(&self, vm: VmId, derivation: Derivation) -> io::Result<Salted> {
        Ok(match derivation {
            Derivation::File { salt, epoch, generation } => {
                let mut hasher =
                    blake3::Hasher::new_derive_key("Bellwether 2026-12-17 key of a state file");
                hasher.update(&self.0).update(&salt).update(vm.uuid().as_bytes());
                hasher.update(&epoch.to_le_bytes()).update(&generation.to_le_bytes());
                (salt, hasher.finalize().into())
            }
            Derivation::Mask(key) => self.mask(self.salt_of(vm, &random()?), &key),
            Derivation::Unmask((salt, masked)) => self.mask(salt, &masked),
        })
    }

    /// XORs `key` with a pad derived from `salt`. A salt must be used for only one key.
    fn mask(&self, salt: [u8; 16], key: &[u8; 32]) -> Salted {
        let mut hasher = blake3::Hasher::new_derive_key("Bellwether 2026-12-26 adopted state file");
        let pad = hasher.update(&self.0).update(&salt).finalize();
        (salt, std::array::from_fn(|at| key[at] ^ pad.as_bytes()[at]))
    }

    /// Binds a salt to one VM, by replacing the salt's second half with a keyed hash of its first half and the VM's ID.
    /// This is needed because `Self::mask` does not take the VM into account.
    fn salt_of(&self, vm: VmId, salt: &[u8; 16]) -> [u8; 16] {
        let mut hasher =
            blake3::Hasher::new_derive_key("Bellwether 2026-12-26 VM of an adopted file");
        let tag = hasher.update(&self.0).update(vm.uuid().as_bytes()).update(&salt[..8]).finalize();
        std::array::from_fn(|at| if at < 8 { salt[at] } else { tag.as_bytes()[at] })
    }
}

#[derive(Serialize, Deserialize)]
pub enum Request {
    Id,
    Derive(VmId, Derivation),
}

#[derive(Serialize, Deserialize)]
pub enum Reply {
    NoKey,
    Id([u8; 8]),
    Derived(Salted),
}

/// The ID of the jailer's key, if it has one.
pub(crate) fn id_of_jailer() -> io::Result<Option<[u8; 8]>> {
    static ID: OnceLock<[u8; 8]> = OnceLock::new();
    if let Some(id) = ID.get() {
        return Ok(Some(*id));
    }
    match call(Service::Keys, &Request::Id, &[])?.0 {
        Reply::Id(id) => Ok(Some(*ID.get_or_init(|| id))),
        Reply::NoKey | Reply::Derived(_) => Ok(None),
    }
}

/// Asks the jailer to derive a key, and caches the last result. The destination of a migration derives the file's key
/// for the prefetch, so the cache saves it a call to the jailer during the downtime.
pub(crate) fn derive_in_jailer(vm: VmId, derivation: Derivation) -> io::Result<Salted> {
    static LAST: Mutex<Option<(VmId, Derivation, Salted)>> = Mutex::new(None);
    let mut last = LAST.lock();
    if let Some((_, _, key)) = last.filter(|it| (it.0, it.1) == (vm, derivation)) {
        return Ok(key);
    }
    let (Reply::Derived(key), _) = call(Service::Keys, &Request::Derive(vm, derivation), &[])?
    else {
        return Err(no_key());
    };
    *last = Some((vm, derivation, key));
    Ok(key)
}

pub(crate) fn no_key() -> io::Error {
    io::Error::other("the jailer has no key for state files")
}

/// Runs in the jailer, and answers the requests that a [`crate::StateKey::brokered`] key sends from inside the jail.
pub struct KeyService(Option<ClusterKey>);

impl KeyService {
    /// `key` is the cluster's 32-byte key.
    pub fn new(key: Option<&[u8]>) -> io::Result<Self> {
        let Some(key) = key else { return Ok(Self(None)) };
        match key.try_into() {
            Ok(key) => Ok(Self(Some(ClusterKey(key)))),
            Err(_) => Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("the key for state files has {} bytes; give 32, or none", key.len()),
            )),
        }
    }
}

impl Serve for KeyService {
    type Request = Request;
    type Reply = Reply;

    fn serve(
        &self,
        grants: &Grants,
        request: Request,
        _: Vec<OwnedFd>,
    ) -> io::Result<(Reply, Vec<OwnedFd>)> {
        let reply = match (&self.0, request) {
            (None, _) => Reply::NoKey,
            (Some(key), Request::Id) => Reply::Id(key.id()),
            (Some(_), Request::Derive(vm, _)) if !grants.keys_of.contains(&vm) => {
                return Err(refused(format_args!("the keys of VM {vm}")));
            }
            (Some(key), Request::Derive(vm, Derivation::Unmask((salt, _))))
                if blake3::hash(&key.salt_of(vm, &salt)) != blake3::hash(&salt) =>
            {
                return Err(refused("the key of a file that was adopted for another VM"));
            }
            (Some(key), Request::Derive(vm, derivation)) => {
                Reply::Derived(key.derive(vm, derivation)?)
            }
        };
        Ok((reply, Vec::new()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_jailer_gives_keys_only_for_granted_vms() {
        let [ours, other] = [1, 2].map(|id| VmId::from_uuid(uuid::Uuid::from_u128(id)));
        let (key, service) = (ClusterKey([5; 32]), KeyService::new(Some(&[5; 32])).unwrap());
        let grants = Grants { keys_of: vec![ours], ..Grants::default() };
        let ask = |vm, derivation| match service.serve(
            &grants,
            Request::Derive(vm, derivation),
            vec![],
        ) {
            Ok((Reply::Derived(salted), _)) => Some(salted),
            _ => None,
        };
        let file = Derivation::File { salt: [1; 16], epoch: 3, generation: 4 };
        assert_eq!(ask(ours, file), key.derive(ours, file).ok());
        assert_eq!(ask(other, file), None);

        let masked = ask(ours, Derivation::Mask([9; 32])).unwrap();
        assert_ne!(masked.1, [9; 32]);
        assert_eq!(ask(ours, Derivation::Unmask(masked)).unwrap().1, [9; 32]);
        let of_other = key.derive(other, Derivation::Mask([9; 32])).unwrap();
        assert_eq!(ask(ours, Derivation::Unmask(of_other)), None);
        assert!(KeyService::new(Some(&[5; 31])).is_err());
    }
}
