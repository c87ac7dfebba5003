//! The poller's requests, their timing, and the handling of the replies.

use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bellwether_vmm::devices::guest_agent::{HOST_FILE, Health, InvalidValue, Settings};
use serde_json::{Value, json};

use super::rig::{FULL_SPEED, Rig, WALL_NS, pass, values};
use super::scripted::{Agent, SYNC};

const INTERFACES: &str = "guest-network-get-interfaces";

fn interfaces<T: AsRef<str>>(addresses: &[T]) -> Value {
    addresses.iter().map(|it| json!({"ip-addresses": [{"ip-address": it.as_ref()}]})).collect()
}

fn addresses(rig: &Rig) -> Vec<String> {
    rig.services.report().facts.addresses.iter().map(ToString::to_string).collect()
}

fn writes(agent: &Agent) -> usize {
    let write = json!({"path": HOST_FILE, "mode": "w"});
    agent.received("guest-file-open").iter().filter(|it| **it == write).count()
}

#[tokio::test(start_paused = true)]
async fn addresses_are_polled_often_until_one_is_found_and_are_parsed() {
    let rig = Rig::start();
    let agent = Agent::start(&rig);
    pass(10).await;
    let unusable = ["127.0.0.1", "::1", "fe80::1", "169.254.0.9", "0.0.0.0", "::ffff:127.0.0.1"];
    let others = ["2001:DB8::1", "10.0.0.9", "10.0.0.1; ls", "10.0.0.2", "10.0.0.9"];
    agent.returns(INTERFACES, interfaces(&[&unusable[..], &others].concat()));
    pass(3).await;
    assert_eq!(addresses(&rig), ["10.0.0.9", "10.0.0.2", "2001:db8::1"]);
    let asked = agent.received(INTERFACES).len();
    let many: Vec<_> = (0..250).map(|index| format!("10.1.0.{index}")).collect();
    agent.returns(INTERFACES, interfaces(&many));
    pass(60).await;
    assert_eq!(agent.received(INTERFACES).len(), asked + 2);
    assert_eq!(addresses(&rig), many[..32]);
}

#[tokio::test(start_paused = true)]
async fn text_is_cleaned_and_one_bad_reply_hides_no_other() {
    let rig = Rig::start();
    let agent = Agent::start(&rig);
    agent.sends(INTERFACES, &[b'x'; 100_000]);
    agent.returns("guest-get-host-name", json!({"host-name": "é".repeat(9000)}));
    let os = json!({"name": "De\u{1b}\n\u{9b}\u{202e}bian", "kernel-release": [1]});
    agent.returns("guest-get-osinfo", os);
    pass(1).await;
    let facts = rig.services.report().facts;
    assert_eq!((facts.os.as_str(), facts.kernel.as_str()), ("Debian", ""));
    assert_eq!(facts.hostname, "é".repeat(127));
}

#[tokio::test(start_paused = true)]
async fn the_guests_values_are_limited() {
    let rig = Rig::start();
    let agent = Agent::start(&rig);
    let read = async |file: &[u8]| {
        agent.returns("guest-file-read", json!({"buf-b64": BASE64_STANDARD.encode(file)}));
        pass(35).await;
        rig.services.report().facts.values
    };
    let odd = b"a=old\nno pair\nb c=1\n=1\nd=\xff\ne=x=\x1by\r\na=new";
    assert_eq!(read(odd).await, values(&[("a", "new"), ("e", "x=y")]));
    let many: String = (0..100).map(|index| format!("k{index}=1\n")).collect();
    assert_eq!(read(many.as_bytes()).await.len(), 64);
    let long = format!("a={}\ncut={}", "x".repeat(2000), "y".repeat(20_000));
    let kept = read(&long.as_bytes()[..16 * 1024 + 1]).await;
    assert_eq!(kept, values(&[("a", &"x".repeat(1024))]));
    agent.script().replies.clear();
    pass(35).await;
    assert!(rig.services.report().facts.values.is_empty());
    assert!(agent.script().handles.is_empty());
}

#[tokio::test(start_paused = true)]
async fn the_hosts_values_are_written_when_they_change_and_when_the_agent_restarts() {
    let rig = Rig::start();
    let agent = Agent::start(&rig);
    agent.returns("guest-file-write", json!({"count": 4}));
    pass(100).await;
    assert_eq!(writes(&agent), 0, "the settings are not known yet");
    for (value, expected) in [("1", 1), ("1", 1), ("2", 2)] {
        rig.set_values(&[("a", value)]);
        pass(100).await;
        assert_eq!(writes(&agent), expected);
    }
    rig.pipe.set_open(false);
    rig.pipe.set_open(true);
    pass(4).await;
    assert_eq!(writes(&agent), 3);
}

#[tokio::test(start_paused = true)]
async fn a_refused_write_is_retried_slowly_and_leaves_no_file_open() {
    let rig = Rig::start();
    let agent = Agent::start(&rig);
    rig.set_values(&[("a", "1")]);
    pass(70).await;
    assert_eq!((writes(&agent), rig.services.report().health), (3, Health::Ok));
    assert!(agent.script().handles.is_empty());
}

#[tokio::test]
async fn values_that_would_break_the_file_are_refused() {
    let rig = Rig::start();
    let set = |key, value| {
        rig.services.configure(&Settings { values: values(&[(key, value)]), restart_after: None })
    };
    assert_eq!(set("a=b", ""), Err(InvalidValue::Key("a=b".into())));
    assert_eq!(set("a", "1\nb=2"), Err(InvalidValue::Value("a".into())));
}

#[tokio::test(start_paused = true)]
async fn the_clock_is_set_once_after_a_slow_restore_or_a_long_pause() {
    let rig = Rig::start();
    let agent = Agent::start(&rig);
    let set = || agent.received("guest-set-time");
    rig.services.restored(Duration::from_millis(900));
    pass(100).await;
    assert!(set().is_empty());
    agent.hang();
    rig.services.restored(Duration::from_millis(1100));
    pass(100).await;
    agent.script().replies.clear();
    pass(100).await;
    assert_eq!(set(), [json!({"time": WALL_NS})]);
    for (pause_s, expected) in [(30, 1), (90, 2)] {
        rig.set_running(None);
        let pings = agent.received(SYNC).len();
        pass(pause_s).await;
        assert_eq!(agent.received(SYNC).len(), pings, "a paused guest is asked nothing");
        rig.set_running(FULL_SPEED);
        pass(10).await;
        assert_eq!(set().len(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn the_blocked_commands_that_a_service_needs_are_reported() {
    let rig = Rig::start();
    let commands = [("guest-exec", false), ("guest-file-open", false), ("guest-set-time", true)]
        .map(|(name, enabled)| json!({ "name": name, "enabled": enabled }));
    Agent::start(&rig).returns("guest-info", json!({ "supported_commands": commands }));
    pass(1).await;
    assert_eq!(rig.services.report().facts.blocked_commands, ["guest-file-open"]);
}
