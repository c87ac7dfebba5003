//! Tests of a leader that is partitioned from the others, or blocked by a slow fence agent.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use bellwether_member::{CallFailure, MemberError, MemberRole};
use bellwether_pki::{JoinSecret, JoinToken};
use bellwether_proto::v1;
use rustix::process::{Pid, Signal, kill_process};
use tonic::Status;

use crate::cluster::{Cluster, Running, wait_for};

/// A partitioned leader must not answer that a VM, node or token does not exist, because the other controllers may have
/// created it since.
#[tokio::test]
async fn partitioned_leader_redirects_instead_of_answering_not_found() {
    let cluster = Cluster::start().await;
    let token = cluster.token(MemberRole::Controller).await;
    cluster.join(MemberRole::Controller, "beta", 2, token).await.unwrap();
    let second = Running::start(&cluster.path("beta"));
    wait_for("the second one to vote", async || {
        let status = cluster.status().await?;
        (status.controllers.iter().filter(|it| it.voter).count() == 2).then_some(())
    })
    .await;
    let mut newer: JoinToken = cluster.token(MemberRole::Agent).await.parse().unwrap();
    newer.secret = JoinSecret::generate().unwrap();
    drop(second);

    let mut admin = cluster.admin();
    let start = v1::StartVmRequest { vm: "newer".into(), ..Default::default() };
    assert_sends_on(&admin.start_vm(start).await.unwrap_err());
    let drain = v1::NodeRequest { node: "newer".into(), ..Default::default() };
    assert_sends_on(&admin.drain_node(drain).await.unwrap_err());
    let token = newer.to_text().unwrap().to_string();
    let refused = cluster.join(MemberRole::Agent, "gamma", 3, token).await.unwrap_err();
    assert!(matches!(refused, MemberError::Unreachable { .. }), "{refused}");
}

/// Asserts that this error makes `bell` try the next controller.
fn assert_sends_on(answer: &Status) {
    let failure = CallFailure::of(answer);
    assert!(matches!(failure, CallFailure::NotStarted(_)), "{answer}");
}

/// A fence agent that answers the `metadata` action, and hangs on any other until the test is over.
const FENCE_AGENT: &str = r#"#!/bin/sh
if grep -q metadata; then
    echo '<resource-agent name="fence_slow"><parameters/><actions><action name="off"/><action name="status"/></actions></resource-agent>'
else
    touch "$0.asked"
    while [ -e "$0" ]; do sleep 0.1; done
fi
"#;

fn write(path: &Path, mode: u32, text: &str) {
    std::fs::write(path, text).unwrap();
    std::fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

#[tokio::test]
async fn a_hung_fence_agent_does_not_block_controller_shutdown() {
    let mut cluster = Cluster::start().await;
    let token = cluster.token(MemberRole::Agent).await;
    cluster.join(MemberRole::Agent, "beta", 2, token).await.unwrap();
    let agent = cluster.path("fence_slow");
    write(&agent, 0o700, FENCE_AGENT);
    let power = cluster.report.data_dir.join("power");
    std::fs::create_dir(&power).unwrap();
    let settings = format!("agent = '{}'\nstatus_ms = 600000\n", agent.display());
    write(&power.join("beta.toml"), 0o600, &settings);
    let asked = cluster.path("fence_slow.asked");
    wait_for("the fence agent to be asked", async || asked.exists().then_some(())).await;

    let controller = &mut cluster.first.0;
    kill_process(Pid::from_child(controller), Signal::TERM).unwrap();
    let ended = wait_for("the end", async || controller.try_wait().unwrap()).await;
    assert!(ended.success(), "{ended}");
}

/// A fence agent that logs the start and the end of each `status` action. Each action takes as long as a slow login to
/// a device.
const SLOW_FENCE_AGENT: &str = r#"#!/bin/sh
if grep -q metadata; then
    echo '<resource-agent name="fence_slow"><parameters/><actions><action name="off"/><action name="status"/></actions></resource-agent>'
else
    printf + >>"$0.log"
    sleep 0.7
    printf - >>"$0.log"
fi
"#;

#[tokio::test]
async fn a_new_leader_tests_only_a_few_fence_devices_at_a_time() {
    const NODES: u8 = 12;
    let mut cluster = Cluster::start().await;
    let names = (2..NODES + 2).map(|number| (number, format!("n{number}")));
    for (number, name) in names.clone() {
        let token = cluster.token(MemberRole::Agent).await;
        cluster.join(MemberRole::Agent, &name, number, token).await.unwrap();
    }
    cluster.first.0.kill().unwrap();
    cluster.first.0.wait().unwrap();
    let agent = cluster.path("fence_slow");
    write(&agent, 0o700, SLOW_FENCE_AGENT);
    let power = cluster.report.data_dir.join("power");
    std::fs::create_dir(&power).unwrap();
    for (_, name) in names {
        let settings = format!("agent = '{}'\n", agent.display());
        write(&power.join(format!("{name}.toml")), 0o600, &settings);
    }
    cluster.first = Running::start(&cluster.report.data_dir);

    let log = wait_for("every device to be tested", async || {
        let log = std::fs::read_to_string(cluster.path("fence_slow.log")).ok()?;
        (log.matches('-').count() == usize::from(NODES)).then_some(log)
    })
    .await;
    let running = log.chars().scan(0, |running, mark| {
        *running += if mark == '+' { 1 } else { -1 };
        Some(*running)
    });
    assert!(running.max() <= Some(4), "{log}");
}
