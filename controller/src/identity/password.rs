//! Hashes passwords with Argon2id, on few threads, so that logins cannot delay the cluster's own work.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use argon2::{Algorithm, Argon2, Params, Version};
use bellwether_core::access::auth::{PasswordHash, Secret};
use subtle::ConstantTimeEq;
use tokio::sync::Semaphore;

use super::secret::random;
use crate::base::error::{Error, rate_limited};

const PASSWORD_CHARS: RangeInclusive<usize> = 10..=256;
/// The Argon2id parameters that OWASP recommends.
const MEMORY_KIB: u32 = 19 << 10;
const PASSES: u32 = 2;
const SALT_BYTES: usize = 16;
const HASH_BYTES: usize = 32;
const RUNNING_MAX: usize = 2;
const QUEUED_MAX: usize = 64;

pub struct Hasher {
    queued: Semaphore,
    running: Arc<Semaphore>,
}

impl Default for Hasher {
    fn default() -> Self {
        Self { queued: Semaphore::new(QUEUED_MAX), running: Arc::new(Semaphore::new(RUNNING_MAX)) }
    }
}

impl Hasher {
    /// Checks a new password's length, and hashes it with a new salt.
    pub async fn hash(&self, password: &str) -> Result<PasswordHash, Error> {
        if !PASSWORD_CHARS.contains(&password.chars().count()) {
            return Err(Error::invalid(format!(
                "the password must have {} to {} characters; choose another one",
                PASSWORD_CHARS.start(),
                PASSWORD_CHARS.end()
            )));
        }
        let unhashed = with_salt(random()?);
        Ok(PasswordHash { hash: self.derive(password, &unhashed).await?, ..unhashed })
    }

    /// Checks a password. It takes as long without a stored hash as with one, so that the timing does not reveal
    /// whether a user exists.
    pub async fn verify(
        &self,
        password: &str,
        stored: Option<&PasswordHash>,
    ) -> Result<bool, Error> {
        let absent = with_salt([0; SALT_BYTES]);
        let stored = stored.unwrap_or(&absent);
        let derived = self.derive(password, stored).await?;
        Ok(derived.0.as_slice().ct_eq(stored.hash.0.as_slice()).into())
    }

    async fn derive(&self, password: &str, like: &PasswordHash) -> Result<Secret, Error> {
        let busy = |_| rate_limited("too many logins are in progress", Duration::from_secs(1));
        let _queued = self.queued.try_acquire().map_err(busy)?;
        let running = Arc::clone(&self.running).acquire_owned().await.map_err(failed)?;
        let params =
            Params::new(like.memory_kib, like.passes, 1, Some(HASH_BYTES)).map_err(failed)?;
        let (password, salt) = (password.to_owned(), like.salt.clone());
        let hashing = tokio::task::spawn_blocking(move || {
            // Move the permit into the thread, because the thread keeps running when the request is cancelled.
            let _running = running;
            let mut hash = vec![0; HASH_BYTES];
            let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
            argon2.hash_password_into(password.as_bytes(), &salt, &mut hash).map(|()| Secret(hash))
        });
        hashing.await.map_err(failed)?.map_err(failed)
    }
}

fn with_salt(salt: [u8; SALT_BYTES]) -> PasswordHash {
    PasswordHash {
        memory_kib: MEMORY_KIB,
        passes: PASSES,
        salt: salt.into(),
        hash: Secret::default(),
    }
}

fn failed(error: impl std::fmt::Display) -> Error {
    Error::internal(format!("cannot hash the password: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_same_password_matches() {
        let hasher = Hasher::default();
        let stored = hasher.hash("correct horse").await.unwrap();
        assert!(hasher.verify("correct horse", Some(&stored)).await.unwrap());
        assert!(!hasher.verify("correct horse ", Some(&stored)).await.unwrap());
        assert!(!hasher.verify("", None).await.unwrap());
        assert_ne!(hasher.hash("correct horse").await.unwrap().hash, stored.hash);
        assert!(hasher.hash("ééééééééé").await.is_err());
    }
}
