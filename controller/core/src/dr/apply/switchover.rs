//! The steps of a switchover at both sites. Once the target site has refused an attempt, it never accepts that attempt.
//! So the source site can rely on a refusal, even if other commands of the attempt arrive late.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::{Epoch, VmId};

use super::limits::{check_counter, check_encoded, reason};
use super::{Update, Updated, info, warn};
use crate::apply::{Applied, EventSubject};
use crate::command::{Outcome, Rejection};
use crate::dr::{Prepared, Role};
use crate::state::{Desired, Level, Place, State, Vm};
use crate::tasks::task::{Step, Task};

impl Update<'_> {
    pub(super) fn begin_switchover(&mut self, attempt: u64, by: &str) -> Updated {
        let Self { state, replication: it, name, site } = &*self;
        match it.role {
            Role::Switching { .. } if attempt == it.attempt => return Ok(None),
            Role::Owner => {}
            _ => return Err(self.wrong_role("switch over")),
        }
        let obstacle = if !it.is_announced {
            Some(format!("site {site} has no replica yet; wait for the first copy"))
        } else if it.is_paused {
            Some("its replication is paused; resume that first".to_owned())
        } else if !it.joining.is_empty() {
            Some(self.still_joining())
        } else if attempt != it.attempt + 1 {
            Some("another switchover came first; try again".to_owned())
        } else {
            it.vms.keys().find_map(|vm| state.barred(*vm))
        };
        if let Some(why) = obstacle {
            return Err(Rejection::conflict(format!("cannot switch over {name}: {why}")));
        }
        let is_to_run = |id: &VmId| {
            it.to_resume.contains(id)
                || state.vms.get(id).is_some_and(|vm| vm.desired == Desired::Running)
        };
        let ran = it.vms.keys().copied().filter(is_to_run).collect();
        let text = format!("switchover of {name} to site {site} begins, requested by {by}");
        (self.replication.role, self.replication.attempt) = (Role::Switching { ran }, attempt);
        self.replication.to_resume.clear();
        info(text)
    }

    pub(super) fn abort_switchover(&mut self, attempt: u64, why: &str) -> Updated {
        self.check_attempt(attempt)?;
        self.replication.to_resume = match &self.replication.role {
            Role::Switching { ran } => ran.clone(),
            Role::Owner => return Ok(None),
            _ => return Err(self.wrong_role("abort the switchover of")),
        };
        self.replication.role = Role::Owner;
        let Self { name, site, .. } = &*self;
        warn(format!("the switchover of {name} to site {site} was aborted: {}", reason(why)))
    }

    pub(super) fn surrender(&mut self, attempt: u64, epochs: &BTreeMap<VmId, Epoch>) -> Updated {
        self.check_attempt(attempt)?;
        let ran = match &self.replication.role {
            Role::Switching { ran } => ran.clone(),
            Role::Surrendered { .. } => return Ok(None),
            _ => return Err(self.wrong_role("complete the switchover of")),
        };
        for vm in self.replication.vms.keys().filter_map(|id| self.state.vms.get(id)) {
            self.state.check_final(vm, epochs.get(&vm.id).copied())?;
        }
        self.replication.role = Role::Surrendered { ran };
        info(format!("{} was offered to site {}", self.name, self.site))
    }

    fn check_attempt(&self, attempt: u64) -> Result<(), Rejection> {
        if attempt == self.replication.attempt {
            Ok(())
        } else {
            Err(Rejection::conflict(format!(
                "attempt {attempt} to switch over {} is not the current one",
                self.name
            )))
        }
    }

    fn has_refused(&self, attempt: u64) -> bool {
        self.replication.refused.as_ref().is_some_and(|(refused, _)| attempt <= *refused)
    }

    pub(super) fn prepare(&mut self, generation: u64, prepared: Prepared) -> Updated {
        self.check_generation(generation)?;
        let attempt = prepared.attempt;
        check_counter("attempt", attempt)?;
        check_encoded("recovery point", &prepared.point)?;
        if self.replication.role != Role::Replica {
            return Err(self.wrong_role("receive"));
        }
        let has_later = self.replication.prepared.as_ref().is_some_and(|it| it.attempt > attempt);
        if has_later || self.has_refused(attempt) {
            let text = format!("attempt {attempt} to switch over {} has ended", self.name);
            return Err(Rejection::conflict(text));
        }
        self.replication.attempt = self.replication.attempt.max(attempt);
        self.replication.prepared = Some(prepared);
        Ok(None)
    }

    pub(super) fn accept(
        &mut self,
        generation: u64,
        attempt: u64,
        objection: Option<String>,
    ) -> Updated {
        check_counter("attempt", attempt)?;
        // This site is already at a later generation, which the source learns from the `PeerView` in the reply.
        if generation < self.replication.generation {
            return Ok(None);
        }
        self.check_generation(generation)?;
        if self.replication.is_own_generation(generation) {
            return Err(self.wrong_role("accept"));
        }
        if self.has_refused(attempt) {
            return Ok(None);
        }
        let Self { replication: it, name, site, .. } = self;
        it.attempt = it.attempt.max(attempt);
        let prepared = it.prepared.take_if(|prepared| prepared.attempt <= attempt);
        match (prepared.filter(|prepared| prepared.attempt == attempt), objection) {
            (Some(Prepared { point, .. }), None) => {
                let (generation, installed) = (it.next_generation(), BTreeSet::new());
                it.enter(
                    generation,
                    Role::Arriving {
                        number: 0,
                        point: Some(point),
                        start: true,
                        installed,
                        quarantines: <_>::default(),
                    },
                );
                it.by_attempt = attempt;
                info(format!(
                    "this site takes over {name} from site {site}, as generation {generation}"
                ))
            }
            (_, objection) => {
                let why = reason(objection.as_deref().unwrap_or("the final point has not arrived"));
                let text = format!("the switchover of {name} from site {site} was refused: {why}");
                it.refused = Some((attempt, why));
                warn(text)
            }
        }
    }
}

