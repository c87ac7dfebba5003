//! VNC authentication (RFC 6143, section 7.2.2), which keeps other local users away from the screen.

use bellwether_screen::rfb::Challenge;
use des::Des;
use des::cipher::{BlockCipherEncrypt, KeyInit};

/// The characters of a password, without those that look alike.
const ALPHABET: &[u8] = b"abcdefghijkmnpqrstuvwxyzABCDEFGHJKLMNPQRSTUVWXYZ23456789";

/// A VNC password. The protocol allows at most eight characters.
pub struct Password([u8; 8]);

impl Password {
    pub fn random() -> Self {
        Self(std::array::from_fn(|_| ALPHABET[rand::random_range(0..ALPHABET.len())]))
    }

    pub fn text(&self) -> String {
        self.0.into_iter().map(char::from).collect()
    }

    pub fn challenge(&self) -> Challenge {
        let bytes = rand::random();
        Challenge { bytes, response: self.response(bytes) }
    }

    fn response(&self, mut challenge: [u8; 16]) -> [u8; 16] {
        // All viewers reverse the bits of each byte, although the RFC does not say so.
        let cipher = Des::new(&self.0.map(u8::reverse_bits).into());
        for block in challenge.as_chunks_mut::<8>().0 {
            cipher.encrypt_block(block.into());
        }
        challenge
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_half_is_encrypted_with_the_mirrored_password() {
        // The worked example of DES in most textbooks.
        let password = Password(0x1334_5779_9bbc_dff1_u64.to_be_bytes().map(u8::reverse_bits));
        let response =
            password.response(0x0123_4567_89ab_cdef_0123_4567_89ab_cdef_u128.to_be_bytes());
        assert_eq!(u128::from_be_bytes(response), 0x85e8_1354_0f0a_b405_85e8_1354_0f0a_b405);
    }
}
