//! Finds the identity with which `bell` would call the cluster on behalf of the user who runs a recovery.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use bellwether_input::{from_toml, locate, read_text};
use serde::Deserialize;

/// `bell cluster restore` passes the identity of its context here. An older controller would reject an option.
const IDENTITY_VARIABLE: &str = "BELLWETHER_CONTEXT_IDENTITY";

/// The part of `bell.toml` that matters here.
#[derive(Deserialize)]
struct Contexts {
    current: Option<String>,
    #[serde(default)]
    contexts: BTreeMap<String, Context>,
}

#[derive(Deserialize)]
struct Context {
    identity: PathBuf,
}

/// The directory of the identity.
pub fn identity() -> anyhow::Result<PathBuf> {
    if let Some(dir) = std::env::var_os(IDENTITY_VARIABLE) {
        return Ok(dir.into());
    }
    if let Some(file) = std::env::var_os("BELLWETHER_CONFIG") {
        return current_identity(Path::new(&file));
    }
    let home = std::env::var_os("HOME").context("HOME is not set")?;
    current_identity(&locate(&Path::new(&home).join(".config/bellwether/bell.toml")))
}

/// Only the current context counts. Another may have been left behind when its certificate was revoked.
fn current_identity(file: &Path) -> anyhow::Result<PathBuf> {
    let unreadable = || format!("cannot read {}", file.display());
    let text = read_text(file).with_context(unreadable)?;
    let mut all: Contexts = from_toml(&text).with_context(unreadable)?;
    let current = all.current.and_then(|name| all.contexts.remove(&name));
    Ok(current.with_context(|| format!("{} has no current context", file.display()))?.identity)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_identity_of_the_current_context_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("bell.toml");
        let contexts = "[contexts.former]\nendpoints = []\nidentity = '/former'\n\
                        [contexts.lab]\nendpoints = []\nidentity = '/lab'\n";
        std::fs::write(&file, contexts).unwrap();
        assert!(current_identity(&file).is_err());
        std::fs::write(&file, format!("current = 'lab'\n{contexts}")).unwrap();
        assert_eq!(current_identity(&file).unwrap(), Path::new("/lab"));
    }
}
