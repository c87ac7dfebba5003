//! The guest under QEMU's COLO, with periodic checkpoints over loopback TCP, and without TLS, a disk or a NIC.

use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::Guest;
use bellwether_cluster_tests::measure::median;
use bellwether_test_support::qemu::Qmp;
use serde_json::json;

use super::PAUSE_RATES_MIB_S;
use crate::compare::qemu::{Process, TUNED_BYTES_PER_S};
use crate::workload::Workload;

/// The interval of the checkpoints. It is shorter than that of our syncs, so each has less to copy.
const DELAY_MS: u64 = 20;
const CHECKPOINTS: usize = 40;

/// The median pause of a checkpoint, at each of [`PAUSE_RATES_MIB_S`].
pub async fn pauses_ms(guest: &Guest, workload: &Workload, directory: &Path) -> Result<Vec<f64>> {
    let mut primary = Process::start(guest, &directory.join("primary"), &[]).await?;
    let incoming = ["-incoming", "defer"];
    let mut secondary = Process::start(guest, &directory.join("secondary"), &incoming).await?;
    let measured = measure(&mut primary, &mut secondary, workload).await;
    measured.with_context(|| {
        format!("measure COLO, which needs QEMU 7.2; {}; {}", primary.log(), secondary.log())
    })
}

async fn measure(
    primary: &mut Process,
    secondary: &mut Process,
    workload: &Workload,
) -> Result<Vec<f64>> {
    primary.serial.ready(workload).await?;
    primary.serial.set_rate("verify_mib_s", 0).await?;
    let colo = json!({ "capabilities": [{ "capability": "x-colo", "state": true }] });
    primary.qmp.execute("migrate-set-capabilities", colo.clone())?;
    secondary.qmp.execute("migrate-set-capabilities", colo)?;
    let parameters = json!({ "x-checkpoint-delay": DELAY_MS, "max-bandwidth": TUNED_BYTES_PER_S });
    primary.qmp.execute("migrate-set-parameters", parameters)?;
    primary.qmp.execute("migrate", json!({ "uri": secondary.listen()? }))?;
    next_event_ms(&mut primary.qmp, "RESUME", 0.0)?;
    let mut medians = Vec::new();
    for mib_s in PAUSE_RATES_MIB_S {
        primary.serial.set_rate("dirty_mib_s", mib_s).await?;
        let since_ms = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs_f64() * 1e3;
        let pause = |_| {
            let stopped_ms = next_event_ms(&mut primary.qmp, "STOP", since_ms)?;
            Ok(next_event_ms(&mut primary.qmp, "RESUME", since_ms)? - stopped_ms)
        };
        medians.push(median((0..CHECKPOINTS).map(pause).collect::<Result<_>>()?));
    }
    Ok(medians)
}

/// QEMU's wall clock at its next event of this name after `since_ms`.
fn next_event_ms(qmp: &mut Qmp, name: &str, since_ms: f64) -> Result<f64> {
    loop {
        let event = qmp.next_event()?;
        ensure!(event["event"] != "COLO_EXIT", "COLO has ended: {event}");
        let part = |key| event["timestamp"][key].as_f64().context("an event has no time");
        let at_ms = part("seconds")? * 1e3 + part("microseconds")? / 1e3;
        if event["event"] == name && at_ms >= since_ms {
            return Ok(at_ms);
        }
    }
}
