//! Warm copies of a Hyper-V VM: copying, updating in place, hashing, and applying a change set.

use std::fs::{self, File};
use std::ops::ControlFlow;
use std::os::unix::fs::{FileExt, MetadataExt};

use bellwether_claim::DiskLock;
use bellwether_import::changes::{ChangeSet, Ranges};
use bellwether_import::source_vm::{SourceDisks, read_description};
use bellwether_proto::v1;
use bellwether_test_support::vhdx::{MIB, VhdxFile, ZERO};
use serde_json::{Value, json};
use tonic::{Code, Status};

use crate::{Job, Output, Site, assert_fails, noise};

const EXPORTED: &str = include_str!("../../../../powershell/tests/hyperv.json");
const BYTES: usize = 4 * MIB;

/// A VM whose file `base` was copied while it ran. That has data in its first three MiB.
struct Warm {
    site: Site,
    marks: Vec<v1::CopyMark>,
    /// The contents of the source's disk.
    expected: Vec<u8>,
}

impl Warm {
    async fn new() -> Self {
        let mut expected = noise(1, 3 << 20);
        let mut base = VhdxFile::new(1, BYTES as u64, 512);
        for (block, data) in expected.chunks(MIB).enumerate() {
            base.write(block * MIB, data);
        }
        expected.resize(BYTES, 0);
        let mut warm = Self { site: Site::new().await, marks: Vec::new(), expected };
        fs::create_dir(warm.site.path("source")).unwrap();
        fs::write(warm.site.path("source/base"), base.bytes).unwrap();
        let job = v1::SourceVmJob { source: Some(warm.source("Running")), ..<_>::default() };
        let report = warm.report(&job).await;
        warm.write(job, &report).await.unwrap();
        warm.marks = report.marks;
        warm.assert_is_current();
        warm
    }

    fn source(&self, state: &str) -> v1::ImportSource {
        let mut inventory: Value = serde_json::from_str(EXPORTED).unwrap();
        let mut disk = inventory["disks"][1].take();
        disk["path"] = json!(r"D:\top");
        disk["frozen_path"] = json!(r"D:\base");
        inventory["disks"] = json!([disk]);
        inventory["state"] = json!(state);
        v1::ImportSource {
            file_name: "web.json".into(),
            description: inventory.to_string().into_bytes(),
            directories: vec![self.site.path("source").display().to_string()],
            warm: true,
            ..<_>::default()
        }
    }

    /// Ends the VM's run with a disk of `bytes`, one new sector, and a second MiB of zeros.
    fn shut_down(&mut self, bytes: usize) {
        let mut top = VhdxFile::new(2, bytes as u64, 512).with_parent(1, "relative_path", "base");
        self.expected.resize(bytes, 0);
        top.set_state(1, ZERO);
        self.expected[MIB..2 * MIB].fill(0);
        top.write_sectors(bytes - 512, &[7; 512], 0xee);
        self.expected[bytes - 512..].fill(7);
        fs::write(self.site.path("source/top"), top.bytes).unwrap();
    }

    fn cutover(&self, why_compare: &str) -> v1::SourceVmJob {
        let (marks, why_compare) = (self.marks.clone(), why_compare.into());
        let update = v1::WarmUpdate { marks, why_compare, ignores_base: false };
        v1::SourceVmJob { source: Some(self.source("Off")), update: Some(update), ..<_>::default() }
    }

    async fn report(&self, job: &v1::SourceVmJob) -> v1::SourceReport {
        match self.site.start(Job::SourceVm(job.clone())).next().await.unwrap() {
            Output::SourceReport(report) => report,
            other => panic!("{other:?}"),
        }
    }

    async fn write(&self, job: v1::SourceVmJob, report: &v1::SourceReport) -> Result<(), Status> {
        let job = v1::SourceVmJob {
            targets: [(0, self.site.file("copy").unwrap())].into(),
            versions: report.disks.iter().map(|disk| disk.version.clone()).collect(),
            ..job
        };
        self.site.run(Job::SourceVm(job)).await.map(drop)
    }

    /// Updates the copy in place, and returns the method.
    async fn update(&self, why_compare: &str) -> Result<String, Status> {
        let job = self.cutover(why_compare);
        let mut report = self.report(&job).await;
        self.write(job, &report).await?;
        Ok(report.changes.remove(0).method)
    }

    /// Does what `bell` does: compares the source with the copy's hashes, and stores a change set.
    async fn store_changes(&self) -> Ranges {
        let mut running = self.site.start(Job::Hash(v1::HashJob { disk: self.site.file("copy") }));
        let mut hashes = Vec::new();
        while let Output::Hashes(message) = running.next().await.unwrap() {
            hashes.push(message);
        }
        let job =
            bellwether_import::Job::new(self.site.dir.path(), |_, _, _| ControlFlow::Continue(()));
        let vm = read_description("web.json", &self.source("Off").description).unwrap();
        let disks = SourceDisks::open(&job, &vm, &[self.site.path("source")]).unwrap();
        assert_eq!(disks.compare(&job, 0, []).unwrap(), Ranges::whole(self.expected.len() as u64));
        let set = ChangeSet::new(vec![disks.compare(&job, 0, hashes).unwrap()]);
        let file = File::create(self.site.path("changes")).unwrap();
        file.set_len(set.bytes()).unwrap();
        let produced = set.produce(
            |index, ranges, visit| disks.read_ranges(&job, index, ranges, visit),
            |offset, data| {
                file.write_all_at(data, offset).unwrap();
                ControlFlow::Continue(())
            },
        );
        assert!(produced.unwrap().is_continue());
        set.disks()[0].clone()
    }

