//! Tests `bell vm import --warm`. `qemu-storage-daemon` stands in for a running VM.

use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

use bellwether_test_support::qemu::StorageDaemon;
use parking_lot::Mutex;
use serde_json::json;

use super::{column, describe, describe_all, expect, mock, plan};
use crate::support::Lab;

/// More than an upload has in flight.
const DISK_BYTES: usize = 32 << 20;

/// The VM `web`, with one qcow2 disk that is full of data.
struct Running {
    qemu: Arc<Mutex<StorageDaemon>>,
    disk: PathBuf,
    /// The command that imports it.
    import: String,
}

impl Running {
    fn start(lab: &Lab) -> Self {
        let file = describe(lab, "vms/web.xml", "web", &["web.qcow2"]);
        let (raw, disk) =
            (lab.file("web.raw", vec![1; DISK_BYTES]), lab.base.path().join("vms/web.qcow2"));
        let converted =
            Command::new("qemu-img").args(["convert", "-O", "qcow2", &raw]).arg(&disk).status();
        assert!(converted.unwrap().success());
        let qmp = lab.base.path().join("qmp");
        let qemu = Arc::new(Mutex::new(StorageDaemon::start(&qmp, &[&disk])));
        Self { qemu, disk, import: format!("vm import {file} --warm --qmp {}", qmp.display()) }
    }

    fn bitmap_count(&self) -> usize {
        let nodes = self.qemu.lock().execute("query-named-block-nodes", json!({}));
        let bitmaps =
            nodes.as_array().unwrap().iter().filter_map(|it| it["dirty-bitmaps"].as_array());
        bitmaps.map(Vec::len).sum()
    }

    /// Shuts the source down, cuts it over, and checks that the cluster has exactly its data. Returns the method.
    fn cut_over(&self, lab: &Lab, state: &mock::Shared) -> String {
        self.qemu.lock().write(0, 4096, &[9; 512]);
        self.qemu.lock().quit();
        let ran = lab.bell("vm cutover web -o json");
        expect(&ran, 0, "web: disk vda ");
        let raw = self.disk.with_extension("now");
        assert!(
            Command::new("qemu-img")
                .arg("convert")
                .args([&self.disk, &raw])
                .status()
                .unwrap()
                .success()
        );
        assert!(state.lock().disks["web"] == std::fs::read(raw).unwrap());
        ran.json()[0]["changes"][0]["method"].as_str().unwrap().to_owned()
    }
}

#[test]
fn a_node_copies_each_vm_and_a_repeated_command_skips_the_complete_ones() {
    let (lab, state) = mock::serve();
    let directory = describe_all(&lab, &["db", "web"]);
    let line =
        format!("vm import {directory} --warm --tag wave=1 --convert --no-nic-names --start");
    state.lock().fails = "web".into();
    let ran = lab.bell(&line);
    expect(&ran, 1, "vm cutover db --test");
    assert_eq!(ran.stdout, "db: copied, waiting for the cutover\nweb: not copied\n");
    let request = state.lock().imported.remove(0);
    let source = request.source.unwrap();
    assert!(source.warm && source.convert && source.skips_nic_names && request.vm.unwrap().start);
    assert_eq!(source.tags["wave"], "1");
    assert_eq!(source.origin.unwrap().file, format!("{directory}/db.xml"));

    state.lock().fails.clear();
    state.lock().imported.clear();
    let ran = lab.bell(&format!("{line} --detach -o json"));
    expect(&ran, 0, "db: Task 100 has copied it already");
    assert_eq!(column(&ran, "task_id"), json!([100, 101]));
    expect(&lab.bell(&line), 0, "web: Its copy continues in task 101");
    assert_eq!(state.lock().imported.len(), 1);
    assert!(state.lock().warm.iter().all(|import| import.state == "ready"));
}

#[test]
fn the_name_of_a_warm_import_blocks_another_source_and_a_cold_import() {
    let (lab, state) = mock::serve();
    let directory = describe_all(&lab, &["web"]);
    expect(&lab.bell(&format!("vm import {directory} --warm")), 0, "");
    expect(&lab.bell(&format!("vm import {directory}")), 1, "finish it with `bell vm cutover web`");
    let twin = describe(&lab, "twin.xml", "web", &["twin.raw"]);
    expect(&lab.bell(&format!("vm import {twin} --warm")), 1, "a warm import of another source");
    state.lock().warm[0].origin.as_mut().unwrap().host = "elsewhere".into();
    expect(&lab.bell(&format!("vm import {directory} --warm")), 1, " on elsewhere)");
    assert_eq!(state.lock().imported.len(), 1);
}

