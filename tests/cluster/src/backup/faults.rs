//! Kills one process at one step of a backup or a restore, and checks what is left.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use xxhash_rust::xxh3::xxh3_128;

use super::{Backup, JOURNAL_BYTES, SOON, Site, Subject, reach, same_bytes};
use crate::journal::Journal;
use crate::lines::Line;
use crate::{Cases, Options, process, wait_for};

pub const BACKUP_STEPS: [&str; 10] = [
    "mover-prepared",
    "backup-prepared",
    "mover-frozen",
    "backup-frozen",
    "mover-cut",
    "backup-cut",
    "mover-uploading",
    "mover-uploaded",
    "backup-uploaded",
    "mover-committed",
];
pub const COPYING: &str = "mover-restoring";
pub const FEEDING: &str = "mover-feeding";
const THAW_TIME: Duration = Duration::from_secs(15);
const VM: &str = "web";
const COPY: &str = "copy";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Victim {
    Mover,
    Vmm,
    Agent,
    Leader,
}

/// Returns every combination of a step and a process to kill.
pub fn all() -> Vec<(&'static str, Victim)> {
    let victims = [Victim::Mover, Victim::Vmm, Victim::Agent, Victim::Leader];
    let steps = BACKUP_STEPS.into_iter().chain([COPYING, FEEDING]);
    let faults = steps.flat_map(|step| victims.map(|victim| (step, victim)));
    // A restore that only copies involves no VMM.
    faults.filter(|fault| *fault != (COPYING, Victim::Vmm)).collect()
}

/// Injects these faults one after the other, on one cluster.
pub async fn run(faults: &[(&str, Victim)]) -> Result<()> {
    let site = Site::start(Options::patient(3)).await?;
    let subject = Subject::run(&site, VM).await?;
    let mut run = Run { site, subject, hashes: BTreeMap::new() };
    run.next_backup_succeeds(&run.subject.read()?).await?;
    let mut cases = Cases::new();
    for &(step, victim) in faults {
        cases.run(&format!("{victim:?} killed at {step}"), run.case(step, victim)).await;
    }
    cases.run("every backup still restores", run.all_restore()).await;
    cases.finish()?;
    drop(run.subject);
    run.site.finish().await
}

struct Run {
    site: Site,
    subject: Subject,
    /// The hash of each checked backup's disk, by backup ID.
    hashes: BTreeMap<String, u128>,
}

impl Run {
    async fn case(&mut self, step: &str, victim: Victim) -> Result<()> {
        let outcome = match step {
            COPYING | FEEDING => self.restore(step, victim).await,
            _ => self.backup(step, victim).await,
        };
        self.heal().await.and(outcome)
    }

    async fn backup(&mut self, step: &str, victim: Victim) -> Result<()> {
        self.subject.change(&self.site, 1).await?;
        let (before, mark) = (self.subject.read()?, self.subject.watch.mark());
        let boots = self.subject.watch.record().boots();
        let hold = self.site.cluster.failpoints()?.hold(step)?;
        let running = reach(&hold, self.site.spawn_json(&format!("backup create {VM}"))).await?;
        let home = self.site.cluster.home_of(VM).await?;
        let vm_id = self.subject.watch.vm_id().to_owned();
        self.kill(victim, home, &vm_id).await?;
        if victim != Victim::Vmm && step.ends_with("frozen") {
            // The guest must thaw before the test releases the failpoint or restarts any process, and before the VMM's
            // own deadline for the freeze.
            let is_thaw = |line: &Line| *line == Line::Thawed;
            self.subject.watch.await_line_since(mark, "the thaw", THAW_TIME, is_thaw).await?;
        }
        hold.release();
        if victim == Victim::Vmm {
            self.subject.boots(mark).await?;
        }
        self.heal().await?;
        let answer = running.answer().await?;
        self.site.idle(VM).await?;
        self.subject.writes().await?;
        let added = self.check_new(&before).await?;
        ensure!(answer.code != 0 || added > 0, "a backup that succeeded is not listed: {answer:?}");
        self.next_backup_succeeds(&before).await?;
        let rebooted = self.subject.watch.record().boots() > boots;
        ensure!(rebooted == (victim == Victim::Vmm), "the guest rebooted: {rebooted}");
        self.subject.noticed_nothing()
    }