    async fn apply(&self, disks: &[&str]) -> Result<v1::BackupProgress, Status> {
        let disks = disks.iter().filter_map(|name| self.site.file(name)).collect();
        self.site.run(Job::Apply(v1::ApplyJob { changes: self.site.file("changes"), disks })).await
    }

    fn open(&self, name: &str) -> File {
        File::options().read(true).write(true).open(self.site.path(name)).unwrap()
    }

    #[track_caller]
    fn assert_is_current(&self) {
        assert!(self.site.read("copy") == self.expected);
    }
}

#[tokio::test]
async fn an_update_writes_only_the_checkpoint_and_makes_holes_of_zeros() {
    let mut warm = Warm::new().await;
    warm.shut_down(BYTES);
    warm.open("copy").write_all_at(b"untouched", 0).unwrap();
    assert_eq!(warm.update("").await.unwrap(), "differencing");
    assert!(warm.site.read("copy")[9..] == warm.expected[9..]);
    assert!(warm.site.read("copy").starts_with(b"untouched"));
    assert!(warm.open("copy").metadata().unwrap().blocks() * 512 < 3 << 20);
}

#[tokio::test]
async fn a_comparison_repairs_whatever_an_earlier_cutover_has_left() {
    let mut warm = Warm::new().await;
    warm.shut_down(BYTES);
    for offset in [0, 1 << 20, 3 << 20, 5 << 20] {
        warm.open("copy").write_all_at(b"left", offset).unwrap();
    }
    assert_eq!(warm.update("of a failure").await.unwrap(), "compare");
    warm.assert_is_current();
}

#[tokio::test]
async fn a_disk_that_has_grown_or_shrunk_is_resized_in_place_and_by_a_change_set() {
    for bytes in [BYTES + MIB + 512, 2 * MIB + 512] {
        let mut warm = Warm::new().await;
        let copied = warm.site.read("copy");
        warm.shut_down(bytes);
        assert_eq!(warm.update("").await.unwrap(), "compare");
        warm.assert_is_current();

        fs::write(warm.site.path("copy"), copied).unwrap();
        warm.store_changes().await;
        warm.apply(&["copy"]).await.unwrap();
        warm.assert_is_current();
    }
}

#[tokio::test]
async fn a_change_set_has_only_the_blocks_that_differ_and_can_be_applied_again() {
    let mut warm = Warm::new().await;
    warm.shut_down(BYTES);
    assert_eq!(warm.store_changes().await.all(), [1 << 20..2 << 20, 3840 << 10..4 << 20]);
    for _ in 0..2 {
        warm.apply(&["copy"]).await.unwrap();
        warm.assert_is_current();
    }
    assert_eq!(warm.store_changes().await.bytes(), 0);
}

#[tokio::test]
async fn a_damaged_or_foreign_change_set_changes_nothing() {
    let mut warm = Warm::new().await;
    let copied = warm.site.read("copy");
    warm.shut_down(2 * MIB + 512);
    warm.store_changes().await;
    assert_fails(warm.apply(&["copy", "disk"]).await, Code::InvalidArgument, "are for 1 disks");
    warm.open("changes").write_all_at(b"x", 1 << 20).unwrap();
    assert_fails(warm.apply(&["copy"]).await, Code::InvalidArgument, "checksum is wrong");
    assert!(warm.site.read("copy") == copied);
}

#[tokio::test]
async fn a_copy_that_is_locked_or_gone_is_not_written() {
    let mut warm = Warm::new().await;
    let (copied, path) = (warm.site.read("copy"), warm.site.path("copy"));
    warm.shut_down(BYTES);
    warm.store_changes().await;
    let file = warm.open("copy");
    let _lock = DiskLock::acquire(&file, &path, false, None).unwrap();
    assert_fails(warm.update("").await, Code::FailedPrecondition, "is in use");
    assert_fails(warm.apply(&["copy"]).await, Code::FailedPrecondition, "is in use");
    assert!(warm.site.read("copy") == copied);
    fs::remove_file(&path).unwrap();
    assert_fails(warm.update("").await, Code::NotFound, "copy");
    assert_fails(warm.apply(&["copy"]).await, Code::NotFound, "copy");
    assert!(!path.exists());
}

#[tokio::test]
async fn a_source_that_has_changed_is_refused() {
    let mut warm = Warm::new().await;
    warm.shut_down(BYTES);
    let job = warm.cutover("");
    let report = warm.report(&job).await;
    warm.open("source/base").set_modified(std::time::UNIX_EPOCH).unwrap();
    let written = warm.write(job.clone(), &report).await;
    assert_fails(written, Code::InvalidArgument, "since the cutover began");
    assert!(warm.report(&job).await.refusal.contains("add --compare"));
}
