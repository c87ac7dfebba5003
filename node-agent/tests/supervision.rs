//! VMMs outlive their agent, their exits are detected, and the agent's guarantees hold across a restart.

use tonic::Code;

use crate::common::{Lab, kill, new_vm, stand_in};

#[tokio::test]
async fn a_vmm_outlives_its_agent_and_is_adopted() {
    let mut lab = Lab::new().await;
    let vm = new_vm();
    lab.running(&vm, 1, "").await;
    let pid = lab.vmm_pid(&vm, 1);
    assert!(pid.is_some());
    lab.kill_agent();
    assert_eq!(lab.vmm_pid(&vm, 1), pid, "SIGKILL of the agent ends only the agent");
    lab.restart_agent().await;
    let received = lab.until_state(&vm, "running").await;
    let registration = received.registrations.last().unwrap();
    assert_eq!(registration.vms[0].state, "running", "the registration already reports it");
    lab.activate(&vm, 1).await.unwrap();
    assert_eq!(lab.release(&vm, 1).await.unwrap().reason, "stopped");
    assert_eq!(lab.vmm_pid(&vm, 1), None);
}

/// Tests the counter in the node's storage heartbeat. If a new agent started it from zero, the node would look dead
/// until the counter had passed its old value.
#[tokio::test]
async fn the_heartbeat_count_keeps_rising_across_an_agent_restart() {
    let mut lab = Lab::new().await;
    let first = lab.heartbeat_after(0).await;
    let last = lab.heartbeat_after(first).await;
    lab.kill_agent();
    lab.restart_agent().await;
    assert!(lab.heartbeat_after(last).await > last);
}

#[tokio::test]
async fn death_of_an_adopted_vmm_is_detected() {
    let mut lab = Lab::new().await;
    let vm = new_vm();
    lab.running(&vm, 1, "").await;
    lab.kill_agent();
    lab.restart_agent().await;
    kill(lab.vmm_pid(&vm, 1).unwrap());
    let received = lab.until_state(&vm, "failed").await;
    assert_eq!(received.vms[&vm].reason, "killed");
    assert_eq!(lab.release(&vm, 1).await.unwrap().reason, "killed");
}

#[tokio::test]
async fn a_vmm_that_died_without_an_agent_is_reported_until_it_is_released() {
    let mut lab = Lab::new().await;
    let vm = new_vm();
    lab.running(&vm, 1, "").await;
    let pid = lab.vmm_pid(&vm, 1).unwrap();
    lab.kill_agent();
    kill(pid);
    lab.restart_agent().await;
    assert_eq!(lab.until_state(&vm, "failed").await.vms[&vm].reason, "killed");
    let refused = lab.activate(&vm, 1).await.unwrap_err();
    assert!(refused.message().contains("has exited (killed)"), "{refused}");
    assert_eq!(lab.release(&vm, 1).await.unwrap().reason, "killed");
    assert!(!lab.home(&vm, 1).exists());
    lab.running(&vm, 2, "").await;
}

#[tokio::test]
async fn a_released_epoch_stays_released_across_a_restart() {
    let mut lab = Lab::new().await;
    let vm = new_vm();
    lab.running(&vm, 5, "").await;
    let released = lab.release(&vm, 5).await.unwrap();
    lab.kill_agent();
    lab.restart_agent().await;
    assert_eq!(lab.release(&vm, 5).await.unwrap(), released, "answered as before");
    for epoch in [4, 5] {
        let refused = lab.prepare(&vm, epoch, "").await.unwrap_err();
        assert_eq!(refused.code(), Code::FailedPrecondition);
        assert!(refused.message().contains("released every epoch up to 5"), "{refused}");
    }
    lab.prepare(&vm, 6, "").await.unwrap();
}

#[tokio::test]
async fn a_vm_with_a_corrupt_floor_gets_no_vmm() {
    let mut lab = Lab::new().await;
    let vm = new_vm();
    lab.running(&vm, 5, "").await;
    lab.release(&vm, 5).await.unwrap();
    lab.kill_agent();
    std::fs::write(lab.runtime().join(format!("floors/{vm}.json")), "{").unwrap();
    lab.restart_agent().await;
    let refused = lab.prepare(&vm, 6, "").await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable);
    assert!(refused.message().contains("is corrupt"), "{refused}");
    lab.prepare(&new_vm(), 1, "").await.unwrap();
}

