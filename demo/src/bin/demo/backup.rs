//! The last two steps of the demo: backups, and a restore after the VM is lost.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result};
use bellwether_demo::lines::Line;
use bellwether_demo::{Cluster, Watch, wait_for};
use serde_json::Value;

use crate::report::Report;
use crate::steps::{STEP_TIMEOUT, VM};

const DATA_BYTES: usize = 28 << 20;

/// Test data for the part of the disk that follows the guest's journal.
fn data() -> Vec<u8> {
    let piece = |number| format!("{number:63}\n").repeat(1024).into_bytes();
    (0..DATA_BYTES >> 16).map(piece).collect::<Vec<_>>().concat()
}

pub fn add_data(disk: &Path) -> Result<()> {
    let written = OpenOptions::new().append(true).open(disk)?.write_all(&data());
    written.with_context(|| format!("write {}", disk.display()))
}

/// Backs up the running VM twice. Returns the number of a journal record that the guest had flushed before the second
/// backup.
pub async fn back_up(cluster: &Cluster, watch: &Watch, report: &mut Report) -> Result<u64> {
    report.step("Back up the running VM twice, into an encrypted repository");
    let [path, key] = ["backups", "backup.key"].map(|it| cluster.root().join(it));
    fs::create_dir(&path)?;
    let (bell, path, key) = (cluster.bell(), path.to_string_lossy(), key.to_string_lossy());
    bell.text(&["backup", "key", "generate", &key]).await?;
    bell.text(&["backup", "repo", "add", "demo", "--path", &path, "--key-file", &key]).await?;
    let full = create(cluster, "full backup", report).await?;
    let is_frozen = full["consistency"] == "file-system";
    report.check("the guest's agent froze its writes for the backup", is_frozen)?;
    let is_record = |line: &Line| matches!(line, Line::Journal(_));
    watch.await_line_since(watch.mark(), "a new journal record", STEP_TIMEOUT, is_record).await?;
    report.check("the guest is thawed, and writes again", true)?;
    let acknowledged = watch.acknowledged();
    let incremental = create(cluster, "incremental backup", report).await?;
    let is_small = number(&incremental, "read_bytes") < number(&full, "read_bytes") / 4.0;
    report.check("the second backup reads only what has changed", is_small)?;
    Ok(acknowledged)
}

async fn create(cluster: &Cluster, what: &str, report: &mut Report) -> Result<Value> {
    let backup = cluster.bell().json(&["backup", "create", VM]).await?["backups"][0].take();
    let (read, stored) = (number(&backup, "read_bytes"), number(&backup, "stored_bytes"));
    let pause_ms = number(&backup, "pause_us") / 1e3;
    let (read, stored) = (read / 1024.0, stored / 1024.0);
    report.row(what, format!("{read:.0} KiB read, {stored:.0} KiB stored, {pause_ms:.1} ms pause"));
    Ok(backup)
}

fn number(backup: &Value, key: &str) -> f64 {
    backup[key].as_f64().unwrap_or(f64::NAN)
}

pub async fn lose_and_restore(
    cluster: &Cluster,
    disk: &Path,
    acknowledged: u64,
    report: &mut Report,
) -> Result<()> {
    report.step("Delete the VM and its disk, and restore it instantly from the backup");
    cluster.remove(VM).await?;
    fs::remove_file(disk).with_context(|| format!("remove {}", disk.display()))?;
    let started = Instant::now();
    let boots = async {
        let exists = async || cluster.admin().vm(VM).await.map(Some);
        let vm = wait_for("the VM to exist", STEP_TIMEOUT, exists).await?;
        let watch = Watch::start(cluster.runtime_dirs(), &vm.id);
        let is_boot = |line: &Line| *line == Line::Boot;
        let boot = watch.await_line_since(0, "the guest to boot", STEP_TIMEOUT, is_boot).await?;
        anyhow::Ok((watch, (boot.at - started).as_secs_f64()))
    };
    let restore = cluster.bell().text(&["backup", "restore", VM, "--latest", "--start"]);
    let (_, (watch, seconds)) = tokio::try_join!(restore, boots)?;
    report.row("instant restore", format!("{seconds:.2} s from the command to the guest's boot"));

    let is_scan = |line: &Line| matches!(line, Line::Disk { .. });
    let scan =
        watch.await_line_since(0, "the guest to read its journal", STEP_TIMEOUT, is_scan).await?;
    report.promise(
        &format!(
            "the guest finds the {acknowledged} records that it had flushed before the backup"
        ),
        matches!(scan.line, Line::Disk { records, bad: 0, .. } if records >= acknowledged),
    )?;
    let spec = cluster.admin().vm(VM).await?.spec.context("the VM has no specification")?;
    let restored = fs::read(&spec.disks.first().context("the VM has no disk")?.path)?;
    report.promise("the rest of its disk is intact", restored.ends_with(&data()))
}
