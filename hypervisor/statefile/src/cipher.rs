//! Encryption of state files. Guest memory contains keys and passwords, which read access to the storage must not
//! reveal.
//!
//! ```text
//! cluster's key --+
//! random salt ----+--> BLAKE3 --> key of one file --> AES-256-GCM, a piece at a time
//! VM, epoch, -----+                                   (chunk, page, section); the nonce is the
//! generation                                          piece's offset in the file
//! ```
//!
//! The generation distinguishes saves within one epoch. Each file has its own key, even when a save is retried, and
//! each offset of a file is written once, so no nonce is reused. Data from another save or another offset fails
//! authentication. The 128-bit authentication tag replaces the checksum. The file's tables have only 64 bits for each
//! checksum, so the second half of each tag is stored separately.

use std::fmt;
use std::io;

use bellwether_types::VmId;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, Tag, UnboundKey};
use ring::rand::{SecureRandom, SystemRandom};

use crate::error::FormatError;
use crate::header::Identity;
use crate::keys::{self, ClusterKey, Derivation, Salted};

/// The cluster's key, from which each state file's key is derived. It is never written to the shared storage.
#[derive(Clone, PartialEq, Eq)]
pub struct StateKey(Holder);

#[derive(Clone, PartialEq, Eq)]
enum Holder {
    ThisProcess(ClusterKey),
    Jailer,
}

/// The encryption parameters in a file's header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Encryption {
    /// Identifies the cluster's key without revealing it.
    pub key_id: [u8; 8],
    pub salt: [u8; 16],
}

/// An AES-GCM authentication tag, split into two 64-bit halves.
pub(crate) type TagHalves = [u64; 2];

/// The key of one file, which may be given to another cluster.
pub struct FileKey(pub [u8; 32]);

/// Encrypts and decrypts one file.
#[derive(Debug)]
pub(crate) struct Cipher(LessSafeKey);

impl StateKey {
    pub fn new(key: [u8; 32]) -> Self {
        Self(Holder::ThisProcess(ClusterKey(key)))
    }

    /// Refers to the key that this process's jailer holds. The key itself stays in the jailer.
    pub fn brokered() -> Self {
        Self(Holder::Jailer)
    }

    /// Like [`Self::brokered`], but returns `None` if this process has no jailer, or if the jailer has no key.
    pub fn brokered_if_any() -> io::Result<Option<Self>> {
        if bellwether_broker::is_jailed() {
            Ok(keys::id_of_jailer()?.map(|_| Self::brokered()))
        } else {
            Ok(None)
        }
    }

    pub(crate) fn id(&self) -> io::Result<[u8; 8]> {
        match &self.0 {
            Holder::ThisProcess(key) => Ok(key.id()),
            Holder::Jailer => keys::id_of_jailer()?.ok_or_else(keys::no_key),
        }
    }

    pub(crate) fn derive(&self, vm: VmId, derivation: Derivation) -> io::Result<Salted> {
        match &self.0 {
            Holder::ThisProcess(key) => key.derive(vm, derivation),
            Holder::Jailer => keys::derive_in_jailer(vm, derivation),
        }
    }
}

impl fmt::Debug for StateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Holder::ThisProcess(key) => {
                write!(f, "StateKey({:016x})", u64::from_be_bytes(key.id()))
            }
            Holder::Jailer => f.write_str("StateKey(brokered)"),
        }
    }
}

pub(crate) fn random() -> io::Result<[u8; 16]> {
    let mut salt = [0; 16];
    let none = |_| io::Error::other("cannot read the host's random number generator");
    SystemRandom::new().fill(&mut salt).map_err(none)?;
    Ok(salt)
}

impl Encryption {
    /// Creates the parameters for a new file, with a random salt.
    pub(crate) fn fresh(key: &StateKey) -> io::Result<Self> {
        Ok(Self { key_id: key.id()?, salt: random()? })
    }

    pub(crate) fn cipher(
        &self,
        key: Option<&StateKey>,
        identity: &Identity,
    ) -> Result<Cipher, FormatError> {
        self.file_key(key, identity)?.cipher()
    }