#[tokio::test]
async fn a_sealed_vm_is_still_sealed_after_a_restart() {
    let mut lab = Lab::new().await;
    let vm = new_vm();
    lab.running(&vm, 1, "").await;
    let sealed = lab.seal(&vm, 1).await.unwrap();
    lab.kill_agent();
    lab.restart_agent().await;
    lab.until_state(&vm, "saved").await;
    assert_eq!(lab.seal(&vm, 1).await.unwrap(), sealed);
}

#[tokio::test]
async fn vmms_of_the_old_boot_are_killed_before_a_new_boot_id_is_registered() {
    let mut lab = Lab::new().await;
    let vm = new_vm();
    lab.running(&vm, 1, "").await;
    lab.kill_agent();
    lab.set_boot_id(2);
    lab.restart_agent().await;
    assert_eq!(lab.vmm_pid(&vm, 1), None, "nothing of the old boot may run");
    let received = lab.until("two boots", |received| received.registrations.len() == 2).await;
    assert_ne!(received.registrations[0].boot_id, received.registrations[1].boot_id);
    assert!(received.registrations[1].vms.is_empty());
}

#[tokio::test]
async fn a_second_agent_does_not_start() {
    let mut lab = Lab::new().await;
    let output = std::process::Command::new(env!("CARGO_BIN_EXE_bellwether-agent"))
        .args(["run", "--data-dir"])
        .arg(lab.dir.path().join("node"))
        .output()
        .unwrap();
    assert!(!output.status.success());
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(text.contains("another agent is already running in"), "{text}");
    lab.kill_agent();
}

#[tokio::test]
async fn agent_persists_the_controller_list_that_it_receives() {
    let mut lab = Lab::new().await;
    let before = lab.known_controllers();
    assert_eq!(before.len(), 2);
    let api = before[1].ports.api;
    lab.announce_controllers(&[api]);
    let renewals = lab.until("a renewal", |received| received.renewals > 0).await.renewals;
    lab.until("more renewals", |received| received.renewals > renewals + 2).await;
    let after = lab.known_controllers();
    assert_eq!(after.iter().map(|known| known.ports.api).collect::<Vec<_>>(), [api]);
    lab.kill_agent();
    lab.restart_agent().await;
}

#[tokio::test]
async fn the_agent_moves_to_its_home_controller_although_the_other_one_answers() {
    let lab = Lab::new().await;
    let (home, mut received) = lab.second_controller().await;
    // The node's ID is odd, so its home controller is the second of the two.
    lab.announce_controllers(&[lab.known_controllers()[1].ports.api, home]);
    // If the agent sent only its occasional trial renewals to the home controller, and never switched to it, 20
    // renewals would take 40 s.
    let moved = received.wait_for(|received| received.renewals > 20);
    tokio::time::timeout(std::time::Duration::from_secs(30), moved).await.unwrap().unwrap();
}

/// The agent is killed before and after each step. The next agent continues, and nothing runs twice.
#[tokio::test]
async fn the_next_agent_continues_after_a_crash_in_any_step() {
    for point in [
        "agent.prepare.before",
        "agent.prepare.after",
        "agent.activate.before",
        "agent.activate.after",
        "agent.seal.before",
        "agent.seal.after",
        "agent.release.before",
        "agent.release.after",
    ] {
        let mut lab = Lab::without_agent(stand_in()).await;
        lab.environment = vec![("BELLWETHER_FAILPOINTS".into(), format!("{point}=kill"))];
        lab.start_agent();
        lab.until("registered", |received| !received.registrations.is_empty()).await;
        let vm = new_vm();
        let died = walk(&mut lab, &vm).await;
        assert!(died.is_err(), "{point}: the agent answered after it was killed");
        lab.agent_died();
        lab.environment.clear();
        lab.restart_agent().await;
        walk(&mut lab, &vm).await.unwrap_or_else(|status| panic!("{point}: {status}"));
        assert_eq!(lab.vmm_pid(&vm, 1), None, "{point}");
    }
}

/// Runs a whole lifecycle, any step of which may already have been done.
async fn walk(lab: &mut Lab, vm: &str) -> Result<(), tonic::Status> {
    let over = |status: &tonic::Status| status.message().contains("released every epoch");
    let prepared = lab.prepare(vm, 1, "").await;
    if prepared.as_ref().is_err_and(over) {
        return lab.release(vm, 1).await.map(|_| ());
    }
    prepared?;
    match lab.seal(vm, 1).await {
        Ok(_) => {}
        Err(status) if status.code() == Code::FailedPrecondition => {
            lab.activate(vm, 1).await?;
            lab.seal(vm, 1).await?;
        }
        Err(status) => return Err(status),
    }
    assert!(lab.vmm_pid(vm, 1).is_some());
    lab.release(vm, 1).await.map(|_| ())
}
