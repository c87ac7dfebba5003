//! The verdicts of the application monitor, and its restarts.

use std::sync::Arc;
use std::time::Duration;

use bellwether_vmm::devices::guest_agent::Monitor;
use serde_json::json;

use super::rig::{FULL_SPEED, Rig, pass};
use super::scripted::Agent;

fn monitored(restart: bool) -> (Arc<Rig>, Agent) {
    let rig = Rig::start();
    let agent = Agent::start(&rig);
    agent.returns("guest-exec", json!({"pid": 7}));
    exits(&agent, 1);
    let [interval, start_period] = [10, 100].map(Duration::from_secs);
    rig.services.set_monitor(Some(Monitor {
        command: "check".into(),
        interval,
        failures: 3,
        start_period,
        restart,
    }));
    (rig, agent)
}

fn exits(agent: &Agent, code: i32) {
    agent.returns("guest-exec-status", json!({"exited": true, "exitcode": code}));
}

async fn state_after(rig: &Rig, seconds: u64) -> &'static str {
    pass(seconds).await;
    rig.services.application().0
}

#[tokio::test(start_paused = true)]
async fn only_repeated_failures_of_a_running_guest_count() {
    let (rig, agent) = monitored(false);
    assert_eq!(state_after(&rig, 100).await, "starting");
    assert_eq!(state_after(&rig, 40).await, "failed");
    exits(&agent, 0);
    assert_eq!(state_after(&rig, 12).await, "ok");
    exits(&agent, 1);
    assert_eq!(state_after(&rig, 12).await, "ok");
    rig.set_running(None);
    assert_eq!(state_after(&rig, 600).await, "ok");
    rig.set_running(FULL_SPEED);
    assert_eq!(state_after(&rig, 600).await, "failed");
    assert!(!rig.has_ended() && agent.received("guest-shutdown").is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_guest_is_asked_to_reboot_before_it_is_ended() {
    let (rig, agent) = monitored(true);
    pass(200).await;
    assert_eq!(agent.received("guest-shutdown"), [json!({"mode": "reboot"})]);
    assert!(!rig.has_ended());
    pass(100).await;
    assert!(rig.has_ended());
}

#[tokio::test(start_paused = true)]
async fn a_silent_agent_is_reported_but_restarts_nothing() {
    let (rig, agent) = monitored(true);
    agent.hang();
    assert_eq!(state_after(&rig, 3600).await, "failed");
    assert!(!rig.has_ended() && !rig.services.restarts_for_application());
}

#[tokio::test(start_paused = true)]
async fn checks_that_hang_do_not_pile_up() {
    let (rig, agent) = monitored(false);
    agent.returns("guest-exec-status", json!({"exited": false}));
    assert_eq!(state_after(&rig, 3600).await, "failed");
    assert_eq!(agent.received("guest-exec").len(), 8);
}
