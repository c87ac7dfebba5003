//! The header of an encrypted file, as in the LUKS1 On-Disk Format Specification 1.2.3.
//!
//! All of it is derived from the disk's key. So it is compared instead of parsed, and can be written again.

use std::fs::File;
use std::num::NonZeroU32;
use std::os::unix::fs::FileExt;

use bellwether_types::encryption::HEADER_BYTES;
use ring::{digest, pbkdf2};

use crate::key::derive;
use crate::xts::{SECTOR, Xts};

const KEY_BYTES: usize = 64;
const STRIPES: usize = 4000;
/// The least that the format allows. The passphrase is random, so stretching it gains nothing.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(1000).unwrap();
const SLOT_ACTIVE: u32 = 0x00ac_71f3;
const SLOT_UNUSED: u32 = 0x0000_dead;
const FIRST_SLOT_AT: usize = 4096;
const SLOT_BYTES: usize = (KEY_BYTES * STRIPES).next_multiple_of(4096);

/// The length of the fields and the first key slot. The other seven slots are unused.
pub const USED_BYTES: usize = FIRST_SLOT_AT + SLOT_BYTES;

pub fn master_key(secret: &[u8]) -> [u8; KEY_BYTES] {
    derive("Bellwether disk 1 master key", secret)
}

pub fn build(secret: &[u8], passphrase: &str) -> Vec<u8> {
    let master = master_key(secret);
    let digest_salt: [u8; 32] = derive("Bellwether disk 1 digest salt", secret);
    let slot_salt: [u8; 32] = derive("Bellwether disk 1 slot salt", secret);
    let uuid = uuid::Builder::from_random_bytes(derive("Bellwether disk 1 UUID", secret));
    let number = |value: usize| (value as u32).to_be_bytes();

    let mut header = b"LUKS\xba\xbe\0\x01".to_vec();
    for name in ["aes", "xts-plain64", "sha256"] {
        header.extend(format!("{name:\0<32}").bytes());
    }
    header.extend(number(HEADER_BYTES as usize / SECTOR));
    header.extend(number(KEY_BYTES));
    header.extend(stretch::<20>(&master, &digest_salt));
    header.extend(digest_salt);
    header.extend(ITERATIONS.get().to_be_bytes());
    header.extend(format!("{:\0<40}", uuid.into_uuid().to_string()).bytes());
    for slot in 0..8 {
        let (state, iterations, salt) = match slot {
            0 => (SLOT_ACTIVE, ITERATIONS.get(), slot_salt),
            _ => (SLOT_UNUSED, 0, [0; 32]),
        };
        header.extend(state.to_be_bytes());
        header.extend(iterations.to_be_bytes());
        header.extend(salt);
        header.extend(number((FIRST_SLOT_AT + slot * SLOT_BYTES) / SECTOR));
        header.extend(number(STRIPES));
    }
    header.resize(USED_BYTES, 0);
    let material = &mut header[FIRST_SLOT_AT..][..KEY_BYTES * STRIPES];
    split(&master, secret, material);
    Xts::new(&stretch(passphrase.as_bytes(), &slot_salt)).encrypt(0, material);
    header
}

/// Whether two headers were made for different keys, as opposed to one being damaged.
pub fn have_other_keys(one: &[u8], other: &[u8]) -> bool {
    let (salt, id) = (132..164, 168..204);
    let uuid = |header: &[u8]| uuid::Uuid::try_parse_ascii(header.get(id.clone())?).ok();
    uuid(one).zip(uuid(other)).is_some_and(|(a, b)| a != b) && one[salt.clone()] != other[salt]
}

/// The first sector of a file, or zeros.
pub fn first_sector(file: &File) -> [u8; SECTOR] {
    let mut sector = [0; SECTOR];
    let _counts_as_damage = file.read_exact_at(&mut sector, 0);
    sector
}

fn stretch<const N: usize>(secret: &[u8], salt: &[u8]) -> [u8; N] {
    let mut key = [0; N];
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, ITERATIONS, salt, secret, &mut key);
    key
}

/// The specification's AFsplit: spreads the master key over all stripes.
fn split(master: &[u8; KEY_BYTES], secret: &[u8], material: &mut [u8]) {
    let (stripes, last) = material.split_at_mut(KEY_BYTES * (STRIPES - 1));
    let mut noise = blake3::Hasher::new_derive_key("Bellwether disk 1 stripes");
    noise.update(secret).finalize_xof().fill(stripes);
    let xor = |into: &mut [u8], other: &[u8]| into.iter_mut().zip(other).for_each(|(a, b)| *a ^= b);
    for stripe in stripes.chunks(KEY_BYTES) {
        xor(last, stripe);
        for (index, half) in (0_u32..).zip(last.chunks_mut(digest::SHA256_OUTPUT_LEN)) {
            let mut hash = digest::Context::new(&digest::SHA256);
            hash.update(&index.to_be_bytes());
            hash.update(half);
            half.copy_from_slice(hash.finish().as_ref());
        }
    }
    xor(last, master);
}
