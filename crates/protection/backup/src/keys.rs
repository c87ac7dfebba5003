//! A repository's config record, which holds its encrypted master key, and the encryption of the repository's objects.

use std::num::NonZeroU32;

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::pbkdf2;
use ring::rand::{SecureRandom, SystemRandom};

use crate::{Error, ErrorKind, Result};

pub const TAG_BYTES: usize = 16;

const MAGIC: &[u8; 8] = b"BWBACKUP";
const FORMAT: u32 = 1;
/// The format of a locked repository. Earlier releases refuse it, because they would write backups without locks.
const LOCKED_FORMAT: u32 = 2;
/// The iterations of the key derivation. Each data mover derives the key when it starts, so this cost delays an instant
/// restore.
const ITERATIONS: u32 = 100_000;
const ITERATIONS_MAX: u32 = 100_000_000;
const SALT_BYTES: usize = 16;

pub fn random<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    let failed = |_| Error::new(ErrorKind::Busy, "the kernel gave no random numbers");
    SystemRandom::new().fill(&mut bytes).map(|()| bytes).map_err(failed)
}

/// Removes the first `N` bytes from `data`.
pub fn take<const N: usize>(data: &mut &[u8]) -> Option<[u8; N]> {
    let (first, rest) = data.split_first_chunk()?;
    *data = rest;
    Some(*first)
}

pub fn check_key(key: &[u8]) -> Result<()> {
    match key.len() {
        16..=65_536 => Ok(()),
        length => Err(Error::invalid(format!(
            "a repository key must have 16 bytes to 64 KiB, and this one has {length} bytes"
        ))),
    }
}

/// A repository's config record, whose checksum is valid. The record is thus undamaged, so if decrypting it fails, the
/// key is wrong.
pub struct Config {
    pub record: Vec<u8>,
    pub id: u128,
    /// The lock period that the repository was created with; 0 if it is not locked.
    pub lock_s: u32,
    header_bytes: usize,
    iterations: NonZeroU32,
    salt: [u8; 32],
    sealed_master: [u8; 32 + TAG_BYTES],
}

impl Config {
    /// Generates the config record of a new repository.
    pub fn generate(key: &[u8], lock_s: u32) -> Result<Vec<u8>> {
        let master = random()?;
        Self::wrap(id_of(&master), lock_s, master, key)
    }

    /// The record that opens the same repository with another key.
    pub fn rewrap(&self, keys: &Keys, key: &[u8]) -> Result<Vec<u8>> {
        Self::wrap(self.id.to_be_bytes(), self.lock_s, keys.master, key)
    }

    fn wrap(id: [u8; 16], lock_s: u32, master: [u8; 32], key: &[u8]) -> Result<Vec<u8>> {
        let (format, salt) = (if lock_s == 0 { FORMAT } else { LOCKED_FORMAT }, random::<32>()?);
        let header = [&MAGIC[..], &format.to_le_bytes(), &ITERATIONS.to_le_bytes(), &id, &salt];
        let mut header = header.concat();
        if format == LOCKED_FORMAT {
            header.extend(lock_s.to_le_bytes());
        }
        let mut record = [&header[..], &master].concat();
        let iterations = NonZeroU32::new(ITERATIONS).unwrap_or(NonZeroU32::MIN);
        stretch(key, &salt, iterations).seal(0, &header, &mut record, header.len());
        record.extend(blake3::hash(&record).as_bytes());
        Ok(record)
    }

    /// Parses a config record; `None` if it is damaged.
    pub fn parse(record: &[u8]) -> Result<Option<Self>> {
        let Some((mut body, checksum)) = record.split_last_chunk::<32>() else { return Ok(None) };
        if blake3::hash(body) != *checksum || take(&mut body) != Some(*MAGIC) {
            return Ok(None);
        }
        match take(&mut body).map(u32::from_le_bytes) {
            Some(format @ (FORMAT | LOCKED_FORMAT)) => Ok(Self::fields(record, format, body)),
            Some(format) => Err(Error::invalid(format!(
                "the repository has format {format}, and this program reads only formats up to \
                 {LOCKED_FORMAT}. Upgrade Bellwether"
            ))),
            None => Ok(None),
        }
    }

