//! Tests `bell vm import` with the descriptions of other products.

mod cutover;
mod mock;
mod warm;

use std::path::Path;
use std::process::Stdio;

use bellwether_proto::v1::{FoundDisk, VmImportPlan};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::support::{Behaviour, Lab, Ran};
use crate::terminal::Terminal;

/// Writes the libvirt description of a VM with these raw or qcow2 disks, and returns its path.
fn describe(lab: &Lab, file: &str, name: &str, disks: &[&str]) -> String {
    std::fs::create_dir_all(lab.base.path().join(file).parent().unwrap()).unwrap();
    let mut devices = String::new();
    for (disk, letter) in disks.iter().zip('a'..) {
        let (_, format) = disk.split_once('.').unwrap();
        devices.push_str(&format!(
            "<disk type='file' device='disk'><driver name='qemu' type='{format}'/><source file='/old/{disk}'/>\
             <target dev='vd{letter}' bus='virtio'/></disk>"
        ));
    }
    let xml = format!(
        "<domain type='kvm'><name>{name}</name><memory unit='MiB'>64</memory><vcpu>1</vcpu>\
         <os><type arch='x86_64'>hvm</type></os><devices>{devices}</devices></domain>"
    );
    lab.file(file, xml)
}

/// Describes VMs whose disks are not on this machine, and returns their directory.
fn describe_all(lab: &Lab, names: &[&str]) -> String {
    for name in names {
        describe(lab, &format!("vms/{name}.xml"), name, &[&format!("{name}.raw")]);
    }
    lab.base.path().join("vms").display().to_string()
}

#[track_caller]
fn expect(ran: &Ran, code: i32, text: &str) {
    assert!(ran.code == code && ran.stderr.contains(text), "{ran:?}");
}

fn column(ran: &Ran, key: &str) -> Value {
    ran.json().as_array().unwrap().iter().map(|vm| vm[key].clone()).collect()
}

fn plan(method: &str) -> VmImportPlan {
    VmImportPlan { method: method.into(), ..Default::default() }
}

#[test]
fn a_directory_is_searched_in_natural_order_without_links_and_other_files() {
    let (lab, _) = mock::serve();
    let directory = describe_all(&lab, &["web-10", "web-2"]);
    describe(&lab, "vms/a/b/c/d/DB.XML", "db", &["db.raw"]);
    describe(&lab, "vms/a/b/c/d/e/deep.xml", "deep", &["deep.raw"]);
    describe(&lab, "vms/.snapshot/old.xml", "old", &["old.raw"]);
    let outside = describe(&lab, "outside.xml", "outside", &["outside.raw"]);
    std::os::unix::fs::symlink(outside, Path::new(&directory).join("link.xml")).unwrap();
    lab.file("vms/lan.xml", "<network><name>lan</name></network>");
    let ran = lab.bell(&format!("vm import {directory} {directory}/web-2.xml --dry-run -o json"));
    expect(&ran, 0, "lan.xml`: ");
    expect(&ran, 0, "more than 4 levels deep");
    assert_eq!(column(&ran, "name"), json!(["db", "web-2", "web-10"]));

    expect(&ran, 0, "link.xml`: it is not a regular file");

    lab.file("vms/cut.xml", "<domain type='kvm'><name>cut");
    expect(&lab.bell(&format!("vm import {directory}")), 1, "1 of 4 VMs is blocked");

    let empty = lab.base.path().join("empty");
    std::fs::create_dir(&empty).unwrap();
    expect(&lab.bell(&format!("vm import {}", empty.display())), 3, "no description");
}

#[test]
fn a_dry_run_shows_each_plan_and_fails_if_one_is_blocked() {
    let (lab, state) = mock::serve();
    let directory = describe_all(&lab, &["db", "web"]);
    let db = VmImportPlan {
        kept: vec!["UEFI".into()],
        differences: vec!["It has no sound.".into()],
        downtime_s: Some(300),
        ..Default::default()
    };
    state.lock().plans.insert("db".into(), db);
    let options = "--dry-run --disk-dir /nowhere/ --map-network a=b.7=lan --pool dev";
    let ran = lab.bell(&format!("vm import {directory}/db.xml {options}"));
    expect(&ran, 0, "");
    for text in ["node n1 reads", "UEFI", "It has no sound.", "about 5 min"] {
        assert!(ran.stdout.contains(text), "{ran:?}");
    }
    let request = state.lock().planned.remove(0);
    let source = request.source.unwrap();
    assert_eq!(source.directories, [directory.as_str(), "/nowhere"]);
    assert_eq!(source.networks["a=b.7"], "lan");
    assert_eq!(request.vm.unwrap().pool, "dev");

    let web = VmImportPlan { blockers: vec!["it has a GPU".into()], ..Default::default() };
    state.lock().plans.insert("web".into(), web);
    let ran = lab.bell(&format!("vm import {directory} --dry-run -o json"));
    expect(&ran, 1, "web: it has a GPU");
    assert_eq!(column(&ran, "blockers"), json!([[], ["it has a GPU"]]));
    assert_eq!(ran.json()[0]["file"], format!("{directory}/db.xml"));
    assert!(state.lock().imported.is_empty());
}

