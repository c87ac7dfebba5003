//! Opens what earlier releases have stored, and compares their interfaces with ours (`README.md`).
#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, reason = "these are tests; the lint only knows test functions")]

mod api;
mod command_line;
mod first;
mod second;
mod settings;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

/// The properties of an interface that a client may rely on, each written as one sentence (a fact). If a field's type
/// changes, its old sentence disappears from the set and a new one appears.
type Facts = BTreeSet<String>;

fn assert_kept(released: &Facts, ours: &Facts) {
    let lost = Vec::from_iter(released.difference(ours));
    assert!(lost.is_empty(), "released, and now removed or changed: {lost:#?}");
}

fn golden(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(name)
}

fn stdout_of(command: &mut Command) -> Vec<u8> {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

fn decompress(name: &str) -> Vec<u8> {
    stdout_of(Command::new("xz").arg("-dc").arg(golden(name)))
}

fn unpack(archive: &str) -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    let mut tar = Command::new("tar");
    stdout_of(tar.args(["--no-same-owner", "-xf"]).arg(golden(archive)).arg("-C").arg(copy.path()));
    copy
}