impl State {
    /// Checks that a VM's disks have not changed since the switchover's final recovery point, and that no task can
    /// change them or run the guest.
    fn check_final(&self, vm: &Vm, epoch: Option<Epoch>) -> Result<(), Rejection> {
        let name = &vm.spec.name;
        let is_off = matches!(vm.place, Place::Stopped | Place::Sealed { .. });
        if !is_off || epoch != Some(vm.epoch) || vm.coming_back().is_some() {
            return Err(Rejection::conflict(format!(
                "VM {name} was started or changed during the switchover; try again"
            )));
        }
        vm.check_not_reverting()?;
        vm.check_not_restoring("switch over")?;
        let is_harmless = |task: &Task| {
            task.gives_way() || (task.kind.is_save() && matches!(task.step, Step::Release(_)))
        };
        match vm.task.and_then(|id| self.tasks.get(&id)) {
            Some(task) if !is_harmless(task) => Err(self.busy(name, task.id)),
            _ => Ok(()),
        }
    }

    pub(super) fn resume_after_switchover(&mut self, at: u64, id: &str, vm: VmId) -> Applied {
        let Some(replication) =
            self.dr.replications.get_mut(id).filter(|it| it.to_resume.contains(&vm))
        else {
            return Ok(Outcome::Unchanged);
        };
        let Some(record) = self.vms.get_mut(&vm) else {
            replication.to_resume.remove(&vm);
            return Ok(Outcome::Done);
        };
        // Refuse to resume the VM while it has a task: a save or shutdown that finished later would leave the VM off
        // again.
        if let Some(task) = record.task {
            return Err(self.busy(&self.vm_name(vm), task));
        }
        replication.to_resume.remove(&vm);
        if matches!(record.place, Place::Stopped | Place::Sealed { .. }) {
            (record.desired, record.retry_at) = (Desired::Running, 0);
            let text = format!("VM {} is to run at this site again", record.spec.name);
            self.event(at, Level::Info, EventSubject::vm(vm), text);
        }
        Ok(Outcome::Done)
    }
}
