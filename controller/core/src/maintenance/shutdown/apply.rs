//! Applies the commands of [`crate::maintenance::shutdown`].

use bellwether_types::{BootId, NodeId, TaskId, VmId};

use super::{
    AutoStart, ClusterShutdown, Leaving, NODE_TIMEOUT_MS, ParkStage, Parked, SHUT_DOWN,
    ShutdownChange, ShutdownMode, ShutdownPhase, TIMEOUT_MS_MAX,
};
use crate::apply::{Applied, EventSubject};
use crate::command::{Outcome, Rejection};
use crate::state::{Desired, Level, Place, State, Vm};
use crate::tasks::actor::Actor;
use crate::tasks::cancel::apply::{ENDED, refused};
use crate::tasks::cluster_task::ClusterTaskKind;
use crate::tasks::task::{TaskKind, TaskRequest};
use crate::text::list_some;

/// How many VMs the error of a task names; it counts the others.
const NAMED_MAX: usize = 10;

impl State {
    pub(crate) fn change_shutdown(&mut self, at: u64, change: ShutdownChange) -> Applied {
        match change {
            ShutdownChange::Stop { mode, guest_timeout_ms, by, auto_start } => {
                let outcome = self.shut_cluster_down(at, mode, checked(guest_timeout_ms)?, by)?;
                self.set_auto_start(auto_start);
                Ok(outcome)
            }
            ShutdownChange::AutoStart { task } => self.start_by_itself(at, task),
            ShutdownChange::Start { node_timeout_ms, by } => {
                self.start_cluster(at, checked(node_timeout_ms)?, by)
            }
            ShutdownChange::Step { task, vm, stage } => Ok(self.enter_stage(at, task, vm, stage)),
            ShutdownChange::Finish { task } => Ok(self.finish_shutdown_task(at, task)),
            ShutdownChange::Leave { node, boot_id, timeout_ms } => {
                self.mark_leaving(at, node, boot_id, checked(timeout_ms)?)
            }
            ShutdownChange::Back { node, boot_id } => self.unmark_leaving(at, node, boot_id),
        }
    }

    /// Refuses to start or migrate a VM while the cluster is shut down.
    pub(crate) fn check_not_shut_down(&self, vm: &Vm, kind: TaskKind) -> Result<(), Rejection> {
        let runs = matches!(kind, TaskKind::Start | TaskKind::Restore | TaskKind::Migrate);
        if runs && self.is_shut_down() {
            Err(Rejection::conflict(format!(
                "cannot {} VM {}: {SHUT_DOWN}",
                kind.as_str(),
                vm.spec.name
            )))
        } else {
            Ok(())
        }
    }

    /// Cancels a cluster shutdown or start. A cancelled shutdown takes no more VMs down, but the cluster still counts
    /// as shut down until `bell cluster start`. A cancelled start leaves the remaining VMs as they are.
    pub(crate) fn cancel_cluster_shutdown(&mut self, at: u64, id: TaskId, by: &str) -> Applied {
        if self.shutdown_task() != Some(id) {
            return Err(refused(id, ENDED));
        }
        self.end_as_cancelled(at, id, by);
        self.end_shutdown_phase();
        Ok(Outcome::Done)
    }

    /// Handles an operator's stop or save of a VM that a shutdown takes down: the VM is then not restarted later. This
    /// applies even if the VM is down already.
    pub(crate) fn keep_down(
        &mut self,
        at: u64,
        request: &TaskRequest,
        outcome: Outcome,
    ) -> Outcome {
        let TaskRequest { vm, kind, by, .. } = request;
        let applies = |it: &&mut Parked| it.returns && is_operators_stop(*kind, &request.actor());
        let Some(parked) = self.shutdown.parked.get_mut(vm).filter(applies) else { return outcome };
        parked.returns = false;
        let name = self.vm_name(*vm);
        let kind = kind.noun();
        let text = format!("VM {name} stays down after the shutdown: {by} requested a {kind}");
        self.event(at, Level::Info, EventSubject::vm(*vm), text);
        if outcome == Outcome::Unchanged { Outcome::Done } else { outcome }
    }

    /// The shutdown or start that is under way.
    fn shutdown_task(&self) -> Option<TaskId> {
        self.shutdown
            .cluster
            .as_ref()
            .filter(|it| it.phase != ShutdownPhase::Down)
            .map(|it| it.task)
    }

