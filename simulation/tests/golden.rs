//! Scenario files meet their expectations, and the parser rejects invalid input.

use std::fs;
use std::path::{Path, PathBuf};

use bellwether_simulation::script::{Script, with_log};
use bellwether_simulation::{Event, Scenario};

fn files() -> Vec<PathBuf> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("golden");
    let entries = fs::read_dir(directory).expect("read the golden scenarios");
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.expect("an entry").path()).collect();
    paths.sort();
    paths
}

/// How many scenarios this test runs; it parses all of them. `cargo xtask sim --golden` runs them all in an optimised
/// build.
const PLAYED: usize = 10;

#[test]
fn golden_scenarios_parse_and_a_sample_reproduces_its_recorded_logs() {
    let files = files();
    assert!(files.len() >= 60, "{} scenarios", files.len());
    for (number, path) in files.iter().enumerate() {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        let text = fs::read_to_string(path).unwrap();
        let script = Script::parse(&text).unwrap_or_else(|error| panic!("{name}: {error}"));
        assert!(!script.title.is_empty(), "{name} has no title");
        assert!(!script.expectations.is_empty(), "{name} has no expectations");
        assert!(script.recorded.is_some(), "{name}: `cargo xtask sim --bless` records its log");
        if number.is_multiple_of(files.len() / PLAYED) {
            let played = script.play();
            let found = (&played.broken, &played.unmet, &played.differs);
            assert!(played.held(), "{name}: {found:?}");
            assert_eq!(with_log(&text, &played.log), text, "{name} is not as blessing writes it");
        }
    }
}

fn assert_holds(text: &str) {
    let played = Script::parse(text).expect("the scenario parses").play();
    assert!(played.held(), "{:?} {:?}\n{}", played.broken, played.unmet, played.log.join("\n"));
}

#[test]
fn a_guest_that_shuts_down_while_its_agent_is_down_is_not_booted_elsewhere() {
    assert_holds(
        "storage nfs ownership
         vm web memory 2G on n1
         at 10s kill agent n1 for 60s
         at 15s halt guest web
         until 50s
         expect web is stopped
         expect web boots 0 times",
    );
}

/// The guest shuts down before its lease expires. Afterwards it would be paused.
#[test]
fn a_guest_under_the_lease_arbiter_that_shuts_down_unseen_is_not_booted_elsewhere() {
    assert_holds(
        "storage nfs ownership
         vm web memory 2G lease on n1
         at 10s kill agent n1 for 60s
         at 11s halt guest web
         at 20s power off n1 for 10s
         until 120s
         expect web is stopped
         expect web boots 0 times",
    );
}

#[test]
fn a_guest_that_shuts_down_unseen_is_not_booted_after_its_host_has_rebooted() {
    assert_holds(
        "storage nfs ownership
         vm web memory 2G on n1 owner n1
         at 10s kill agent n1 for 60s
         at 15s halt guest web
         at 20s power off n1 for 10s
         until 120s
         expect web is stopped
         expect web boots 0 times",
    );
}

#[test]
fn balancing_migrates_one_of_two_affinity_pairs() {
    assert_holds(
        "storage nfs ownership
         vm a-1..a-2 memory 2G vcpus 2 affinity a on n1
         vm b-1..b-2 memory 2G vcpus 2 affinity b on n1
         at 5s bell cluster balance
         until 20s
         expect a-1 runs on n2
         expect a-2 runs on n2
         expect b-1 never on n2,n3
         expect b-2 never on n2,n3
         expect no log has yet to",
    );
}

/// The leader restarts with a later clock, which spares the test the VMs' cool-down of an hour.
#[test]
fn automatic_balancing_migrates_after_five_minutes_of_measurements() {
    assert_holds(
        "nodes 2
         cluster balance on
         vm fixed memory 2G vcpus 3 owner n1 on n1
         vm web memory 2G vcpus 3 on n1
         at 1s jump clock n1 by 2h
         at 1s jump clock n2 by 2h
         at 2s kill controller n1 for 1s
         until 6m30s
         expect web runs on n1 from 0s to 5m
         expect web runs on n2
         expect log begins: load balancing: CPU load",
    );
}

#[test]
fn scenario_file_runs_deterministically() {
    let text = "vm web on n1\nat 5s power off n1\nexpect web runs on n2,n3 by 50s\n";
    let script = Script::parse(text).unwrap();
    let (one, other) = (script.play(), script.play());
    assert!(one.held());
    assert_eq!(one, other);
}

