//! Two paired clusters, and the checks that the tests of disaster recovery share.

pub mod faults;

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_proto::v1;
use bellwether_proto::v1::recovery_plans_client::RecoveryPlansClient;
use tonic::transport::Channel;

use crate::backup::{JOURNAL_BYTES, SOON, Site, Subject, files_below};
use crate::encryption::read_disk;
use crate::journal::Journal;
use crate::lines::Line;
use crate::wan::{Shape, Wan};
use crate::{Cluster, Guest, Options, process, sites, wait_for};

pub const EAST: usize = 0;
pub const WEST: usize = 1;
/// The amount of incompressible data on a small guest's disk. The data is stored after the test guest's journal.
pub const DATA_BYTES: u64 = 12 << 20;

const CMDLINE: &str = "agent=1 tick_ms=10 tick_quiet_ms=100 mem_mib=2 dirty_mib_s=1 \
                       verify_mib_s=8 journal_ms=100";

pub struct Pair {
    pub sites: [Site; 2],
    pub wan: Wan,
    /// The timeout for a replica to catch up.
    pub timeout: Duration,
}

impl Pair {
    /// One node at each site, and a fast link.
    pub async fn small() -> Result<Self> {
        Self::start([Options::patient(1), Options::patient(1)], Shape::NEAR).await
    }

    pub async fn start([east, west]: [Options; 2], shape: Shape) -> Result<Self> {
        let (east, west) = tokio::try_join!(start_site("east", east), start_site("west", west))?;
        let wan = sites::pair([&east.cluster, &west.cluster], shape).await?;
        Ok(Self { sites: [east, west], wan, timeout: SOON })
    }

    pub fn cluster(&self, site: usize) -> &Cluster {
        &self.sites[site].cluster
    }

    /// A small test guest for the site `EAST`, with `data_bytes` of random data appended to its disk. The VM is not
    /// created yet.
    pub fn guest(&self, name: &str, data_bytes: u64) -> Result<Guest> {
        let guest = self.cluster(EAST).guest(name)?.cmdline(CMDLINE);
        append_random(guest.disk.as_deref().context("the guest has no disk")?, data_bytes)?;
        Ok(guest)
    }

    /// Starts a guest at east, and watches it at both sites.
    pub async fn run(&self, guest: &Guest) -> Result<Subject> {
        let vm = self.cluster(EAST).admin().create_vm(&guest.spec(), true).await?.vm;
        let id = vm.context("the reply has no VM")?.id;
        let watch = sites::watch([self.cluster(EAST), self.cluster(WEST)], &id);
        let disk = guest.disk.clone().context("the guest has no disk")?;
        let subject = Subject { name: guest.name.clone(), disk, watch };
        subject.boots(0).await?;
        Ok(subject)
    }

    /// Replicates from east to west, and waits for the first copy.
    pub async fn enable(&self, arguments: &str) -> Result<()> {
        let line = format!("replication enable {arguments} --to west --rpo 2s --wait");
        self.sites[EAST].bell(&line).await.map(drop)
    }

    /// A small guest that runs at east and has a replica at west.
    pub async fn protected(&self, name: &str) -> Result<Subject> {
        let subject = self.run(&self.guest(name, DATA_BYTES)?).await?;
        self.enable(name).await?;
        Ok(subject)
    }

    /// Waits until a replication is in one of these states at a site.
    pub async fn state(&self, site: usize, name: &str, states: &[&str]) -> Result<v1::Replication> {
        wait_for(&format!("{name} to be {states:?}"), self.timeout, async || {
            let now = sites::replication(self.cluster(site), name).await?;
            ensure!(states.contains(&now.state.as_str()), "{now:?}");
            Ok(Some(now))
        })
        .await
    }

    pub async fn caught_up(&self, replica: usize, name: &str) -> Result<()> {
        sites::caught_up(self.cluster(replica), name, self.timeout).await
    }

    /// The path of a VM's first disk at a site.
    pub async fn disk(&self, site: usize, vm: &str) -> Result<PathBuf> {
        let spec = self.cluster(site).admin().vm(vm).await?.spec.unwrap_or_default();
        Ok(PathBuf::from(&spec.disks.first().context("the VM has no disk")?.path))
    }

    /// Waits until the replica matches the VM's first disk. Meanwhile the test guest must write nothing to that disk
    /// except its own journal records.
    pub async fn is_replicated(&self, owner: usize, vm: &str) -> Result<()> {
        let expected = fs::read(self.disk(owner, vm).await?)?;
        self.caught_up(1 - owner, vm).await?;
        self.has_file(1 - owner, expected.len(), |disk| continues(disk, &expected)).await
    }

    /// Waits until the storage of a site has a file of this size that passes a test.
    pub async fn has_file(
        &self,
        site: usize,
        bytes: usize,
        is_it: impl Fn(&[u8]) -> bool,
    ) -> Result<()> {
        wait_for("the replica to have the owner's data", self.timeout, async || {
            let mut files = files_below(self.cluster(site).storage());
            files.retain(|file| file.metadata().is_ok_and(|it| it.len() == bytes as u64));
            let is_found = files.iter().any(|file| fs::read(file).is_ok_and(|it| is_it(&it)));
            ensure!(is_found, "it is in none of {files:?}");
            Ok(Some(()))
        })
        .await
    }