    /// Begins a cluster shutdown. If the shutdown is repeated, it keeps its records of the VMs that the first one took
    /// down, and tries again with those that still run.
    fn shut_cluster_down(
        &mut self,
        at: u64,
        mode: ShutdownMode,
        guest_timeout_ms: u64,
        by: String,
    ) -> Applied {
        if let Some(task) = self.shutdown_task() {
            if self.is_shut_down() {
                return Ok(Outcome::Task(task));
            }
            self.end_as_cancelled(at, task, &by);
            self.shutdown.parked.retain(|_, it| it.stage != ParkStage::Done);
        }
        let is_live = |vm: &&Vm| {
            vm.desired == Desired::Running
                || matches!(vm.place, Place::Runner(_) | Place::Revoked(_))
        };
        let live: Vec<Parked> =
            self.vms.values().filter(is_live).map(|vm| self.parked(vm)).collect();
        let subject = count(live.len());
        self.shutdown.parked.extend(live.into_iter().map(|it| (it.vm, it)));
        let task = self.begin_cluster_task(at, ClusterTaskKind::ClusterShutdown, subject, &by);
        self.shutdown.cluster = Some(ClusterShutdown {
            task,
            phase: ShutdownPhase::Stopping,
            mode,
            guest_timeout_ms,
            node_timeout_ms: 0,
            by,
            since: at,
            auto_start: None,
        });
        Ok(Outcome::Task(task))
    }

    /// The record of a VM that is about to be taken down.
    fn parked(&self, vm: &Vm) -> Parked {
        let known = self.shutdown.parked.get(&vm.id);
        let task = vm.task.and_then(|id| self.tasks.get(&id));
        let is_wanted_down = task.is_some_and(|it| is_operators_stop(it.kind, &it.by));
        let node = match &vm.place {
            Place::Runner(runner) | Place::Revoked(runner) => Some(runner.node),
            Place::Stopped | Place::Sealed { .. } => known.and_then(|it| it.node),
        };
        let is_parking =
            |it: &&Parked| task.is_some() && it.stage.task(vm) == task.map(|it| it.kind);
        let stage = known.filter(is_parking).filter(|it| it.stage != ParkStage::Starting);
        // An earlier shutdown may have powered the VM off, which overwrites `desired`. So also check whether that
        // shutdown's record says to restart the VM.
        let is_wanted = vm.desired == Desired::Running || known.is_some_and(|it| it.returns);
        Parked {
            vm: vm.id,
            node,
            returns: stage.map_or(is_wanted && !is_wanted_down, |it| it.returns),
            stage: stage.map_or(ParkStage::Waiting, |it| it.stage.clone()),
        }
    }

    /// The latest request for a shutdown decides whether the cluster starts by itself.
    fn set_auto_start(&mut self, is_wanted: bool) {
        let online = self.nodes.values().filter(|node| node.is_online());
        let boots = online.filter_map(|node| node.boot_id).collect();
        if let Some(shutdown) = &mut self.shutdown.cluster {
            shutdown.auto_start = if is_wanted { Some(AutoStart { boots }) } else { None };
        }
    }

    fn start_by_itself(&mut self, at: u64, task: TaskId) -> Applied {
        let shutdown = self.shutdown.cluster.as_ref();
        if !shutdown.is_some_and(|it| it.task == task && it.starts_by_itself_now(self)) {
            return Ok(Outcome::Unchanged);
        }
        self.start_cluster(at, NODE_TIMEOUT_MS, Actor::Cluster.into())
    }

    fn start_cluster(&mut self, at: u64, node_timeout_ms: u64, by: String) -> Applied {
        let Some(before) = self.shutdown.cluster.clone() else { return Ok(Outcome::Unchanged) };
        if before.phase == ShutdownPhase::Starting {
            return Ok(Outcome::Task(before.task));
        }
        self.end_as_cancelled(at, before.task, &by);
        self.shutdown.parked.retain(|_, it| it.returns);
        // Put the parked VMs back into the stage `Waiting`. Skip a VM whose guest is already shutting down, so that its
        // timeout stays in force.
        for parked in self.shutdown.parked.values_mut() {
            if parked.stage != ParkStage::ShuttingDown {
                parked.stage = ParkStage::Waiting;
            }
        }
        let subject = count(self.shutdown.parked.len());
        let task = self.begin_cluster_task(at, ClusterTaskKind::ClusterStart, subject, &by);
        let phase = ShutdownPhase::Starting;
        self.shutdown.cluster =
            Some(ClusterShutdown { task, phase, node_timeout_ms, by, since: at, ..before });
        Ok(Outcome::Task(task))
    }

