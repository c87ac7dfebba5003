//! `bell` against a server over mutual TLS: results, exit codes, and which controller is asked.

use std::io::{BufRead, BufReader, Read};
use std::process::Stdio;
use std::time::{Duration, Instant, SystemTime};

use bellwether_pki::{Ca, IdentityFiles, Validity};

use crate::support::{Behaviour, Lab, Ran};
use tonic::Status;

#[test]
fn tables_and_json_go_to_standard_output_alone() {
    let (lab, _) = Lab::with(Behaviour::Serve);
    let table = lab.bell("vm list");
    assert_eq!((table.code, table.stderr.as_str()), (0, ""));
    assert!(table.stdout.starts_with("NAME   STATE    DESIRED  NODE"), "{}", table.stdout);
    let json = lab.bell("-o json vm list").json();
    assert_eq!(json[0]["spec"]["memory_mib"], 256);
    assert_eq!(lab.bell("node list -o json").json()[1]["name"], "n2");
    assert_eq!(lab.bell("cluster status -o json").json()["name"], "lab");
    let token = lab.bell("cluster join-token --role agent --ttl 30m");
    assert_eq!(token.stdout, "bw1.secret.sum\n");
    assert!(
        token.stderr.contains("BELLWETHER_JOIN_TOKEN=TOKEN bellwether-agent join --data-dir"),
        "{}",
        token.stderr
    );
}

#[test]
fn cluster_validate_lists_every_check_and_fails_if_one_fails() {
    let (lab, _) = Lab::with(Behaviour::Serve);
    let ran = lab.bell("cluster validate");
    assert_eq!(ran.code, 1, "{ran:?}");
    let lines: Vec<_> = ran.stdout.lines().collect();
    assert_eq!(
        lines,
        [
            "ok       n1          storage      storage was tried",
            "off      n1          watchdog     watchdog was tried",
            "FAILED   n1          power        power was tried",
        ]
    );
    assert!(ran.stderr.contains("1 of 3 checks failed"), "{}", ran.stderr);
    let json = lab.bell("cluster validate -o json");
    assert_eq!(json.code, 1);
    assert_eq!(
        (&json.json()["ok"], &json.json()["findings"][2]["verdict"]),
        (&false.into(), &"failed".into())
    );
}

#[test]
fn validation_times_out_when_a_host_stalls() {
    let (lab, _) = Lab::with(Behaviour::Stall);
    let ran = lab.bell("cluster validate --timeout 2s");
    assert_eq!((ran.code, ran.stdout.lines().count()), (6, 3), "{ran:?}");
    assert!(ran.stderr.contains("timed out after 3 checks"), "{ran:?}");
}

#[test]
fn command_waits_and_shows_steps_and_downtime() {
    let (lab, calls) = Lab::with(Behaviour::Serve);
    let moved = lab.bell("vm migrate web-1");
    assert_eq!(moved.code, 0, "{moved:?}");
    assert_eq!(moved.stdout, "VM web-1 migrated n1 -> n2: downtime 18.2 ms\n  stop 1.2 ms\n");
    let steps: Vec<_> = moved.stderr.lines().collect();
    assert_eq!(
        steps,
        [
            "task 12 migrate web-1: prepare",
            "task 12 migrate web-1: seal",
            "task 12 migrate web-1: done"
        ]
    );
    assert_eq!(*calls.lock(), ["migrate web-1", "watch 12", "get web-1"]);
    let json = lab.bell("vm migrate web-1 -o json").json();
    assert_eq!((&json["task_id"], &json["task"]["outcome"]), (&12.into(), &"done".into()));
}

#[test]
fn dry_run_migrates_nothing() {
    let (lab, calls) = Lab::with(Behaviour::Serve);
    let plan = lab.bell("vm migrate web-1 --to n2 --dry-run");
    assert_eq!((plan.code, plan.stdout.contains("To    n2")), (0, true), "{plan:?}");
    assert_eq!(lab.bell("vm migrate web-1 --dry-run -o json").json()["destination"], "n2");
    assert_eq!(*calls.lock(), ["plan web-1 n2", "plan web-1 "]);
}

