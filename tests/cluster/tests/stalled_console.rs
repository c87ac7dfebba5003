//! Console input that a guest does not read backs up on every connection between the client and the guest. That must
//! not delay commands.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use bellwether_cluster_tests::{Cluster, Options};
use bellwether_proto::v1;
use futures::{StreamExt, stream};
use tokio::time::timeout;

/// How long a command may take on a busy machine. One that waits behind the console takes minutes.
const COMMAND_MAX: Duration = Duration::from_secs(20);
/// The console counts as stalled once this many commands have run without it accepting any input.
const QUIET_COMMANDS: usize = 10;

#[tokio::test]
async fn a_guest_that_reads_no_console_input_delays_no_command() -> Result<()> {
    let cluster = Cluster::start(Options::default()).await?;
    let watch = cluster.run(&cluster.guest("web")?).await?;
    // Connect through a follower. The console and the commands then share a connection at every hop: from the client to
    // the follower, from there to the leader, and from there to the agent.
    let follower = cluster.other_than(&[cluster.leader().await?])?;
    let mut client = cluster.admin().of(follower);
    let web = || v1::VmRequest { vm: "web".into() };
    client.pause_vm(web()).await?;

    let accepted = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&accepted);
    let first = v1::ConsoleInputFrame { vm: "web".into(), ..Default::default() };
    let flood = stream::repeat_with(move || {
        counter.fetch_add(1, Ordering::Relaxed);
        v1::ConsoleInputFrame { data: vec![b' '; 16 << 10], ..Default::default() }
    });
    let console = client.console(stream::iter([first]).chain(flood)).await?;

    let (mut seen, mut quiet) = (0, 0);
    while quiet < QUIET_COMMANDS {
        let paused = timeout(COMMAND_MAX, client.pause_vm(web())).await;
        paused.context("a command waits behind console input")??;
        let now = accepted.load(Ordering::Relaxed);
        quiet = if now == seen { quiet + 1 } else { 0 };
        seen = now;
    }
    let stop = timeout(COMMAND_MAX, cluster.remove("web")).await;
    stop.context("the stop waits behind console input")??;
    drop((console, watch));
    cluster.finish()
}
