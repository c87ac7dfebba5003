//! A VM that tests back up. It runs the test guest with a guest agent. Its disk starts with the guest's journal of
//! numbered records, and the rest is data.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use super::{Backup, SOON, Site};
use crate::journal::Journal;
use crate::lines::Line;
use crate::migration::ask_guest;
use crate::{Watch, wait_for};

pub const JOURNAL_BYTES: usize = 4 << 20;
pub const DISK_BYTES: usize = 32 << 20;

const RATE_TIME: Duration = Duration::from_secs(1);
const CMDLINE: &str = "agent=1 tick_ms=10 tick_quiet_ms=200 mem_mib=1 dirty_mib_s=0 \
                       verify_mib_s=1 journal_ms=100";

pub struct Subject {
    pub name: String,
    pub disk: PathBuf,
    pub watch: Watch,
}

impl Subject {
    /// Creates and starts the VM.
    pub async fn run(site: &Site, name: &str) -> Result<Self> {
        Self::run_with(site, name, |disk| Ok(fs::write(disk, first_contents(name))?)).await
    }

    /// Creates and starts the VM with a disk that `fill` writes.
    pub async fn run_with(
        site: &Site,
        name: &str,
        fill: impl FnOnce(&Path) -> Result<()>,
    ) -> Result<Self> {
        let guest = site.cluster.guest(name)?.cmdline(CMDLINE);
        let disk = guest.disk.clone().context("the guest has no disk")?;
        fill(&disk)?;
        let watch = site.cluster.run(&guest).await?;
        let subject = Self { name: name.to_owned(), disk, watch };
        subject.boots(0).await?;
        Ok(subject)
    }

    /// Starts watching a VM that a restore has created.
    pub async fn restored(site: &Site, name: &str) -> Result<Self> {
        let vm = wait_for("the restored VM to have a disk", SOON, async || {
            let vm = site.cluster.admin().vm(name).await?;
            let disk = vm.spec.and_then(|spec| Some(spec.disks.first()?.path.clone()));
            Ok(disk.map(|disk| (vm.id, disk)))
        });
        let (id, disk) = vm.await?;
        let watch = Watch::start(site.cluster.runtime_dirs(), &id);
        Ok(Self { name: name.to_owned(), disk: disk.into(), watch })
    }

    pub fn read(&self) -> Result<Vec<u8>> {
        crate::encryption::read_disk(&self.disk)
    }

    /// Waits until the guest has opened the guest agent's port, and then until it writes to its disk. Only console
    /// output after the position `mark` counts.
    pub async fn boots(&self, mark: usize) -> Result<()> {
        let is_open = |line: &Line| matches!(line, Line::Other(text) if text == "agent open");
        self.watch.await_line_since(mark, "the guest's agent", SOON, is_open).await?;
        self.writes().await
    }

    /// Waits for one more journal record.
    pub async fn writes(&self) -> Result<()> {
        let is_record = |line: &Line| matches!(line, Line::Journal(_));
        self.watch
            .await_line_since(self.watch.mark(), "a new record", SOON, is_record)
            .await
            .map(drop)
    }

    /// Waits until the guest has been thawed, and then until it writes to its disk again. Only console output after the
    /// position `mark` counts.
    pub async fn thaws(&self, mark: usize) -> Result<()> {
        self.watch.await_line_since(mark, "the thaw", SOON, |line| *line == Line::Thawed).await?;
        self.writes().await
    }

    /// Tells the guest to rewrite a percentage of its data.
    pub async fn change(&self, site: &Site, percent: u32) -> Result<()> {
        let (command, is_done) =
            (format!("change {percent}"), |it: &Line| matches!(it, Line::Changed(_)));
        ask_guest(&site.cluster, &self.watch, &command, SOON, is_done).await.map(drop)
    }

    /// Types a command on the guest's console, and waits for the line `answer`.
    pub async fn tell(&self, site: &Site, command: &str, answer: &str) -> Result<()> {
        let is_answer = |line: &Line| *line == Line::parse(answer);
        ask_guest(&site.cluster, &self.watch, command, SOON, is_answer).await.map(drop)
    }

    /// Returns the guest's clock in seconds, and the number of writes that its load generator has completed.
    pub async fn load_writes(&self, site: &Site) -> Result<(f64, f64)> {
        let is_stats = |line: &Line| matches!(line, Line::Stats { .. });
        match ask_guest(&site.cluster, &self.watch, "stats", SOON, is_stats).await? {
            Line::Stats { ns, load_writes, .. } => Ok((ns as f64 / 1e9, load_writes as f64)),
            other => bail!("the guest answered {other:?}"),
        }
    }

    /// Lets the guest write as fast as it can, and returns the writes per second by the guest's clock.
    pub async fn write_rate(&self, site: &Site) -> Result<f64> {
        self.tell(site, "rate load_iops=1000000", "rate").await?;
        let (from_s, before) = self.load_writes(site).await?;
        tokio::time::sleep(RATE_TIME).await;
        let (to_s, after) = self.load_writes(site).await?;
        self.tell(site, "rate load_iops=0", "rate").await?;
        Ok((after - before) / (to_s - from_s))
    }

    /// Compares a backup with `before`, an earlier copy of the disk, and returns the backup's disk contents. The backup
    /// must have the same data, and every journal record of `before`. The guest must have written only its journal
    /// since `before` was read.
    pub async fn is_in(&self, site: &Site, backup: &Backup, before: &[u8]) -> Result<Vec<u8>> {
        let disk = site.export(backup).await?;
        ensure!(disk.len() == before.len(), "the disk has {} bytes", disk.len());
        same_bytes(&disk[JOURNAL_BYTES..], &before[JOURNAL_BYTES..])?;
        let (journal, earlier) = (Journal::of(&disk), Journal::of(before));
        let is_whole = journal.bad == 0 && journal.holes.is_empty() && journal.last >= earlier.last;
        ensure!(is_whole, "broken promise: {} lacks records up to {}", backup.0, earlier.last);
        Ok(disk)
    }

    /// Fails if the guest has found damage, or has seen an I/O error.
    pub fn noticed_nothing(&self) -> Result<()> {
        let record = self.watch.record();
        let failed = record.lines.iter().find(|it| matches!(it.line, Line::IoError(_)));
        ensure!(failed.is_none(), "the guest saw {failed:?}");
        record.check()
    }
}

/// The initial disk contents. All blocks differ, and they compress quickly even in an unoptimised build.
fn first_contents(name: &str) -> Vec<u8> {
    let mut contents = vec![0; JOURNAL_BYTES];
    while contents.len() < DISK_BYTES {
        contents.extend(format!("{name:>32}{:32}", contents.len()).as_bytes().repeat(1024));
    }
    contents
}

pub fn same_bytes(found: &[u8], expected: &[u8]) -> Result<()> {
    ensure!(
        found == expected,
        "broken promise: {} bytes differ from the expected {}, first at {:?}",
        found.len(),
        expected.len(),
        found.iter().zip(expected).position(|(one, other)| one != other)
    );
    Ok(())
}