#[test]
fn no_wait_prints_the_task_id() {
    let (lab, calls) = Lab::with(Behaviour::Serve);
    let ran = lab.bell("vm migrate web-1 --no-wait");
    assert_eq!((ran.code, ran.stdout.as_str(), ran.stderr.as_str()), (0, "12\n", ""));
    assert_eq!(*calls.lock(), ["migrate web-1"]);
    assert_eq!(lab.bell("node drain n1 --no-wait").stdout, "7\n8\n");
    assert_eq!(lab.bell("node resume n1").stdout, "node n1 is online\n");
    let json = lab.bell("vm start web-1 --no-wait -o json").json();
    assert_eq!((&json["task_id"], &json["task"]), (&12.into(), &serde_json::Value::Null));
}

#[test]
fn node_remove_and_remove_controller_each_remove_only_that_role() {
    let (lab, calls) = Lab::with(Behaviour::Serve);
    let node = lab.bell("node remove n3");
    assert_eq!(node.stdout, "n3 was removed; the cluster has 2 controllers and 3 nodes\n");
    assert!(node.stderr.contains("rm -r /var/lib/bellwether/agent"), "{node:?}");
    let controller = lab.bell("cluster remove-controller n3 -o json");
    assert_eq!(controller.json()["nodes_total"], 3, "{controller:?}");
    assert_eq!(*calls.lock(), ["remove agent n3", "remove controller n3"]);
}

#[test]
fn what_if_and_explain_answer_queries() {
    let (lab, calls) = Lab::with(Behaviour::Serve);
    let ran = lab.bell("what-if node-down n1 --and n2");
    assert!(ran.stdout.contains("Would start or migrate: 1 VM."), "{ran:?}");
    assert_eq!(lab.bell("what-if drain n1 -o json").json()["moves"][0]["to"], "n2");
    assert_eq!(lab.bell("what-if add-vm big --memory 1G --kernel /k").code, 0);
    let vm = lab.bell("explain vm web-1");
    for expected in ["n1 had room", "n1    no        runs the VM now", "n2    yes"] {
        assert!(vm.stdout.contains(expected), "{expected}: {vm:?}");
    }
    let task = lab.bell("explain task 12");
    assert!(task.stdout.contains("n1 is unreachable"), "{task:?}");
    let asked = [
        "what-if [\"n1\", \"n2\"] [] ",
        "what-if [] [\"n1\"] ",
        "what-if [] [] big",
        "explain web-1",
        "explain-task 12",
    ];
    assert_eq!(*calls.lock(), asked);
}

#[test]
fn only_the_named_rules_and_settings_change() {
    let (lab, calls) = Lab::with(Behaviour::Serve);
    let set = lab.bell("vm set web-1 --prefer n2,n1 --failback 22-6 --apart web:hard -o json");
    assert_eq!(set.json()["rules"]["anti_affinity"]["web"], "hard", "{set:?}");
    assert_eq!(
        lab.bell("cluster set --reserve-nodes 1 -o json").json()["settings"]["reserve_nodes"],
        1
    );
    assert_eq!(lab.bell("node unquarantine n1").stdout, "node n1 is online\n");
    let asked = ["set web-1 [\"n2\", \"n1\"] 22-6", "set-cluster 1", "unquarantine n1"];
    assert_eq!(*calls.lock(), asked);
    for nothing in ["vm set web-1", "cluster set"] {
        let refused = lab.bell(nothing);
        assert_eq!(refused.code, 2, "{refused:?}");
        assert!(refused.stderr.contains("no changes specified"), "{refused:?}");
    }
    assert_eq!(lab.bell("vm set web-1 --apart web").code, 2);
}