    /// Derives the file's key from the cluster's key.
    pub(crate) fn file_key(
        &self,
        key: Option<&StateKey>,
        identity: &Identity,
    ) -> Result<FileKey, FormatError> {
        let key = key.ok_or(FormatError::NoKey)?;
        let unavailable = |error: io::Error| FormatError::KeyUnavailable(error.to_string());
        let id = key.id().map_err(unavailable)?;
        if id != self.key_id {
            let text = |id| format!("{:016x}", u64::from_be_bytes(id));
            return Err(FormatError::OtherKey { found: text(self.key_id), ours: text(id) });
        }
        let Identity { vm_id, epoch, generation } = *identity;
        let file = Derivation::File { salt: self.salt, epoch: epoch.0, generation };
        Ok(FileKey(key.derive(vm_id, file).map_err(unavailable)?.1))
    }
}

impl FileKey {
    pub(crate) fn cipher(&self) -> Result<Cipher, FormatError> {
        match UnboundKey::new(&AES_256_GCM, &self.0) {
            Ok(key) => Ok(Cipher(LessSafeKey::new(key))),
            Err(_) => Err(FormatError::NoKey),
        }
    }
}

impl Cipher {
    /// Encrypts `bytes` in place, for writing at the file offset `place`. The offset is the nonce, so each offset may
    /// be used only once.
    pub(crate) fn seal(&self, place: u64, bytes: &mut [u8]) -> TagHalves {
        let Ok(tag) = self.0.seal_in_place_separate_tag(nonce(place), Aad::empty(), bytes) else {
            unreachable!("no piece of a file is as long as 64 GiB");
        };
        let half = |from: usize| tag.as_ref()[from..from + 8].iter().rev();
        [0, 8].map(|from| half(from).fold(0, |all, byte| all << 8 | u64::from(*byte)))
    }

    /// Decrypts `bytes` in place. Returns false if authentication fails, and the bytes must then not be used.
    pub(crate) fn open(&self, place: u64, tag: TagHalves, bytes: &mut [u8]) -> bool {
        let halves = tag.map(u64::to_le_bytes);
        let tag: [u8; 16] = std::array::from_fn(|at| halves[at / 8][at % 8]);
        let (nonce, tag) = (nonce(place), Tag::from(tag));
        self.0.open_in_place_separate_tag(nonce, Aad::empty(), tag, bytes, 0..).is_ok()
    }
}

fn nonce(place: u64) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    bytes[..8].copy_from_slice(&place.to_le_bytes());
    Nonce::assume_unique_for_key(bytes)
}

#[cfg(test)]
mod tests {
    use bellwether_types::Epoch;

    use super::*;

    fn identity(generation: u64) -> Identity {
        Identity { vm_id: VmId::from_uuid(uuid::Uuid::from_u128(7)), epoch: Epoch(3), generation }
    }

    #[test]
    fn decryption_needs_the_same_key_file_and_offset() {
        let key = StateKey::new([1; 32]);
        let encryption = Encryption::fresh(&key).unwrap();
        let cipher = encryption.cipher(Some(&key), &identity(4)).unwrap();
        let mut sealed = *b"a password";
        let tag = cipher.seal(4096, &mut sealed);
        assert_ne!(&sealed, b"a password");
        let opens = |cipher: &Cipher, place, tag| {
            let mut bytes = sealed;
            cipher.open(place, tag, &mut bytes) && &bytes == b"a password"
        };
        assert!(opens(&cipher, 4096, tag));
        assert!(!opens(&cipher, 8192, tag));
        assert!(!opens(&cipher, 4096, [tag[0], tag[1] ^ 1]));
        assert!(!opens(&encryption.cipher(Some(&key), &identity(5)).unwrap(), 4096, tag));
        let again = Encryption::fresh(&key).unwrap();
        assert!(!opens(&again.cipher(Some(&key), &identity(4)).unwrap(), 4096, tag));
    }

    #[test]
    fn wrong_or_missing_key_is_reported() {
        let (ours, theirs) = (StateKey::new([1; 32]), StateKey::new([2; 32]));
        let encryption = Encryption::fresh(&theirs).unwrap();
        let other = encryption.cipher(Some(&ours), &identity(1)).unwrap_err();
        assert!(matches!(other, FormatError::OtherKey { .. }), "{other}");
        assert_eq!(encryption.cipher(None, &identity(1)).unwrap_err(), FormatError::NoKey);
        assert!(!format!("{ours:?}").contains("1, 1"));
    }
}
