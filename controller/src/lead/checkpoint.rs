//! The steps checkpoint and bring-back: an agent is asked again and again how far its VMM is with the disks
//! (ADR 0023).

use std::time::Duration;

use bellwether_core::answer::Failure;
use bellwether_core::state::Runner;
use bellwether_core::task::{Measures, Retry};
use bellwether_core::{Attempt, StepEvent};
use bellwether_proto::v1;
use bellwether_types::{Epoch, StateFileRef, TaskId};
use tokio::time::sleep;

use super::orders::{Orders, Result};
use super::pre_copy::OnProgress;

/// How soon it is asked again.
const LOOK: Duration = Duration::from_millis(200);

/// Follows a checkpoint until all its files are complete.
pub async fn take(
    orders: &Orders<'_>,
    runner: &Runner,
    on_progress: OnProgress<'_>,
) -> Result<StepEvent> {
    // The room that it needs may be taken by one that was cut off.
    orders.sweep(runner.node, Epoch(0)).await;
    loop {
        let reply = orders.checkpoint(runner).await?;
        let disks = reply.disks.unwrap_or_default();
        on_progress(copied(disks));
        if disks.done {
            let (file, bytes) = (orders.kept_file(runner, reply.file)?, reply.bytes);
            let timings = reply.timings.unwrap_or_default();
            let outage = timings.stop_us + timings.save_us + timings.seal_us + reply.keep_us;
            let mut measures = copied(disks);
            measures.extend([
                ("stop_us".into(), timings.stop_us),
                ("save_us".into(), timings.save_us),
                ("seal_us".into(), timings.seal_us),
                ("keep_us".into(), reply.keep_us),
                ("outage_us".into(), outage),
            ]);
            return Ok(StepEvent::Kept { file, bytes, measures });
        }
        sleep(LOOK).await;
    }
}

/// Has the attempt take the locks, and follows its disks until they are as they were.
pub async fn bring_back(
    orders: &Orders<'_>,
    attempt: Attempt,
    (checkpoint, file): (TaskId, &StateFileRef),
    on_progress: OnProgress<'_>,
) -> Result<StepEvent> {
    if let StepEvent::Busy { holder } = orders.take_over(attempt).await? {
        // Without the locks it writes no disk.
        let error = format!("the VM's locks are held ({holder})");
        return Ok(StepEvent::NotBroughtBack { error, retry: Retry::OtherNode });
    }
    loop {
        let disks = match orders.bring_back(attempt, checkpoint, file).await {
            Err(Failure::Refused { error, retry: retry @ Retry::Never }) => {
                return Ok(StepEvent::NotBroughtBack { error, retry });
            }
            answer => answer?,
        };
        on_progress(copied(disks));
        if disks.done {
            return Ok(StepEvent::BroughtBack);
        }
        sleep(LOOK).await;
    }
}

fn copied(disks: v1::CopyProgress) -> Measures {
    let v1::CopyProgress { copied_bytes, total_bytes, .. } = disks;
    Measures::from([("disk_bytes".into(), copied_bytes), ("disk_total_bytes".into(), total_bytes)])
}