    /// Fails if the link has carried too much since its byte counter read `before`. The limit is a third of a small
    /// guest's data.
    pub fn sent_only_changes(&self, before: u64) -> Result<()> {
        let sent = self.wan.bytes() - before;
        ensure!(sent < DATA_BYTES / 3, "the link has carried {sent} bytes");
        Ok(())
    }

    /// Waits until a guest runs only at this site, and checks that its memory is intact and its journal has no gaps.
    pub async fn runs_at(&self, site: usize, subject: &Subject) -> Result<()> {
        let Subject { name, watch, .. } = subject;
        self.cluster(site).admin().settled(name, &["running"], SOON).await?;
        wait_for("exactly one VMM to run the guest", SOON, async || {
            let here = self.cluster(site).running_instances(watch.vm_id()).await;
            let there = self.cluster(1 - site).running_instances(watch.vm_id()).await;
            ensure!(here.len() == 1 && there.is_empty(), "{here:?}, and at the other {there:?}");
            Ok(Some(()))
        })
        .await?;
        watch.verifies_again(SOON).await?;
        let is_record = |line: &Line| matches!(line, Line::Journal(_));
        let record = watch.await_line_since(watch.mark(), "a new record", SOON, is_record).await?;
        let journal = Journal::of(&read_disk(&self.disk(site, name).await?)?);
        let is_whole = matches!(record.line, Line::Journal(newest) if journal.lost(newest) == 0);
        ensure!(is_whole, "broken promise: the journal lacks the records {:?}", journal.holes);
        subject.noticed_nothing()
    }

    /// On the VM's host at the east site, kills every process except the controller. Then waits for the VM to boot on
    /// another host.
    pub async fn crash_host(&mut self, subject: &Subject) -> Result<()> {
        let (east, mark) = (&mut self.sites[EAST].cluster, subject.watch.mark());
        let home = east.home_of(&subject.name).await?;
        let mut victims = process::processes_of(east.node(home).dir());
        victims.retain(|found| found.program != "bellwether-controller");
        victims.iter().for_each(process::freeze);
        victims.iter().for_each(process::kill);
        subject.boots(mark).await?;
        east.ensure_running()
    }

    /// Starts a test failover, and waits until the guest of each test copy has booted and read the records on its disk.
    /// Returns the test's name and the contents of each copy's first disk.
    pub async fn test(&self, site: usize, arguments: &str) -> Result<(String, Vec<Vec<u8>>)> {
        self.sites[site].bell(&format!("dr test {arguments} --keep 1h")).await?;
        let test = self.tests(site).await?.pop().context("no test is listed")?;
        let mut disks = Vec::new();
        for name in &test.vms {
            let copy = Subject::restored(&self.sites[site], name).await?;
            let last = sites::recovered(&copy.watch, 0, SOON).await?;
            let disk = copy.read()?;
            ensure!(Journal::of(&disk).lost(last) == 0, "broken promise: {name} lacks records");
            disks.push(disk);
        }
        Ok((test.name, disks))
    }

    pub async fn tests(&self, site: usize) -> Result<Vec<v1::RecoveryTest>> {
        let list = |channel: Channel| async move {
            let request = v1::ListRecoveryTestsRequest {};
            RecoveryPlansClient::new(channel).list_recovery_tests(request).await
        };
        Ok(self.cluster(site).admin().ask_over(list).await?.tests)
    }

    /// Waits until no test failover is left at a site.
    pub async fn tests_end(&self, site: usize) -> Result<()> {
        let are_gone = async || Ok(self.tests(site).await?.is_empty().then_some(()));
        wait_for("the tests to be removed", SOON, are_gone).await
    }

    /// Sets a recovery plan from the text of its file.
    pub async fn apply_plan(&self, site: usize, plan: &str) -> Result<()> {
        let file = self.cluster(site).root().join("plan.toml");
        fs::write(&file, plan)?;
        self.sites[site].bell(&format!("dr plan apply {}", file.display())).await.map(drop)
    }

    pub fn finish(self) -> Result<()> {
        self.sites.into_iter().try_for_each(|site| site.cluster.finish())
    }
}

pub async fn start_site(name: &'static str, options: Options) -> Result<Site> {
    Site::without_repository(Options { name, ..options }).await
}

pub fn append_random(path: &Path, bytes: u64) -> Result<()> {
    let mut file = File::options().create(true).append(true).open(path)?;
    let mut buffered = io::BufWriter::with_capacity(1 << 20, &mut file);
    io::copy(&mut File::open("/dev/urandom")?.take(bytes), &mut buffered)?;
    buffered.flush().with_context(|| format!("write {}", path.display()))
}

/// Whether `disk` is a later version of `earlier`: the test guest's journal on it has no gaps and is at least as long
/// as on `earlier`, and all data after the journal is the same.
pub fn continues(disk: &[u8], earlier: &[u8]) -> bool {
    disk.get(JOURNAL_BYTES..) == earlier.get(JOURNAL_BYTES..)
        && Journal::of(disk).lost(Journal::of(earlier).last) == 0
}
