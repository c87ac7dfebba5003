//! How a cutover finds the changes since a warm copy. The mover's tests write them.

use bellwether_import::Error;
use bellwether_import::source_vm::{Changes, SourceDisks};
use bellwether_proto::v1;
use bellwether_test_support::vhdx::{HEADERS, MIB, UNMAPPED, VhdxFile, ZERO, seal};

use super::running::assert_runs;
use super::vhdx::save;
use super::{streamed, vm};
use crate::{Bench, assert_refused};

const BYTES: u64 = 4 << 20;

fn child(number: u8, parent: u8, path: &str) -> VhdxFile {
    VhdxFile::new(number, BYTES, 512).with_parent(parent, "relative_path", path)
}

impl Bench {
    /// Opens a running Hyper-V VM.
    fn open_frozen(&self, frozen_file: &str) -> Result<SourceDisks, Error> {
        let mut source =
            v1::SourceVm { product: "hyperv".into(), runs: "yes".into(), ..vm(&["top"]) };
        source.disks[0].frozen_file = frozen_file.into();
        SourceDisks::open_warm(&self.job, &source, &[self.path("")])
    }

    /// Makes `base` and `frozen` above it, and marks them.
    fn mark_frozen(&self) -> v1::WarmUpdate {
        save(self, "base", &VhdxFile::new(1, BYTES, 512));
        let mut frozen = child(2, 1, "base");
        frozen.write(0, &[1; MIB]);
        save(self, "frozen", &frozen);
        v1::WarmUpdate { marks: self.open_frozen("frozen").unwrap().marks(), ..Default::default() }
    }

    fn changes(&self, top: &str, update: &v1::WarmUpdate) -> Result<Changes, Error> {
        Ok(self.open(top)?.changes(&self.job, update)?.remove(0))
    }
}

#[track_caller]
fn assert_compares(changes: Result<Changes, Error>, why: &str) {
    let Changes { report, ranges, .. } = changes.unwrap();
    assert_eq!((report.method.as_str(), report.why.as_str(), ranges), ("compare", why, None));
}

#[test]
fn a_warm_copy_reads_the_frozen_file_and_ignores_the_running_one() {
    let bench = Bench::new();
    let mut base = VhdxFile::new(1, 1 << 20, 512);
    base.write(0, &[1; MIB]);
    save(&bench, "web.vhdx", &base);
    let mut running = child(2, 1, "web.vhdx");
    running.put(HEADERS[1] + 48, b"log");
    seal(&mut running.bytes);
    save(&bench, "web_6F1C2B9E-53A1-4C0D-9A57-0E6B7D3F8A21.avhdx", &running);
    assert!(streamed(&bench.open_frozen("D:/VMs/web.vhdx").unwrap()) == [1; MIB]);
    assert_runs(bench.open_frozen(""), "Export-BellwetherVm.ps1 -Warm");
}

#[test]
fn a_running_vmware_vm_is_told_to_move_its_disks() {
    let bench = Bench::new();
    bench.sh("qemu-img convert -O vmdk disk.raw web.vmdk; mkdir web.vmdk.lck");
    let source = v1::SourceVm { product: "vmware".into(), ..vm(&["web.vmdk"]) };
    assert_runs(SourceDisks::open_warm(&bench.job, &source, &[bench.path("")]), "Storage vMotion");
}

#[test]
fn the_changes_are_those_of_all_checkpoints_above_the_copied_file() {
    let bench = Bench::new();
    let update = bench.mark_frozen();
    assert_eq!(bench.changes("frozen", &update).unwrap().report.method, "unchanged");
    let (mut middle, mut top) = (child(3, 2, "frozen"), child(4, 3, "middle"));
    middle.write_sectors(8192, &[2; 512], 0xee);
    middle.set_state(3, ZERO);
    top.write_sectors(512, &[3; 512], 0xee);
    top.set_state(2, UNMAPPED);
    save(&bench, "middle", &middle);
    save(&bench, "top", &top);
    let Changes { report, ranges, .. } = bench.changes("top", &update).unwrap();
    assert_eq!(ranges.unwrap().all(), [0..4096, 8192..12_288, 2 << 20..BYTES]);
    assert_eq!((report.method.as_str(), report.bytes), ("differencing", (2 << 20) + 8192));

    let again = v1::WarmUpdate { why_compare: "of a failure".into(), ..update };
    assert_compares(bench.changes("top", &again), "of a failure");
}

#[test]
fn a_revert_counts_only_if_it_keeps_the_copied_file() {
    let bench = Bench::new();
    let update = bench.mark_frozen();
    save(&bench, "top", &child(5, 2, "frozen"));
    assert_eq!(bench.changes("top", &update).unwrap().ranges.unwrap().bytes(), 0);
    save(&bench, "top", &child(6, 1, "base"));
    assert_refused(bench.changes("top", &update), "base of the disk `scsi0` has changed");
}

#[test]
fn a_merged_checkpoint_is_noticed_even_if_the_file_keeps_its_size_and_time() {
    let bench = Bench::new();
    let update = bench.mark_frozen();
    let mut merged = child(7, 1, "base");
    merged.write(0, &[2; MIB]);
    save(&bench, "merged", &merged);
    bench.sh("touch -r frozen merged; mv merged frozen");
    assert_refused(bench.changes("frozen", &update), "add --compare");
    let forced = v1::WarmUpdate { ignores_base: true, ..update };
    assert_compares(bench.changes("frozen", &forced), "its base has changed");
}

#[test]
fn a_disk_that_had_another_size_at_any_time_is_compared() {
    let bench = Bench::new();
    let update = bench.mark_frozen();
    let smaller = VhdxFile::new(3, 512, 512).with_parent(2, "relative_path", "frozen");
    save(&bench, "middle", &smaller);
    save(&bench, "top", &child(4, 3, "middle"));
    for top in ["middle", "top"] {
        assert_compares(bench.changes(top, &update), "its size has changed");
    }
}

#[test]
fn a_stopped_source_is_compared_once_it_was_written() {
    let bench = Bench::new();
    bench.sh("qemu-img create -f qcow2 -b disk.raw -F raw one; touch -d 2020-01-01 one");
    let mut update =
        v1::WarmUpdate { marks: bench.open("one").unwrap().marks(), ..Default::default() };
    assert_eq!(bench.changes("one", &update).unwrap().report.method, "unchanged");
    bench.sh("qemu-img create -f qcow2 -b one -F qcow2 two");
    assert_compares(bench.changes("two", &update), "it has a new snapshot");
    bench.sh("qemu-io -c 'write 0 512' one");
    assert_compares(bench.changes("one", &update), "it was written since the copy");
    update.marks[0].bitmap = "some".into();
    assert!(bench.changes("one", &update).unwrap().may_use_bitmap);
    bench.sh("touch -d 2020-01-01 disk.raw");
    assert_refused(bench.changes("one", &update), "has changed since the warm copy");
    update.ignores_base = true;
    assert!(!bench.changes("one", &update).unwrap().may_use_bitmap);
    update.marks.clear();
    assert_refused(bench.changes("one", &update), "but its warm copy has 0");
}
