//! Tests `bell vm cutover`.

use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use bellwether_proto::v1::{DiskChanges, VmImportPlan, WarmTest};
use serde_json::json;

use super::{column, describe, describe_all, expect, mock, plan};
use crate::support::{Lab, Ran};

const UUID: &str = "6695eb01-f6a4-8304-79aa-97f2502e193f";

/// The warm imports `app` and `db` of the first wave, and `web` of the second. A node has copied them.
fn waves() -> (Lab, mock::Shared, String) {
    let (lab, state) = mock::serve();
    let directory = describe_all(&lab, &["app", "db", "web"]);
    for (name, wave) in [("app", 1), ("db", 1), ("web", 2)] {
        expect(
            &lab.bell(&format!("vm import {directory}/{name}.xml --warm --tag wave={wave}")),
            0,
            "",
        );
    }
    (lab, state, directory)
}

/// The warm import `web`, whose one raw disk was uploaded while it was off.
fn uploaded(disk: &[u8]) -> (Lab, mock::Shared) {
    let (lab, state) = mock::serve();
    let file = describe(&lab, "vms/web.xml", "web", &["web.raw"]);
    let old = std::fs::File::open(lab.file("vms/web.raw", disk)).unwrap();
    old.set_modified(std::time::UNIX_EPOCH).unwrap();
    state.lock().plans.insert("web".into(), plan("upload"));
    expect(&lab.bell(&format!("vm import {file} --warm")), 0, "");
    state.lock().uploaded.clear();
    (lab, state)
}

/// Runs `bell` with a fake `virsh`, whose one domain is `now.xml`, and has this ID and managed save.
fn with_libvirt(lab: &Lab, id: &str, saved: &str, line: &str) -> Ran {
    let base = lab.base.path();
    let script = format!(
        "#!/bin/sh\ncase $1 in\nlist) echo {UUID};;\ndumpxml) /bin/cat {}/now.xml;;\n\
         dominfo) printf 'Id: {id}\\nAutostart: enable\\nManaged save: {saved}\\n';;\nesac\n",
        base.display()
    );
    // Another process writes the program. A file that this one has written could still be open in another test's child.
    let install =
        Command::new("install").arg(lab.file("script", script)).arg(base.join("virsh")).status();
    assert!(install.unwrap().success());
    Ran::from(lab.command(line).env("PATH", base).output().unwrap())
}

#[test]
fn the_list_shows_the_selected_copies() {
    let (lab, state, _) = waves();
    state.lock().warm[0].last_test = Some(WarmTest { at_ms: 1, error: "no agent".into() });
    let ran = lab.bell("vm cutover --list");
    expect(&ran, 0, "app: its last test has failed: no agent");
    expect(&ran, 0, "vm cutover NAME --discard` deletes a copy");
    let row = Vec::from_iter(ran.stdout.lines().nth(3).unwrap().split_whitespace());
    assert_eq!(row, ["web", "ready", "libvirt", "0", "bytes", "wave=2", "-", "-", "102"]);
    assert_eq!(
        column(&lab.bell("vm cutover --list --tag wave=1 -o json"), "name"),
        json!(["app", "db"])
    );
    assert_eq!(lab.bell("vm cutover --list --tag none -o json").json(), json!([]));
}

#[test]
fn a_wave_is_cut_over_and_a_failure_does_not_stop_it() {
    let (lab, state, directory) = waves();
    let changes =
        vec![DiskChanges { method: "compare".into(), bytes: 1 << 20, why: "it is raw".into() }];
    state.lock().plans.insert("db".into(), VmImportPlan { changes, ..Default::default() });
    state.lock().fails = "app".into();
    describe(&lab, "vms/db.xml", "db", &["moved.raw"]);
    let ran = lab.bell("vm cutover --tag wave=1 --start");
    expect(&ran, 1, "db: disk vda is compared block by block (1 MiB), because it is raw");
    assert_eq!(ran.stdout, "app: not cut over\ndb: cut over and started\n");
    let request = state.lock().cut_over.pop().unwrap();
    assert!(request.keep_running && request.warm_task == 101 && request.directories.is_empty());
    assert_eq!(request.description, std::fs::read(format!("{directory}/db.xml")).unwrap());

    state.lock().fails.clear();
    let (present, moved) = (format!("{directory}/app.xml"), format!("{directory}/app.old"));
    std::fs::rename(&present, &moved).unwrap();
    expect(&lab.bell("vm cutover web app"), 1, "present description with --description");
    std::fs::rename(&moved, &present).unwrap();
    let ran = lab.bell("vm cutover web app web --disk-dir /nas -o json");
    assert_eq!(column(&ran, "vm_id"), json!(["id-web", "id-app"]));
    let request = state.lock().cut_over.pop().unwrap();
    assert_eq!(request.directories, ["/nas", directory.as_str()]);
    expect(&lab.bell("vm cutover --all"), 3, "there are no warm imports");
}

