use super::*;
use crate::output::{vm, vms};

fn lines(text: &str) -> Vec<&str> {
    text.lines().map(str::trim_end).collect()
}

fn node_of(name: &str, phase: &str, heard_ms_ago: Option<u64>) -> v1::Node {
    v1::Node {
        id: 1,
        name: name.into(),
        address: "10.0.0.1".into(),
        phase: phase.into(),
        memory_mib: 8192,
        memory_used_mib: 256,
        vcpus: 8,
        vcpus_used: 1,
        vms: vec!["web-1".into()],
        heard_ms_ago,
        ..Default::default()
    }
}

#[test]
fn a_node_shows_how_each_storage_fences_it() {
    let outlook = |storage: &str, method: &str, after_ms| v1::FencingOutlook {
        storage: storage.into(),
        method: method.into(),
        after_ms,
        reason: "why".into(),
    };
    let mut shown = node_of("n1", "online", Some(0));
    shown.fencing =
        vec![outlook("default", "ownership", Some(3_800)), outlook("old", "locks", None)];
    let text = node(&shown);
    assert!(text.contains("storage default: ownership, 3.8 s after last contact: why"), "{text}");
    assert!(text.contains("storage old: locks, when it releases the locks: why"), "{text}");
    assert!(!text.contains("Slow failover"), "{text}");
    shown.vms_waiting_for_lease = vec!["web-1".into()];
    assert!(node(&shown).contains("web-1 would wait for the storage server's lease; migrate"));
}

fn vm_of(name: &str, state: &str, node: &str) -> v1::Vm {
    v1::Vm {
        spec: Some(v1::VmSpec {
            name: name.into(),
            vcpus: 1,
            memory_mib: 256,
            ..Default::default()
        }),
        desired: "running".into(),
        state: state.into(),
        node: node.into(),
        ..Default::default()
    }
}

#[test]
fn nodes_fit_eighty_columns() {
    let table = nodes(&[node_of("n1", "online", Some(300)), node_of("n2", "unknown", None)]);
    let text = table.render(Some(80));
    assert_eq!(
        lines(&text),
        [
            "NAME  ID  PHASE    ADDRESS   MEMORY   VCPUS  VMS  LAST SEEN",
            "n1    1   online   10.0.0.1  256M/8G  1/8    1    now",
            "n2    1   unknown  10.0.0.1  256M/8G  1/8    1    not by this leader",
        ]
    );
}

#[test]
fn vm_list_shows_why_a_vm_is_pending() {
    let waiting =
        v1::Vm { pending: "no node has 256 MiB left".into(), ..vm_of("b", "stopped", "") };
    let moving = v1::Vm { task: 7, ..vm_of("a", "running", "n1") };
    assert_eq!(
        lines(&vms(&[moving, waiting]).render(Some(80))),
        [
            "NAME  STATE    DESIRED  NODE  MEMORY  VCPUS  ADDRESS  NOTE",
            "a     running  running  n1    256M    1      -        task 7",
            "b     stopped  running  -     256M    1      -        no node has 256 MiB left",
        ]
    );
}

#[test]
fn a_paused_vm_says_who_paused_it() {
    let paused = v1::Vm { reason: "administrator".into(), ..vm_of("a", "paused", "n1") };
    let table = vms(&[paused]).render(None);
    assert!(table.contains("paused by an administrator"), "{table}");
}

#[test]
fn long_note_wraps_at_a_terminal_but_not_in_a_pipe() {
    let pending = "n1: 128 MiB left, 256 wanted; n2: draining; n3: unknown since 12:00; ".repeat(3);
    let vms = vms(&[v1::Vm { pending: pending.clone(), ..vm_of("web-1", "stopped", "") }]);
    let folded = vms.render(Some(80));
    assert!(folded.lines().all(|line| line.chars().count() <= 80), "{folded}");
    assert_eq!(vms.render(None).lines().count(), 2);
}

fn moved() -> v1::Task {
    v1::Task {
        id: 12,
        kind: "migrate".into(),
        vm_name: "web-1".into(),
        step: "resumed".into(),
        outcome: "done".into(),
        source: "n1".into(),
        destination: "n2".into(),
        created_at_ms: 60_000,
        ended_at_ms: 61_500,
        measures: [
            ("outage_us", 18_260),
            ("resume_us", 900),
            ("stop_us", 1_200),
            ("commit_us", 4_000),
            ("memory_bytes", 69_730_304),
            ("seal_order_us", 9_100),
            ("pages", 12),
        ]
        .map(|(key, value)| (key.to_owned(), value))
        .into(),
        ..Default::default()
    }
}

#[test]
fn a_migration_shows_its_downtime_and_the_parts_in_order() {
    assert_eq!(
        migration(&moved()),
        "VM web-1 migrated n1 -> n2: downtime 18.2 ms\n  \
         stop 1.2 ms, commit 4.0 ms, resume 900 us, memory 66.5 MiB, pages 12, seal command 9.1 ms"
    );
}

