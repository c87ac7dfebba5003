//! Copies the disks of a running QEMU, which is `qemu-storage-daemon` here.

mod bitmaps;
mod hosts;
mod reading;

use std::ops::{ControlFlow, Range};
use std::path::PathBuf;

use bellwether_import::Error;
use bellwether_import::source_vm::SourceDisks;
use bellwether_import::source_vm::qemu::{BitmapChanges, Host, LiveDisks, Monitor, State};
use bellwether_proto::v1;
use bellwether_test_support::qemu::StorageDaemon;
use serde_json::json;

use crate::Bench;

const MIB: u64 = 1 << 20;
const DISK_BYTES: u64 = 16 * MIB;
/// Creates `disk.qcow2`, which begins with the bench's disk.
const QCOW2: &str =
    "qemu-img convert -O qcow2 disk.raw disk.qcow2; qemu-img resize -q disk.qcow2 16M";

/// A running VM with one disk.
struct Vm {
    qemu: StorageDaemon,
    bench: Bench,
    host: Host,
    /// The file that its description names.
    file: &'static str,
}

/// A host on which nothing is installed but `qemu-nbd`.
fn host(bench: &Bench) -> Host {
    Host {
        virsh: bench.path("virsh"),
        pve_config: bench.path("pve"),
        pve_run: bench.path("run"),
        ..Host::default()
    }
}

#[track_caller]
fn running(state: State) -> Monitor {
    let State::Running(monitor) = state else { panic!("{state:?}") };
    monitor
}

impl Vm {
    fn new() -> Self {
        Self::start(QCOW2, "disk.qcow2")
    }

    fn start(script: &str, file: &'static str) -> Self {
        let bench = Bench::new();
        bench.sh(script);
        let qemu = StorageDaemon::start(&bench.path("qmp"), &[bench.path(file)]);
        Self { qemu, host: host(&bench), bench, file }
    }

    fn description(&self) -> v1::SourceVm {
        let disk =
            v1::SourceDisk { label: "vda".into(), file: self.file.into(), ..Default::default() };
        v1::SourceVm { name: "web".into(), disks: vec![disk], ..Default::default() }
    }

    fn directories(&self) -> [PathBuf; 1] {
        [self.bench.path("")]
    }

    fn open(&self, monitor: Monitor) -> Result<LiveDisks, Error> {
        LiveDisks::open(&self.bench.job, monitor, &self.description(), &self.directories())
    }

    fn try_live(&self) -> Result<LiveDisks, Error> {
        self.open(running(self.host.inspect("", b"", Some(self.qemu.qmp())).state))
    }

    fn live(&self) -> LiveDisks {
        self.try_live().unwrap()
    }

    fn mark(&self) -> v1::CopyMark {
        self.live().create_marks().unwrap().remove(0)
    }

    /// Copies the disk, and calls `meanwhile` once, after the first extent.
    fn copy(&self, live: &LiveDisks, meanwhile: impl FnOnce()) -> Result<Vec<u8>, Error> {
        let mut copy = vec![0; live.found()[0].bytes as usize];
        let mut meanwhile = Some(meanwhile);
        let flow = live.read(&self.bench.job, 0, 0, |offset, data| {
            copy[offset as usize..][..data.len()].copy_from_slice(data);
            if let Some(action) = meanwhile.take() {
                action();
            }
            ControlFlow::Continue(())
        })?;
        assert!(flow.is_continue());
        Ok(copy)
    }

    fn stopped(&self) -> SourceDisks {
        SourceDisks::open(&self.bench.job, &self.description(), &self.directories()).unwrap()
    }

    fn changes(&self, mark: &v1::CopyMark) -> BitmapChanges {
        self.host.read_bitmap(&self.bench.job, &self.stopped(), 0, mark).unwrap()
    }

    #[track_caller]
    fn dirty(&self, mark: &v1::CopyMark) -> Vec<Range<u64>> {
        match self.changes(mark) {
            BitmapChanges::Dirty(ranges) => ranges.all().to_vec(),
            BitmapChanges::Compare(why) => panic!("{why}"),
        }
    }

    #[track_caller]
    fn assert_compares(&self, mark: &v1::CopyMark, text: &str) {
        let changes = self.changes(mark);
        assert!(
            matches!(&changes, BitmapChanges::Compare(why) if why.contains(text)),
            "{changes:?}"
        );
    }

    /// The disk as `qemu-img` reads it.
    fn contents(&self) -> Vec<u8> {
        self.bench.sh(&format!("qemu-img convert -U {} contents", self.file));
        std::fs::read(self.bench.path("contents")).unwrap()
    }

    /// Checks that the dirty ranges bring a copy up to date, and are a small part of the disk.
    #[track_caller]
    fn assert_catches_up(&self, mark: &v1::CopyMark, mut copy: Vec<u8>) {
        let (contents, ranges) = (self.contents(), self.dirty(mark));
        assert!(copy != contents);
        assert!(ranges.iter().map(|it| it.end - it.start).sum::<u64>() < MIB, "{ranges:?}");
        for range in ranges {
            let range = range.start as usize..range.end as usize;
            copy[range.clone()].copy_from_slice(&contents[range]);
        }
        assert!(copy == contents);
    }

    /// Checks that QEMU has no NBD server and no node of ours, and that no file of ours is left.
    #[track_caller]
    fn assert_clean(&self) {
        let nodes = self.qemu.execute("query-named-block-nodes", json!({})).to_string();
        assert!(!nodes.contains("null-co"), "{nodes}");
        self.start_nbd_server("other");
        self.qemu.execute("nbd-server-stop", json!({}));
        assert!(!self.bench.sh("ls").contains(".bell"));
    }

    fn start_nbd_server(&self, name: &str) {
        let address = json!({ "type": "unix", "data": { "path": self.bench.path(name) } });
        self.qemu.execute("nbd-server-start", json!({ "addr": address }));
    }

    fn has_bitmap(&self) -> bool {
        self.qemu.execute("query-named-block-nodes", json!({})).to_string().contains("recording")
    }
}