#[test]
fn one_blocked_vm_refuses_the_command_before_any_change() {
    let (lab, state) = mock::serve();
    let directory = describe_all(&lab, &["db", "web"]);
    let twin = describe(&lab, "twin.xml", "web", &["twin.raw"]);
    expect(&lab.bell(&format!("vm import {directory} {twin}")), 1, "the same name `web`");

    let shared = FoundDisk { path: "/nas/shared.raw".into(), ..Default::default() };
    for name in ["db", "web"] {
        let plan = VmImportPlan { disks: vec![shared.clone()], ..Default::default() };
        state.lock().plans.insert(name.into(), plan);
    }
    expect(&lab.bell(&format!("vm import {directory}")), 1, "the same disk file");

    let nowhere = VmImportPlan { why_upload: "no node has it".into(), ..plan("upload") };
    state.lock().plans.insert("web".into(), nowhere);
    expect(
        &lab.bell(&format!("vm import {directory}")),
        1,
        "(no node has it), and on this machine",
    );
    expect(&lab.bell(&format!("vm import {directory} --adopt")), 1, "cannot be adopted");
    let state = state.lock();
    assert!(state.imported.is_empty() && state.uploaded.is_empty());
}

#[test]
fn files_are_moved_only_after_confirmation_and_only_for_the_vms_that_need_it() {
    let (lab, state) = mock::serve();
    let line = format!("vm import {} --adopt", describe_all(&lab, &["db", "web"]));
    state.lock().plans.insert("db".into(), plan("adopt"));
    let web = VmImportPlan { needs_confirmation: true, ..plan("adopt") };
    state.lock().plans.insert("web".into(), web);
    let take_moves = || {
        let imported = std::mem::take(&mut state.lock().imported);
        Vec::from_iter(imported.into_iter().map(|it| it.source.unwrap().moves_files))
    };
    expect(&lab.bell(&line), 2, "requires confirmation");
    assert!(take_moves().is_empty());
    expect(&lab.bell(&format!("{line} --yes")), 0, "cannot be started again: web\n");
    assert_eq!(take_moves(), [false, true]);
    for (answer, code, moves) in [("n\n", 2, vec![]), ("y\n", 0, vec![false, true])] {
        let mut terminal = Terminal::new();
        let mut bell = terminal.start(&lab, &line);
        terminal.expect("[y/N]");
        terminal.type_keys(answer.as_bytes());
        assert_eq!(bell.wait().unwrap().code(), Some(code));
        assert_eq!(take_moves(), moves);
    }
    assert!(state.lock().planned.iter().all(|it| !it.source.as_ref().unwrap().moves_files));
}

#[test]
fn a_source_whose_files_cannot_show_that_it_is_off_needs_a_confirmation() {
    let (lab, state) = mock::serve();
    let config = "name: web\nmemory: 64\nostype: l26\nvirtio0: local:100/vm-100-disk-0.raw\n";
    let line = format!("vm import {}", lab.file("100.conf", config));
    expect(&lab.bell(&line), 2, "requires confirmation");
    assert!(state.lock().imported.is_empty());
    expect(&lab.bell(&format!("{line} --yes")), 0, "these source VMs are off: web\n");
    assert!(state.lock().imported[0].source.as_ref().unwrap().is_off);
}

#[test]
fn a_failed_import_does_not_stop_the_others() {
    let (lab, state) = mock::serve();
    let directory = describe_all(&lab, &["db", "web"]);
    state.lock().fails = "db".into();
    let ran = lab.bell(&format!("vm import {directory}"));
    expect(&ran, 1, "storage fast is full");
    assert_eq!(ran.stdout, "db: not imported\nweb: imported\n");
    assert!(state.lock().imported.iter().all(|it| it.keep_running && it.storage == "fast"));
    let ran = lab.bell(&format!("vm import {directory}/web.xml -o json"));
    assert_eq!(column(&ran, "vm_id"), json!(["id-web"]));
}

#[test]
fn detaching_starts_a_task_for_each_vm() {
    let (lab, _) = mock::serve();
    let ran = lab.bell(&format!("vm import {} --detach -o json", describe_all(&lab, &["a", "b"])));
    expect(&ran, 0, "");
    assert_eq!(column(&ran, "task_id"), json!([1, 2]));
}

#[test]
fn ctrl_c_between_two_tasks_ends_the_command_with_its_summary() {
    let (lab, state) = mock::serve();
    let mut command =
        lab.command(&format!("vm import {} --detach", describe_all(&lab, &["a", "b"])));
    let mut locked = state.lock();
    let bell = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let pid = Pid::from_child(&bell);
    locked.meanwhile = Some(Box::new(move || kill_process(pid, Signal::INT).unwrap()));
    drop(locked);
    let ran = Ran::from(bell.wait_with_output().unwrap());
    assert!(ran.code > 0 && ran.stdout.ends_with("\nb: not imported\n"), "{ran:?}");
    assert_eq!(state.lock().imported.len(), 1);
}

