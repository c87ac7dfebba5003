//! When an unresponsive guest is terminated, and when it is not.

use std::sync::Arc;
use std::time::Duration;

use bellwether_vmm::devices::guest_agent::{Health, Settings};

use super::rig::{FULL_SPEED, Rig, pass};
use super::scripted::{Agent, SYNC};

fn restart_after(rig: &Rig, seconds: Option<u64>) {
    let restart_after = seconds.map(Duration::from_secs);
    rig.services.configure(&Settings { restart_after, ..Settings::default() }).unwrap();
}

/// A guest whose agent has been answering, and whose VM is set to be terminated after 60 s of silence.
async fn healthy() -> (Arc<Rig>, Agent) {
    let rig = Rig::start();
    restart_after(&rig, Some(60));
    let agent = Agent::start(&rig);
    pass(100).await;
    assert_eq!((rig.services.report().health, rig.has_ended()), (Health::Ok, false));
    (rig, agent)
}

async fn assert_ends_after(rig: &Rig, seconds: u64) {
    pass(seconds - 5).await;
    assert!(!rig.has_ended(), "too early");
    pass(8).await;
    assert!(rig.has_ended(), "too late");
}

#[tokio::test(start_paused = true)]
async fn a_guest_that_is_silent_floods_or_replays_is_terminated() {
    for reply in [&b""[..], &[b'x'; 100_000], &[b'\n'; 5_000], b"\xff{\"return\": 1}\n"] {
        let (rig, agent) = healthy().await;
        agent.sends(SYNC, reply);
        pass(15).await;
        assert_eq!(rig.services.report().health, Health::Lost);
        assert_ends_after(&rig, 45).await;
    }
}

#[tokio::test(start_paused = true)]
async fn without_the_policy_a_lost_heartbeat_is_only_reported() {
    let (rig, agent) = healthy().await;
    restart_after(&rig, None);
    agent.hang();
    pass(1000).await;
    assert_eq!((rig.services.report().health, rig.has_ended()), (Health::Lost, false));
    agent.script().replies.clear();
    pass(15).await;
    assert_eq!(rig.services.report().health, Health::Ok);
}

#[tokio::test(start_paused = true)]
async fn a_slow_guest_is_not_terminated_however_short_the_timeout() {
    let (rig, agent) = healthy().await;
    restart_after(&rig, Some(1));
    agent.script().delays.insert(SYNC, Duration::from_secs(8));
    pass(1000).await;
    assert!(!rig.has_ended());
}

#[tokio::test(start_paused = true)]
async fn paused_and_throttled_time_does_not_count() {
    for running_for in [None, Some(Duration::ZERO)] {
        let (rig, agent) = healthy().await;
        agent.hang();
        pass(30).await;
        rig.set_running(running_for);
        pass(1000).await;
        rig.set_running(FULL_SPEED);
        assert_ends_after(&rig, 30).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_agent_is_lost_after_a_restore_only_if_its_port_was_open() {
    for was_open in [false, true] {
        let rig = Rig::start();
        restart_after(&rig, Some(60));
        rig.pipe.set_open(was_open);
        rig.services.restored(Duration::ZERO);
        Agent::start(&rig).hang();
        pass(70).await;
        let health = if was_open { Health::Lost } else { Health::None };
        assert_eq!((rig.services.report().health, rig.has_ended()), (health, was_open));
    }
}

#[tokio::test(start_paused = true)]
async fn a_stopped_agent_does_not_terminate_the_vm_until_it_is_started_again() {
    let (rig, agent) = healthy().await;
    agent.hang();
    pass(50).await;
    rig.pipe.set_open(false);
    let requests = agent.script().requests.len();
    pass(1000).await;
    assert_eq!((rig.services.report().health, rig.has_ended()), (Health::Lost, false));
    assert_eq!(agent.script().requests.len(), requests);
    rig.pipe.set_open(true);
    assert_ends_after(&rig, 60).await;
}

#[tokio::test(start_paused = true)]
async fn a_requested_shutdown_may_take_any_time() {
    let (rig, agent) = healthy().await;
    rig.services.shut_down().await.unwrap();
    pass(20).await;
    agent.hang();
    pass(5000).await;
    assert!(!rig.has_ended());
}

#[tokio::test(start_paused = true)]
async fn a_guest_that_has_ignored_a_shutdown_is_watched_again() {
    let (rig, agent) = healthy().await;
    rig.services.expect_shutdown();
    pass(610).await;
    agent.hang();
    assert_ends_after(&rig, 60).await;
}
