//! Opens what earlier releases have stored, and compares their interfaces with ours (`README.md`).
#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, reason = "these are tests; the lint only knows test functions")]

mod api;
mod command_line;
mod first;
mod public_items;
mod second;
mod settings;
mod third;

use bellwether_test_support::built::program;
use std::collections::BTreeSet;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use bellwether_core::State;
use prost::encoding::{decode_varint, encode_varint};
use tempfile::TempDir;

/// The properties of an interface that a client may rely on, each written as one sentence (a fact). If a field's type
/// changes, its old sentence disappears from the set and a new one appears.
type Facts = BTreeSet<String>;

fn assert_kept(released: &Facts, ours: &Facts) {
    let lost = Vec::from_iter(released.difference(ours));
    assert!(lost.is_empty(), "released, and now removed or changed: {lost:#?}");
}

/// The lines of a state without the texts of its events, whose wording may change.
fn without_event_texts(mut state: State) -> Vec<String> {
    state.events.iter_mut().for_each(|event| event.text.clear());
    format!("{state:#?}").lines().map(String::from).collect()
}

fn assert_same_state(ours: State, released: State, subject: &str) {
    let (ours, theirs) = (without_event_texts(ours), without_event_texts(released));
    assert_eq!(ours.iter().zip(&theirs).enumerate().find(|(_, (a, b))| a != b), None, "{subject}");
    assert_eq!(ours.len(), theirs.len());
}

/// Replaces the inode, size and modification time at `offset` in a postcard record with those of `file`.
fn with_file_version(record: &[u8], offset: usize, file: &Metadata) -> Vec<u8> {
    let (head, mut rest) = record.split_at(offset);
    let mut record = head.to_vec();
    // The seconds are a signed number, so zigzag encoding doubles their value.
    for number in [file.ino(), file.len(), 2 * file.mtime() as u64, file.mtime_nsec() as u64] {
        decode_varint(&mut rest).unwrap();
        encode_varint(number, &mut record);
    }
    record.extend_from_slice(rest);
    record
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
