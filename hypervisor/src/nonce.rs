//! Random numbers that tell one request from all others.

pub fn fresh_nonce() -> u64 {
    uuid::Uuid::new_v4().as_u64_pair().0
}
