//! The guest under QEMU's COLO, with periodic checkpoints over loopback TCP, and without TLS, a disk or a NIC.

use std::net::TcpStream;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::Guest;
use bellwether_cluster_tests::measure::median;
use bellwether_test_support::qemu::Qmp;
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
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
    set_nodelay(primary.pid()).context("set TCP_NODELAY in the primary")?;
    set_nodelay(secondary.pid()).context("set TCP_NODELAY in the secondary")?;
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

/// Sets `TCP_NODELAY` on the connections of a QEMU process, through copies of their descriptors.
///
/// QEMU 7.2 has no option for it, and sets it only on multifd channels. Without it, the small messages of a checkpoint
/// wait for delayed ACKs, which adds about 80 ms to each pause.
fn set_nodelay(pid: u32) -> Result<()> {
    let process = Pid::from_raw(pid.cast_signed()).context("QEMU has no process ID")?;
    let pidfd = pidfd_open(process, PidfdFlags::empty())?;
    let mut has_connection = false;
    for entry in std::fs::read_dir(format!("/proc/{pid}/fd"))? {
        let number: i32 = entry?.file_name().to_string_lossy().parse()?;
        let stream = match pidfd_getfd(&pidfd, number, PidfdGetfdFlags::empty()) {
            Ok(copy) => TcpStream::from(copy),
            // QEMU has closed it meanwhile.
            Err(Errno::BADF) => continue,
            Err(error) => return Err(error.into()),
        };
        // Files, Unix sockets and listeners have no peer with an IP address.
        if stream.peer_addr().is_ok() {
            stream.set_nodelay(true)?;
            has_connection = true;
        }
    }
    ensure!(has_connection, "QEMU has no TCP connection");
    Ok(())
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