#[test]
fn hosts_are_labelled_and_the_loss_of_a_site_is_forecast() {
    let (lab, calls) = Lab::with(Behaviour::Serve);
    assert_eq!(lab.bell("node set n1").code, 2);
    assert_eq!(lab.bell("node set n1 --site east --rack=").stdout, "host n1: site east, no rack\n");
    assert_eq!(lab.bell("node set n1 --rack r1 -o json").json()["rack"], "r1");
    let site = lab.bell("what-if site-down east");
    assert!(site.stdout.contains("Quorum would be LOST: 1 of 3"), "{site:?}");
    assert_eq!(lab.bell("what-if rack-down r1 --site east -o json").json()["quorum"]["left"], 1);
    let asked = [
        "label n1 Some(\"east\") Some(\"\")",
        "label n1 None Some(\"r1\")",
        "what-if east/",
        "what-if east/r1",
    ];
    assert_eq!(*calls.lock(), asked);
    let ignored = lab.bell("cluster set --reserve-domain site");
    assert!(ignored.code == 4 && ignored.stderr.contains("too old"), "{ignored:?}");
}

#[test]
fn hardware_is_changed_by_set_disk_and_nic() {
    let (lab, calls) = Lab::with(Behaviour::Serve);
    for line in [
        "vm set web-1 --memory 2G",
        "vm disk add web-1 path=/d,format=raw",
        "vm nic remove web-1 02:00:5e:10:00:01",
        "vm nic link web-1 02:00:5e:10:00:01 down",
        "vm disk resize web-1 /d 1G",
        "vm disk resize web-1 /d --size 2G",
    ] {
        let changed = lab.bell(line);
        assert!(changed.code == 0 && changed.stdout.contains("web-1"), "{changed:?}");
    }
    let asked = [
        "hardware web-1 2048 [] []",
        "hardware web-1 0 [\"/d\"] []",
        "hardware web-1 0 [] [\"02:00:5e:10:00:01\"]",
        "link 02:00:5e:10:00:01 false web-1",
        "resize 1073741824 web-1",
        "resize 2147483648 web-1",
    ];
    assert_eq!(*calls.lock(), asked);
    assert_eq!(lab.bell("vm disk add web-1 path=d,format=raw").code, 2);
    let resize = "vm disk resize web-1 /d 2G";
    assert_eq!(lab.bell(resize).stdout, "disk /d of VM web-1 resized: 2 GiB\n");
    assert_eq!(lab.bell(&format!("{resize} -o json")).json()["vm"]["id"], "id-of-web-1");
}

#[test]
fn hardware_change_without_waiting_prints_the_task_id() {
    let (lab, _) = Lab::with(Behaviour::Serve);
    for line in [
        "vm set busy --memory 2G",
        "vm disk add busy path=/d,format=raw",
        "vm nic remove busy 02:00:5e:10:00:01",
    ] {
        let begun = lab.bell(&format!("{line} --no-wait"));
        assert_eq!((begun.code, begun.stdout.as_str()), (0, "12\n"), "{begun:?}");
    }
    assert_eq!(lab.bell("vm set web-1 --memory 2G --no-wait").stdout, "");
}

#[test]
fn nodes_of_a_vm_are_shown_by_their_names() {
    let (lab, _) = Lab::with(Behaviour::Serve);
    let shown = lab.bell("vm show bound");
    // The cluster has no node 9 any more, so its ID is shown instead of a name.
    assert!(shown.stdout.contains(" n1, 9\n"), "{}", shown.stdout);
    let json = lab.bell("vm show bound -o json").json();
    assert_eq!(json["spec"]["possible_owners"], serde_json::json!([1, 9]));
}

#[test]
fn command_aliases_are_accepted() {
    let (lab, calls) = Lab::with(Behaviour::Serve);
    let status = lab.bell("status");
    assert_eq!((status.code, &status.stdout), (0, &lab.bell("cluster status").stdout));
    assert_eq!(*calls.lock(), ["status", "status"]);
}