#[test]
fn a_blocked_vm_or_a_wrong_command_changes_nothing() {
    let (lab, state, directory) = waves();
    let blocked = VmImportPlan { blockers: vec!["it runs".into()], ..Default::default() };
    state.lock().plans.insert("db".into(), blocked);
    let vmx = lab.file("web.vmx", "");
    for (words, code, text) in [
        ("--all".to_owned(), 1, "the cutover of 1 of 3 VMs is blocked"),
        ("--all --dry-run".into(), 1, "db: it runs"),
        ("web --dry-run".into(), 0, ""),
        ("web none".into(), 3, "there is no warm import `none`"),
        ("--tag wave=3".into(), 3, "no warm import matches --tag"),
        (format!("--all --description {directory}/db.xml"), 2, "--description is for one VM"),
        (format!("web --description {directory}/none.xml"), 3, "cannot read"),
        (format!("web --description {vmx}"), 1, "give one of the same product"),
        (String::new(), 2, "required"),
        ("web --all".into(), 2, "cannot be used with"),
        ("web --test --start".into(), 2, "cannot be used with"),
        ("--list --test".into(), 2, "cannot be used with"),
        ("web --keep 1m".into(), 2, "--test"),
    ] {
        expect(&lab.bell(&format!("vm cutover {words}")), code, text);
    }
    assert!(state.lock().cut_over.is_empty());
}

#[test]
fn a_mapping_that_no_nic_of_the_wave_needs_gets_a_warning() {
    let (lab, _state, directory) = waves();
    let file = format!("{directory}/db.xml");
    let nic = "<interface type='bridge'><source bridge='br0'/><model type='virtio'/></interface></devices>";
    let xml = std::fs::read_to_string(&file).unwrap().replace("</devices>", nic);
    std::fs::write(&file, xml).unwrap();
    let ran = lab.bell("vm cutover --all --dry-run --map-network br0=lan --map-network br9=lan");
    expect(&ran, 0, "--map-network names `br9`, but no NIC is on it");
    assert!(!ran.stderr.contains("`br0`"), "{ran:?}");
}

#[test]
fn each_copy_of_a_wave_is_tested() {
    let (lab, state, _) = waves();
    state.lock().fails = "app".into();
    let ran = lab.bell("vm cutover --tag wave=1 --test --agent-wait 2m --keep 5s --convert");
    expect(&ran, 1, "1 of 2 VMs");
    assert_eq!(ran.stdout, "app: not passed\ndb: passed; its guest agent has answered\n");
    let request = state.lock().tested.pop().unwrap();
    assert_eq!((request.wait_s, request.keep_s, request.convert), (120, 5, true));
    state.lock().warm[2].state = "testing".into();
    expect(&lab.bell("vm cutover --all --test"), 1, "is using its copy");
    assert!(state.lock().tested.len() == 1 && state.lock().cut_over.is_empty());
}

#[test]
fn libvirt_says_whether_the_source_is_off_and_gives_its_present_description() {
    let (lab, state) = mock::serve();
    let file = describe(&lab, "web.xml", "web", &["web.raw"]);
    let xml = std::fs::read_to_string(&file)
        .unwrap()
        .replace("<vcpu>", &format!("<uuid>{UUID}</uuid><vcpu>"));
    lab.file("web.xml", &xml);
    let now = xml.replace("<vcpu>1", "<vcpu>2");
    lab.file("now.xml", &now);
    let import = format!("vm import {file}");
    expect(&with_libvirt(&lab, "7", "no", &import), 1, "this host runs its QEMU");
    expect(&with_libvirt(&lab, "-", "no", &format!("{import} --warm")), 0, "");
    expect(&with_libvirt(&lab, "-", "yes", "vm cutover web"), 1, "libvirt has saved its memory");

    std::fs::remove_file(file).unwrap();
    expect(&with_libvirt(&lab, "7", "no", "vm cutover web"), 1, "this host runs its QEMU");
    let unnoticed = VmImportPlan { may_run_unnoticed: true, ..Default::default() };
    state.lock().plans.insert("web".into(), unnoticed);
    expect(&with_libvirt(&lab, "-", "no", "vm cutover web"), 0, "virsh autostart --disable");
    let request = state.lock().cut_over.remove(0);
    assert!(request.is_off && request.description == now.as_bytes());
}

#[test]
fn a_snapshot_or_a_disk_that_a_given_dump_lacks_is_noticed() {
    let (lab, _) = mock::serve();
    let with_uuid = |file: &str, disks: &[&str]| {
        let xml = std::fs::read_to_string(describe(&lab, file, "web", disks)).unwrap();
        xml.replace("<vcpu>", &format!("<uuid>{UUID}</uuid><vcpu>"))
    };
    let import = format!("vm import {}", lab.file("web.xml", with_uuid("web.xml", &["web.raw"])));
    let base = "<backingStore type='file'><source file='/old/web.raw'/></backingStore></disk>";
    lab.file("now.xml", with_uuid("now.xml", &["top.qcow2"]).replace("</disk>", base));
    expect(&with_libvirt(&lab, "-", "no", &import), 1, "is now `/old/top.qcow2`");
    let overlay = lab.file("overlay.xml", std::fs::read(lab.base.path().join("now.xml")).unwrap());
    lab.file("now.xml", with_uuid("now.xml", &["web.raw", "new.raw"]));
    expect(&with_libvirt(&lab, "-", "no", &import), 0, "now has `/old/new.raw` as disk vdb");
    expect(&with_libvirt(&lab, "-", "no", &format!("vm import {overlay}")), 1, "taken or merged");
    expect(&with_libvirt(&lab, "-", "no", &format!("{import} --warm")), 0, "");
    let cutover = format!("vm cutover web --description {overlay}");
    expect(&with_libvirt(&lab, "-", "no", &cutover), 1, "taken or merged");
}

