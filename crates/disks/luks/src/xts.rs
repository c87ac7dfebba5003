//! AES-256 in XTS mode (IEEE 1619) for whole sectors, whose numbers are the tweaks.
//!
//! Many blocks go to the cipher at once, because AES instructions are only fast on independent blocks.

use aes::cipher::{BlockCipherDecrypt, BlockCipherEncrypt, KeyInit};
use aes::{Aes256, Aes256Enc, Block};

pub const SECTOR: usize = 512;
const BLOCK: usize = 16;
const BATCH_SECTORS: usize = 8;

pub struct Xts {
    data: Aes256,
    tweak: Aes256Enc,
}

impl Xts {
    pub fn new(key: &[u8; 64]) -> Self {
        let (halves, _) = key.as_chunks::<32>();
        Self { data: Aes256::new(&halves[0].into()), tweak: Aes256Enc::new(&halves[1].into()) }
    }

    pub fn encrypt(&self, offset: u64, data: &mut [u8]) {
        self.apply(offset, data, |blocks| self.data.encrypt_blocks(blocks));
    }

    pub fn decrypt(&self, offset: u64, data: &mut [u8]) {
        self.apply(offset, data, |blocks| self.data.decrypt_blocks(blocks));
    }

    fn apply(&self, offset: u64, data: &mut [u8], cipher: impl Fn(&mut [Block])) {
        assert!((offset as usize | data.len()).is_multiple_of(SECTOR), "XTS needs whole sectors");
        let mut masks = [[[0; BLOCK]; SECTOR / BLOCK]; BATCH_SECTORS];
        let firsts = (offset / SECTOR as u64..).step_by(BATCH_SECTORS);
        for (first, batch) in firsts.zip(data.chunks_mut(BATCH_SECTORS * SECTOR)) {
            let mut tweaks: [Block; BATCH_SECTORS] =
                std::array::from_fn(|at| (u128::from(first) + at as u128).to_le_bytes().into());
            self.tweak.encrypt_blocks(&mut tweaks);
            for (masks, tweak) in masks.iter_mut().zip(tweaks).take(batch.len() / SECTOR) {
                let mut tweak = i128::from_le_bytes(tweak.into());
                for mask in masks {
                    *mask = tweak.to_le_bytes();
                    // Multiply by x in GF(2^128), without a branch.
                    tweak = (tweak << 1) ^ ((tweak >> 127) & 0x87);
                }
            }
            let masks = masks.as_flattened().as_flattened();
            let mask = |batch: &mut [u8]| batch.iter_mut().zip(masks).for_each(|(a, b)| *a ^= b);
            mask(batch);
            cipher(Block::slice_as_chunks_mut(batch).0);
            mask(batch);
        }
    }
}
