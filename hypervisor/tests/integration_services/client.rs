//! Tests an operator's requests to the guest agent, made while the background polling runs.

use std::time::Duration;

use bellwether_test_support::wait::wait_until;
use bellwether_vmm::devices::guest_agent::AgentError;
use serde_json::json;
use tokio::time::Instant;

use super::rig::{Rig, pass};
use super::scripted::{Agent, SYNC};

#[tokio::test(start_paused = true)]
async fn sync_skips_stale_replies_and_agent_info_is_bounded() {
    let rig = Rig::start();
    let agent = Agent::start(&rig);
    let commands =
        json!([{"name": "guest-ping", "enabled": true}, {"name": "x", "enabled": false}]);
    agent.returns("guest-info", json!({"version": "8.2\u{1b}", "supported_commands": commands}));
    let info = rig.services.agent_info().await.unwrap();
    assert_eq!((info.version.as_str(), info.commands), ("8.2", vec!["guest-ping".to_owned()]));
    agent.sends("guest-info", b"{\"error\": {\"desc\": \"n\\no\"}}\n");
    assert_eq!(rig.services.agent_info().await, Err(AgentError::Refused("no".into())));
    let deep = [vec![b'['; 60_000], b"\n".to_vec()].concat();
    for nonsense in [&b"\n"[..], b"{}\n", b"{\"return\": {}}\n", &deep, &[b'x'; 100_000]] {
        agent.sends("guest-info", nonsense);
        assert_eq!(rig.services.agent_info().await, Err(AgentError::Nonsense));
    }
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_does_not_wait_for_a_ping_to_a_silent_agent() {
    let rig = Rig::start();
    assert_eq!(rig.services.shut_down().await, Err(AgentError::Absent));
    let agent = Agent::start(&rig);
    agent.hang();
    wait_until("a ping", || !agent.received(SYNC).is_empty()).await;
    let (begun, second) = (Instant::now(), Duration::from_secs(1));
    assert_eq!(rig.services.shut_down().await, Err(AgentError::Silent(second)));
    assert_eq!(begun.elapsed(), second);
}

#[tokio::test(start_paused = true)]
async fn shutdown_during_a_poll_reaches_the_agent_and_leaks_no_file_handle() {
    let rig = Rig::start();
    let agent = Agent::start(&rig);
    agent.script().delays.insert("guest-file-open", Duration::from_secs(2));
    wait_until("an open file", || !agent.script().handles.is_empty()).await;
    assert_eq!(rig.services.shut_down().await, Ok(()));
    assert_eq!(agent.received("guest-shutdown"), [json!({"mode": "powerdown"})]);
    pass(10).await;
    assert_eq!(agent.received("guest-file-open").len(), 2);
    assert!(agent.script().handles.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_flood_is_read_only_in_part_and_lets_other_tasks_run() {
    let rig = Rig::start();
    rig.set_running(None);
    let agent = Agent::start(&rig);
    agent.sends(SYNC, &[b'\n'; 60_000]);
    let empty = rig.pipe.room();
    let other_task = async {
        while rig.pipe.room() == empty {
            tokio::task::yield_now().await;
        }
        tokio::task::yield_now().await;
        rig.pipe.room()
    };
    let (outcome, room) = tokio::join!(rig.services.shut_down(), other_task);
    assert_eq!(outcome, Err(AgentError::Nonsense));
    assert!(room < empty - 59_900, "it was read without yielding");
    assert!(rig.pipe.room() < empty - 50_000, "too much was read");
}
