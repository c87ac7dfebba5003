//! Freezing, and the thaw that always follows.

use std::time::Duration;

use bellwether_vmm::devices::guest_agent::{AgentError, Settings};
use serde_json::json;

use super::rig::{Rig, pass};
use super::scripted::Agent;

const FREEZE: &str = "guest-fsfreeze-freeze";
const THAW: &str = "guest-fsfreeze-thaw";
const STATUS: &str = "guest-fsfreeze-status";

fn willing(agent: &Agent) {
    agent.script().replies.clear();
    agent.returns(FREEZE, json!(2));
    agent.returns(THAW, json!(2));
}

#[tokio::test(start_paused = true)]
async fn a_guest_is_thawed_once_whether_its_freeze_is_ended_or_dropped() {
    let rig = Rig::start();
    let agent = Agent::start(&rig);
    willing(&agent);
    let frozen = rig.services.freeze().await.unwrap();
    assert!(!frozen.has_hooks);
    frozen.thaw().await.unwrap();
    // The Base64 text decodes to "fsfreeze-hook=/x".
    agent.returns("guest-file-read", json!({ "buf-b64": "ZnNmcmVlemUtaG9vaz0veA==" }));
    assert!(rig.services.freeze().await.unwrap().has_hooks);
    pass(30).await;
    assert_eq!((agent.received(FREEZE).len(), agent.received(THAW).len()), (2, 2));
}

#[tokio::test(start_paused = true)]
async fn the_thaw_is_reported_as_overdue_and_retried_until_the_agent_returns() {
    let rig = Rig::start();
    let agent = Agent::start(&rig);
    willing(&agent);
    let frozen = rig.services.freeze().await.unwrap();
    rig.pipe.set_open(false);
    frozen.thaw().await.unwrap();
    pass(600).await;
    assert!(rig.services.report().is_thaw_overdue && agent.received(THAW).is_empty());
    rig.pipe.set_open(true);
    pass(5).await;
    assert!(!rig.services.report().is_thaw_overdue && agent.received(THAW).len() == 1);
}

#[tokio::test(start_paused = true)]
async fn a_slow_hook_does_not_end_the_vm_and_a_late_freeze_is_thawed() {
    let rig = Rig::start();
    let agent = Agent::start(&rig);
    willing(&agent);
    let restart_after = Some(Duration::from_secs(15));
    rig.services.configure(&Settings { restart_after, ..Settings::default() }).unwrap();
    agent.script().delays.insert(FREEZE, Duration::from_secs(65));
    assert!(matches!(rig.services.freeze().await, Err(AgentError::Silent(_))));
    pass(30).await;
    assert!(!rig.has_ended() && agent.received(THAW).len() == 1);
}

#[tokio::test(start_paused = true)]
async fn a_restored_guest_is_thawed_only_if_it_is_frozen() {
    for (status, thaws) in [("thawed", 0), ("frozen", 1)] {
        let rig = Rig::start();
        let agent = Agent::start(&rig);
        willing(&agent);
        agent.returns(STATUS, json!(status));
        rig.services.restored(Duration::ZERO);
        pass(30).await;
        assert_eq!((agent.received(STATUS).len(), agent.received(THAW).len()), (1, thaws));
    }
}

#[tokio::test(start_paused = true)]
async fn heartbeat_timeout_is_suspended_during_a_freeze_or_thaw_for_a_limited_time() {
    for (command, seconds, ends) in
        [(THAW, 25, false), (FREEZE, 90, false), (THAW, 500, false), (THAW, 5000, true)]
    {
        let rig = Rig::start();
        let agent = Agent::start(&rig);
        willing(&agent);
        let restart_after = Some(Duration::from_secs(15));
        rig.services.configure(&Settings { restart_after, ..Settings::default() }).unwrap();
        agent.script().delays.insert(command, Duration::from_secs(seconds));
        if let Ok(frozen) = rig.services.freeze().await {
            frozen.thaw().await.unwrap();
        }
        // Only the first request is slow.
        agent.script().delays.clear();
        pass(700).await;
        assert_eq!(rig.has_ended(), ends, "{command} in {seconds} s");
        agent.hang();
        pass(20).await;
        assert!(rig.has_ended(), "a hang after {command} in {seconds} s");
    }
}

#[tokio::test(start_paused = true)]
async fn a_windows_freeze_that_may_have_expired_is_an_error() {
    for (held_s, thaw_s, counts) in [(1, 30, true), (8, 1, true), (8, 30, false), (15, 1, false)] {
        let expected = if counts { Ok(()) } else { Err(AgentError::Lapsed) };
        let rig = Rig::start();
        let agent = Agent::start(&rig);
        willing(&agent);
        agent.returns("guest-get-osinfo", json!({ "pretty-name": "Windows Server 2022" }));
        agent.script().delays.insert(THAW, Duration::from_secs(thaw_s));
        let frozen = rig.services.freeze().await.unwrap();
        assert!(frozen.has_hooks);
        pass(held_s).await;
        assert_eq!(frozen.thaw().await, expected, "held for {held_s} s");
    }
}