    fn enter_stage(
        &mut self,
        at: u64,
        task: Option<TaskId>,
        id: VmId,
        stage: ParkStage,
    ) -> Outcome {
        let known = self.shutdown.parked.get(&id);
        let is_current = match task {
            Some(_) => task == self.shutdown_task() && known.is_some(),
            None => self.shutdown.cluster.is_none(),
        };
        let vm = self.vms.get(&id);
        let kind = vm.and_then(|vm| stage.task(vm));
        let is_busy = kind.is_some() && vm.is_some_and(|vm| !self.is_free(vm));
        // The command is outdated if the parked VM has already reached `stage`. A command to start the VM is also
        // outdated if an operator has stopped the VM since the leader planned that command.
        let is_late =
            |it: &Parked| it.stage == stage || stage == ParkStage::Starting && !it.returns;
        if !is_current || is_busy || known.is_some_and(is_late) {
            return Outcome::Unchanged;
        }
        if task.is_none() && stage.is_final() {
            self.shutdown.parked.remove(&id);
            return Outcome::Done;
        }
        let Some(mut parked) = known.cloned().or_else(|| vm.map(|vm| self.parked(vm))) else {
            return Outcome::Unchanged;
        };
        let text = self.describe(&parked, &stage);
        parked.stage = stage;
        self.shutdown.parked.insert(id, parked.clone());
        if let Some(kind) = kind {
            let because = match (task, parked.node.map(|node| self.node_name(node))) {
                (None, Some(node)) if parked.stage == ParkStage::Starting => {
                    format!("it ran until {node} shut down")
                }
                (None, Some(node)) => format!("{node} is shutting down, and the VM cannot migrate"),
                _ if self.is_shut_down() => "the cluster is shutting down".into(),
                _ => "the cluster is starting".into(),
            };
            let request = TaskRequest { vm: id, kind, node: None, by: Actor::Cluster.into() };
            // Mark the VM as failed only if its start is rejected. If a task that takes the VM down is rejected, the
            // next planning round tries the next way to take it down (the next `ParkStage`).
            if let Err(refusal) = self.begin_task(at, request, Some(because))
                && parked.stage == ParkStage::Starting
            {
                let stage = ParkStage::Failed(refusal.text);
                self.shutdown.parked.insert(id, Parked { stage, ..parked });
            }
        }
        if let Some(task) = task
            && !text.is_empty()
        {
            self.note_cluster_task(at, task, &text, &text);
        }
        Outcome::Done
    }

    /// The line in the cluster task's log for a VM that enters a stage.
    fn describe(&self, parked: &Parked, stage: &ParkStage) -> String {
        let Some(vm) = self.vms.get(&parked.vm) else { return String::new() };
        let name = &vm.spec.name;
        match (stage, &vm.place) {
            (ParkStage::ShuttingDown | ParkStage::PoweringOff, _)
                if parked.stage == ParkStage::Saving =>
            {
                let why = self.last_error(vm.id).unwrap_or("the save was refused");
                format!("{name} cannot be saved, and is stopped instead: {why}")
            }
            (ParkStage::Waiting, _) => String::new(),
            (ParkStage::Saving, _) => format!("saving {name}"),
            (ParkStage::ShuttingDown, _) => format!("shutting {name} down"),
            (ParkStage::PoweringOff, _) => format!("powering {name} off"),
            (ParkStage::Starting, Place::Sealed { .. }) => format!("restoring {name}"),
            (ParkStage::Starting, _) => format!("starting {name}"),
            (ParkStage::Failed(why), _) => format!("{name}: {why}"),
            (ParkStage::Done, Place::Sealed { .. }) => format!("{name} is saved"),
            (ParkStage::Done, Place::Stopped) => format!("{name} is stopped"),
            (ParkStage::Done, Place::Runner(it) | Place::Revoked(it)) => {
                let node = self.node_name(it.node);
                if self.is_shut_down() {
                    format!("{name} went down with {node}")
                } else {
                    format!("{name} runs on {node}")
                }
            }
        }
    }

