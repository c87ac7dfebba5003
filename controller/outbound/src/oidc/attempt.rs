//! The state of a login while the browser is at the provider. The client stores this state in encrypted form. So a
//! pending login uses no memory in the cluster, and survives a change of leader.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf;
use ring::rand::{SecureRandom, SystemRandom};
use serde::{Deserialize, Serialize};

use crate::{Error, Result};

const VALID_MS: u64 = 10 * 60 * 1_000;
const KEY_SALT: &[u8] = b"bellwether oidc attempt 1";

#[derive(Serialize, Deserialize, Default)]
pub struct Attempt {
    /// The name of the provider.
    pub directory: String,
    pub(super) state: String,
    pub(super) nonce: String,
    pub(super) pkce_verifier: String,
    pub(super) redirect_url: String,
}

impl Attempt {
    /// Encrypts the state of this login attempt, with a key that is derived from `secret`.
    pub fn seal(&self, secret: &[u8], now_ms: u64) -> Result<String> {
        let seal = || {
            let mut nonce = [0; NONCE_LEN];
            SystemRandom::new().fill(&mut nonce).ok()?;
            let mut data = serde_json::to_vec(&(now_ms, self)).ok()?;
            let unique = Nonce::assume_unique_for_key(nonce);
            key(secret)?.seal_in_place_append_tag(unique, Aad::empty(), &mut data).ok()?;
            Some(URL_SAFE_NO_PAD.encode([nonce.as_slice(), data.as_slice()].concat()))
        };
        seal().ok_or_else(|| Error::Failed("cannot encrypt the login attempt".into()))
    }

    /// Decrypts a login attempt, and checks its age and the `state` parameter that the OpenID Connect provider sent
    /// back.
    pub fn open(sealed: &str, state: &str, secret: &[u8], now_ms: u64) -> Result<Self> {
        let open = || {
            let mut bytes = URL_SAFE_NO_PAD.decode(sealed).ok()?;
            let (nonce, data) = bytes.split_at_mut_checked(NONCE_LEN)?;
            let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
            let plain = key(secret)?.open_in_place(nonce, Aad::empty(), data).ok()?;
            serde_json::from_slice::<(u64, Self)>(plain).ok()
        };
        match open().filter(|(_, attempt)| attempt.state == state) {
            Some((begun_ms, attempt)) if now_ms.abs_diff(begun_ms) <= VALID_MS => Ok(attempt),
            Some(_) => Err(Error::Refused("the login took more than ten minutes".into())),
            None => Err(Error::Refused("the answer does not belong to this login".into())),
        }
    }
}

fn key(secret: &[u8]) -> Option<LessSafeKey> {
    let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, KEY_SALT).extract(secret);
    let key = UnboundKey::from(extracted.expand(&[], &CHACHA20_POLY1305).ok()?);
    Some(LessSafeKey::new(key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempt_is_refused_if_modified_expired_or_for_another_state() {
        let attempt = Attempt { directory: "sso".into(), state: "s".into(), ..Attempt::default() };
        let sealed = attempt.seal(b"key", 5).unwrap();
        assert_eq!(Attempt::open(&sealed, "s", b"key", 5 + VALID_MS).unwrap().directory, "sso");
        assert!(Attempt::open(&sealed, "s", b"key", 6 + VALID_MS).is_err());
        assert!(Attempt::open(&sealed, "t", b"key", 5).is_err());
        assert!(Attempt::open(&sealed, "s", b"other", 5).is_err());
        for damaged in ["", "AAAA", &sealed[4..], &sealed[..sealed.len() - 4]] {
            assert!(Attempt::open(damaged, "s", b"key", 5).is_err());
        }
    }
}
