//! Tests on real file systems. The seed tests need `blkid`, `fsck.vfat` and `mtools`.
#![allow(clippy::unwrap_used, reason = "these are tests; the lint only knows test functions")]

mod adopt;
mod copy;
mod disk;
mod marker;
mod mounts;
mod restore;
mod resume;
mod seed;
mod transfer;
mod tree;

use std::fmt::Debug;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use bellwether_claim::DiskLock;
use bellwether_volume::{Progress, Result, Target};

const MIB: u64 = 1 << 20;

fn proceed(_: Progress) -> Result<()> {
    Ok(())
}

fn target(storage: &Path, name: &str) -> Target {
    Target::new(Some(storage), &storage.join(name)).unwrap()
}

/// A file with 1 MiB of data at each of the offsets, and holes elsewhere.
fn sparse(path: PathBuf, size_mib: u64, data_at_mib: impl IntoIterator<Item = u64>) -> PathBuf {
    let file = File::create(&path).unwrap();
    file.set_len(size_mib * MIB).unwrap();
    for at in data_at_mib {
        file.write_all_at(&vec![(at % 255) as u8 + 1; MIB as usize], at * MIB).unwrap();
    }
    path
}

/// The lock that a VMM holds on a disk.
fn vm_lock(path: &Path, read_only: bool) -> DiskLock {
    DiskLock::acquire(&DiskLock::open(path, read_only, 0).unwrap(), path, read_only, None).unwrap()
}

fn names(directory: &Path) -> Vec<String> {
    let name = |entry: fs::DirEntry| entry.file_name().into_string().unwrap();
    let mut names: Vec<_> = fs::read_dir(directory).unwrap().map(|it| name(it.unwrap())).collect();
    names.sort();
    names
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().mode() & 0o7777
}

fn allocated_mib(path: &Path) -> u64 {
    fs::metadata(path).unwrap().blocks() * 512 / MIB
}

#[track_caller]
fn assert_same(left: &Path, right: &Path) {
    run(Command::new("cmp").args([left, right]));
}

#[track_caller]
fn assert_fails<T: Debug>(result: Result<T>, words: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(words), "{error}");
}

/// Returns the standard output.
#[track_caller]
fn run(command: &mut Command) -> String {
    let path = format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap());
    let output = command.env("PATH", path).output();
    let output = output.unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
    assert!(output.status.success(), "{command:?}: {stdout}{stderr}");
    stdout.into_owned()
}