#[test]
fn an_upload_is_not_completed_if_an_earlier_disk_has_changed() {
    let (lab, state) = mock::serve();
    let file = describe(&lab, "vms/web.xml", "web", &["root.raw", "data.raw"]);
    let root = lab.file("vms/root.raw", [1; 512]);
    lab.file("vms/data.raw", vec![2; 32 << 20]);
    state.lock().plans.insert("web".into(), plan("upload"));
    state.lock().meanwhile = Some(Box::new(move || std::fs::write(root, [3; 1024]).unwrap()));
    expect(&lab.bell(&format!("vm import {file}")), 1, "root.raw` has changed");
    assert!(state.lock().disks.is_empty());
}

#[test]
fn the_task_of_a_complete_upload_is_cancelled_if_the_source_changes() {
    let (lab, state) = mock::serve();
    let file = describe(&lab, "vms/web.xml", "web", &["root.raw"]);
    let root = lab.file("vms/root.raw", [1; 512]);
    state.lock().plans.insert("web".into(), plan("upload"));
    state.lock().after_upload = Some(Box::new(move || std::fs::write(root, [3; 1024]).unwrap()));
    expect(&lab.bell(&format!("vm import {file}")), 1, "root.raw` has changed");
    assert_eq!(state.lock().cancelled, [7]);
}

#[test]
fn disks_that_no_node_has_are_uploaded_one_after_the_other() {
    let (lab, state) = mock::serve();
    let file = describe(&lab, "vms/web.xml", "web", &["root.raw", "data.raw"]);
    let root = [vec![1; 1 << 16], vec![0; 1 << 17]].concat();
    let data = vec![2; 1024];
    lab.file("vms/root.raw", &root);
    lab.file("vms/data.raw", &data);
    let other = FoundDisk { version: "other".into(), ..Default::default() };
    let other_files = VmImportPlan { disks: vec![other; 2], ..plan("copy") };
    let mut keys = Vec::new();
    for first_plan in [plan("upload"), other_files] {
        state.lock().plans.insert("web".into(), first_plan);
        let ran = lab.bell(&format!("vm import {file} -o json"));
        expect(&ran, 0, "");
        assert_eq!(column(&ran, "vm_id"), json!(["uploaded"]));
        let mut frames = std::mem::take(&mut state.lock().uploaded);
        let header = frames.remove(0).header.unwrap();
        assert_eq!([header.kind, header.format, header.name], ["vm", "raw", "web"]);
        let source = header.source_vm.unwrap();
        assert_eq!(source.uploaded_bytes, [3 << 16, 1024]);
        assert!(source.directories.is_empty() && source.uploaded_sector_bytes.len() == 2);
        assert_eq!(state.lock().planned.pop().unwrap().source, Some(source));
        assert!(frames.pop().unwrap().data.unwrap().last);
        let mut contents = vec![0; header.bytes as usize];
        for frame in frames {
            let frame = frame.data.unwrap();
            assert!(!frame.last && frame.data.iter().any(|byte| *byte != 0));
            contents[frame.offset as usize..][..frame.data.len()].copy_from_slice(&frame.data);
        }
        assert!(contents == [root.as_slice(), &data].concat());
        keys.push(header.resume_key);
    }
    assert_eq!(keys[0], keys[1]);
    expect(&lab.bell(&format!("vm import {file} --adopt")), 1, "other files than this machine");
    assert!(state.lock().imported.is_empty());
}

#[test]
fn options_of_the_other_kind_of_source_and_older_clusters_are_refused() {
    let (lab, _) = Lab::with(Behaviour::ServeAll);
    let directory = describe_all(&lab, &["db", "web"]);
    let ova = lab.file("a.ova", "");
    for (words, code, text) in [
        (format!("{ova} --adopt"), 2, "--adopt does not apply to an OVA"),
        (format!("{ova} --warm"), 2, "--warm does not apply to an OVA"),
        (format!("{ova} --tag a"), 2, "--tag does not apply to an OVA"),
        (format!("{directory} --warm --adopt"), 2, "cannot be used with"),
        (format!("{directory} --qmp socket"), 2, "--warm"),
        (format!("{directory} --warm --qmp socket"), 2, "--qmp is for one VM"),
        (format!("{ova} {directory}"), 2, "with a command of its own"),
        (format!("{directory} --configuration large"), 2, "applies only to an OVA"),
        (format!("{directory} --name one"), 2, "--name is for one VM"),
        (format!("{directory} --map-network lan"), 2, "FROM=TO"),
        (format!("{directory} --map-network a=b --map-network a=c"), 2, "twice"),
        (format!("{directory} {}", "--disk-dir /a ".repeat(16)), 2, "more than 15 times"),
        (format!("{directory}/none --adopt"), 3, "cannot read"),
        (directory.clone(), 1, "upgrade the cluster"),
    ] {
        expect(&lab.bell(&format!("vm import {words}")), code, text);
    }
}