#[test]
fn a_task_shows_each_part_in_microseconds() {
    let shown = task(&moved(), 90_000);
    let parts = "downtime 18260 us, stop 1200 us, commit 4000 us, resume 900 us, memory 66.5 MiB";
    assert!(shown.contains(parts), "{shown}");
    let mut loaded = moved();
    loaded.measures.insert("load_us".into(), 1_500);
    assert!(task(&loaded, 90_000).contains("commit 4000 us, load 1500 us (within commit), resume"));
}

#[test]
fn a_measurement_is_formatted_by_the_unit_suffix_of_its_key() {
    for (key, value, shown) in [
        ("wait_ns", 2_500_000, ("wait", "2.5 ms")),
        ("wait_us", 61_250_000, ("wait", "61.25 s")),
        ("wait_ms", 20, ("wait", "20.0 ms")),
        ("memory_bytes", 4_096, ("memory", "0.0 MiB")),
        ("memory_bytes", 3 << 29, ("memory", "1536 MiB")),
        ("slowed_percent", 25, ("slowed", "25 %")),
        ("pages", 12, ("pages", "12")),
    ] {
        assert_eq!(measure(key, value), (shown.0, shown.1.to_owned()));
    }
}

#[test]
fn task_times_are_relative_to_now() {
    let failed = v1::Task { outcome: "failed".into(), error: "n2 is gone".into(), ..moved() };
    assert_eq!(
        lines(&tasks(&[failed], 90_000).render(Some(80))),
        [
            "ID  KIND     VM     STEP     OUTCOME  STARTED   DURATION  ERROR",
            "12  migrate  web-1  resumed  failed   30 s ago  1 s       n2 is gone",
        ]
    );
}

#[test]
fn a_cancelled_task_is_not_shown_as_failed() {
    let ended = v1::Task { outcome: "failed".into(), cancelled: true, ..moved() };
    for text in [task(&ended, 90_000), tasks(&[ended], 90_000).render(None)] {
        assert!(text.contains("cancelled") && !text.contains("failed"), "{text}");
    }
}

#[test]
fn the_subject_of_a_task_has_its_own_column() {
    let clone = v1::Task { subject: "clone of VM web-1".into(), ..moved() };
    let table = tasks(&[clone], 90_000).render(None);
    assert_eq!(
        lines(&table)[1],
        "12  migrate  web-1  resumed  done     30 s ago  1 s       clone of VM web-1"
    );
}

#[test]
fn vm_details_omit_empty_fields() {
    let text = vm(&vm_of("web-1", "running", "n1"), &[], &[]);
    assert!(text.contains("State        running\n"), "{text}");
    assert!(text.contains("Owners       all nodes\n"), "{text}");
    assert!(!text.contains("Pending") && !text.contains("State file"), "{text}");
}

#[test]
fn pending_changes_and_nic_attachment_are_shown() {
    let mut web = vm_of("web-1", "running", "n1");
    web.id = "018f0000-0000-7000-8000-0000deadbeef".into();
    web.next_changes = vec!["512 MiB of memory".into(), "2 vCPUs".into()];
    let nic = v1::Nic { bridge: "br0".into(), isolated: true, ..Default::default() };
    web.spec.as_mut().unwrap().nics = vec![nic];
    let text = vm(&web, &[], &[]);
    for line in [
        "NIC              br0 (02:de:ad:be:ef:00, isolated)",
        "After next stop  512 MiB of memory",
        "After next stop  2 vCPUs",
    ] {
        assert!(lines(&text).contains(&line), "{line}\n{text}");
    }
}

#[test]
fn cluster_status_shows_leader_lagging_and_missing_members() {
    let controller = |name: &str, leader, matched, heard_ms_ago| v1::ControllerStatus {
        member: Some(v1::Member {
            id: 1,
            name: name.into(),
            address: "10.0.0.1".into(),
            ports: None,
        }),
        leader,
        voter: true,
        matched,
        heard_ms_ago,
        silent: heard_ms_ago != Some(0),
        ..Default::default()
    };
    let status = v1::ClusterStatus {
        name: "lab".into(),
        cluster_id: "id".into(),
        last_applied: 40,
        controllers: vec![
            controller("a", true, 40, Some(0)),
            controller("b", false, 38, Some(0)),
            controller("c", false, 31, Some(12_345)),
            controller("d", false, 0, None),
        ],
        ..Default::default()
    };
    let text = cluster_status(&status);
    for line in [
        "Leader   a",
        "CONTROLLER  ID  ADDRESS   ROLE         LAST SEEN           LOG",
        "a           1   10.0.0.1  leader       now                 40",
        "b           1   10.0.0.1  follower     now                 38 (2 behind)",
        "c           1   10.0.0.1  unreachable  12 s ago            31 (9 behind)",
        "d           1   10.0.0.1  unreachable  not by this leader  -",
    ] {
        assert!(lines(&text).contains(&line), "{line}\n{text}");
    }
}

#[test]
fn an_event_is_one_line() {
    let event = v1::Event {
        seq: 4,
        level: "warn".into(),
        vm: "web-1".into(),
        task: 3,
        text: "restarted".into(),
        ..Default::default()
    };
    let line = event_line(&event);
    assert!(line.starts_with("    4  "), "{line}");
    assert!(line.ends_with("  warn   vm=web-1 task=3 restarted"), "{line}");
}