    async fn restore(&mut self, step: &str, victim: Victim) -> Result<()> {
        let backup = self.site.list(VM).await?.pop().context("there is no backup")?;
        let expected = self.site.export(&backup).await?;
        let start = if step == FEEDING { "--start" } else { "" };
        let line = format!("backup restore {VM} --latest --as {COPY} {start}");
        let hold = self.site.cluster.failpoints()?.hold(step)?;
        let running = reach(&hold, self.site.spawn_json(&line)).await?;
        let node = self.node_of_process(hold.reached().context("nobody is held")?)?;
        let copy_id = self.site.cluster.admin().vm(COPY).await.map(|vm| vm.id).unwrap_or_default();
        self.kill(victim, node, &copy_id).await?;
        hold.release();
        self.heal().await?;
        if running.answer().await?.code != 0 && step == COPYING {
            // The cluster must remove the failed restore's leftovers by itself. Only then can a new restore use the
            // VM's name.
            wait_for("a new restore", SOON, async || self.site.bell(&line).await.map(Some)).await?;
        }
        let copy = Subject::restored(&self.site, COPY).await?;
        if step == FEEDING {
            copy.writes().await?;
            self.site.idle(COPY).await?;
            self.site.bell(&format!("vm stop {COPY} --yes")).await?;
        }
        let disk = copy.read()?;
        let kept = if step == FEEDING { JOURNAL_BYTES } else { 0 };
        same_bytes(&disk[kept..], &expected[kept..])?;
        let acknowledged = copy.watch.acknowledged().max(Journal::of(&expected).last);
        ensure!(Journal::of(&disk).lost(acknowledged) == 0, "broken promise: records are lost");
        copy.noticed_nothing()?;
        self.site.bell(&format!("vm delete {COPY} --delete-disks --yes")).await.map(drop)
    }

    async fn kill(&mut self, victim: Victim, node: usize, vm_id: &str) -> Result<()> {
        match victim {
            Victim::Mover => {
                let movers = self.site.movers();
                ensure!(!movers.is_empty(), "no mover runs");
                // Check now, because a mover's arguments and environment can be inspected only while the mover runs.
                self.site.processes_keep_the_key_secret()?;
                movers.iter().for_each(process::kill);
            }
            Victim::Vmm => ensure!(self.site.cluster.kill_vmm(node, vm_id) > 0, "no VMM runs"),
            Victim::Agent => self.site.cluster.node(node).kill_agent(),
            Victim::Leader => {
                let leader = self.site.cluster.leader().await?;
                self.site.cluster.node(leader).kill_controller();
            }
        }
        Ok(())
    }

    fn node_of_process(&self, pid: u32) -> Result<usize> {
        let has_it = |dir| process::processes_of(dir).iter().any(|found| found.pid == pid);
        let node = self.site.cluster.nodes().iter().find(|node| has_it(node.dir()));
        Ok(node.context("the held process belongs to no node")?.number)
    }

    async fn heal(&mut self) -> Result<()> {
        self.site.cluster.ensure_running()?;
        self.site.cluster.wait_whole().await?;
        self.site.cluster.admin().settled(VM, &["running"], SOON).await?;
        // The cluster shows a restarted agent as online before that agent can serve requests, so retry.
        wait_for("the repository", SOON, async || self.site.list(VM).await.map(Some)).await?;
        Ok(())
    }

    /// Checks the backups that have appeared since the last call, and returns their number.
    async fn check_new(&mut self, before: &[u8]) -> Result<usize> {
        let mut listed = self.site.list(VM).await?;
        listed.retain(|backup| !self.hashes.contains_key(backup.id()));
        for backup in &listed {
            self.check(backup, before).await?;
        }
        Ok(listed.len())
    }

    async fn check(&mut self, backup: &Backup, before: &[u8]) -> Result<()> {
        let disk = self.subject.is_in(&self.site, backup, before).await?;
        self.hashes.insert(backup.id().to_owned(), xxh3_128(&disk));
        Ok(())
    }

    async fn next_backup_succeeds(&mut self, before: &[u8]) -> Result<()> {
        let backup = self.site.back_up(&format!("{VM} --require-freeze")).await?;
        let method = match backup.disk()?.text("method_note") {
            _ if self.hashes.is_empty() => "full",
            note if note.contains("due to be checked") => "compared",
            _ => "tracked",
        };
        self.check(&backup, before).await?;
        backup.expect("file-system", method)
    }

    /// Checks that every backup can be restored, even after a prune has freed the data that killed data movers left
    /// behind.
    async fn all_restore(&self) -> Result<()> {
        self.site.bell("backup prune").await?;
        self.site.bell("backup verify").await?;
        let listed = self.site.list(VM).await?;
        ensure!(listed.len() == self.hashes.len(), "{} of {}", listed.len(), self.hashes.len());
        for backup in listed {
            let hash = xxh3_128(&self.site.export(&backup).await?);
            let is_same = self.hashes.get(backup.id()) == Some(&hash);
            ensure!(is_same, "broken promise: backup {} has changed", backup.id());
        }
        Ok(())
    }
}
