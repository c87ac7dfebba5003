//! Requests to the guest agent through the VMM.

use crate::common::{Config, Vmm, assert_refused};
use bellwether_proto::v1::{AskAgentRequest, ShutdownRequest};
use bellwether_test_support::wait::wait_for;
use tempfile::tempdir;
use tonic::Code;

async fn assert_answers(vmm: &mut Vmm) {
    // The guest can print that its port is open before the VMM has handled that.
    wait_for("the VMM never sees the agent", async || vmm.status().await.guest_agent.then_some(()))
        .await;
    let info = vmm.client.ask_agent(AskAgentRequest {}).await.unwrap().into_inner();
    assert_eq!(info.commands, ["guest-shutdown"]);
}

#[tokio::test]
async fn the_agent_responds_after_a_restore_and_shuts_the_guest_down() {
    let directory = tempdir().unwrap();
    let mut config = Config::new();
    config.spec().cmdline += " agent=1";
    let mut vmm = Vmm::running(directory.path(), &config, 1).await;
    vmm.console().await.wait_for("agent open").await;
    assert_answers(&mut vmm).await;
    let saved = vmm.save(directory.path(), 1).await.unwrap();
    vmm.stop().await;
    let mut next = Vmm::created(directory.path(), &config).await;
    next.load(saved.file.as_ref().unwrap()).await.unwrap();
    next.start(2).await.unwrap();
    assert_answers(&mut next).await;
    let mut console = next.console().await;
    next.client.shutdown(ShutdownRequest {}).await.unwrap();
    console.wait_for("exit agent").await;
    assert_eq!(next.wait_exit().await.code(), Some(0));
    assert_eq!(next.exit_record()["reason"], "guest-shutdown");
}

#[tokio::test]
async fn a_guest_has_a_virtio_console_besides_its_serial_port() {
    let directory = tempdir().unwrap();
    let mut config = Config::new();
    config.spec().cmdline += " agent=1";
    let mut vmm = Vmm::running(directory.path(), &config, 1).await;
    let mut hvc0 = vmm.hvc0().await;
    hvc0.wait_for("hvc0 open").await;
    hvc0.send("typed").await;
    hvc0.wait_for("typed").await;
    let saved = vmm.save(directory.path(), 1).await.unwrap();
    vmm.stop().await;
    let mut next = Vmm::created(directory.path(), &config).await;
    next.load(saved.file.as_ref().unwrap()).await.unwrap();
    next.start(2).await.unwrap();
    let mut hvc0 = next.hvc0().await;
    hvc0.send("typed again").await;
    hvc0.wait_for("typed again").await;
    assert_eq!(hvc0.lines, ["typed again"]);
}

#[tokio::test]
async fn a_guest_without_an_agent_gets_the_power_button() {
    let directory = tempdir().unwrap();
    let mut vmm = Vmm::running(directory.path(), &Config::new(), 1).await;
    let mut console = vmm.console().await;
    console.number("tick").await;
    let info = vmm.client.ask_agent(AskAgentRequest {}).await;
    assert_refused(info, Code::FailedPrecondition, &["install and start qemu-guest-agent"]);
    vmm.client.shutdown(ShutdownRequest {}).await.unwrap();
    console.wait_for("exit button").await;
}