#[test]
fn checkpoint_restore_stops_the_vm_only_on_request() {
    let (lab, calls) = Lab::with(Behaviour::Serve);
    for line in [
        "vm checkpoint create web-1 --name new",
        "vm checkpoint restore idle before --on n2 --yes",
        "vm checkpoint restore web-1 before --stop --on n3 --yes",
        "vm checkpoint restore web-1 unknown --stop",
        "vm checkpoint delete web-1 before --yes",
    ] {
        let done = lab.bell(line);
        assert_eq!(done.code, 0, "{done:?}");
    }
    let mut asked = calls.lock().clone();
    asked.retain(|call| {
        ["take", "back", "node", "stop", "delete"].iter().any(|it| call.starts_with(it))
    });
    let expected = [
        "take new of web-1",
        "back to before on n2 idle",
        "node n3",
        "stop web-1",
        "back to before on n3 web-1",
        "back to unknown on  web-1",
        "delete before of web-1",
    ];
    assert_eq!(asked, expected);
    assert_eq!(lab.bell("vm checkpoint list web-1 -o json").json()[0]["name"], "before");
    assert_eq!(lab.bell("vm checkpoint restore web-1 before --stop --no-wait").code, 2);
    // Without `--stop`, restoring a running VM is refused anyway, so `bell` does not ask for confirmation first.
    let runs = lab.bell("vm checkpoint restore web-1 before");
    assert_eq!(runs.code, 4, "{runs:?}");
    assert!(runs.stderr.contains("is running on node n1\nremedy: add --stop"), "{runs:?}");
}

#[test]
fn a_checkpoint_restore_that_would_be_refused_leaves_the_vm_running() {
    let (lab, calls) = Lab::with(Behaviour::ServeAll);
    let refused = lab.bell("vm checkpoint restore restored cold --stop --yes");
    assert_eq!(refused.code, 4, "{refused:?}");
    assert!(refused.stderr.contains("has another disk"), "{refused:?}");
    assert!(!calls.lock().iter().any(|call| call.starts_with("stop")));
}

#[test]
fn reboot_stops_the_vm_and_then_starts_it() {
    let (lab, calls) = Lab::with(Behaviour::Serve);
    for line in ["vm restart web-1", "vm reboot web-1 --stop --yes"] {
        let done = lab.bell(line);
        assert_eq!(done.code, 0, "{done:?}");
    }
    assert_eq!(lab.bell("vm reboot web-1 --no-wait").code, 2);
    let mut asked = calls.lock().clone();
    asked.retain(|call| ["shutdown", "stop", "start"].iter().any(|it| call.starts_with(it)));
    assert_eq!(asked, ["shutdown web-1", "start web-1", "stop web-1", "start web-1"]);
}

#[test]
fn a_command_of_several_calls_resolves_the_name_once() {
    for line in [
        "vm reboot renamed",
        "vm checkpoint create renamed",
        "vm checkpoint restore renamed before --stop --yes",
        "vm checkpoint delete renamed before --yes",
    ] {
        let done = Lab::with(Behaviour::Serve).0.bell(line);
        assert_eq!(done.code, 0, "{done:?}");
    }
}

#[test]
fn a_reset_of_a_hung_guest_names_the_command_that_works() {
    let (lab, calls) = Lab::with(Behaviour::Serve);
    let failed = lab.bell("vm reset hung");
    let remedy = failed.stderr.lines().find(|line| line.starts_with("remedy:"));
    assert_eq!(failed.code, 1, "{failed:?}");
    assert!(remedy.is_some_and(|it| it.contains("`bell vm reboot hung --stop`")), "{failed:?}");
    assert!(!calls.lock().iter().any(|call| call.starts_with("start")), "{calls:?}");
}

#[test]
fn irreversible_commands_need_confirmation() {
    let (lab, calls) = Lab::with(Behaviour::Serve);
    for line in [
        "vm stop web-1",
        "vm reboot web-1 --stop",
        "vm discard saved",
        "vm delete saved",
        "vm checkpoint delete web-1 before",
        "vm checkpoint restore idle before",
        "vm checkpoint restore web-1 before --stop --on n2",
    ] {
        let refused = lab.bell(line);
        assert_eq!(refused.code, 2, "{refused:?}");
        assert!(refused.stderr.contains(&format!("remedy: bell {line} --yes\n")), "{refused:?}");
    }
    let looks = |call: &String| call.starts_with("get ") || call.starts_with("node ");
    assert!(calls.lock().iter().all(looks), "{calls:?}");
    // Deleting a VM without saved memory loses nothing, so it needs no `--yes`.
    for line in ["vm delete web-1", "vm delete saved --yes"] {
        assert_eq!(lab.bell(line).code, 0, "{line}");
    }
}

