//! Random nonces that identify a request.

pub fn fresh_nonce() -> u64 {
    uuid::Uuid::new_v4().as_u64_pair().0
}
