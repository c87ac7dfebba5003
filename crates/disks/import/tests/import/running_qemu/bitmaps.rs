//! A bitmap is used only if it has every change.

use std::slice::from_ref;

use bellwether_import::source_vm::qemu::check_resumable;
use serde_json::json;

use super::{DISK_BYTES, MIB, QCOW2, Vm};
use crate::assert_refused;

const WATERMARK: &str = "cleared or recreated";

#[test]
fn the_bitmap_has_the_writes_during_and_after_the_copy_over_a_restart() {
    let mut vm = Vm::new();
    vm.qemu.write(0, 5 * MIB, &[1; 1024]);
    let (before, live) = (vm.contents(), vm.live());
    assert!(live.plan_marks().unwrap().is_empty() && !vm.has_bitmap());
    let marks = live.create_marks().unwrap();
    assert!(vm.contents() == before, "the watermark must not write to the disk");

    let copy = vm.copy(&live, || vm.qemu.write(0, 512, &[2; 512])).unwrap();
    assert!(copy == before);
    vm.assert_clean();
    vm.qemu.restart();
    assert!(live.check_marks(&marks).unwrap().is_empty());
    vm.qemu.write(0, 2 * MIB, &[0; 8192]);
    vm.qemu.write(0, DISK_BYTES - 512, &[3; 512]);
    vm.qemu.quit();
    vm.bench.sh("qemu-io -c 'write -P 4 7M 4k' -c 'discard 64k 64k' -d unmap disk.qcow2");
    let file = std::fs::read(vm.bench.path(vm.file)).unwrap();
    vm.assert_catches_up(&marks[0], copy);
    assert!(std::fs::read(vm.bench.path(vm.file)).unwrap() == file);
}

#[test]
fn a_crash_before_the_bitmap_is_stored_loses_it_permanently() {
    let mut vm = Vm::new();
    let mark = vm.mark();
    vm.qemu.kill();
    vm.assert_compares(&mark, "is lost");
    vm.qemu.restart();
    let live = vm.live();
    assert_eq!(
        live.check_marks(from_ref(&mark)).unwrap(),
        ["vda has lost its dirty bitmap, so the cutover will compare every block"]
    );
    vm.copy(&live, || {}).unwrap();
    vm.qemu.quit();
    vm.assert_compares(&mark, "is lost");
}

#[test]
fn a_crash_after_the_bitmap_is_stored_leaves_it_inconsistent() {
    let mut vm = Vm::new();
    let mark = vm.mark();
    vm.qemu.restart();
    vm.qemu.kill();
    vm.assert_compares(&mark, "inconsistent");
    vm.qemu.restart();
    assert!(vm.live().check_marks(from_ref(&mark)).unwrap()[0].contains("inconsistent"));
    vm.qemu.quit();
    vm.assert_compares(&mark, "inconsistent");
}

#[test]
fn a_change_that_the_bitmap_may_lack_makes_the_cutover_compare() {
    for (script, why) in [
        ("qemu-img bitmap --remove disk.qcow2 $b", "is lost"),
        ("qemu-img bitmap --remove --add disk.qcow2 $b", WATERMARK),
        ("qemu-img bitmap --clear disk.qcow2 $b", WATERMARK),
        ("qemu-img bitmap --disable disk.qcow2 $b", "is disabled"),
        ("qemu-img bitmap --clear disk.qcow2 $b; qemu-io -c 'write 0 16M' disk.qcow2", "over half"),
        ("qemu-img resize disk.qcow2 +64k", WATERMARK),
        (
            "qemu-img resize --shrink disk.qcow2 -64k; qemu-img resize disk.qcow2 16M
             qemu-io -c 'write 16760320 16896' disk.qcow2",
            WATERMARK,
        ),
        ("cp disk.qcow2 new; mv new disk.qcow2", "another file"),
        ("qemu-img rebase -u -F raw -b disk.raw disk.qcow2", "backing files have changed"),
        (
            "mv disk.qcow2 base; qemu-img create -f qcow2 -F qcow2 -b base disk.qcow2",
            "another file",
        ),
        ("qemu-img create -f qcow2 -o data_file=data disk.qcow2 16M", "is lost"),
    ] {
        let mut vm = Vm::new();
        let mark = vm.mark();
        vm.qemu.quit();
        vm.dirty(&mark);
        vm.bench.sh(&format!("b={}; {script}", mark.bitmap));
        vm.assert_compares(&mark, why);
    }
}