#[test]
fn a_drain_waits_until_the_node_is_empty() {
    let (lab, calls) = Lab::with(Behaviour::Serve);
    let drained = lab.bell("node drain n1");
    assert_eq!((drained.code, drained.stdout.as_str()), (0, "node n1 is in maintenance\n"));
    let progress = "node n1 is draining, remaining VMs: web-1; its VMs are moving away\n";
    assert_eq!(drained.stderr, progress);
    let mut of_the_node = calls.lock().clone();
    of_the_node.retain(|call| call != "task" && !call.starts_with("get "));
    assert_eq!(of_the_node, ["drain n1", "node n1", "node n1"]);

    let json = lab.bell("node drain n1 -o json").json();
    assert_eq!((&json["node"]["phase"], &json["tasks"]), (&"maintenance".into(), &().into()));
    assert_eq!(json["task_ids"], serde_json::json!([7, 8]));

    calls.lock().clear();
    assert_eq!(lab.bell("node drain empty").stdout, "node empty is in maintenance\n");
    assert_eq!(*calls.lock(), ["drain empty"]);
}

#[test]
fn stuck_drain_gives_its_reason_and_continues_without_the_client() {
    let (lab, _) = Lab::with(Behaviour::Serve);
    let late = lab.bell("node drain n2 --timeout 2s");
    assert_eq!((late.code, late.stdout.as_str()), (6, ""), "{late:?}");
    for expected in [
        "node n2 is draining, remaining VMs: web-1; web-1: n1 has 128 MiB left, 256 wanted\n",
        "error: timed out; the drain of node n2 continues in the background",
        "remedy: check its progress with `bell node show n2`, or cancel it with `bell node resume n2`",
    ] {
        assert!(late.stderr.contains(expected), "{expected}\n{late:?}");
    }
    let resumed = lab.bell("node drain resumed");
    assert_eq!(resumed.code, 4, "{resumed:?}");
    assert!(resumed.stderr.contains("was resumed"), "{resumed:?}");
}

#[test]
fn task_continues_when_the_client_stops_waiting() {
    // The only controller exits while the task is watched, and does not come back.
    let (lab, _) = Lab::with(Behaviour::BreakWatching);
    let mut child = lab.command("vm migrate web-1").stderr(Stdio::piped()).spawn().unwrap();
    let mut stderr = BufReader::new(child.stderr.take().unwrap());
    let mut output = String::new();
    stderr.read_line(&mut output).unwrap();
    assert_eq!(output, "task 12 migrate web-1: prepare\n");
    let pid = rustix::process::Pid::from_child(&child);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
    stderr.read_to_string(&mut output).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(6));
    assert!(output.contains("task 12 will continue in the background"), "{output}");

    let (lab, _) = Lab::with(Behaviour::BreakWatching);
    let late = lab.bell("vm migrate web-1 --timeout 2s");
    assert_eq!(late.code, 6, "{late:?}");
    assert!(late.stderr.contains("remedy: check its outcome with `bell task show 12`"), "{late:?}");
    assert_eq!(lab.bell("--wait vm start web-1 --no-wait").code, 2);
}

#[test]
fn a_failed_task_is_code_1_with_its_reason() {
    let (lab, _) = Lab::with(Behaviour::Serve);
    let failed = lab.bell("vm migrate web-1 --to n2 -o json");
    assert_eq!(failed.code, 1);
    assert_eq!(failed.json()["task"]["outcome"], "failed");
    assert!(
        failed.stderr.contains(
            "error: the migrate task for VM web-1 failed (task 13): n2 has no memory left"
        ),
        "{}",
        failed.stderr
    );
    assert!(failed.stderr.contains("remedy: see each step with `bell task show 13`"));
}

