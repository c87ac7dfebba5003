//! Carries out the core's duties, and an operator's switchover and failover, as `controller/src/dr` does.

use bellwether_controller_steps::{Leader as _, TICK};
use bellwether_core::command::Change;
use bellwether_core::dr::{DrChange, Duty, Install, Memory, ReplicaVm, Replication, Role, duty};
use bellwether_core::tasks::task::TaskRequest;
use bellwether_core::{Desired, Place, TaskKind, Vm};
use bellwether_types::VmId;

use super::events::ADDED_VM;
use super::lead::{Call, INTERVAL, Lead};
use super::pair::{decode, encode};

/// How long a switchover waits for its save or shutdown.
const STOP_MS_MAX: u64 = 20_000;

impl Lead {
    fn vms(&self, own: &Replication) -> Vec<Vm> {
        let state = self.leadership.state();
        own.vms.keys().filter_map(|id| state.vms.get(id).cloned()).collect()
    }

    pub async fn do_duty(&self, own: &Replication) -> Option<()> {
        let (id, generation, attempt) = (own.id.clone(), own.generation, own.attempt);
        let duty = duty(&self.leadership.state(), own);
        match duty {
            Duty::Commit(change) => self.leadership.propose(change).await.ok(),
            Duty::Switch if self.switching.get() != Some(attempt) => {
                let why = "the leader has changed".into();
                self.commit(DrChange::AbortSwitchover { id, attempt, why }).await
            }
            Duty::Send | Duty::Switch => {
                self.send(own, None).await;
                self.leadership.sleep(INTERVAL / 2).await;
                Some(())
            }
            Duty::Offer => {
                let reply = self.call(Call::TakeOwnership { generation, attempt }).await?;
                self.learn(reply.view, false).await
            }
            Duty::Promote => {
                self.site().promote(own, &self.pair.points.borrow());
                let (point, base_tokens) = (encode(self.site().files.get().point?), <_>::default());
                self.commit(DrChange::Promoted { id, generation, point, base_tokens }).await
            }
            Duty::Install(vm) => {
                let vm = Box::new(self.install(own, vm)?);
                self.commit(DrChange::Install { id, generation, vm }).await
            }
            Duty::Demote => {
                self.site().demote(generation);
                self.commit(DrChange::Left { id, generation, vms: own.vms.clone() }).await
            }
            Duty::Wait | Duty::Announce | Duty::Seed | Duty::Drop | Duty::RemoveFiles => None,
        }
    }

    pub async fn add_vm(&self) -> Option<()> {
        let (own, vm) = (self.own()?, self.leadership.state().find_vm(ADDED_VM)?.id);
        let vms = [(vm, ReplicaVm { name: ADDED_VM.into(), ..<_>::default() })].into();
        self.commit(DrChange::AddVms { id: own.id, generation: own.generation, vms }).await
    }

    async fn send(&self, own: &Replication, attempt: Option<u64>) -> Option<()> {
        let (id, generation, joining) = (own.id.clone(), own.generation, own.joining.clone());
        if !joining.is_empty()
            && self.call(Call::Extend { generation, vms: own.vms.clone() }).await?.is_refused
        {
            let why = "there is no room".into();
            return self.commit(DrChange::Withdraw { id, generation, vms: joining, why }).await;
        }
        let read = |vm: Vm| {
            let ran = matches!(&own.role, Role::Switching { ran } if ran.contains(&vm.id));
            let runs = ran || own.to_resume.contains(&vm.id) || vm.desired == Desired::Running;
            let mut read = self.site().read_vm(vm, runs);
            read.memory = read.memory.filter(|_| attempt.is_some());
            (read.vm.id, read)
        };
        let point = self.pair.points.borrow().len();
        self.pair.points.borrow_mut().push(self.vms(own).into_iter().map(read).collect());
        self.call(Call::Point { generation, point, attempt }).await?;
        if !joining.is_empty() {
            self.site().note("VM added");
            self.commit(DrChange::Joined { id, generation, vms: joining }).await?;
        }
        Some(())
    }

    /// Puts the files in place, and describes the VM.
    fn install(&self, own: &Replication, vm: VmId) -> Option<Install> {
        let Role::Arriving { point: Some(point), start, .. } = &own.role else { return None };
        let points = self.pair.points.borrow();
        self.site().promote(own, &points);
        let point = points.get(decode(point)?)?.get(&vm)?.clone();
        let Vm { id, spec, rules, arbiter, profile, epoch, place, shown, needs, .. } = point.vm;
        let memory = match (place, point.memory) {
            (Place::Sealed { file, .. }, Some(contents)) => {
                let path = file.path.display().to_string();
                self.site().world.storage.server(|server| server.states.insert(path, contents));
                Some(Memory { file, shown, needs })
            }
            _ => None,
        };
        let (volumes, changes, start) = (<_>::default(), Vec::new(), *start && point.runs);
        Some(Install { id, spec, changes, rules, arbiter, profile, volumes, epoch, memory, start })
    }

    pub async fn switch_over(&self, is_cold: bool) -> Option<()> {
        let own = self.own().filter(|own| own.role == Role::Owner)?;
        let attempt = own.attempt + 1;
        self.switching.get().is_none().then_some(())?;
        self.switching.set(Some(attempt));
        self.surrender(&own, attempt, is_cold).await;
        // If it has not surrendered, the duty `Switch` now aborts it.
        self.switching.set(None);
        Some(())
    }

    async fn surrender(&self, own: &Replication, attempt: u64, is_cold: bool) -> Option<()> {
        let by = "admin".to_owned();
        self.commit(DrChange::BeginSwitchover { id: own.id.clone(), attempt, by: by.clone() })
            .await?;
        let own = self.own().filter(|own| matches!(own.role, Role::Switching { .. }))?;
        for vm in self.vms(&own).into_iter().filter(|vm| vm.place.runner().is_some()) {
            let kind = if is_cold { TaskKind::Shutdown } else { TaskKind::Save };
            let request = TaskRequest { vm: vm.id, kind, node: None, by: by.clone() };
            self.leadership.propose(Change::BeginTask(request)).await.ok()?;
            let end = self.leadership.now_ms() + STOP_MS_MAX;
            while self.vms(&own).iter().any(|vm| vm.task.is_some())
                && self.leadership.now_ms() < end
            {
                self.leadership.sleep(TICK).await;
            }
        }
        let vms = self.vms(&own);
        let is_off = |vm: &Vm| {
            matches!(vm.place, Place::Stopped | Place::Sealed { .. }) && vm.task.is_none()
        };
        vms.iter().all(is_off).then_some(())?;
        let epochs = vms.iter().map(|vm| (vm.id, vm.epoch)).collect();
        self.send(&own, Some(attempt)).await?;
        self.commit(DrChange::Surrender { id: own.id, attempt, epochs }).await
    }

    pub async fn fail_over(&self, own: &Replication, by: &str) -> Option<()> {
        let has_point = self.site().files.get().point.is_some();
        (own.role != Role::Replica || has_point).then_some(())?;
        let (id, generation, by) = (own.id.clone(), own.generation, by.to_owned());
        let (quarantines, vms) = <_>::default();
        self.commit(DrChange::Failover {
            id,
            generation,
            number: 0,
            start: true,
            by,
            quarantines,
            vms,
        })
        .await
    }
}