#[test]
fn a_commit_is_recorded_and_qemu_refuses_to_revert_to_a_snapshot() {
    let mut vm = Vm::new();
    let mark = vm.mark();
    vm.qemu
        .execute("blockdev-snapshot-internal-sync", json!({ "device": "disk0", "name": "newer" }));
    vm.qemu.write(0, 0, &[1; 512]);
    let copy = vm.copy(&vm.live(), || {}).unwrap();
    vm.qemu.quit();
    vm.bench.sh("qemu-img snapshot -a newer disk.qcow2 2>&1 | grep 'dirty bitmaps'
        qemu-img create -f qcow2 -F qcow2 -b disk.qcow2 overlay
        qemu-io -c 'write -P 5 9M 64k' overlay; qemu-img commit overlay");
    vm.assert_catches_up(&mark, copy);
}

#[test]
fn a_disk_with_a_backing_file_is_read_whole_and_its_bitmap_without_that_file() {
    let mut vm =
        Vm::start("qemu-img create -f qcow2 -F raw -b disk.raw disk.qcow2 16M", "disk.qcow2");
    let mark = vm.mark();
    assert!(!mark.base_version.is_empty() && mark.version.is_empty());
    let copy = vm.copy(&vm.live(), || vm.qemu.write(0, 0, &[1; 512])).unwrap();
    assert!(copy.starts_with(&vm.bench.disk));
    vm.qemu.quit();
    vm.assert_catches_up(&mark, copy);

    let disks = vm.stopped();
    vm.bench.sh("rm disk.raw");
    let changes = vm.host.read_bitmap(&vm.bench.job, &disks, 0, &mark).unwrap();
    assert!(matches!(changes, super::BitmapChanges::Dirty(_)), "{changes:?}");
}

#[test]
fn a_disk_that_cannot_have_a_sound_bitmap_gets_none() {
    let create = |options| format!("qemu-img convert -O qcow2 -o {options} disk.raw disk.qcow2");
    for (script, file, why) in [
        (String::new(), "disk.raw", "is not a qcow2 image"),
        (create("compat=0.10"), "disk.qcow2", "version 2"),
        (create("data_file=data"), "disk.qcow2", "external data file"),
        (format!("{QCOW2}; qemu-img snapshot -c old disk.qcow2"), "disk.qcow2", "snapshots"),
    ] {
        let mut vm = Vm::start(&script, file);
        let live = vm.live();
        let notes = live.plan_marks().unwrap();
        assert!(notes[0].contains(why) && notes[0].ends_with("compare every block"), "{notes:?}");
        let mark = vm.mark();
        assert!(mark.bitmap.is_empty() && !vm.has_bitmap());
        assert!(vm.copy(&live, || {}).unwrap().starts_with(&vm.bench.disk));
        vm.qemu.quit();
        vm.assert_compares(&mark, "has no dirty bitmap");
    }
}

#[test]
fn without_a_working_qemu_nbd_the_cutover_compares() {
    let mut vm = Vm::new();
    let mark = vm.mark();
    vm.qemu.quit();
    vm.host.qemu_nbd = vm.bench.path("missing");
    vm.assert_compares(&mark, "qemu-nbd is not installed");
    vm.host.qemu_nbd = "false".into();
    vm.assert_compares(&mark, "cannot be read");
}

#[test]
fn only_our_own_bitmaps_are_removed() {
    let vm = Vm::new();
    let (live, mut mark) = (vm.live(), vm.mark());
    for _ in 0..2 {
        live.remove_marks(from_ref(&mark)).unwrap();
        assert!(!vm.has_bitmap());
    }
    vm.qemu.execute("block-dirty-bitmap-add", json!({ "node": "disk0", "name": "backup" }));
    mark.bitmap = "backup".into();
    live.remove_marks(&[mark]).unwrap();
    assert!(vm.has_bitmap());
}

#[test]
fn a_copy_does_not_continue_in_the_overlay_of_an_external_snapshot() {
    const REFUSAL: &str = "since the copy began";
    let mut vm = Vm::new();
    let marks = [vm.mark()];
    vm.bench.sh("qemu-img create -f qcow2 -u -F qcow2 -b disk.qcow2 top.qcow2 16M");
    let file = json!({ "driver": "file", "filename": vm.bench.path("top.qcow2") });
    let overlay = json!({ "node-name": "top", "driver": "qcow2", "backing": null, "file": file });
    vm.qemu.execute("blockdev-add", overlay);
    let snapshot = json!({ "node": "disk0", "overlay": "top" });
    let copied = vm.copy(&vm.live(), || drop(vm.qemu.execute("blockdev-snapshot", snapshot)));
    assert_refused(copied, REFUSAL);
    vm.assert_clean();
    assert_refused(vm.try_live(), "is not the one that the running VM writes");

    vm.file = "top.qcow2";
    assert_refused(vm.live().check_marks(&marks), REFUSAL);
    vm.qemu.quit();
    assert_refused(check_resumable(&vm.stopped(), &marks), REFUSAL);
    vm.file = "disk.qcow2";
    check_resumable(&vm.stopped(), &marks).unwrap();
}
