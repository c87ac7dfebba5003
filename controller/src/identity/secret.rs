//! Random secrets, and the hashes under which sessions and tokens are stored.

use bellwether_types::hex;
use data_encoding::BASE32_NOPAD;
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom, SystemRandom};

use crate::base::error::Error;

pub const SESSION_PREFIX: &str = "bws_";
pub const TOKEN_PREFIX: &str = "bwt_";

pub fn random<const N: usize>() -> Result<[u8; N], Error> {
    let mut bytes = [0; N];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map_err(|_| Error::internal("the system's random number generator failed"))?;
    Ok(bytes)
}

/// `N` random bytes as letters and digits, which need no quoting anywhere.
pub fn random_text<const N: usize>() -> Result<String, Error> {
    Ok(BASE32_NOPAD.encode(&random::<N>()?).to_ascii_lowercase())
}

pub fn generate(prefix: &str) -> Result<String, Error> {
    Ok(format!("{prefix}{}", random_text::<32>()?))
}

/// The hash under which a session or token is stored. A secret of 256 random bits needs neither a salt nor a slow hash.
pub fn key_of(secret: &str) -> String {
    hex::encode(digest(&SHA256, secret.as_bytes()).as_ref())
}