#[test]
fn each_refusal_has_its_exit_code_and_keeps_its_message() {
    for (status, code) in [
        ((|| Status::invalid_argument("the words")) as fn() -> Status, 1),
        (|| Status::resource_exhausted("the words"), 1),
        (|| Status::not_found("the words"), 3),
        (|| Status::already_exists("the words"), 4),
        (|| Status::failed_precondition("the words"), 4),
        (|| Status::permission_denied("the words"), 7),
        (|| Status::deadline_exceeded("the words"), 6),
        (|| Status::unavailable("the words"), 6),
    ] {
        let (lab, calls) = Lab::with(Behaviour::Answer(status));
        let refused = lab.bell("vm start web-1");
        assert_eq!(refused.code, code, "{refused:?}");
        assert!(refused.stdout.is_empty() && refused.stderr.contains("the words"), "{refused:?}");
        assert_eq!(calls.lock().len(), 1, "no mutation is repeated");
    }
}

#[test]
fn queries_and_unstarted_mutations_are_retried_on_the_next_controller() {
    let mut lab = Lab::new();
    lab.nobody();
    let electing = lab.serve(Behaviour::Answer(|| bellwether_member::not_started("no leader")));
    let serving = lab.serve(Behaviour::Serve);
    assert_eq!(lab.bell("vm list").code, 0);
    assert_eq!(lab.bell("vm pause web-1").stdout, "VM web-1 is running on n1\n");
    assert_eq!(*electing.lock(), ["vms", "pause web-1"]);
    assert_eq!(*serving.lock(), ["vms", "pause web-1"]);
}

#[test]
fn a_mutation_skips_a_powered_off_controller() {
    let mut lab = Lab::new();
    lab.off();
    let serving = lab.serve(Behaviour::Serve);
    let done = lab.bell("vm pause web-1");
    assert_eq!(done.code, 0, "{done:?}");
    assert_eq!(*serving.lock(), ["pause web-1"]);
}

#[test]
fn a_mutation_with_unknown_outcome_is_never_retried() {
    for broken in [Behaviour::Break, Behaviour::Silent] {
        let mut lab = Lab::new();
        let asked = lab.serve(broken);
        let second = lab.serve(Behaviour::Serve);
        let ran = lab.bell("vm migrate web-1 --timeout 2s");
        assert_eq!(ran.code, 6, "{ran:?}");
        assert!(ran.stderr.contains("outcome unknown; check `bell task list`"), "{ran:?}");
        assert_eq!(*asked.lock(), ["migrate web-1"]);
        assert!(second.lock().is_empty());
    }
}

#[test]
fn a_query_survives_a_controller_that_breaks_or_hangs() {
    for broken in [Behaviour::Break, Behaviour::Silent] {
        let mut lab = Lab::new();
        lab.serve(broken);
        lab.serve(Behaviour::Serve);
        let ran = lab.bell("vm list --timeout 8s");
        assert_eq!(ran.code, 0, "{ran:?}");
    }
}

#[test]
fn watch_resumes_on_another_controller() {
    let mut lab = Lab::new();
    let first = lab.serve(Behaviour::BreakWatching);
    let second = lab.serve(Behaviour::Serve);
    let moved = lab.bell("vm migrate web-1");
    assert_eq!(moved.code, 0, "{moved:?}");
    assert_eq!(moved.stderr.matches("prepare").count(), 1, "a step is shown once: {moved:?}");
    assert_eq!(*first.lock(), ["migrate web-1", "watch 12"]);
    assert_eq!(second.lock()[0], "watch 12");
}

#[test]
fn leaderless_error_lists_responding_controllers_and_a_remedy() {
    let mut lab = Lab::new();
    lab.nobody();
    lab.serve(Behaviour::Leaderless);
    lab.nobody();
    for line in ["cluster status --timeout 4s", "vm start web-1 --timeout 4s"] {
        let ran = lab.bell(line);
        assert_eq!(ran.code, 5, "{line}: {ran:?}");
        for expected in [
            "the cluster has no leader; 1 of 3 controllers responded:\n  127.0.0.1:1: ",
            ": responded: no leader is known\n",
            "remedy: start controllers",
        ] {
            assert!(ran.stderr.contains(expected), "{expected}\n{ran:?}");
        }
    }
}

