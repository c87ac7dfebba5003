//! The simulated I/O of disaster recovery: the stream of recovery points, the replica's files, and the link to the
//! witness.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bellwether_controller_steps::Log;
use bellwether_controller_steps::dr::{
    self as steps, Answer, Claim, LastSwitch, Problems, Site, Switch, Timers,
};
use bellwether_core::dr::{
    DrChange, Encoded, Install, Memory, PeerView, Prepared, ReplicaVm, Replication, Role,
};
use bellwether_core::{Desired, Place, Vm};
use bellwether_types::{ClusterId, VmId};
use futures::future::{try_join, try_join_all};

use super::calls::{Call, aborted};
use super::lead::{Lead, Result, refused};
use super::pair::{PointVm, decode, encode};
use crate::kernel::MS;
use crate::wire::Code;

/// The interval between recovery points. `SWITCHING_INTERVAL` replaces it during a switchover.
const POINT_INTERVAL: Duration = Duration::from_millis(500);
const SWITCHING_INTERVAL: Duration = Duration::from_millis(100);

fn not_simulated<T>() -> Result<T> {
    Err(refused("seeding and disabling are not simulated"))
}

impl Site for Lead {
    type Memory = ();
    type ModeGuard = ();

    fn problems(&self) -> &Problems {
        &self.part.problems
    }

    fn timers(&self) -> &Timers {
        &self.part.timers
    }

    fn last_switch(&self, _: &Replication) -> Arc<LastSwitch<()>> {
        Arc::clone(&self.part.last_switch)
    }

    async fn create_replica(&self, own: &Replication) -> Result<()> {
        let (peer, name, vms) = (self.cluster_id(), own.name.clone(), own.vms.clone());
        self.call(Call::Create { peer, name, vms }).await.map(drop)
    }

    async fn extend_replica(&self, own: &Replication) -> Result<Option<String>> {
        match self.call(Call::Extend { generation: own.generation, vms: own.vms.clone() }).await {
            Err(status) if status.code == Code::FailedPrecondition => Ok(Some(status.message)),
            reply => reply.map(|_| None),
        }
    }

    async fn drop_replica(&self, _: &Replication) -> Result<()> {
        not_simulated()
    }

    async fn stream(&self, own: &Replication) -> Result<DrChange> {
        let hand_over = async {
            let Some(switch) = steps::await_copying(self, own).await? else { return Ok(()) };
            let vms = self.vms(own);
            let each = |vm| steps::hand_over(self, &switch, vm, steps::seal(self, &switch, vm));
            try_join_all(vms.iter().map(each)).await.map(drop)
        };
        let points = Points { lead: self, opened: own, asked_ms: 0 };
        Ok(try_join(hand_over, steps::send_points(self, own, points)).await?.1)
    }

    async fn offer(&self, own: &Replication) -> Result<PeerView> {
        let call = Call::TakeOwnership { generation: own.generation, attempt: own.attempt };
        let report = self.call(call).await?.reports.remove(&own.id);
        report.map(|it| it.view).ok_or_else(|| refused("it has no such replication"))
    }

    async fn ask_witness(&self, _: ClusterId, claims: Vec<Claim>) -> Result<Vec<Answer>> {
        let (pair, kernel) = (&self.part.pair, &self.world().kernel);
        let travel = || {
            let delay = pair.delay(self.part.index, kernel.now()).map(Duration::from_nanos);
            delay.ok_or_else(|| aborted("the witness does not answer"))
        };
        self.sleep(travel()?).await;
        let mut answers = Vec::new();
        for claim in claims {
            answers.push(pair.witness.answer(self.cluster_id(), claim, kernel.now() / MS).await?);
        }
        self.sleep(travel()?).await;
        Ok(answers)
    }

    async fn seed(&self, _: &Replication) -> Result<()> {
        not_simulated()
    }

    async fn has_point(&self, _: &Replication) -> bool {
        self.site().files.get().point.is_some()
    }

    async fn promote(
        &self,
        own: &Replication,
        _: u64,
    ) -> Result<(Encoded, BTreeMap<String, String>)> {
        self.site().promote(own, &self.part.pair.points.borrow());
        let point = self.site().files.get().point.ok_or_else(|| refused("there is no point"))?;
        Ok((encode(point), BTreeMap::new()))
    }

    async fn install(&self, own: &Replication, vm: VmId) -> Result<()> {
        let vm = Box::new(self.arrive(own, vm).ok_or_else(|| refused("the point lacks the VM"))?);
        self.commit(DrChange::Install { id: own.id.clone(), generation: own.generation, vm }).await
    }

