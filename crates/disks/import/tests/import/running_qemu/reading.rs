//! Reads find the right node, resume, and leave nothing in QEMU.

use std::ops::ControlFlow;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use bellwether_import::Error;
use bellwether_test_support::qemu::{Qmp, StorageDaemon};
use serde_json::json;

use super::{MIB, Vm};
use crate::assert_refused;

#[test]
fn a_read_begins_at_any_offset_skips_zeros_and_can_be_stopped() {
    let vm = Vm::new();
    let live = vm.live();
    let mut extents = Vec::new();
    let flow = live.read(&vm.bench.job, 0, 1000, |offset, data| {
        assert!(vm.bench.disk[offset as usize..].starts_with(data));
        extents.push(offset..offset + data.len() as u64);
        ControlFlow::Continue(())
    });
    assert!(flow.unwrap().is_continue());
    assert_eq!(extents, [1000..MIB, 2 * MIB..3 * MIB]);

    assert!(live.read(&vm.bench.job, 0, 0, |_, _| ControlFlow::Break(())).unwrap().is_break());
    vm.assert_clean();
    let cancelled = vm.bench.scratch.job(|_, _, _| ControlFlow::Break(()));
    let outcome = live.read(&cancelled, 0, 0, |_, _| ControlFlow::Continue(()));
    assert!(matches!(outcome, Err(Error::Cancelled)), "{outcome:?}");
    vm.assert_clean();
}

#[test]
fn during_a_read_the_export_is_private_and_read_only_and_the_monitor_is_free() {
    let vm = Vm::new();
    let live = vm.live();
    let meanwhile = || {
        let socket = vm.bench.path("qmp.bell");
        assert_eq!(socket.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        let listed = vm.bench.sh(&format!("qemu-nbd --list -k {}", socket.display()));
        assert!(listed.contains("readonly"), "{listed}");
        Qmp::connect(vm.qemu.qmp()).unwrap();
        assert_refused(live.create_marks(), "another bell is reading");
    };
    assert!(vm.copy(&live, meanwhile).unwrap() == vm.contents());
}

#[test]
fn a_qemu_that_ends_during_a_read_gives_its_own_error() {
    let ends: [fn(&mut StorageDaemon); 3] =
        [StorageDaemon::quit, StorageDaemon::kill, StorageDaemon::restart];
    for end in ends {
        let mut vm = Vm::new();
        let live = vm.live();
        let outcome = live.read(&vm.bench.job, 0, 0, |offset, _| {
            if offset == 0 {
                end(&mut vm.qemu);
            }
            ControlFlow::Continue(())
        });
        assert!(matches!(outcome, Err(Error::QemuEnded)), "{outcome:?}");
        vm.qemu.restart();
        assert!(vm.copy(&live, || {}).unwrap() == vm.contents());
        vm.assert_clean();
        vm.qemu.quit();
        assert!(matches!(live.create_marks(), Err(Error::QemuEnded)));
    }
}

#[test]
fn the_leftovers_of_a_killed_bell_are_removed() {
    let mut vm = Vm::new();
    vm.start_nbd_server("qmp.bell");
    vm.qemu.execute(
        "blockdev-add",
        json!({ "driver": "null-co", "node-name": "bellwether-watermark" }),
    );
    let export =
        json!({ "type": "nbd", "id": "bellwether-import", "node-name": "bellwether-watermark" });
    vm.qemu.execute("block-export-add", export);
    vm.bench.sh("touch qmp.bell.lock");
    let mark = vm.mark();
    vm.assert_clean();
    vm.qemu.quit();
    assert!(vm.dirty(&mark).len() >= 16);
}

#[test]
fn the_server_and_the_exports_of_another_program_stay() {
    let vm = Vm::new();
    let live = vm.live();
    let list = |socket| vm.bench.sh(&format!("qemu-nbd --list -k $PWD/{socket}"));
    vm.start_nbd_server("theirs");
    assert_refused(live.create_marks(), "another program is using the NBD server");
    assert!(!vm.has_bitmap() && list("theirs").contains("available: 0"));
    vm.qemu.execute("nbd-server-stop", json!({}));

    let export = json!({ "type": "nbd", "id": "theirs", "node-name": "disk0" });
    vm.copy(&live, || drop(vm.qemu.execute("block-export-add", export))).unwrap();
    live.create_marks().unwrap();
    let listed = list("qmp.bell");
    assert!(listed.contains("available: 1") && listed.contains("'disk0'"), "{listed}");
}

#[test]
fn the_format_node_is_found_in_the_graphs_of_proxmox_and_libvirt() {
    let mut vm = Vm::new();
    vm.bench.sh("ln -s disk.qcow2 link; qemu-img create -f qcow2 -F raw -b disk.raw top.qcow2");
    let file = |name| json!({ "driver": "file", "filename": vm.bench.path(name) });
    let base = json!({ "driver": "raw", "file": file("disk.raw") });
    let unnamed = json!({ "driver": "qcow2", "file": file("link") });
    let relative = json!({ "driver": "file", "filename": "disk.qcow2" });
    for (name, mut node) in [
        ("disk.qcow2", json!({ "driver": "copy-on-read", "file": unnamed })),
        ("disk.qcow2", json!({ "driver": "qcow2", "file": relative })),
        ("top.qcow2", json!({ "driver": "qcow2", "file": file("top.qcow2"), "backing": base })),
        ("disk.raw", file("disk.raw")),
    ] {
        node["node-name"] = json!("drive-scsi0");
        vm.qemu.quit();
        vm.qemu = StorageDaemon::with_nodes(&vm.bench.path("qmp"), vec![node]);
        vm.file = name;
        assert_eq!(vm.mark().bitmap.is_empty(), name == "disk.raw");
        assert!(vm.copy(&vm.live(), || {}).unwrap().starts_with(&vm.bench.disk));
    }
    vm.file = "disk.qcow2";
    assert_refused(vm.try_live(), "is not open in the running VM");
}

#[test]
fn a_read_bypasses_the_throttle_filter() {
    let vm = Vm::new();
    let limits = json!({ "bps-total": 1 });
    vm.qemu.execute(
        "object-add",
        json!({ "qom-type": "throttle-group", "id": "slow", "limits": limits }),
    );
    let filter = json!({ "driver": "throttle", "node-name": "drive-scsi0", "throttle-group": "slow", "file": "disk0" });
    vm.qemu.execute("blockdev-add", filter);
    assert!(!vm.mark().bitmap.is_empty());
    assert!(vm.copy(&vm.live(), || {}).unwrap() == vm.contents());
}

#[test]
fn a_busy_monitor_times_out_with_a_remedy() {
    let mut vm = Vm::new();
    vm.host.timeout = Duration::from_millis(100);
    let other = (Qmp::connect(vm.qemu.qmp()).unwrap(), UnixStream::connect(vm.qemu.qmp()).unwrap());
    assert_refused(vm.try_live(), "one client at a time");
    drop(other);
}
