//! The steps and checks of a VM that boots Debian.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use bellwether_test_support::wait::retry_every;

use super::Runner;
use super::command::POLL_INTERVAL;
use super::run::{DiskCheck, OwnVm};
use crate::cluster;
use crate::debian::{self, Disk, Variant, peer::Log};

/// The timeout of a boot, meant only to catch a hang. It is long because firmware, GRUB, kernel and systemd run under
/// nested emulation.
pub(super) const BOOT_TIMEOUT: Duration = Duration::from_secs(1200);
/// How many new records the guest must send to prove that its TCP connection carries data in both directions. The first
/// may have been in flight already, but the guest sends each further one only after the previous one is acknowledged.
const RECORDS_THAT_PROVE_A_CONNECTION: usize = 5;

impl Runner<'_> {
    /// Creates the VM, and waits until the guest's first record is acknowledged by the peer, which is the other end of
    /// the guest's TCP connection.
    pub(super) fn debian_vm(&mut self, vm: &str, variant: Variant) -> Result<()> {
        self.ensure_no_debian_vm()?;
        let id = debian::create_vm(self.lab, vm, variant)?;
        self.vms.insert(vm.to_owned(), OwnVm { id, boots: 0 });
        self.debian_vm = Some(vm.to_owned());
        // Wait for the guest's console output first. That puts less load on the hosts than polling the log of the peer,
        // which is the other end of the guest's TCP connection.
        self.await_tick(vm, BOOT_TIMEOUT)?;
        self.await_first_record()
    }

    pub(super) fn ensure_no_debian_vm(&self) -> Result<()> {
        if let Some(other) = &self.debian_vm {
            bail!("a scenario can have one Debian VM, and this one has {other}");
        }
        Ok(())
    }

    pub(super) fn await_first_record(&self) -> Result<()> {
        self.await_log("its first record", BOOT_TIMEOUT, |log| log.acknowledged().next().is_some())
            .map(drop)
    }

    /// Checks that the guest's first connection is its only one, and still carries records.
    pub(super) fn keeps_connection(&mut self, vm: &str, within: Duration) -> Result<()> {
        self.ensure_debian(vm)?;
        let count = |log: &Log| log.only_connection().map(|only| only.flushed.len());
        let wanted = count(&debian::peer_log(self.lab)?)? + RECORDS_THAT_PROVE_A_CONNECTION;
        let is_decided = |log: &Log| count(log).ok().is_none_or(|count| count >= wanted);
        count(&self.await_log("new records on the same connection", within, is_decided)?).map(drop)
    }

    /// Waits until further records are acknowledged, on any connection.
    pub(super) fn writes_records(&self, vm: &str, within: Duration) -> Result<()> {
        self.ensure_debian(vm)?;
        let before = debian::peer_log(self.lab)?.acknowledged().count();
        let wanted = before + RECORDS_THAT_PROVE_A_CONNECTION;
        self.await_log("new records", within, |log| log.acknowledged().count() >= wanted).map(drop)
    }

    /// Checks that the guest has booted again since the last such check, and has found on its disk every record that it
    /// flushed and had acknowledged earlier. The acknowledgements come from the guest's TCP peer on the storage host.
    pub(super) fn recovered_records(&mut self, vm: &str, within: Duration) -> Result<()> {
        self.ensure_debian(vm)?;
        let is_new = |log: &Log| log.connections.len() > self.checked_boots && log.has_rebooted();
        let log = self.await_log("the records of the next boot", within, is_new)?;
        self.checked_boots = log.connections.len();
        if let Some(loss) = log.lost_at_boots() {
            bail!("broken promise: {loss}");
        }
        let counts: Vec<usize> = log.connections.iter().map(|it| it.flushed.len()).collect();
        self.lab.note(&format!("no record is lost; acknowledged in each boot: {counts:?}"));
        Ok(())
    }

    /// Compares the disk of the stopped VM with the records that its guest sent over TCP and that the receiver (the
    /// *peer*) has acknowledged.
    pub(super) fn judge_debian_disk(&mut self, vm: &str) -> Result<DiskCheck> {
        let log = debian::peer_log(self.lab)?;
        let path = if self.is_debian_imported {
            cluster::reported_disk(self.lab, vm)?
        } else {
            format!("/export/{vm}.raw")
        };
        let disk = Disk::inspect(self.lab, &path)?;
        let faults = [log.lost_at_boots(), log.lost_from(&disk.records), disk.damage];
        Ok(DiskCheck {
            records: disk.records.lines().count() as u64,
            acknowledged: log.acknowledged().count() as u64,
            faults: faults.into_iter().flatten().collect(),
        })
    }

    pub(super) fn is_debian(&self, vm: &str) -> bool {
        self.debian_vm.as_deref() == Some(vm)
    }

    fn ensure_debian(&self, vm: &str) -> Result<()> {
        ensure!(self.is_debian(vm), "this needs a VM made with `vm {vm} from a debian image`");
        Ok(())
    }

    fn await_log(&self, what: &str, limit: Duration, is_so: impl Fn(&Log) -> bool) -> Result<Log> {
        retry_every(POLL_INTERVAL, what, limit, || {
            Ok(Some(debian::peer_log(self.lab)?).filter(&is_so))
        })
    }
}
