//! The emulated KVM under a cluster, also on a machine that has a real one.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::binaries::Binaries;
use bellwether_cluster_tests::{Cluster, Options};
use bellwether_demo::reaper;
use serde_json::Value;
use tokio::process::Command;

/// Runs a command line that the demo has printed.
async fn run_printed(text: &str, part: &str) -> Result<String> {
    let line = text.lines().find(|line| line.contains(part));
    let line = line.with_context(|| format!("no command with `{part}` in {text}"))?;
    let output = Command::new("sh").args(["-c", line]).env_remove("LD_PRELOAD").output().await?;
    ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// Removes the cluster that the demo keeps, even if the test fails.
struct Kept<'a>(&'a Path);

impl Drop for Kept<'_> {
    fn drop(&mut self) {
        let _may_be_gone = reaper::remove_cluster(self.0);
    }
}

#[tokio::test]
async fn the_demo_migrates_and_fails_over_on_its_embedded_emulation() -> Result<()> {
    let mut demo = Command::new(Binaries::find(true)?.bell);
    demo.args(["demo", "--keep", "-o", "json"]).env_remove("LD_PRELOAD").kill_on_drop(true);
    // Elsewhere, it must choose the emulation by itself.
    if Path::new("/dev/kvm").exists() {
        demo.arg("--emulate");
    }
    let output = demo.output().await?;
    let text = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success() && text.contains("CPU is emulated"), "{text}");
    let (_, root) = text.rsplit_once(" --stop ").context("the demo has kept no cluster")?;
    let kept = Kept(Path::new(root.trim()));
    let report: Value = serde_json::from_slice(&output.stdout)?;
    ensure!(report["emulated"] == true && report["journal_lost"] == 0, "{report}");
    ensure!(report["migration_outage_ms"].is_f64() && report["failover_s"].is_f64(), "{report}");

    let created = run_printed(&text, " vm create web-2 ").await?;
    ensure!(created.contains("VM web-2 is running"), "{created}");
    run_printed(&text, " demo --stop ").await?;
    ensure!(!kept.0.exists());
    Ok(())
}

#[tokio::test]
async fn other_guests_are_refused_with_the_reason_and_never_run() -> Result<()> {
    let cluster = Cluster::start(Options { force_emulation: true, ..Options::patient(1) }).await?;
    let mut kernel = std::fs::read(&cluster.binaries().guest)?;
    let name = kernel.windows(15).position(|bytes| bytes == b"boot bellwether");
    kernel[name.context("the guest has no first line")?] = b'B';
    let path = cluster.storage().join("other-kernel");
    std::fs::write(&path, kernel)?;

    let bell = cluster.bell();
    for (name, option, reason) in [
        ("bios", "--firmware=bios", "cannot boot firmware"),
        ("uefi", "--firmware=uefi", "cannot boot firmware"),
        ("kernel", &format!("--kernel={}", path.display()), "no kernel but the test guest"),
    ] {
        bell.text(&["vm", "create", name, "--memory=128M", "--disk=size=4M", option]).await?;
        bell.refused(&["vm", "start", name], 1, &[reason, "the guest has not run"]).await?;
        let state = cluster.admin().vm(name).await?.state;
        ensure!(state == "stopped", "VM {name} is {state}");
    }
    cluster.finish()
}

/// The emulation needs memory that is both writable and executable, so it cannot work in the agent's service.
#[test]
fn the_agents_service_cannot_use_it() {
    let unit = include_str!("../../../deploy/systemd/bellwether-agent.service");
    assert!(unit.lines().any(|line| line == "MemoryDenyWriteExecute=yes"));
    assert!(!unit.contains("LD_PRELOAD") && !unit.contains("EnvironmentFile"));
}