    fn fields(record: &[u8], format: u32, mut body: &[u8]) -> Option<Self> {
        let iterations = NonZeroU32::new(u32::from_le_bytes(take(&mut body)?))?;
        let (id, salt) = (u128::from_be_bytes(take(&mut body)?), take(&mut body)?);
        let lock_s = if format == FORMAT { 0 } else { u32::from_le_bytes(take(&mut body)?) };
        let header_bytes = record.len() - body.len() - blake3::OUT_LEN;
        let sealed_master = take(&mut body)?;
        let config = Self {
            record: record.to_vec(),
            id,
            lock_s,
            header_bytes,
            iterations,
            salt,
            sealed_master,
        };
        // Each forged record in a locked repository has to be tried.
        (iterations.get() <= if format == FORMAT { ITERATIONS_MAX } else { ITERATIONS })
            .then_some(config)
    }

    /// Decrypts the repository's keys; `None` if `key` is wrong.
    pub fn unlock(&self, key: &[u8]) -> Option<Keys> {
        let mut sealed = self.sealed_master;
        let cipher = stretch(key, &self.salt, self.iterations);
        let master = cipher.open(0, &self.record[..self.header_bytes], &mut sealed)?;
        if self.lock_s > 0 && id_of(master) != self.id.to_be_bytes() {
            return None;
        }
        Some(Keys {
            master: master.try_into().ok()?,
            ids: blake3::derive_key("bellwether backup 1 blob IDs", master),
            objects: blake3::derive_key("bellwether backup 1 object keys", master),
        })
    }
}

/// A locked repository's ID must match its master key, so that a forged record cannot pass for it.
fn id_of(master: &[u8]) -> [u8; 16] {
    let hash = blake3::derive_key("bellwether backup 2 repository ID", master);
    std::array::from_fn(|n| hash[n])
}

fn stretch(key: &[u8], salt: &[u8], iterations: NonZeroU32) -> Cipher {
    let mut stretched = [0; 32];
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, iterations, salt, key, &mut stretched);
    Cipher::new(&stretched)
}

pub struct Keys {
    master: [u8; 32],
    ids: [u8; 32],
    objects: [u8; 32],
}

impl Keys {
    pub fn blob_id(&self, data: &[u8]) -> u128 {
        let hash = blake3::keyed_hash(&self.ids, data);
        u128::from_le_bytes(std::array::from_fn(|n| hash.as_bytes()[n]))
    }

    /// The cipher for one object. Its key depends on the object's name, so a renamed object fails to decrypt.
    pub fn cipher(&self, name: &str, salt: &[u8]) -> Cipher {
        let input = [name.as_bytes(), &[0], salt].concat();
        Cipher::new(blake3::keyed_hash(&self.objects, &input).as_bytes())
    }

    /// Encrypts an object that is read as a whole.
    pub fn seal(&self, name: &str, data: &[u8]) -> Result<Vec<u8>> {
        let salt = random::<SALT_BYTES>()?;
        let mut object = [&salt, data].concat();
        self.cipher(name, &salt).seal(0, &[], &mut object, SALT_BYTES);
        Ok(object)
    }

    pub fn open(&self, name: &str, mut object: &[u8]) -> Option<Vec<u8>> {
        let salt = take::<SALT_BYTES>(&mut object)?;
        let mut data = object.to_vec();
        let length = self.cipher(name, &salt).open(0, &[], &mut data)?.len();
        data.truncate(length);
        Some(data)
    }
}

/// AES-256-GCM under the key of one object. The nonce is a position in that object.
pub struct Cipher(LessSafeKey);

impl Cipher {
    fn new(key: &[u8; 32]) -> Self {
        Self(LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key).expect("the key has 32 bytes")))
    }

    /// Encrypts `buffer[from..]` in place, and appends the tag.
    pub fn seal(&self, position: u64, context: &[u8], buffer: &mut Vec<u8>, from: usize) {
        let data = &mut buffer[from..];
        let tag = self.0.seal_in_place_separate_tag(nonce(position), Aad::from(context), data);
        buffer.extend_from_slice(tag.expect("no object has 64 GiB").as_ref());
    }

    pub fn open<'a>(
        &self,
        position: u64,
        context: &[u8],
        sealed: &'a mut [u8],
    ) -> Option<&'a [u8]> {
        self.0.open_in_place(nonce(position), Aad::from(context), sealed).ok().map(|data| &*data)
    }
}

fn nonce(position: u64) -> Nonce {
    let mut bytes = [0; 12];
    bytes[..8].copy_from_slice(&position.to_le_bytes());
    Nonce::assume_unique_for_key(bytes)
}
