//! The steps of a disk move: polls the runner until its copy is ready, and then tells the runner to switch to the copy
//! or to abort (ADR 0048).

use std::time::Duration;

use bellwether_controller_steps::Progress;
use bellwether_core::StepEvent;
use bellwether_core::state::Runner;
use bellwether_core::storage::disk_move::{MoveVerb, Relocation};
use bellwether_core::tasks::task::Measures;
use bellwether_proto::v1;
use bellwether_proto::v1::mirror_disk_request::Verb;
use tokio::time::sleep;

use super::{Commands, Result};
use crate::base::agents::{SHORT, within};
use crate::sagas::answers::{if_implemented, unimplemented};

/// The polling interval. It is short, because the VMM holds back the disk's I/O from the end of its copy until the next
/// poll.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub async fn send_command(
    commands: &Commands,
    runner: &Runner,
    disk: &Relocation,
    verb: MoveVerb,
    progress: &Progress,
) -> Result<StepEvent> {
    let ask = |verb, bytes_per_s| order(commands, runner, disk, verb, bytes_per_s);
    match verb {
        MoveVerb::Copy { bytes_per_s } => loop {
            let reply = ask(Verb::Copy, bytes_per_s).await?.ok_or_else(unimplemented)?;
            if reply.ready {
                return Ok(StepEvent::DiskCopied { bytes: reply.total_bytes });
            }
            let measures = Measures::from([
                ("disk_bytes".into(), reply.copied_bytes),
                ("disk_total_bytes".into(), reply.total_bytes),
            ]);
            commands.report(progress, measures);
            sleep(POLL_INTERVAL).await;
        },
        MoveVerb::Switch => {
            ask(Verb::Switch, 0).await?.map(|_| StepEvent::DiskSettled).ok_or_else(unimplemented)
        }
        // A VMM that does not implement disk moves has nothing to abort, so `Unimplemented` also counts as success.
        MoveVerb::Abort => ask(Verb::Abort, 0).await.map(|_| StepEvent::DiskSettled),
    }
}

async fn order(
    commands: &Commands,
    runner: &Runner,
    disk: &Relocation,
    verb: Verb,
    bytes_per_s: u64,
) -> Result<Option<v1::MirrorDiskReply>> {
    let Relocation { from, to } = disk.clone();
    let request = v1::MirrorVmDiskRequest {
        order: commands.order(runner.node, runner.epoch)?,
        mirror: Some(v1::MirrorDiskRequest { verb: verb.into(), from, to, bytes_per_s }),
    };
    let reply = commands.agent(runner.node)?.mirror_vm_disk(within(SHORT, request)).await;
    if_implemented(reply)
}
