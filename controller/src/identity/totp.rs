//! Time-based one-time passwords (RFC 6238), with the parameters that all authenticator apps support.

use bellwether_core::access::auth::Secret;
use bellwether_proto::v1;
use data_encoding::BASE32_NOPAD;
use ring::hmac;
use subtle::ConstantTimeEq;

pub const SECRET_BYTES: usize = 20;
const STEP_MS: u64 = 30_000;

/// Returns the time step for which `code` is valid. The current step and its neighbours are tried, to allow for a wrong
/// clock.
pub fn matching_step(secret: &Secret, code: &str, now_ms: u64) -> Option<u64> {
    // Apps show the digits in two groups.
    let code: String = code.split_whitespace().collect();
    let now = now_ms / STEP_MS;
    let matches = |step: &u64| bool::from(code_at(secret, *step).as_bytes().ct_eq(code.as_bytes()));
    (now.saturating_sub(1)..=now + 1).rfind(matches)
}

fn code_at(secret: &Secret, step: u64) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, &secret.0);
    let tag = hmac::sign(&key, &step.to_be_bytes());
    let bytes: &[u8] = tag.as_ref();
    let offset = usize::from(bytes[bytes.len() - 1] & 0xf);
    let number = u32::from_be_bytes(std::array::from_fn(|at| bytes[offset + at])) & 0x7fff_ffff;
    format!("{:06}", number % 1_000_000)
}

/// Builds the data for enrolling an authenticator app. Nothing is escaped in the URL, because the names of clusters and
/// local users contain no characters that need it.
pub fn enrolment(secret: &Secret, cluster: &str, user: &str) -> v1::TotpSecret {
    let secret = BASE32_NOPAD.encode(&secret.0);
    let issuer = format!("Bellwether%20{cluster}");
    let url = format!("otpauth://totp/{issuer}:{user}?secret={secret}&issuer={issuer}");
    v1::TotpSecret { secret, url }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rfc_test_vectors_match_within_one_step() {
        let secret = Secret(b"12345678901234567890".to_vec());
        assert_eq!(matching_step(&secret, "287082", 59_000), Some(1));
        let (at_ms, step) = (1_111_111_109_000, 37_037_036);
        assert_eq!(matching_step(&secret, "081 804", at_ms - STEP_MS), Some(step));
        assert_eq!(matching_step(&secret, "081804", at_ms + STEP_MS), Some(step));
        assert_eq!(matching_step(&secret, "081804", at_ms + 2 * STEP_MS), None);
        assert_eq!(matching_step(&secret, "81804", at_ms), None);
        assert_eq!(matching_step(&secret, "", at_ms), None);
    }
}
