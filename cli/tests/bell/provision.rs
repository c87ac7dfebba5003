//! Creating, cloning, changing and deleting VMs with images, managed disks, networks and cloud-init.

use bellwether_proto::v1;
use serde_json::json;

use crate::support::{Behaviour, Lab, take_requests};

const KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEB me@host";

fn last_provisioned(lab: &Lab) -> (v1::VmSpec, v1::ProvisionRequest) {
    let request = lab.provisioned.lock().last().unwrap().clone();
    (request.vm.clone().unwrap().spec.unwrap(), request)
}

#[test]
fn one_command_makes_a_vm_and_says_how_to_log_in() {
    let (lab, calls) = Lab::with(Behaviour::ServeAll);
    let key = lab.file("id.pub", format!("{KEY}\r\n- {}\r\n", KEY.replace(' ', "\u{a0}")));
    let made = lab.bell(&format!(
        "vm create shop --image debian --disk-size 20G --ssh-key {key} --user ops --start"
    ));
    assert_eq!(made.code, 0, "{made:?}");
    assert!(made.stdout.contains("Address: 10.77.0.5\n  Log in:  ssh ops@10.77.0.5 "), "{made:?}");
    assert_eq!(take_requests(&calls), ["networks", "provision shop", "start shop"]);
    let (spec, request) = last_provisioned(&lab);
    assert_eq!((spec.memory_mib, &*spec.disks[0].path, &*spec.nics[0].bridge), (1024, "", "bwbr1"));
    let disk = v1::NewDisk { image: "debian".into(), bytes: 20 << 30, ..Default::default() };
    assert_eq!(request.new_disks, [disk]);
    assert_eq!(request.cloud_init.unwrap().ssh_keys, [KEY]);

    let alone = lab.bell("vm create idle --image debian -o json");
    assert_eq!(alone.json()["task_id"], 0, "{alone:?}");
    assert!(
        alone.stderr.contains("no network `default`") && alone.stderr.contains("No --ssh-key"),
        "{alone:?}"
    );
    let bare = lab.bell("vm create idle --image debian --no-nic --no-cloud-init");
    let (spec, request) = last_provisioned(&lab);
    assert!(
        spec.nics.is_empty() && request.cloud_init.is_none() && !bare.stderr.contains("No "),
        "{bare:?}"
    );
}

#[test]
fn names_of_disks_and_networks_are_resolved_before_anything_is_made() {
    let (lab, calls) = Lab::with(Behaviour::ServeAll);
    let line = "vm create a --memory 1G --disk name=shared,readonly --disk size=1G --nic network=lan --tag x";
    assert_eq!(lab.bell(line).code, 0);
    let (spec, request) = last_provisioned(&lab);
    assert_eq!(
        (&*spec.disks[0].path, spec.disks[0].read_only, &*spec.disks[1].path),
        ("/m/shared", true, "")
    );
    assert_eq!((&*spec.nics[0].bridge, spec.nics[0].vlan), ("br0", 7));
    assert_eq!((request.cloud_init, &*request.edit.unwrap().set_tags["x"]), (None, ""));
    for (right, remedy) in [("shared", "bell disk list"), ("lan", "bell network list")] {
        let refused = lab.bell(&line.replace(right, "other"));
        assert!(refused.code == 3 && refused.stderr.contains(remedy), "{refused:?}");
    }
    assert_eq!(lab.provisioned.lock().len(), 1);
    assert_eq!(lab.bell("what-if add-vm big --image debian").code, 0);
    assert_eq!(take_requests(&calls).last().unwrap(), "what-if [] [] big");
}

#[test]
fn a_failure_says_whether_the_vm_exists() {
    let (lab, _) = Lab::with(Behaviour::ServeAll);
    let full = lab.bell("vm create huge --image debian --start");
    assert!(
        full.code == 1 && full.stderr.contains("is full") && !full.stderr.contains("was created"),
        "{full:?}"
    );
    let unstarted = lab.bell("vm create locked --image debian --start");
    assert!(
        unstarted.code == 4 && unstarted.stderr.contains("VM locked was created"),
        "{unstarted:?}"
    );
    let (old, _) = Lab::with(Behaviour::Serve);
    let refused = old.bell("vm create web --image debian");
    assert!(refused.code == 1 && refused.stderr.contains("upgrade the controllers"), "{refused:?}");
}

