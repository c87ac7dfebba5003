//! A disk's key, and its wrapped form. `docs/dev/formats.md` has the layout.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::{fmt, io};

use bellwether_types::encryption::KeyId;
use bellwether_types::hex;
use parking_lot::Mutex;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SecureRandom, SystemRandom};

use crate::header;
use crate::xts::Xts;

const TEXT_PREFIX: &str = "bwdk1-";
const MAGIC: &[u8; 8] = b"BWDSKEY1";

static KEYRING: Mutex<BTreeMap<KeyId, DiskKey>> = Mutex::new(BTreeMap::new());

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum KeyError {
    #[error(
        "its key file is missing; put back the `.key` file that belongs next to it, or restore a backup"
    )]
    Missing,
    #[error(
        "its key file is damaged or belongs to another disk; put back a copy of it, or restore a backup"
    )]
    Damaged,
    #[error(
        "its key file needs another recovery key; give the cluster that key with `bell cluster recovery-key \
         --replace --from-file FILE`, and then the present one again if that is newer"
    )]
    OtherRecoveryKey,
    #[error("this is not a disk key; give the file that `bell disk export-key` wrote")]
    NotAKey,
    #[error("it is encrypted, and this process does not have its key; use it through its cluster")]
    NotGiven,
    #[error(
        "its LUKS header is damaged or belongs to another disk; if it is the right file, run \
         `bellwether-controller disk repair` on it"
    )]
    Header,
}

impl From<KeyError> for io::Error {
    fn from(error: KeyError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// The secret from which a disk's header and AES keys are derived.
#[derive(Clone)]
pub struct DiskKey(Arc<Inner>);

struct Inner {
    id: KeyId,
    secret: [u8; 32],
    xts: Xts,
    header_hash: OnceLock<blake3::Hash>,
}

impl fmt::Debug for DiskKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DiskKey({})", self.id())
    }
}

impl DiskKey {
    pub(crate) fn new(id: KeyId, secret: [u8; 32]) -> Self {
        let xts = Xts::new(&header::master_key(&secret));
        Self(Arc::new(Inner { id, secret, xts, header_hash: OnceLock::new() }))
    }

    pub fn generate(id: KeyId) -> io::Result<Self> {
        Ok(Self::new(id, random()?))
    }

    pub fn id(&self) -> KeyId {
        self.0.id
    }

    /// The key as text, which is also the LUKS passphrase. It ends in a checksum.
    pub fn passphrase(&self) -> String {
        let text = format!("{TEXT_PREFIX}{}-{}", self.id(), hex::encode(&self.0.secret));
        format!("{text}-{}", hex::encode(&blake3::hash(text.as_bytes()).as_bytes()[..4]))
    }

    pub fn parse(passphrase: &str) -> Result<Self, KeyError> {
        let parse = || {
            let mut parts = passphrase.strip_prefix(TEXT_PREFIX)?.split('-');
            Some(Self::new(KeyId::parse(parts.next()?)?, hex::decode_array(parts.next()?)?))
        };
        parse().filter(|key| key.passphrase() == passphrase).ok_or(KeyError::NotAKey)
    }

    /// Lets this process open the files that need this key.
    pub fn add_to_keyring(&self) {
        KEYRING.lock().insert(self.id(), self.clone());
    }

    pub(crate) fn from_keyring(id: KeyId) -> Result<Self, KeyError> {
        let keyring = KEYRING.lock();
        keyring.get(&id).cloned().ok_or(KeyError::NotGiven)
    }

    /// The content of a key file that `recovery_key` opens.
    pub fn wrap(&self, recovery_key: &[u8]) -> io::Result<Vec<u8>> {
        let ((label, cipher), nonce) = (wrapping_key(recovery_key), random::<NONCE_LEN>()?);
        let (mut sealed, id) = (self.0.secret.to_vec(), Aad::from(self.id().to_string()));
        cipher
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), id, &mut sealed)
            .map_err(|_| io::Error::other("cannot wrap the key"))?;
        Ok([&MAGIC[..], &label, &nonce, &sealed].concat())
    }

    /// Opens the content of a key file, which must have been made for `id`.
    pub fn from_wrapped(id: KeyId, content: &[u8], recovery_key: &[u8]) -> Result<Self, KeyError> {
        let unreadable = if content.is_empty() { KeyError::Missing } else { KeyError::Damaged };
        let rest = content.strip_prefix(MAGIC).ok_or(unreadable)?;
        let (found, rest) = rest.split_first_chunk().ok_or(unreadable)?;
        let (nonce, sealed) = rest.split_first_chunk().ok_or(unreadable)?;
        let ((label, cipher), mut sealed) = (wrapping_key(recovery_key), sealed.to_vec());
        let nonce = Nonce::assume_unique_for_key(*nonce);
        match cipher.open_in_place(nonce, Aad::from(id.to_string()), &mut sealed) {
            Ok(secret) => Ok(Self::new(id, secret.try_into().map_err(|_| unreadable)?)),
            Err(_) if *found == label => Err(unreadable),
            Err(_) => Err(KeyError::OtherRecoveryKey),
        }
    }

    /// Whether a file has the header of another key.
    pub fn is_foreign_to(&self, file: &std::fs::File) -> bool {
        header::have_other_keys(&self.header(), &header::first_sector(file))
    }

    pub(crate) fn xts(&self) -> &Xts {
        &self.0.xts
    }

    pub(crate) fn header(&self) -> Vec<u8> {
        header::build(&self.0.secret, &self.passphrase())
    }

    pub(crate) fn has_header(&self, found: &[u8]) -> bool {
        *self.0.header_hash.get_or_init(|| blake3::hash(&self.header())) == blake3::hash(found)
    }
}

/// Returns a label, which tells a wrong key from a damaged file, and the cipher.
fn wrapping_key(recovery_key: &[u8]) -> ([u8; 8], LessSafeKey) {
    let key: [u8; 32] = derive("Bellwether disk 1 wrapping key", recovery_key);
    let key = UnboundKey::new(&CHACHA20_POLY1305, &key).expect("the key has 32 bytes");
    (derive("Bellwether disk 1 wrapping key label", recovery_key), LessSafeKey::new(key))
}

pub(crate) fn derive<const N: usize>(context: &str, secret: &[u8]) -> [u8; N] {
    let mut derived = [0; N];
    blake3::Hasher::new_derive_key(context).update(secret).finalize_xof().fill(&mut derived);
    derived
}

pub(crate) fn random<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map(|()| bytes).map_err(|_| io::Error::other("the system provides no random numbers"))
}