#[test]
fn unreachable_cluster_exits_with_5_and_lists_the_addresses() {
    let mut lab = Lab::new();
    lab.nobody();
    for line in ["vm list", "vm start web-1", "event list", "vm console web-1"] {
        let ran = lab.bell(line);
        assert_eq!(ran.code, 5, "{line}: {ran:?}");
        assert!(ran.stderr.contains("127.0.0.1:1: ") && ran.stderr.contains("remedy: "), "{ran:?}");
    }
}

#[test]
fn only_an_administrator_of_this_cluster_gets_in() {
    let (lab, calls) = Lab::with(Behaviour::Serve);
    lab.write_context(&lab.report.data_dir);
    let controller = lab.bell("vm list");
    assert_eq!(controller.code, 7, "{controller:?}");
    assert!(controller.stderr.contains("an administrator identity is required"), "{controller:?}");

    let other = Lab::new();
    lab.write_context(&other.report.admin.dir);
    let stranger = lab.bell("vm list");
    assert_eq!(stranger.code, 5, "{stranger:?}");
    assert!(stranger.stderr.contains("certificate was refused"), "{stranger:?}");
    assert!(calls.lock().is_empty());

    // The Raft port rejects the TLS handshake. No request was read, so `bell` knows that nothing was done.
    let mut wrong_port = Lab::new();
    wrong_port.serve_roles(Behaviour::Serve, bellwether_pki::RAFT_PORT_ROLES);
    let refused = wrong_port.bell("vm start web-1");
    assert_eq!(refused.code, 7, "{refused:?}");
    assert!(refused.stderr.contains("refused the role of this certificate"), "{refused:?}");
}

#[test]
fn administrator_is_warned_before_the_certificate_expires() {
    let (lab, _) = Lab::with(Behaviour::Serve);
    assert_eq!(lab.bell("vm list").stderr, "");
    let ca = Ca::load(&lab.report.data_dir).unwrap();
    let ten_days = Validity::days(SystemTime::now(), 10);
    IdentityFiles::renew_with(&ca, &lab.report.admin.dir, ten_days).unwrap();
    let warned = lab.bell("vm list");
    assert_eq!(warned.code, 0);
    assert!(warned.stderr.starts_with("Your certificate expires in 9 days"), "{warned:?}");
}

#[test]
fn a_context_learns_of_the_controllers_that_joined_later() {
    let (lab, _) = Lab::with(Behaviour::Serve);
    let fresh = lab.bell("context refresh -o json");
    assert_eq!(fresh.code, 0, "{fresh:?}");
    let endpoints = &fresh.json()["endpoints"];
    assert_eq!(*endpoints, serde_json::json!(["127.0.0.1:7400", "127.0.0.2:7400"]));
}

#[test]
fn vm_is_created_from_options() {
    let (lab, calls) = Lab::with(Behaviour::Serve);
    let line =
        "vm create web --memory 256M --kernel /k --disk path=/d,format=raw --owner n2 --start";
    let made = lab.bell(line);
    assert_eq!((made.code, made.stdout.as_str()), (0, "VM web is stopped\n"), "{made:?}");
    assert_eq!(*calls.lock(), ["nodes", "create web [2] start=true"]);
    assert_eq!(lab.bell(&line.replace("n2", "n1,n2")).code, 0);
    assert_eq!(calls.lock().split_off(2), ["nodes", "create web [1, 2] start=true"]);
    assert_eq!(lab.bell(&line.replace("n2", "n9")).code, 3);
    assert_eq!(lab.bell(&line.replace("256M", "3M")).code, 2);
    assert_eq!(lab.bell(&line.replace("256M", "256MB")).code, 2);
    assert_eq!(calls.lock().len(), 3, "what cannot be is not sent");
}