#[test]
fn a_file_without_a_public_key_is_refused_and_never_quoted() {
    let (lab, calls) = Lab::with(Behaviour::ServeAll);
    for (text, expected) in [
        ("-----BEGIN OPENSSH PRIVATE KEY-----\nSECRET\n", "key.pub; `ssh-keygen -y -f"),
        ("PuTTY-User-Key-File-3: ssh-ed25519\nSECRET\n", "is a private key"),
        ("# SECRET\n", "contains no key"),
        ("SECRET\n", "line 1 is not"),
    ] {
        let refused =
            lab.bell(&format!("vm create a --image debian --ssh-key {}", lab.file("key", text)));
        assert!(refused.code == 2 && refused.stderr.contains(expected), "{refused:?}");
        assert!(!refused.stderr.contains("SECRET"), "{refused:?}");
    }
    assert!(calls.lock().is_empty());
}

#[test]
fn user_data_is_sent_as_utf8_with_line_feeds_or_as_gzip() {
    let (lab, _) = Lab::with(Behaviour::ServeAll);
    let create = |file: &str, input: &str| {
        lab.bell_with_input(
            &format!("vm create a --image debian --no-nic --user-data {file}"),
            input,
        )
    };
    let sent = || last_provisioned(&lab).1.cloud_init.unwrap().user_data;
    let windows: Vec<u8> =
        "\u{feff}#cloud-config\r\n# ä\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    let gzip = b"\x1f\x8b\x08\0\r\n\xff";
    for (bytes, expected) in [(&windows[..], "#cloud-config\n# ä\n".as_bytes()), (gzip, gzip)] {
        let made = create(&lab.file("data", bytes), "");
        assert!(made.code == 0 && !made.stderr.contains("header"), "{made:?}");
        assert_eq!(sent(), expected);
    }
    let piped = create("/dev/stdin", "packages: [nginx]\n");
    assert!(piped.code == 0 && piped.stderr.contains("another header"), "{piped:?}");
    assert_eq!(sent(), b"packages: [nginx]\n");
    let invalid = create("/dev/stdin", "#cloud-config\nusers:\n  - a\n b: c\n");
    assert!(invalid.code == 0 && invalid.stderr.contains("line 4"), "{invalid:?}");
    for file in [lab.file("large", "#".repeat((256 << 10) + 1)), "/dev/zero".into()] {
        let refused = create(&file, "");
        assert!(refused.code == 2 && refused.stderr.contains("256 KiB"), "{refused:?}");
    }
}

#[test]
fn each_note_of_the_cluster_is_printed_once() {
    let (lab, _) = Lab::with(Behaviour::ServeAll);
    let data = lab.file("data", "no header");
    let made = lab.bell(&format!("vm create noted --image debian --user-data {data}"));
    let count = |text| made.stderr.matches(text).count();
    assert_eq!((made.code, count("another header"), count("a note")), (0, 1, 1), "{made:?}");
}

#[test]
fn a_clone_is_started_and_shown_with_its_static_address() {
    let (lab, calls) = Lab::with(Behaviour::ServeAll);
    let made = lab.bell("vm clone shop copy --storage slow --address 192.0.2.9/24 --start");
    assert!(made.code == 0 && made.stdout.contains("Address: 192.0.2.9\n"), "{made:?}");
    assert_eq!(take_requests(&calls), ["clone shop copy slow 192.0.2.9/24", "start copy"]);
}

#[test]
fn devices_are_changed_by_name_and_a_refused_new_disk_is_deleted() {
    let (lab, calls) = Lab::with(Behaviour::ServeAll);
    for (line, code, asked) in [
        (
            "disk add shop size=1M",
            0,
            "volumes; create-disk shop-1 1048576; hardware shop 0 [\"/m/shop-1\"] []",
        ),
        ("disk add locked size=1M,name=x", 4, "create-disk x 1048576; set locked; delete-disk x"),
        ("disk add gone size=1M", 3, ""),
        ("disk set shop name=root,size=2G", 2, ""),
        ("disk remove shop root", 0, "remove /m/root shop"),
        ("nic add shop network=lan", 0, "networks; nic br0 7 shop"),
    ] {
        let ran = lab.bell(&format!("vm {line}"));
        assert_eq!((ran.code, &*take_requests(&calls).join("; ")), (code, asked), "{ran:?}");
    }
}

