//! Imports files made by the real programs: qemu-img, qemu-io, tar, gzip, xz and zstd.

#![allow(clippy::unwrap_used)] // A helper that fails fails its test.

mod changes;
mod fetch;
mod formats;
mod incomplete;
mod ova;
mod running_qemu;
mod source_disks;

use std::ops::ControlFlow;
use std::path::PathBuf;
use std::process::Command;

use bellwether_import::{
    Companions, Error, Job, Location, Scratch, Source, fetch, for_each_extent,
};

/// A temporary directory with the file `disk.raw`, which holds 1 MiB of text, 1 MiB of zeros and another 1 MiB of text.
struct Bench {
    directory: tempfile::TempDir,
    disk: Vec<u8>,
    job: Job,
    scratch: Scratch,
}

impl Bench {
    fn new() -> Self {
        let (directory, scratch) = (tempfile::tempdir().unwrap(), Scratch::new().unwrap());
        let text = |first: u32| {
            (first..first + (1 << 16)).flat_map(|it| format!("{it:15}\n").into_bytes())
        };
        let disk: Vec<u8> = text(0).chain(vec![0; 1 << 20]).chain(text(1 << 20)).collect();
        std::fs::write(directory.path().join("disk.raw"), &disk).unwrap();
        Self { directory, disk, job: scratch.job(|_, _, _| ControlFlow::Continue(())), scratch }
    }

    /// The test disk with a partition table, whose only partition extends to the end of the disk.
    fn partitioned(&self) -> Vec<u8> {
        let mut disk = [&[0; 510][..], b"\x55\xaa", &self.disk[512..]].concat();
        disk[450..462].copy_from_slice(b"\x83\0\0\0\0\x08\0\0\0\x10\0\0");
        disk
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn sh(&self, script: &str) -> String {
        let output =
            Command::new("sh").args(["-ec", script]).current_dir(&self.directory).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn import(&self, name: &str, with: &[&str]) -> Result<Vec<u8>, Error> {
        let with: Vec<_> = with.iter().map(|name| self.path(name)).collect();
        let image = fetch(&self.job, &Location::File(self.path(name)), None)?;
        Ok(self.contents(&image.to_raw(&self.job, None, &Companions::open(&with)?)?))
    }

    /// The disk as the receiver of an upload would assemble it.
    fn contents(&self, raw: &Source) -> Vec<u8> {
        let mut bytes = vec![0; raw.bytes() as usize];
        let visited = for_each_extent(&self.job, "reading", raw, |offset, data| {
            bytes[offset as usize..][..data.len()].copy_from_slice(data);
            ControlFlow::Continue(())
        });
        assert!(visited.unwrap().is_continue());
        bytes
    }
}

/// Checks that the error or its remedy has this text.
#[track_caller]
fn assert_refused<T>(result: Result<T, Error>, text: &str) {
    let Err(error) = result else { panic!("accepted, instead of: {text}") };
    let message = format!("{error}; {}", error.remedy().unwrap_or_default());
    assert!(message.contains(text), "{message}");
}