    async fn demote(&self, own: &Replication) -> Result<BTreeMap<VmId, ReplicaVm>> {
        self.site().demote(own.generation);
        Ok(own.vms.clone())
    }

    async fn remove_files(&self, _: &Replication) -> Result<()> {
        not_simulated()
    }

    fn objection(&self, _: &Replication, _: &Prepared) -> Option<String> {
        self.part.pair.refuses(5).then(|| "there is no free space".to_owned())
    }

    /// Does nothing, because the memory in a recovery point is written to a file only when the VM is created at this
    /// site.
    async fn discard_memory(&self, _: &Prepared) -> Result<()> {
        Ok(())
    }

    async fn keep_mode(&self) {}

    async fn fail_over(&self, _: &Replication, by: &str) -> Result<()> {
        match self.plan_failover(by).await?.change {
            Some(change) => self.commit(change).await,
            None => Ok(()),
        }
    }
}

impl Lead {
    fn cluster_id(&self) -> ClusterId {
        self.state().cluster.as_ref().map_or(ClusterId::MIN, |cluster| cluster.id)
    }

    fn vms(&self, own: &Replication) -> Vec<Vm> {
        let state = self.state();
        own.vms.keys().filter_map(|id| state.vms.get(id).cloned()).collect()
    }

    /// Turns the replica's files into the VM's disk and state file. Returns what is needed to create the VM at this
    /// site.
    fn arrive(&self, own: &Replication, vm: VmId) -> Option<Install> {
        let Role::Arriving { point: Some(point), start, .. } = &own.role else { return None };
        let points = self.part.pair.points.borrow();
        self.site().promote(own, &points);
        let point = points.get(decode(point)?)?.get(&vm)?.clone();
        let Vm { id, spec, rules, arbiter, profile, epoch, place, shown, needs, .. } = point.vm;
        let memory = match (place, point.memory) {
            (Place::Sealed { file, .. }, Some(contents)) => {
                let path = file.path.display().to_string();
                self.world().storage.server(|server| server.states.insert(path, contents));
                Some(Memory { file, shown, needs })
            }
            _ => None,
        };
        let (volumes, changes, start) = (<_>::default(), Vec::new(), *start && point.runs);
        Some(Install { id, spec, changes, rules, arbiter, profile, volumes, epoch, memory, start })
    }
}

/// A stream of recovery points. Each point is read at one instant, and sent in one call.
struct Points<'a> {
    lead: &'a Lead,
    opened: &'a Replication,
    asked_ms: u64,
}

impl steps::Points<Lead> for Points<'_> {
    type Subject = PointVm;

    fn subjects(&self) -> Result<Vec<PointVm>> {
        let role = self.lead.own().map_err(|status| aborted(&status.message))?.role;
        let read = |vm: Vm| {
            let runs = match &role {
                Role::Switching { ran } => ran.contains(&vm.id),
                _ => vm.desired == Desired::Running,
            };
            self.lead.site().read_vm(vm, runs)
        };
        Ok(self.lead.vms(self.opened).into_iter().map(read).collect())
    }

    async fn await_turn(&mut self) -> Result<Vec<PointVm>> {
        if self.asked_ms != 0 {
            let is_switching = self.lead.part.last_switch.copying().is_some();
            self.lead.sleep(if is_switching { SWITCHING_INTERVAL } else { POINT_INTERVAL }).await;
        }
        self.subjects().map_err(|status| refused(status.message))
    }

    async fn send(&mut self, subjects: &[PointVm], ending: Option<&Switch<()>>) -> Result<bool> {
        let (lead, points) = (self.lead, &self.lead.part.pair.points);
        self.asked_ms = lead.now_ms();
        let sent = |it: &PointVm| {
            let memory = it.memory.clone().filter(|_| ending.is_some());
            (it.vm.id, PointVm { memory, ..it.clone() })
        };
        let point = points.borrow().len();
        points.borrow_mut().push(subjects.iter().map(sent).collect());
        let (generation, term) = (self.opened.generation, lead.leadership.term);
        let attempt = ending.map_or(0, |switch| switch.attempt);
        lead.call(Call::Point { generation, term, point, attempt }).await?;
        if !self.opened.joining.is_empty() && !lead.own()?.joining.is_empty() {
            lead.site().note("VM added");
        }
        Ok(true)
    }

    fn asked_ms(&self) -> u64 {
        self.asked_ms
    }
}