#[test]
fn a_running_source_is_read_from_qemu_and_its_bitmap_lists_the_changes() {
    let (lab, state) = mock::serve();
    let vm = Running::start(&lab);
    let ran = lab.bell(&format!("{} --dry-run", vm.import));
    assert!(ran.code == 0 && ran.stdout.contains("from the source's QEMU"), "{ran:?}");
    assert_eq!(vm.bitmap_count(), 0);

    state.lock().loses_reply = true;
    expect(&lab.bell(&vm.import), 0, "retrying the upload");
    assert_eq!((vm.bitmap_count(), state.lock().warm.len()), (1, 1));
    assert!(state.lock().imported.is_empty());
    expect(&lab.bell("vm cutover web"), 1, "this host runs its QEMU");
    assert_eq!(vm.cut_over(&lab, &state), "bitmap");
    assert!(state.lock().hashed.is_empty());
}

#[test]
fn bitmaps_are_removed_if_the_import_never_began_and_reused_if_it_resumes() {
    let (lab, state) = mock::serve();
    let vm = Running::start(&lab);
    state.lock().fails = "web".into();
    expect(&lab.bell(&vm.import), 1, "storage fast is full");
    assert_eq!(vm.bitmap_count(), 0);

    state.lock().fails.clear();
    state.lock().fails_after_upload = true;
    assert_ne!(lab.bell(&vm.import).code, 0);
    assert_eq!(vm.bitmap_count(), 0);

    state.lock().interrupts_upload = true;
    expect(&lab.bell(&vm.import), 1, "storage fast is full");
    vm.qemu.lock().write(0, 0, &[2; 512]);
    expect(&lab.bell("vm cutover web"), 1, "is still copying its disks");
    expect(&lab.bell(&vm.import), 0, "Its copy continues");
    assert_eq!(vm.bitmap_count(), 1);
    assert_eq!(vm.cut_over(&lab, &state), "bitmap");
}

#[test]
fn a_copy_continues_after_qemu_has_restarted_or_crashed() {
    for (crashes, method) in [(false, "bitmap"), (true, "compare")] {
        let (lab, state) = mock::serve();
        let vm = Running::start(&lab);
        let qemu = Arc::clone(&vm.qemu);
        state.lock().meanwhile = Some(Box::new(move || {
            let mut qemu = qemu.lock();
            if crashes {
                qemu.kill();
            }
            qemu.restart();
            qemu.write(0, 0, &[2; 512]);
        }));
        expect(&lab.bell(&vm.import), 0, "QEMU has ended");
        assert_eq!(vm.cut_over(&lab, &state), method);
    }
}

#[test]
fn an_interrupted_copy_resumes_from_the_files_once_the_source_is_off() {
    let (lab, state) = mock::serve();
    let vm = Running::start(&lab);
    state.lock().interrupts_upload = true;
    expect(&lab.bell(&vm.import), 1, "storage fast is full");
    vm.qemu.lock().write(0, 0, &[2; 512]);
    vm.qemu.lock().quit();
    expect(&lab.bell(&vm.import), 0, "Its copy continues");
    vm.qemu.lock().restart();
    assert_eq!(vm.cut_over(&lab, &state), "bitmap");
}

#[test]
fn a_source_can_start_while_its_files_are_read_and_the_copy_continues() {
    for (was_running, method) in [(false, "compare"), (true, "bitmap")] {
        let (lab, state) = mock::serve();
        let vm = Running::start(&lab);
        state.lock().plans.insert("web".into(), plan("upload"));
        if was_running {
            state.lock().interrupts_upload = true;
            expect(&lab.bell(&vm.import), 1, "storage fast is full");
        }
        vm.qemu.lock().quit();
        let qemu = Arc::clone(&vm.qemu);
        state.lock().meanwhile = Some(Box::new(move || {
            qemu.lock().restart();
            qemu.lock().write(0, 0, &[2; 512]);
        }));
        expect(&lab.bell(&vm.import), 0, "the source has started");
        assert_eq!(vm.cut_over(&lab, &state), method);
    }
}

#[test]
fn a_discarded_copy_loses_its_bitmap_if_its_source_runs() {
    let (lab, state) = mock::serve();
    let vm = Running::start(&lab);
    expect(&lab.bell(&vm.import), 0, "");
    expect(&lab.bell("vm cutover web --discard"), 2, "requires confirmation");
    expect(&lab.bell("vm cutover web --discard --yes"), 0, "");
    assert_eq!((vm.bitmap_count(), state.lock().warm.len()), (0, 0));

    expect(&lab.bell(&vm.import), 0, "");
    vm.qemu.lock().quit();
    expect(&lab.bell("vm cutover --all --discard --yes"), 0, "qemu-img bitmap --remove");
    assert!(state.lock().warm.is_empty());
}
