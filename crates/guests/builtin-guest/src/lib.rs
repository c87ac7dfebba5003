//! The compiled test guest of `demo/guest`.

#![forbid(unsafe_code)]

/// Where the build script left the guest. The file exists only on the machine that built this crate.
pub const BUILT_GUEST: &str = env!("BELLWETHER_BUILT_GUEST");
pub static EMBEDDED_GUEST: &[u8] = include_bytes!(env!("BELLWETHER_BUILT_GUEST"));
