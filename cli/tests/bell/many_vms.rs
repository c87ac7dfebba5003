//! Filtered lists, and verbs on several VMs.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use serde_json::Value;

use crate::support::{Behaviour, Lab, take_requests};

#[test]
fn a_filtered_list_is_paged_and_only_its_json_is_ordered_by_id() {
    let (lab, calls) = Lab::with(Behaviour::ServeAll);
    let listed = lab.bell("vm list --tag tier=web --node 1 --state running");
    assert_eq!(
        listed.stdout.lines().collect::<Vec<_>>(),
        [
            "NAME   STATE    DESIRED  NODE  MEMORY  VCPUS  ADDRESS    TAGS      NOTE",
            "web-1  running  running  n1    256M    1      -          -",
            "shop   running  running  n1    256M    1      10.77.0.5  tier=web",
        ]
    );
    let page = "find [\"tier=web\"] n1 running";
    assert_eq!(take_requests(&calls), ["node 1".into(), format!("{page} "), format!("{page} 2")]);
    let json = lab.bell("vm list -o json --tag tier=web").json();
    assert_eq!([&json[0]["spec"]["name"], &json[1]["spec"]["name"]], ["shop", "web-1"]);
    assert_eq!(lab.bell("vm list --state asleep").code, 2);
}

#[test]
fn list_from_old_controllers_is_filtered_by_the_client() {
    let (lab, _) = Lab::with(Behaviour::Serve);
    for (filter, count) in
        [("--state running --node n1", 1), ("--state stopped", 0), ("--tag a", 0)]
    {
        let listed = lab.bell(&format!("vm list -o json {filter}")).json();
        assert_eq!(listed.as_array().unwrap().len(), count, "{filter}");
    }
}

#[test]
fn a_watched_list_is_printed_again_only_when_it_has_changed() {
    let (lab, _) = Lab::with(Behaviour::ServeAll);
    let mut bell = lab.command("vm list --watch -o json").stdout(Stdio::piped()).spawn().unwrap();
    let state = |line: String| serde_json::from_str::<Value>(&line).unwrap()[1]["state"].clone();
    let lines = BufReader::new(bell.stdout.take().unwrap()).lines();
    let states: Vec<_> = lines.take(2).map(|line| state(line.unwrap())).collect();
    bell.kill().unwrap();
    bell.wait().unwrap();
    assert_eq!(states, ["running", "stopped"]);
    let timed = lab.bell("vm list --watch --timeout 3s");
    assert_eq!((timed.code, timed.stdout.matches("NAME").count(), &*timed.stderr), (0, 1, ""));
}

#[test]
fn all_requests_go_out_before_any_wait_and_a_failure_stops_no_other() {
    let (lab, calls) = Lab::with(Behaviour::Serve);
    let ran = lab.bell("vm shutdown a locked hung b a");
    let requests = ["shutdown a", "shutdown locked", "shutdown hung", "shutdown b"];
    assert_eq!(calls.lock()[5..9], requests);
    assert_eq!((ran.code, ran.stdout.matches("VM ").count()), (1, 2), "{ran:?}");
    for expected in
        ["for 2 of 4 VMs", "  locked: cannot shut down VM locked: VM locked is busy", "(task 13)"]
    {
        assert!(ran.stderr.contains(expected), "{expected}\n{ran:?}");
    }
    let json = lab.bell("vm pause a locked -o json");
    let all = json.json();
    assert_eq!((json.code, &all[0]["error"], &all[1]["name"]), (4, &Value::Null, &"locked".into()));
    assert_eq!(all[1]["error"]["exit_code"], 4);
    assert_eq!(lab.bell("vm start a b --no-wait").stdout, "12\n12\n");
    assert_eq!(lab.bell("vm migrate a b --dry-run -o json").json()[1]["destination"], "n2");
}

#[test]
fn nothing_is_changed_unless_the_selection_is_clear_and_confirmed() {
    let (lab, calls) = Lab::with(Behaviour::ServeAll);
    for (line, code, expected) in [
        ("start a gone", 3, "there is no VM gone"),
        ("start --tag none", 3, "no VM matches --tag none"),
        ("start a --tag tier", 2, "cannot be used with"),
        ("start", 2, "required"),
        ("stop --tag tier=web", 2, "remedy: bell vm stop --tag tier=web --yes"),
        ("reboot a b --stop", 2, "remedy: bell vm reboot a b --stop --yes"),
        ("delete a saved", 2, "remedy: bell vm delete a saved --yes"),
        ("delete --tag tier", 2, "remedy: bell vm delete --tag tier --yes"),
    ] {
        let ran = lab.bell(&format!("vm {line}"));
        assert!(ran.code == code && ran.stderr.contains(expected), "{line}: {ran:?}");
    }
    assert!(take_requests(&calls).iter().all(|call| call.starts_with("find")));
}

#[test]
fn a_reboot_starts_only_the_vms_that_stopped() {
    let (lab, calls) = Lab::with(Behaviour::Serve);
    assert_eq!(lab.bell("vm reboot hung a").code, 1);
    assert_eq!(take_requests(&calls), ["shutdown hung", "shutdown a", "start a"]);
}

#[test]
fn a_disk_is_deleted_after_the_last_vm_that_shares_it() {
    let (lab, calls) = Lab::with(Behaviour::ServeAll);
    let ran = lab.bell("vm delete shop locked db --delete-disks --yes -o json");
    assert_eq!((ran.code, &ran.json()[1]["deleted"]), (4, &Value::Null), "{ran:?}");
    let asked = [
        "volumes",
        "delete shop",
        "delete locked",
        "delete db",
        "delete-disk root",
        "delete-disk shared",
    ];
    assert_eq!(take_requests(&calls), asked);
}
