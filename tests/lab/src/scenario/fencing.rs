//! Steps and expectations about the jail, and about how the storage fences.

use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::parse::Expectation;
use super::{Runner, Scenario, Step, VmForm};
use crate::ceph::Storage;
use crate::cluster;
use crate::cluster::COMMAND;
use crate::lab::STORAGE;
use crate::watch::Vm;

/// How much longer to wait for a restart that has missed its time limit, so that the failure can report how late it
/// was.
const OVERTIME: Duration = Duration::from_secs(150);

impl Scenario {
    pub fn runs_on(&self, storage: Storage) -> bool {
        self.lines.iter().all(|line| line.step.works_on(storage))
    }
}

impl Step {
    pub(super) fn works_on(&self, storage: Storage) -> bool {
        match self {
            Self::PowerOff { host } if host == STORAGE => {
                matches!(storage, Storage::Nfs | Storage::Lun)
            }
            _ => self.needs().is_none_or(|needed| needed == storage),
        }
    }

    /// The storage that this step requires, if any.
    fn needs(&self) -> Option<Storage> {
        match self {
            Self::ManagedCeph => Some(Storage::Own),
            Self::StorageOnLun => Some(Storage::Lun),
            Self::KillCeph { .. } | Self::HealCeph => Some(Storage::Ceph),
            Self::Cut { host, .. } if host == STORAGE => Some(Storage::Nfs),
            Self::Vm { form: VmForm::OnLun | VmForm::OnMultipathLun, .. }
            | Self::FillStorage
            | Self::RestartNfs
            | Self::Revoke { .. }
            | Self::StorageObeys
            | Self::StorageLease { .. }
            | Self::OwnerFencingOff
            | Self::Expect { what: Expectation::StorageTakes { .. }, .. } => Some(Storage::Nfs),
            _ => None,
        }
    }

    /// The step to run on this storage, or `None` if the step is restricted to another storage.
    pub(super) fn on(&self, storage: Storage) -> Option<&Self> {
        match self {
            Self::Only { storage: only, step } => (*only == storage).then_some(&**step),
            step => Some(step),
        }
    }

    /// Whether this step can cause a failover.
    pub(super) fn is_outage(&self) -> bool {
        matches!(
            self,
            Self::PowerOff { .. }
                | Self::Freeze { .. }
                | Self::Cut { .. }
                | Self::Hang { .. }
                | Self::Stop { .. }
        )
    }
}

impl Runner<'_> {
    /// Sets `owner_fencing` on every node, and restarts each agent whose setting has changed.
    pub(super) fn set_owner_fencing(&self, is_on: bool) -> Result<()> {
        let argv = ["/usr/lib/lab/owner-fencing", if is_on { "on" } else { "off" }];
        self.lab
            .nodes()
            .iter()
            .try_for_each(|node| self.lab.exec_ok(node, &argv, COMMAND).map(drop))
    }

    pub(super) fn jailed(&mut self, vm: &str) -> Result<()> {
        let shown = cluster::vm(self.lab, vm)?;
        let node = shown["node"].as_str().context("the VM has no node")?;
        let found = self.lab.exec_ok(node, &["/usr/lib/lab/jailed", &self.own(vm)?.id], COMMAND)?;
        self.lab.note(found.trim());
        Ok(())
    }

    /// Checks that the VM restarted within `limit`. It watches the guest's output instead of polling the cluster,
    /// because `bell` would slow the hosts down.
    pub(super) fn restarted(&self, vm: &str, limit: Duration) -> Result<()> {
        let outage = *self.outages.last().context("no host has failed yet")?;
        let id = &self.own(vm)?.id;
        self.lab.watch.wait(id, limit + OVERTIME, |seen: &Vm| seen.start_after(outage).is_some());
        let started = self.lab.watch.vm(id).start_after(outage);
        let took = started.with_context(|| format!("VM {vm} did not start again"))? - outage;
        ensure!(took <= limit, "VM {vm} started {:.1} s after the fault", took.as_secs_f64());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::scenario::Library;

    #[test]
    fn a_scenario_runs_on_the_storages_that_its_steps_allow() {
        let library =
            Library::read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios")).unwrap();
        let storages = |name: &str| {
            let scenario = library.find(name).unwrap();
            [Storage::Nfs, Storage::Ceph].map(|storage| scenario.runs_on(storage))
        };
        assert_eq!(storages("migrate-and-outages"), [true, true]);
        assert_eq!(storages("nfs-restart"), [true, false]);
        assert_eq!(storages("ceph-daemons"), [false, true]);
    }

    #[test]
    fn a_prefix_limits_a_step_to_one_storage() {
        let step = Step::parse("nfs: restart nfs").unwrap();
        assert_eq!(step.on(Storage::Nfs), Some(&Step::RestartNfs));
        assert_eq!(step.on(Storage::Ceph), None);
    }
}
