//! Finds the programs that cargo has built with a test.

use std::path::PathBuf;

/// The path of a program or an example (`examples/NAME`) in this test's profile.
pub fn program(name: &str) -> PathBuf {
    // A test is in `PROFILE/build/PACKAGE/HASH/out`.
    std::env::current_exe().unwrap().ancestors().nth(5).unwrap().join(name)
}
