//! The format of a configuration backup, and of the recovery key.
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 8 | magic `BWCONFIG` |
//! | 8 | 4 | format version, little-endian: 1 |
//! | 12 | 8 | the first bytes of the key's SHA-256, to tell a wrong key from a damaged file |
//! | 20 | 12 | random nonce |
//! | 32 | | [`Contents`] under ChaCha20-Poly1305, with the header as associated data, and the tag |

use std::collections::BTreeMap;

use bellwether_core::access::auth::Secret;
use bellwether_core::recovery::KEY_BYTES;
use data_encoding::BASE32_NOPAD;
use prost::Message;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SecureRandom, SystemRandom};
use sha2::{Digest, Sha256};

const MAGIC: &[u8; 8] = b"BWCONFIG";
const VERSION: u32 = 1;
const KEY_ID_BYTES: usize = 8;
const KEY_PREFIX: &str = "bwrk1-";

#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub struct Contents {
    #[prost(uint64, tag = "1")]
    pub created_at_ms: u64,
    /// The Raft term and log index of the state.
    #[prost(uint64, tag = "2")]
    pub term: u64,
    #[prost(uint64, tag = "3")]
    pub index: u64,
    /// The replicated state, as `bellwether_raft::pack_state` encodes it.
    #[prost(bytes = "vec", tag = "4")]
    pub state: Vec<u8>,
    /// Keys and settings, by their paths below the data directory.
    #[prost(btree_map = "string, bytes", tag = "5")]
    pub files: BTreeMap<String, Vec<u8>>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum FileError {
    #[error("it is not a configuration backup")]
    NotABackup,
    #[error("it has format {0}, and this program reads format {VERSION}; install a newer release")]
    TooNew(u32),
    #[error("it was encrypted with another recovery key; use the key that the cluster had then")]
    WrongKey,
    #[error("it is damaged or incomplete; use an earlier backup")]
    Damaged,
    #[error(
        "this is not a recovery key, which has the form {KEY_PREFIX} and 52 letters and digits"
    )]
    NotAKey,
    #[error("the system provides no random numbers")]
    NoRandom,
}

pub fn new_key() -> Result<Secret, FileError> {
    Ok(Secret(random::<KEY_BYTES>()?.to_vec()))
}

/// Formats the key as the text that operators store.
pub fn show_key(key: &Secret) -> String {
    format!("{KEY_PREFIX}{}", BASE32_NOPAD.encode(&key.0).to_lowercase())
}

pub fn parse_key(text: &str) -> Result<Secret, FileError> {
    let text = text.trim().to_lowercase();
    let digits = text.strip_prefix(KEY_PREFIX).ok_or(FileError::NotAKey)?.to_uppercase();
    let key = BASE32_NOPAD.decode(digits.as_bytes()).ok().filter(|key| key.len() == KEY_BYTES);
    key.map(Secret).ok_or(FileError::NotAKey)
}

pub fn seal(key: &Secret, contents: &Contents) -> Result<Vec<u8>, FileError> {
    let nonce = random::<NONCE_LEN>()?;
    let header = [&MAGIC[..], &VERSION.to_le_bytes(), &key_id(key), &nonce].concat();
    let mut body = contents.encode_to_vec();
    cipher(key)?
        .seal_in_place_append_tag(
            Nonce::assume_unique_for_key(nonce),
            Aad::from(&header),
            &mut body,
        )
        .map_err(|_| FileError::Damaged)?;
    Ok([header, body].concat())
}

pub fn open(key: &Secret, file: &[u8]) -> Result<Contents, FileError> {
    let rest = file.strip_prefix(MAGIC).ok_or(FileError::NotABackup)?;
    let (version, rest) = rest.split_first_chunk().ok_or(FileError::Damaged)?;
    if *version != VERSION.to_le_bytes() {
        return Err(FileError::TooNew(u32::from_le_bytes(*version)));
    }
    let (id, rest) = rest.split_first_chunk::<KEY_ID_BYTES>().ok_or(FileError::Damaged)?;
    if id[..] != key_id(key)[..] {
        return Err(FileError::WrongKey);
    }
    let (nonce, body) = rest.split_first_chunk().ok_or(FileError::Damaged)?;
    let (header, mut body) = (&file[..file.len() - body.len()], body.to_vec());
    let plain = cipher(key)?
        .open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(header), &mut body)
        .map_err(|_| FileError::Damaged)?;
    Contents::decode(&*plain).map_err(|_| FileError::Damaged)
}

fn cipher(key: &Secret) -> Result<LessSafeKey, FileError> {
    UnboundKey::new(&CHACHA20_POLY1305, &key.0)
        .map(LessSafeKey::new)
        .map_err(|_| FileError::NotAKey)
}

fn key_id(key: &Secret) -> Vec<u8> {
    Sha256::digest(&key.0)[..KEY_ID_BYTES].to_vec()
}

fn random<const N: usize>() -> Result<[u8; N], FileError> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).map_err(|_| FileError::NoRandom)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &[u8] = include_bytes!("../../tests/golden/format-1.bwconfig");
    const GOLDEN_KEY: &str = "bwrk1-aaaqeayeaudaocajbifqydiob4ibceqtcqkrmfyydenbwha5dypq";

    #[test]
    fn a_backup_of_format_1_opens() {
        let contents = open(&parse_key(GOLDEN_KEY).unwrap(), GOLDEN).unwrap();
        assert_eq!((contents.created_at_ms, contents.term, contents.index), (1_000, 3, 42));
        assert_eq!(contents.files["controller.toml"], b"# settings\n");
        let state = bellwether_raft::unpack_state(&contents.state).unwrap();
        assert_eq!((state.version, state.cluster.unwrap().name.as_str()), (2, "golden"));
    }

    /// This test also checks that no new field is written at cluster version 2, where a controller of release 0.2 may
    /// still read the backup.
    #[test]
    fn a_backup_from_release_0_2_opens_completely() {
        let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden/8eba4d6d/sites.tar.xz");
        let read = |name| {
            std::process::Command::new("tar").args(["-xOf", archive, name]).output().unwrap().stdout
        };
        let printed: serde_json::Value =
            serde_json::from_slice(&read("recovery-key.json")).unwrap();
        let key = parse_key(printed["recovery_key"].as_str().unwrap()).unwrap();
        let contents = open(&key, &read("east/cluster.bwconfig")).unwrap();
        assert_eq!(contents.files["ca-key.pem"], read("east/controller/ca-key.pem"));
        let state = bellwether_raft::unpack_state(&contents.state).unwrap();
        assert_eq!((state.version, state.vms.len(), state.invariants()), (2, 8, Ok(())));
        assert!(bellwether_raft::pack_state(&state) == contents.state);
    }

    #[test]
    fn any_corruption_and_a_wrong_key_are_detected() {
        let key = parse_key(&show_key(&new_key().unwrap()).to_uppercase()).unwrap();
        let contents = Contents { state: b"secret".to_vec(), ..Contents::default() };
        let file = seal(&key, &contents).unwrap();
        assert!(open(&key, &file) == Ok(contents));
        assert!(!file.windows(6).any(|bytes| bytes == b"secret"));
        assert_eq!(open(&new_key().unwrap(), &file).err(), Some(FileError::WrongKey));
        for at in 0..file.len() {
            let mut damaged = file.clone();
            damaged[at] ^= 1;
            assert!(open(&key, &damaged).is_err() && open(&key, &file[..at]).is_err(), "{at}");
        }
        assert_eq!(parse_key(&GOLDEN_KEY[..40]).err(), Some(FileError::NotAKey));
    }
}