#[test]
fn tags_and_values_need_only_the_edit_call() {
    let (lab, calls) = Lab::with(Behaviour::ServeAll);
    let vm = lab.bell("vm set a --tag t=1 --untag u --value k=v --remove-value r --heartbeat-restart 1m -o json").json();
    assert_eq!((&vm["tags"], &vm["values"]), (&json!({ "t": "1" }), &json!({ "k": "v" })));
    assert_eq!(vm["heartbeat_restart_s"], 60);
    assert_eq!(take_requests(&calls), ["edit a [\"u\"] [\"r\"]"]);
    assert_eq!(lab.bell("vm set a --description x --memory 2G").code, 0);
    assert_eq!(take_requests(&calls), ["edit a [] []", "hardware a 2048 [] []"]);
}

#[test]
fn managed_disks_are_deleted_only_on_request_and_if_no_other_vm_uses_them() {
    let (lab, calls) = Lab::with(Behaviour::ServeAll);
    let kept = lab.bell("vm delete shop --context lab");
    assert!(kept.stdout.contains("`bell --context lab disk delete root` deletes it"), "{kept:?}");
    assert_eq!(take_requests(&calls), ["delete shop"]);
    let asked = lab.bell("vm delete shop --delete-disks");
    assert!(asked.stderr.contains("remedy: bell vm delete shop --delete-disks --yes"), "{asked:?}");
    assert_eq!((asked.code, take_requests(&calls)), (2, vec!["volumes".to_owned()]));
    let deleted = lab.bell("vm delete shop --delete-disks --yes -o json").json();
    assert_eq!(
        deleted,
        json!({ "deleted": "shop", "deleted_disks": ["root"], "kept_disks": ["shared"] })
    );
    assert_eq!(take_requests(&calls), ["volumes", "delete shop", "delete-disk root"]);
    assert_eq!(lab.bell("vm delete web-1").stdout, "VM web-1 deleted; its disks were kept\n");
}

#[test]
fn a_checkpoint_of_a_stopped_vm_has_only_disks() {
    let (lab, calls) = Lab::with(Behaviour::ServeAll);
    for (line, code, asked) in [
        ("create idle", 0, "disks take checkpoint-3"),
        ("create shop --name warm", 0, "take warm of shop"),
        ("restore shop cold --yes", 4, ""),
        ("restore idle cold --on n1 --yes", 2, ""),
        ("restore shop cold --stop --yes", 0, "stop shop; disks restore cold"),
        ("delete idle cold --yes", 0, "disks delete cold"),
    ] {
        let ran = lab.bell(&format!("vm checkpoint {line}"));
        assert_eq!((ran.code, &*take_requests(&calls).join("; ")), (code, asked), "{ran:?}");
    }
    let listed = lab.bell("vm checkpoint list idle").stdout;
    assert!(
        listed.lines().nth(1).unwrap().ends_with(" memory+disks  full")
            && listed.ends_with(" disks         full\n"),
        "{listed}"
    );
    let (old, calls) = Lab::with(Behaviour::Serve);
    old.bell("vm checkpoint create idle --name a");
    assert_eq!(take_requests(&calls), ["take a of idle"]);
}

#[test]
fn apply_says_when_a_failed_change_was_made_in_part() {
    let (lab, _) = Lab::with(Behaviour::ServeAll);
    // The mock edits the VM `locked`, and refuses it a NIC.
    let vm =
        "[[vms]]\nname = 'locked'\nmemory = 256\nkernel = '/k'\nnics = [{ network = 'lan' }]\n";
    for (rest, summary) in [
        ("", "0 of 1 changes were made; "),
        ("description = 'new'", "were made, and \"change VM locked\" was made in part; "),
    ] {
        let file = lab.file("vms.toml", format!("{vm}{rest}"));
        let ran = lab.bell(&format!("apply -f {file} --yes"));
        assert!(ran.code == 4 && ran.stderr.contains(summary), "{ran:?}");
    }
}
