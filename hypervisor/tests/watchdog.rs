//! A guest that enables its watchdog and then hangs.

use std::time::Duration;

use crate::common::{Config, Vmm};
use bellwether_proto::v1::{PauseRequest, ResumeRequest};
use tempfile::tempdir;

/// The watchdog's timeout, long enough for a guest that competes with a whole build for the CPU.
const WATCHDOG_MS: u64 = 4000;

fn config() -> Config {
    let mut config = Config::new();
    config.spec().cmdline += &format!(" watchdog_ms={WATCHDOG_MS}");
    config
}

#[tokio::test]
async fn watchdog_stops_a_hung_guest_even_after_a_restore() {
    let directory = tempdir().unwrap();
    let config = config();
    let mut source = Vmm::running(directory.path(), &config, 1).await;
    let mut console = source.console().await;
    console.wait_for("watchdog on").await;
    // The guest survives longer than the timeout only because it reloads the watchdog.
    console
        .wait_until("the watchdog's time and more", |line| {
            let ns = line.strip_prefix("tick ").and_then(|rest| rest.split(' ').nth(1));
            ns.is_some_and(|ns| ns.parse::<u64>().unwrap() > WATCHDOG_MS * 1_500_000)
        })
        .await;
    let mut target = source.moved(directory.path(), &config).await;
    let mut console = target.console().await;
    console.wait_for("tick ").await;
    console.send("hang").await;
    console.wait_for("exit hang").await;
    assert_eq!(target.wait_exit().await.code(), Some(7));
    assert_eq!(target.exit_record()["reason"], "guest-watchdog");
}

#[tokio::test]
async fn the_watchdog_does_not_count_while_the_guest_is_paused() {
    let directory = tempdir().unwrap();
    let mut vmm = Vmm::running(directory.path(), &config(), 1).await;
    let mut console = vmm.console().await;
    console.wait_for("tick 3 ").await;
    vmm.client.pause(PauseRequest {}).await.unwrap();
    // Drain the output from before the pause, and then stay paused for longer than the timeout.
    while !console.is_silent_for(Duration::from_millis(WATCHDOG_MS * 5 / 4)).await {}
    assert_eq!(vmm.status().await.state, "paused");
    vmm.client.resume(ResumeRequest {}).await.unwrap();
    let next = console.number("tick").await;
    console.wait_for(&format!("tick {} ", next + 10)).await;
}