    /// Why the VM's last task failed, if it did.
    pub(crate) fn last_error(&self, vm: VmId) -> Option<&str> {
        let task = self.tasks.values().rev().find(|task| task.vm == vm)?;
        task.outcome.as_ref()?.as_ref().err().map(String::as_str)
    }

    fn finish_shutdown_task(&mut self, at: u64, task: TaskId) -> Outcome {
        let parked = self.shutdown.parked.values();
        if self.shutdown_task() != Some(task) || parked.clone().any(|it| !it.stage.is_final()) {
            return Outcome::Unchanged;
        }
        let failed = parked.filter_map(|it| match &it.stage {
            ParkStage::Failed(why) => Some((it.vm, why)),
            _ => None,
        });
        let total = failed.clone().count();
        let named = failed.take(NAMED_MAX).map(|(vm, why)| format!("{} ({why})", self.vm_name(vm)));
        let list = list_some(named, total, "; ");
        let verb = if self.is_shut_down() { "stop" } else { "start" };
        let error = format!("{} did not {verb}: {list}", count(total));
        self.end_cluster_task(at, task, if total == 0 { Ok(()) } else { Err(error) });
        self.end_shutdown_phase();
        Outcome::Done
    }

    fn end_shutdown_phase(&mut self) {
        match &mut self.shutdown.cluster {
            Some(it) if it.phase == ShutdownPhase::Stopping => it.phase = ShutdownPhase::Down,
            _ => {
                self.shutdown.cluster = None;
                self.shutdown.parked.clear();
            }
        }
    }

    fn mark_leaving(&mut self, at: u64, id: NodeId, boot_id: BootId, timeout_ms: u64) -> Applied {
        let Some(node) = self.nodes.get(&id).filter(|node| node.boot_id == Some(boot_id)) else {
            return Err(Rejection::conflict(format!(
                "{} has not registered in this boot, so it runs no VMs",
                self.node_name(id)
            )));
        };
        if self.is_leaving(id) && node.cordoned {
            return Ok(Outcome::Unchanged);
        }
        // Record whether the node was drained independently of this shutdown. If the node has a `Leaving` mark from an
        // earlier boot, that shutdown may have cordoned it. In that case use the mark's `is_drained` instead of
        // `cordoned`.
        let is_drained = self.shutdown.leaving.get(&id).map_or(node.cordoned, |it| it.is_drained);
        let name = node.name.clone();
        self.event(at, Level::Info, EventSubject::node(&name), format!("{name} is shutting down"));
        self.cordon(at, id, true)?;
        let mark = Leaving { node: id, boot_id, since: at, timeout_ms, is_drained };
        self.shutdown.leaving.insert(id, mark);
        Ok(Outcome::Done)
    }

    fn unmark_leaving(&mut self, at: u64, node: NodeId, boot_id: BootId) -> Applied {
        let Some(mark) = self.shutdown.leaving.get(&node).filter(|it| it.boot_id == boot_id) else {
            return Ok(Outcome::Unchanged);
        };
        let resumes = !mark.is_drained && self.nodes.get(&node).is_some_and(|it| it.cordoned);
        self.shutdown.leaving.remove(&node);
        if resumes {
            self.resume_node(at, node, self.policy.return_after_drain)?;
            if self.version >= crate::version::AUTOMATIC_RETURNS {
                self.set_returns_automatic(node, true);
            }
        }
        Ok(Outcome::Done)
    }

    /// Records an explicit drain or resume of a node whose host is shutting down. Such a drain outlasts the reboot.
    pub(crate) fn note_drain(&mut self, node: NodeId, is_drained: bool) {
        self.shutdown.leaving.entry(node).and_modify(|it| it.is_drained = is_drained);
    }
}

/// Whether a task means that an operator does not want its VM to run.
fn is_operators_stop(kind: TaskKind, by: &Actor) -> bool {
    let stops = matches!(kind, TaskKind::Shutdown | TaskKind::Stop | TaskKind::Discard);
    (stops || kind.is_save()) && *by != Actor::Cluster
}

fn checked(timeout_ms: u64) -> Result<u64, Rejection> {
    if timeout_ms <= TIMEOUT_MS_MAX {
        Ok(timeout_ms)
    } else {
        Err(Rejection::invalid("the timeout is too long: the limit is one hour"))
    }
}

fn count(vms: usize) -> String {
    format!("{vms} VM{}", if vms == 1 { "" } else { "s" })
}
