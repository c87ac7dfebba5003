//! Sources that run, or that start during the import.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::ops::ControlFlow;
use std::process::{Child, Command, Stdio};

use bellwether_claim::DiskLock;
use bellwether_import::Error;
use bellwether_import::source_vm::{RunningDisk, SourceDisks};

use super::{streamed, vm};
use crate::{Bench, assert_refused};

#[track_caller]
pub fn assert_runs<T>(result: Result<T, Error>, sign: &str) {
    assert!(matches!(result, Err(Error::SourceRuns { .. })), "{sign}: {:?}", result.err());
    assert_refused(result, sign);
}

/// A `qemu-io` that keeps an image open.
struct Holder(Child);

impl Holder {
    /// Returns when `command` has finished.
    fn new(bench: &Bench, arguments: &[&str], command: &str) -> Self {
        let mut qemu = Command::new("qemu-io");
        qemu.args(arguments).current_dir(&bench.directory);
        let mut child = qemu.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        writeln!(child.stdin.as_mut().unwrap(), "{command}").unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        assert!(line.contains("512/512 bytes"), "{line}");
        Self(child)
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

#[test]
fn a_disk_that_qemu_may_write_is_refused_but_its_base_can_be_shared() {
    let bench = Bench::new();
    bench.sh("for top in one two; do qemu-img create -f qcow2 -b disk.raw -F raw $top; done");
    let qemu = Holder::new(&bench, &["one"], "read 0 512");
    assert_runs(bench.open("one"), "one` for writing; shut the VM down");
    assert!(streamed(&bench.open("two").unwrap()) == bench.disk);
    drop(qemu);
    bench.open("one").unwrap();
    let _qemu = Holder::new(&bench, &["-f", "raw", "disk.raw"], "read 0 512");
    assert_runs(bench.open("two"), "disk.raw` for writing");
}

#[test]
fn open_disks_exclude_writers_but_no_readers() {
    let bench = Bench::new();
    let path = bench.path("disk.raw");
    let file = File::options().write(true).open(&path).unwrap();
    let lock = DiskLock::acquire(&file, &path, false, None).unwrap();
    assert_runs(bench.open("disk.raw"), "has locked");
    drop(lock);

    let _disks = bench.open("disk.raw").unwrap();
    assert!(DiskLock::acquire(&file, &path, false, None).is_err());
    assert!(bench.sh("! qemu-io -f raw -c 'read 0 512' disk.raw 2>&1").contains("\"write\" lock"));
    bench.sh("qemu-io -r -f raw -c 'read 0 512' disk.raw");
    bench.open("disk.raw").unwrap();
}

#[test]
fn a_qcow2_image_that_was_not_closed_is_refused_until_it_is_repaired() {
    let bench = Bench::new();
    bench.sh("qemu-img create -f qcow2 -o lazy_refcounts=on x 1M");
    drop(Holder::new(&bench, &["x"], "write 0 512"));
    assert_runs(bench.open("x"), "is marked as dirty");
    bench.sh("qemu-img check -r all x");
    bench.open("x").unwrap();
}

#[test]
fn the_lock_and_swap_files_of_vmware_are_noticed_before_and_after_reading() {
    let bench = Bench::new();
    bench.sh("qemu-img convert -O vmdk -o subformat=monolithicFlat disk.raw web.vmdk");
    let disks = bench.open("web.vmdk").unwrap();
    for (make, name) in
        [("mkdir", "web.vmdk.lck"), ("touch", ".lck-3f00"), ("touch", "web-1a.vswp")]
    {
        bench.sh(&format!("{make} {name}"));
        let sign = format!("{name}` exists");
        assert_runs(bench.open("web.vmdk"), &sign);
        assert_runs(disks.read(&bench.job, 0, |_, _| ControlFlow::Continue(())), &sign);
        bench.open("disk.raw").unwrap();
        bench.sh(&format!("rm -r {name}"));
    }
    assert!(streamed(&disks) == bench.disk);
}

#[test]
fn a_read_fails_if_a_file_changes_meanwhile() {
    let bench = Bench::new();
    bench.sh("qemu-img create -u -f qcow2 -b base -F raw top 3M");
    for change in [
        "touch -d 2020-01-01 base",
        "truncate -s 1M base",
        "cp -a base new; mv new base",
        "rm base",
    ] {
        bench.sh("cp disk.raw base");
        let disks = bench.open("top").unwrap();
        let read = disks.read(&bench.job, 0, |offset, _| {
            if offset == 0 {
                bench.sh(change);
            }
            ControlFlow::Continue(())
        });
        assert_runs(read, "base` has changed during the import");
    }
}

#[test]
fn a_read_fails_if_another_disk_changes_meanwhile() {
    let bench = Bench::new();
    bench.sh("cp disk.raw second");
    let disks = bench.open_below(&["disk.raw", "second"], &[""]).unwrap();
    bench.sh("touch -d 2020-01-01 disk.raw");
    let read = disks.read(&bench.job, 1, |_, _| ControlFlow::Continue(()));
    assert_runs(read, "disk.raw` has changed during the import");
}

#[test]
fn a_disk_that_qemu_writes_has_the_same_base_as_afterwards() {
    let bench = Bench::new();
    bench.sh("qemu-img create -f qcow2 -o lazy_refcounts=on -b disk.raw -F raw top");
    let (source, directories) = (vm(&["top"]), [bench.path("")]);
    let qemu = Holder::new(&bench, &["top"], "write 0 512");
    assert_runs(SourceDisks::open_warm(&bench.job, &source, &directories), "on the source's host");
    let running = RunningDisk::find(&bench.job, &source.disks[0], &directories).unwrap();
    assert_eq!((running.path, running.format.to_string()), (bench.path("top"), "qcow2".into()));
    drop(qemu);
    bench.sh("qemu-img check -r all top");
    assert!(!running.base_version.is_empty());
    assert_eq!(bench.open("top").unwrap().marks()[0].base_version, running.base_version);
}

#[test]
fn the_vmware_files_of_another_vm_block_only_if_their_owner_is_unknown() {
    let bench = Bench::new();
    bench.sh("qemu-img convert -O vmdk disk.raw web.vmdk
        for vm in web db; do
            printf 'memSize=4\\nide0:0.present=1\\nide0:0.fileName=%s.vmdk' $vm > $vm.vmx
        done
        mkdir db.vmx.lck db.vmdk.lck; touch db-1a.vswp vmx-db-2b-1.vswp");
    bench.open("web.vmdk").unwrap();
    for (name, sign) in [
        ("web.vmx.lck", "exists;"),
        ("vmx-web-2b-1.vswp", "exists;"),
        ("gone-1a.vswp", "nothing shows which VM"),
        (".lck-3f00", "nothing shows which VM"),
    ] {
        bench.sh(&format!("mkdir {name}"));
        assert_runs(bench.open("web.vmdk"), sign);
        bench.sh(&format!("rmdir {name}"));
    }
}

#[test]
fn an_overlay_beside_a_disk_warns_a_copy_if_libvirt_has_named_it() {
    let bench = Bench::new();
    bench.sh("qemu-img create -f qcow2 -b disk.raw -F raw clone");
    let disks = bench.open("disk.raw").unwrap();
    assert!(disks.warnings().is_empty() && disks.check_no_overlays().is_err());
    bench.sh("mv clone disk.snap1");
    assert!(disks.warnings()[0].contains("older than the snapshot"));
}
