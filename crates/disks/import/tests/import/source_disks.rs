//! The disks of other products' VMs.

mod chains;
mod lookup;
mod running;
mod vhdx;
mod warm;

use std::ops::ControlFlow;
use std::path::Path;

use bellwether_import::source_vm::SourceDisks;
use bellwether_import::{Error, Job};
use bellwether_proto::v1;

use crate::Bench;

/// A VM with these disks, each given as `FILE` or `FILE=FORMAT`.
fn vm(files: &[&str]) -> v1::SourceVm {
    let mut vm = v1::SourceVm::default();
    for (index, text) in files.iter().enumerate() {
        let (file, format) = text.split_once('=').unwrap_or((text, ""));
        vm.disks.push(v1::SourceDisk {
            label: format!("scsi{index}"),
            file: file.into(),
            format: format.into(),
            ..Default::default()
        });
    }
    vm
}

/// The first disk, as the receiver of its extents would assemble it.
fn contents(job: &Job, disks: &SourceDisks) -> Vec<u8> {
    let mut bytes = vec![0; disks.found()[0].bytes as usize];
    let mut end = 0;
    let visited = disks.read(job, 0, |offset, data| {
        assert!(offset >= end && data.len() <= 1 << 20);
        end = offset + data.len() as u64;
        bytes[offset as usize..end as usize].copy_from_slice(data);
        ControlFlow::Continue(())
    });
    assert!(visited.unwrap().is_continue());
    bytes
}

/// Like `contents`, but fails if a temporary file is needed.
fn streamed(disks: &SourceDisks) -> Vec<u8> {
    contents(&Job::new(Path::new("/nonexistent"), |_, _, _| ControlFlow::Continue(())), disks)
}

impl Bench {
    fn open_below(&self, files: &[&str], directories: &[&str]) -> Result<SourceDisks, Error> {
        let directories = Vec::from_iter(directories.iter().map(|it| self.path(it)));
        SourceDisks::open(&self.job, &vm(files), &directories)
    }

    fn open(&self, file: &str) -> Result<SourceDisks, Error> {
        self.open_below(&[file], &[""])
    }
}