#[test]
fn without_libvirt_a_dump_from_before_the_copy_is_refused() {
    let (lab, state, directory) = waves();
    state.lock().warm[2].begun_at_ms = 2_000;
    let dump = std::fs::File::open(format!("{directory}/web.xml")).unwrap();
    dump.set_modified(UNIX_EPOCH + Duration::from_secs(1)).unwrap();
    expect(&lab.bell("vm cutover web"), 1, "is older than the copy");
    dump.set_modified(UNIX_EPOCH + Duration::from_secs(3)).unwrap();
    expect(&lab.bell("vm cutover web"), 0, "must be a present dump");
}

#[test]
fn a_source_that_libvirt_no_longer_knows_to_be_off_is_refused() {
    let (lab, state) = mock::serve();
    let directory = lab.base.path().join("vms");
    for name in ["db", "web"] {
        let file = describe(&lab, &format!("vms/{name}.xml"), name, &[&format!("{name}.raw")]);
        let xml = std::fs::read_to_string(&file).unwrap();
        std::fs::write(file, xml.replace("<vcpu>", &format!("<uuid>{UUID}</uuid><vcpu>"))).unwrap();
        let unnoticed = VmImportPlan { may_run_unnoticed: true, ..Default::default() };
        state.lock().plans.insert(name.into(), unnoticed);
    }
    std::fs::copy(directory.join("web.xml"), lab.base.path().join("now.xml")).unwrap();
    let virsh = lab.base.path().join("virsh");
    state.lock().meanwhile = Some(Box::new(move || std::fs::remove_file(virsh).unwrap()));
    let ran = with_libvirt(&lab, "-", "no", &format!("vm import {}", directory.display()));
    expect(&ran, 1, "it was off, but now");
    assert_eq!(ran.stdout, "db: imported\nweb: not imported\n");
}

#[test]
fn a_source_that_may_run_unnoticed_needs_a_confirmation() {
    let (lab, state, _) = waves();
    let unnoticed = VmImportPlan { may_run_unnoticed: true, ..Default::default() };
    state.lock().plans.insert("db".into(), unnoticed);
    expect(&lab.bell("vm cutover app db"), 2, "requires confirmation");
    expect(&lab.bell("vm cutover app db --yes"), 0, "these source VMs are off: db\n");
    assert_eq!(Vec::from_iter(state.lock().cut_over.iter().map(|it| it.is_off)), [false, true]);
}

#[test]
fn only_the_blocks_that_differ_are_uploaded_and_a_dry_run_compares_nothing() {
    let mut disk = vec![1; 2 << 20];
    let (lab, state) = uploaded(&disk);
    let method = |options: &str| {
        let ran = lab.bell(&format!("vm cutover web --dry-run -o json {options}"));
        ran.json()[0]["changes"][0]["method"].clone()
    };
    assert_eq!([method(""), method("--compare")], ["unchanged", "compare"]);
    state.lock().warm[0].revision = 1;
    assert_eq!(method(""), "compare");
    assert!(state.lock().hashed.is_empty() && state.lock().uploaded.is_empty());

    disk[..512].fill(0);
    disk.extend([2; 1024]);
    lab.file("vms/web.raw", &disk);
    expect(&lab.bell("vm cutover web"), 0, "because an earlier cutover has written to the copy");
    assert!(state.lock().disks["web"] == disk);
    let header = state.lock().uploaded.remove(0).header.unwrap();
    assert!(header.bytes < 300 << 10 && header.storage.is_empty());
    let changes = header.cutover.unwrap().uploaded.unwrap();
    assert_eq!((changes.revision, changes.disk_bytes), (1, vec![disk.len() as u64]));
}

#[test]
fn an_uploaded_copy_is_cut_over_from_another_host_only_with_its_paths() {
    let (lab, state) = uploaded(&[1; 512]);
    state.lock().warm[0].origin.as_mut().unwrap().host = "kvm-7".into();
    expect(&lab.bell("vm cutover web"), 1, "were uploaded from kvm-7; run the command there");
    let line = format!("vm cutover web --disk-dir {}/vms", lab.base.path().display());
    expect(&lab.bell(&line), 0, "disk vda is unchanged");
}

#[test]
fn a_cutover_whose_reply_is_lost_is_not_reported_as_failed() {
    let (lab, state) = uploaded(&[1; 512]);
    state.lock().loses_reply = true;
    let ran = lab.bell("vm cutover web");
    assert_eq!((ran.code, ran.stdout.as_str()), (6, "web: outcome unknown\n"), "{ran:?}");
}