#[test]
fn dangerous_commands_need_explicit_confirmation() {
    let (lab, calls) = Lab::with(Behaviour::Serve);
    let kept = lab.bell("vm discard web-1");
    assert_eq!(kept.code, 2, "{kept:?}");
    assert!(kept.stderr.contains("remedy: bell vm discard web-1 --yes"), "{kept:?}");
    let unconfirmed = lab.bell("vm stop web-1");
    assert_eq!(unconfirmed.code, 2);
    assert!(unconfirmed.stderr.contains("remedy: bell vm stop web-1 --yes"), "{unconfirmed:?}");
    assert!(calls.lock().is_empty());

    let asserted = lab.bell("node confirm-down n1");
    assert_eq!(asserted.code, 2);
    assert!(asserted.stderr.contains("powered off"), "{asserted:?}");
    assert_eq!(lab.bell("node confirm-down n1 --confirm n2").code, 2);
    assert_eq!(*calls.lock(), ["node n1", "node n1"]);
    assert_eq!(lab.bell("node confirm-down 1 --confirm n1").code, 0);
    assert_eq!(calls.lock().last().unwrap(), "confirm n1");
}

#[test]
fn events_print_as_a_json_array_or_one_per_line() {
    let (lab, calls) = Lab::with(Behaviour::Serve);
    let all = lab.bell("event list --after 3 -o json").json();
    assert_eq!(all.as_array().unwrap().len(), 2);
    assert_eq!(all[0]["seq"], 4);
    calls.lock().clear();

    let followed = lab.bell("event list --follow --timeout 3s -o json");
    assert_eq!(followed.code, 0, "{followed:?}");
    let numbers: Vec<u64> = followed
        .stdout
        .lines()
        .map(|line| {
            serde_json::from_str::<serde_json::Value>(line).unwrap()["seq"].as_u64().unwrap()
        })
        .collect();
    assert!(
        numbers.len() > 2 && numbers.iter().copied().eq(1..=numbers.len() as u64),
        "{numbers:?}"
    );
    assert_eq!(calls.lock()[1], "events 2", "taken up after the last one seen");
}

#[test]
fn console_ends_on_matching_text_or_timeout() {
    let (lab, calls) = Lab::with(Behaviour::Serve);
    let tick = lab.bell("vm console web-1 --until tick --for 9s");
    assert_eq!((tick.code, tick.stdout.starts_with("tick 1\n")), (0, true), "{tick:?}");
    let echoed = lab.bell_with_input("vm console web-1 --until there --for 9s", "hello there\n");
    assert_eq!(echoed.code, 0, "{echoed:?}");
    assert!(echoed.stdout.ends_with("hello there\n"), "{echoed:?}");
    let began = Instant::now();
    let timed = lab.bell("vm console web-1 --hvc0 --for 2s");
    assert_eq!((timed.code, timed.stdout.as_str()), (0, "tick 1\ntick 2\n"));
    assert!(began.elapsed() >= Duration::from_secs(2));
    assert_eq!(lab.bell("vm console web-1 --until never --for 300ms").code, 6);
    let calls = calls.lock();
    assert_eq!(calls[..3], ["console web-1", "console web-1", "console web-1 hvc0"]);
}

#[test]
fn a_closed_pipe_is_not_an_error_and_hides_no_failure() {
    let (lab, _) = Lab::with(Behaviour::Serve);
    let unread = |line: &str| Ran::from(lab.command(line).stdout(closed_pipe()).output().unwrap());
    let listed = unread("event list");
    assert_eq!((listed.code, listed.stderr.as_str()), (0, ""), "{listed:?}");
    for line in ["vm migrate web-1 --to n2", "vm migrate web-1 --to n2 -o json"] {
        let failed = unread(line);
        assert!(failed.code == 1 && failed.stderr.contains("(task 13)"), "{failed:?}");
    }
    for line in ["cluster validate", "cluster validate -o json"] {
        let failed = unread(line);
        assert!(failed.code == 1 && failed.stderr.contains("1 of 3 checks failed"), "{failed:?}");
    }
}

/// The writing end of a pipe that nobody reads.
fn closed_pipe() -> std::io::PipeWriter {
    std::io::pipe().unwrap().1
}
