//! The release of the programs under test.

use std::path::Path;

use anyhow::{Context, Result};
use bellwether_cluster_tests::bell::Bell;
use bellwether_cluster_tests::binaries::Binaries;

/// A major and a minor version.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Release(u32, u32);

pub const V0_3: Release = Release(0, 3);
pub const V0_4: Release = Release(0, 4);

impl Release {
    pub async fn under_test() -> Result<Self> {
        let bell = Bell::new(&Binaries::find(false)?.bell, Path::new("/dev/null"));
        let line = bell.text(&["--version"]).await?;
        Self::parse(&line).with_context(|| format!("`bell --version` printed no version: {line}"))
    }

    /// Parses a line such as `bell 0.2.0`.
    fn parse(line: &str) -> Option<Self> {
        let mut numbers = line.split_whitespace().nth(1)?.split('.');
        Some(Self(numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
    }
}