#[test]
fn unmet_expectations_and_log_differences_are_reported() {
    let expects = |line: &str| {
        let text = format!("vm web on n1\nat 5s power off n1\n{line}\n");
        Script::parse(&text).unwrap().play()
    };
    for line in [
        "expect web runs on n1 by 40s",
        "expect web never on n2,n3",
        "expect web down at most 5s",
        "expect web keeps its memory",
        "expect web boots 0 times",
        "expect n1 is online",
        "expect web runs from 0s to 20s",
        "expect no log n1 is unreachable",
        "expect log n2 is unreachable",
        "expect web is stopped",
    ] {
        let played = expects(line);
        assert_eq!(played.unmet.len(), 1, "{line}");
        assert_eq!((played.unmet[0].line, played.unmet[0].expected.as_str()), (3, line));
    }
    let good = expects("");
    let text = with_log("vm web on n1\nat 5s power off n1\n", &good.log);
    assert!(Script::parse(&text).unwrap().play().held());
    let other = text.replace("n1 is unreachable", "n1 is on holiday");
    let differs = Script::parse(&other).unwrap().play().differs.unwrap();
    assert!(differs.recorded.unwrap().contains("holiday"));
    assert!(differs.now.unwrap().contains("unreachable"));
}

#[test]
fn parse_errors_give_the_line_and_a_fix() {
    for (text, line, remedy) in [
        ("vm web\nvmm db", 2, "a line begins with title, nodes"),
        ("at 10s power off n4", 1, "the nodes are n1 to n3"),
        ("\n\nat 10s bell vm start web", 3, "define it with a line `vm web memory 1G`"),
        ("at 10 power off n1", 1, "write it like 500ms"),
        ("vm web memory 0", 1, "write it like 512M or 2G"),
        ("vm web memory 2GB", 1, "sizes are binary"),
        ("vm web\nvm web", 2, "give this one another name"),
        ("vm web\nat 5s explode", 2, "write one of: bell"),
        ("vm web apart db", 1, "like web:hard or web:soft"),
        ("vm web colour red", 1, "also: memory"),
        ("nodes 3\ncontrollers 2", 2, "an odd number of at most 3"),
        ("vm web\nat 5s bell vm console web", 2, "is not simulated; supported"),
        ("vm web\nexpect web flies", 2, "expect NAME runs"),
        ("vm web\nexpect web runs on n1 by 40s please", 2, "unexpected `please`"),
        ("until 10s\nat 20s power off n1", 2, "raise `until`"),
        ("vm web\nnodes 5", 2, "move this line up"),
        ("storage tape", 1, "`nfs lease 10s` or `one-kernel`"),
        ("at 5s cut n1 n2", 1, "cut n1 from n2"),
    ] {
        let error = Script::parse(text).unwrap_err();
        assert_eq!(error.line, line, "{text}: {error}");
        assert!(error.to_string().contains(remedy), "{text}: {error}");
    }
}

/// The events of a random scenario print in the syntax of scenario files, so a minimised failure can be pasted into
/// one.
#[test]
fn events_of_a_seed_parse_as_scenario_lines() {
    for seed in 1..=200 {
        let random = Scenario::random(seed);
        let mut text = format!("nodes {}\n", random.cluster.nodes);
        random.cluster.vms.iter().for_each(|vm| text.push_str(&format!("vm {}\n", vm.name)));
        random.events.iter().for_each(|timed| text.push_str(&format!("{timed}\n")));
        text.push_str("until 10m\n");
        let read =
            Script::parse(&text).unwrap_or_else(|error| panic!("seed {seed}: {error}\n{text}"));
        let wanted: Vec<Event> = random.events.iter().map(|timed| timed.event.clone()).collect();
        let found: Vec<Event> = read.scenario.events.into_iter().map(|it| it.event).collect();
        assert_eq!(found, wanted, "seed {seed}");
    }
}

#[test]
fn an_agent_that_restarts_on_an_isolated_node_hands_over_unless_failover_is_suspended() {
    assert_holds(
        "vm web on n1
         vm db on n1
         at 3s bell cluster ha off --for 5m --vm db
         at 5s cut off n1 for 2m
         at 10s kill agent n1 for 1s
         until 70s
         expect log has handed VM web over
         expect web keeps its memory
         expect no log hands VM db over",
    );
}

#[test]
fn a_cluster_starts_by_itself_when_the_power_returns() {
    assert_holds(
        "storage nfs ownership
         vm web on n1
         at 5s bell cluster shutdown --auto-start
         at 15s power off n1 for 10s
         at 15s power off n2 for 10s
         at 15s power off n3 for 10s
         until 50s
         expect web is saved by 14s
         expect log cluster start is done
         expect web runs on n1
         expect web keeps its memory",
    );
}
