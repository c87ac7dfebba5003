//! The `Guest` service and the heartbeat, with the test guest's minimal agent.

use crate::common::{Config, Vmm, assert_refused};
use bellwether_proto::v1::guest_client::GuestClient;
use bellwether_proto::v1::{GuestInfo, GuestSettings};
use bellwether_test_support::wait::wait_for;
use tempfile::tempdir;
use tonic::{Code, Status};

async fn sync(vmm: &Vmm, settings: GuestSettings) -> Result<GuestInfo, Status> {
    let channel = bellwether_vmm::api::connect(&vmm.socket()).await.unwrap();
    Ok(GuestClient::new(channel).sync_guest(settings).await?.into_inner())
}

async fn heartbeat(vmm: &Vmm) -> String {
    let settings = GuestSettings { heartbeat_restart_s: 15, ..Default::default() };
    sync(vmm, settings).await.unwrap().heartbeat
}

#[tokio::test]
async fn hung_guest_agent_triggers_the_watchdog_even_after_a_migration() {
    let directory = tempdir().unwrap();
    let mut config = Config::new();
    config.spec().cmdline += " agent=1";
    let mut source = Vmm::running(directory.path(), &config, 1).await;
    wait_for("the agent never answers", async || (heartbeat(&source).await == "ok").then_some(()))
        .await;
    let mut console = source.console().await;
    console.send("hang").await;
    console.wait_for("exit hang").await;
    let mut target = source.moved(directory.path(), &config).await;
    assert_eq!(heartbeat(&target).await, "ok", "the port was open in the restored state");
    assert_eq!(target.wait_exit().await.code(), Some(7));
    assert_eq!(target.exit_record()["reason"], "guest-watchdog");
}

#[tokio::test]
async fn a_guest_without_an_agent_has_no_heartbeat_and_bad_values_are_refused() {
    let directory = tempdir().unwrap();
    let mut vmm = Vmm::running(directory.path(), &Config::new(), 1).await;
    vmm.console().await.number("tick").await;
    assert_eq!(heartbeat(&vmm).await, "none");
    let values = [("a".to_owned(), "1\nb=2".to_owned())].into();
    let refused = sync(&vmm, GuestSettings { values, ..Default::default() }).await;
    assert_refused(refused, Code::InvalidArgument, &["one line"]);
}
