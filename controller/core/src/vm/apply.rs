//! Commands that change VMs or begin tasks.

use bellwether_types::capability::PAUSED_START;
use bellwether_types::vm::{DiskSpec, Spec};
use bellwether_types::{Arbiter, LinkState, Mac, NodeId, TaskId, VmId, VmmReason};

use super::hardware::{self, drives, needs};
use crate::apply::{Applied, EventSubject};
use crate::command::{Outcome, Rejection, RejectionKind};
use crate::legacy::PAUSED;
use crate::saga::direct::Via;
use crate::state::{Desired, Level, Place, Runner, State, Vm, Wait};
use crate::tasks::task::{Measures, Step, Task, TaskKind, TaskRequest};

/// Why a task does not begin: there is nothing to do, or the request is rejected.
enum Refusal {
    Nothing,
    Because(String),
}

fn id_taken(vm: &Vm) -> Rejection {
    let text = format!("a VM with the id {} already exists", vm.id);
    Rejection::new(RejectionKind::AlreadyExists, text)
}

impl State {
    /// Runs all checks of a new VM that need no call to a node.
    pub fn check_new_vm(&self, vm: &Vm) -> Result<(), Rejection> {
        match self.replication_of(vm.id) {
            Some(_) => Err(id_taken(vm)),
            None => self.check_replica_vm(vm).and_then(|()| self.check_vm_quota(vm)),
        }
    }

    /// The checks of [`Self::check_new_vm`] that also apply to a VM of which this site has a replica.
    pub fn check_replica_vm(&self, vm: &Vm) -> Result<(), Rejection> {
        let Vm { id, spec, rules, .. } = vm;
        let id = *id;
        spec.validate()?;
        self.check_name_free(&spec.name)?;
        if self.vms.contains_key(&id) {
            return Err(id_taken(vm));
        }
        self.check_fits_somewhere(spec)?;
        self.check_model(spec)?;
        self.check_needs(spec, None)?;
        drives::check_nvram(spec)?;
        self.check_disks_free(spec)?;
        self.check_restoring(vm)?;
        self.check_networks(vm)?;
        self.check_affinity(vm)?;
        self.check_rules(id, &spec.name, rules)
    }

    pub(crate) fn create_vm(&mut self, at: u64, mut vm: Vm) -> Applied {
        self.check_new_vm(&vm)?;
        vm.profile.begin_generation(self.version, at);
        let id = vm.id;
        let spec = &vm.spec;
        let text = match vm.arbiter {
            Arbiter::Storage => format!("VM {} was created", spec.name),
            Arbiter::Lease => format!("VM {} was created, under the lease arbiter", spec.name),
        };
        self.vms.insert(id, vm);
        self.event(at, Level::Info, EventSubject::vm(id), text);
        Ok(Outcome::Done)
    }

    pub(crate) fn check_name_free(&self, name: &str) -> Result<(), Rejection> {
        match self.index.named(name) {
            None => Ok(()),
            Some(_) => {
                let text = format!("a VM named {name} already exists");
                Err(Rejection::name_taken(text))
            }
        }
    }

    pub(crate) fn check_fits_somewhere(&self, spec: &Spec) -> Result<(), Rejection> {
        self.check_nodes_known(&spec.name, &spec.possible_owners)?;
        let known = self.nodes.values().filter(|it| spec.may_run_on(it.id) && it.boot_id.is_some());
        let largest = known.clone().map(|node| node.memory_mib).max();
        let needed_mib = needs::reserved_mib(spec);
        if let Some(largest) = largest.filter(|largest| *largest < needed_mib) {
            return Err(Rejection::invalid(format!(
                "VM {} needs {needed_mib} MiB of memory, but the largest node among its possible owners has {largest} MiB",
                spec.name
            )).with_field("memory_mib"));
        }
        let most = known.map(|node| node.vcpus).max();
        match most.filter(|most| *most < spec.vcpus) {
            Some(most) => Err(Rejection::invalid(format!(
                "VM {} needs {} vCPUs, but the largest node among its possible owners has {most}",
                spec.name, spec.vcpus
            ))
            .with_field("vcpus")),
            None => Ok(()),
        }
    }

    /// Refuses incomplete volumes. Also refuses a disk that another VM has, unless both VMs only read the disk.
    pub fn check_disks_free(&self, spec: &Spec) -> Result<(), Rejection> {
        self.check_volumes_usable(spec)?;
        self.check_containable(spec)?;
        for disk in &spec.disks {
            let clashes = |theirs: &DiskSpec| {
                theirs.path == disk.path && !(theirs.read_only && disk.read_only)
            };
            let shared = |other: &&Vm| other.all_disks().any(clashes);
            let users = self.index.users_of(&disk.path).filter_map(|id| self.vms.get(&id));
            if let Some(other) = users.into_iter().find(shared) {
                return Err(Rejection::conflict(format!(
                    "VM {}: the disk {} belongs to VM {}; two VMs may share a disk only if both \
                     have it read-only",
                    spec.name,
                    disk.path.display(),
                    other.spec.name
                )));
            }
        }
        Ok(())
    }

    pub(crate) fn set_paused(&mut self, at: u64, id: VmId, paused: bool) -> Applied {
        let blocking = self.vms.get(&id).and_then(|vm| self.blocking_task(vm));
        let Some(vm) = self.vms.get_mut(&id) else {
            return Err(Rejection::not_found(format!("there is no VM {id}")));
        };
        let name = vm.spec.name.clone();
        if vm.place.runner().is_none() {
            return Err(Rejection::conflict(format!("VM {name} is not running")));
        }
        if let Some(task) = blocking {
            return Err(self.busy(&name, task));
        }
        if vm.paused == paused {
            return Ok(Outcome::Unchanged);
        }
        vm.paused = paused;
        if !paused {
            vm.needs.remove(PAUSED_START);
        }
        let word = if paused { "paused" } else { "resumed" };
        self.event(at, Level::Info, EventSubject::vm(id), format!("VM {name} is {word}"));
        Ok(Outcome::Done)
    }

    /// Sets a NIC's link state. It applies at once, even if the NIC's other options are pending until the VM stops.
    pub(crate) fn set_link(&mut self, at: u64, id: VmId, mac: Mac, link: LinkState) -> Applied {
        self.check_owned(id, "change")?;
        let blocking = self.vms.get(&id).and_then(|vm| self.blocking_task(vm));
        let Some(vm) = self.vms.get_mut(&id) else {
            return Err(Rejection::not_found(format!("there is no VM {id}")));
        };
        let name = vm.spec.name.clone();
        // Refuse during a task: one that is preparing the VM on another node has already read the old link state.
        if let Some(task) = blocking {
            return Err(self.busy(&name, task));
        }
        let place = hardware::addresses(vm).iter().position(|it| *it == mac);
        let Some(nic) = place.and_then(|place| vm.spec.nics.get_mut(place)) else {
            return Err(hardware::no_such_nic(&name, mac));
        };
        if nic.options.link == link {
            return Ok(Outcome::Unchanged);
        }
        nic.options.link = link;
        let text = format!("the link of NIC {mac} of VM {name} is {link}");
        self.event(at, Level::Info, EventSubject::vm(id), text);
        Ok(Outcome::Done)
    }

    /// Sets the VM's `pending` text to the reason why its VMM has paused a guest that should run. `None` clears the
    /// text.
    pub(crate) fn guest_held(
        &mut self,
        at: u64,
        id: VmId,
        node: NodeId,
        why: Option<String>,
    ) -> Applied {
        let runs_there = |vm: &&mut Vm| vm.place.runner().is_some_and(|it| it.node == node);
        let blocking = self.vms.get(&id).and_then(|vm| self.blocking_task(vm));
        let Some(vm) = self.vms.get_mut(&id).filter(runs_there) else {
            return Ok(Outcome::Unchanged);
        };
        if blocking.is_some() || vm.held_for() == why.as_deref() {
            return Ok(Outcome::Unchanged);
        }
        let name = &vm.spec.name;
        let (level, text) = match &why {
            // Only a pause for an I/O or disk error needs an operator; every other pause ends by itself.
            Some(why)
                if matches!(VmmReason::of(why), VmmReason::IoError | VmmReason::DiskError) =>
            {
                let remedy = format!("fix the cause, then run `bell vm resume {name}`");
                (Level::Warn, format!("VM {name} is {PAUSED}{why}; {remedy}"))
            }
            Some(why) => (Level::Warn, format!("VM {name} is {PAUSED}{why}")),
            None => (Level::Info, format!("VM {name} is running again")),
        };
        match why {
            Some(why) => {
                let pending = format!("{PAUSED}{why}");
                vm.set_pending(self.version, Wait::Paused(why), pending);
            }
            None => vm.pending = None,
        }
        self.event(at, level, EventSubject::vm(id), text);
        Ok(Outcome::Done)
    }

    pub(crate) fn begin_task(
        &mut self,
        at: u64,
        request: TaskRequest,
        because: Option<String>,
    ) -> Applied {
        if !self.vms.contains_key(&request.vm) {
            return Err(Rejection::not_found(format!("there is no VM {}", request.vm)));
        }
        // Validate first, so that a rejected request cancels nothing.
        self.check_replicated_task(&request)?;
        if matches!(request.kind, TaskKind::Delete | TaskKind::Discard) {
            self.check_begin(&request)?;
        }
        if let Some(migration) = self.stop_migrating(at, &request)? {
            return Ok(Outcome::Task(migration));
        }
        if let Some(outcome) = self.cancel_waiting_task(at, &request)? {
            return Ok(outcome);
        }
        let Some(vm) = self.vms.get(&request.vm) else {
            return Ok(Outcome::Unchanged);
        };
        if let Some(node) = request.node.filter(|node| !self.nodes.contains_key(node)) {
            return Err(Rejection::not_found(format!("there is no node {node}")));
        }
        let step = match first_step(self, vm, &request) {
            Ok(step) => step,
            Err(Refusal::Nothing) => return Ok(self.stay_off(at, &request)),
            Err(Refusal::Because(text)) => return Err(Rejection::conflict(text)),
        };
        self.check_begin(&request)?;
        self.leave_removal(at, &request);
        Ok(Outcome::Task(self.insert_task(at, request, step, because)))
    }

    /// Handles a request to stop a VM that is already off. The request cancels any restart that is pending after a
    /// crash.
    fn stay_off(&mut self, at: u64, request: &TaskRequest) -> Outcome {
        let is_halted = self.vms.get(&request.vm).is_some_and(|vm| self.is_halted_by_recovery(vm));
        let waits = |vm: &&mut Vm| {
            request.kind == TaskKind::Stop
                && vm.place == Place::Stopped
                && (vm.desired == Desired::Running || is_halted)
        };
        let Some(vm) = self.vms.get_mut(&request.vm).filter(waits) else {
            return Outcome::Unchanged;
        };
        if is_halted {
            vm.halted = None;
        }
        vm.desired = Desired::Stopped;
        vm.pending = None;
        let text = format!("the restart of VM {} was cancelled by {}", vm.spec.name, request.by);
        self.event(at, Level::Info, EventSubject::vm(request.vm), text);
        Outcome::Done
    }

    /// Ends the VM's current task, because `request` replaces it. The files that a replaced discard leaves are removed
    /// by the VM's next start or deletion. A stop that replaces a hotplug applies the remaining hardware changes
    /// itself. A replaced checkpoint or disk move ends as cancelled.
    fn leave_removal(&mut self, at: u64, request: &TaskRequest) {
        let Some(vm) = self.vms.get_mut(&request.vm) else { return };
        let Some(task) = vm.task.take().and_then(|id| self.tasks.get_mut(&id)) else { return };
        vm.pending = None;
        let next = request.kind.noun();
        let (text, is_done) = match task.kind {
            _ if matches!(task.step, Step::Plug { .. }) => {
                (format!("the {next} applies the remaining changes"), true)
            }
            TaskKind::Checkpoint | TaskKind::MoveDisk | TaskKind::Protect => {
                (format!("cancelled by the {next}"), false)
            }
            TaskKind::DeleteCheckpoint => {
                ("the checkpoint's remaining files are removed later".into(), true)
            }
            _ => (format!("the {next} removes the remaining state files"), true),
        };
        task.say(at, &text);
        task.outcome = Some(if is_done { Ok(()) } else { Err(text) });
        task.is_cancelled = !is_done && self.version >= crate::version::MAINTENANCE;
        task.ended_at = at;
    }

    /// Lets a stop or a delete cancel a task that is only waiting for a node or a fence proof. Any other task makes the
    /// request fail as busy. Returns an outcome if the request needs no task of its own, or `None` if the new task may
    /// begin.
    fn cancel_waiting_task(
        &mut self,
        at: u64,
        request: &TaskRequest,
    ) -> Result<Option<Outcome>, Rejection> {
        let Some(vm) = self.vms.get_mut(&request.vm) else {
            return Ok(None);
        };
        let Some(id) = vm.task else {
            return Ok(None);
        };
        // Leave the current task untouched here. The new task replaces it later, provided that the new task can begin.
        if self.tasks.get(&id).is_some_and(|task| task.gives_way_to(request.kind)) {
            return Ok(None);
        }
        let name = vm.spec.name.clone();
        let ends_it = match request.kind {
            TaskKind::Stop | TaskKind::Delete => true,
            TaskKind::Discard => matches!(vm.place, Place::Sealed { .. }),
            _ => false,
        };
        // If the runner is revoked, a stop is accepted at any step of the failover. While the place is `Revoked`, the
        // failover only works towards a fence proof, and the stop needs that proof too.
        let lost = matches!(vm.place, Place::Revoked(_)) && request.kind == TaskKind::Stop;
        let gives_way = |task: &&mut Task| ends_it && (task.is_waiting() || lost);
        let Some(task) = self.tasks.get_mut(&id).filter(gives_way) else {
            return Err(self.busy(&name, id));
        };
        // A delete of a running VM is rejected later on, so that request must not cancel a task here.
        if request.kind == TaskKind::Delete && vm.place.runner().is_some() {
            return Err(self.busy(&name, id));
        }
        if let (Place::Revoked(old), TaskKind::Delete) = (&vm.place, request.kind) {
            return Err(Rejection::conflict(format!(
                "cannot delete VM {name}: it may still be running on node {}, for which there is no fence proof \
                 yet. Run `bell vm stop {name}`, and delete the VM once it is stopped",
                old.node
            )));
        }
        vm.desired = Desired::Stopped;
        if matches!(vm.place, Place::Revoked(_)) {
            // The failover continues until the old runner is proven gone, and then starts nothing.
            return Ok(Some(Outcome::Task(id)));
        }
        if matches!(vm.place, Place::Sealed { .. }) {
            vm.desired = Desired::Saved;
        }
        let text = format!("cancelled by {}", request.by);
        task.say(at, &text);
        task.outcome = Some(Err(text));
        task.is_cancelled = self.version >= crate::version::MAINTENANCE;
        task.ended_at = at;
        vm.task = None;
        vm.pending = None;
        if request.kind == TaskKind::Stop { Ok(Some(Outcome::Unchanged)) } else { Ok(None) }
    }

    fn insert_task(
        &mut self,
        at: u64,
        request: TaskRequest,
        step: Step,
        because: Option<String>,
    ) -> TaskId {
        let id = TaskId(self.next_task);
        self.next_task += 1;
        let via = match (request.kind, self.vms.get(&request.vm)) {
            (TaskKind::Protect, _) => Via::Network,
            (TaskKind::Migrate, Some(vm)) => self.default_via(vm),
            _ => Via::default(),
        };
        let Some(vm) = self.vms.get_mut(&request.vm) else {
            return id;
        };
        vm.task = Some(id);
        let since = std::mem::replace(&mut vm.changed_at, at);
        crate::placement::rules::reset_on_operator_start(vm, &request);
        match request.kind {
            TaskKind::Start | TaskKind::Restore => vm.desired = Desired::Running,
            TaskKind::Stop => vm.desired = Desired::Stopped,
            // From this commit on nobody may load the state file. The task only removes it.
            TaskKind::Discard => {
                vm.place = Place::Stopped;
                vm.desired = Desired::Stopped;
                vm.pending = None;
                vm.end_return();
            }
            TaskKind::Migrate | TaskKind::Save if vm.paused => {
                _ = vm.needs.insert(PAUSED_START.into())
            }
            // The claim cannot be removed while a VMM holds it, and the VMM that sealed the VM may still do so.
            // Forgetting that runner causes its VMM to be released.
            TaskKind::Delete => vm.place.forget_sealer(),
            _ => {}
        }
        // Revocation: from this commit on the lost runner gets no lease.
        if let (TaskKind::Failover, Place::Runner(runner)) = (request.kind, &vm.place) {
            vm.place = Place::Revoked(runner.clone());
        }
        let source = match &vm.place {
            Place::Runner(runner) | Place::Revoked(runner) => Some(runner.node),
            _ => None,
        };
        let vm_name = vm.spec.name.clone();
        let pool = vm.profile.pool.clone();
        let kind = request.kind.noun();
        let text = match because {
            None => format!("{kind} of VM {vm_name} begins, requested by {}", request.by),
            Some(because) => format!("{kind} of VM {vm_name} begins: {because}"),
        };
        let mut task = Task {
            id,
            kind: request.kind,
            vm: request.vm,
            vm_name,
            by: request.actor(),
            step,
            step_no: 1,
            retry_at: 0,
            wanted: request.node,
            tried: Default::default(),
            failures: 0,
            source,
            destination: None,
            proof: None,
            outcome: None,
            since,
            created_at: at,
            ended_at: 0,
            measures: Measures::new(),
            log: Vec::new(),
            pool,
            is_cancelled: false,
            via,
            exit: None,
            results: Vec::new(),
            warning: String::new(),
            continues_guest: false,
        };
        task.say(at, &text);
        self.tasks.insert(id, task);
        if request.kind == TaskKind::Failover {
            self.note_failover(request.vm, source, id);
        }
        let is_failover =
            request.kind == TaskKind::Failover && self.version >= crate::version::ACCESS;
        let level = if is_failover { Level::Warn } else { Level::Info };
        self.event(at, level, EventSubject::task(request.vm, id), text);
        id
    }
}

/// The first step of a new task, which depends on the task's kind and the VM's `Place`.
fn first_step(state: &State, vm: &Vm, request: &TaskRequest) -> Result<Step, Refusal> {
    let name = &vm.spec.name;
    let because = |text: String| Err(Refusal::Because(text));
    match (request.kind, &vm.place) {
        (TaskKind::Start, Place::Stopped) => Ok(Step::Choose),
        (TaskKind::Start, Place::Runner(_)) => Err(Refusal::Nothing),
        (TaskKind::Start, Place::Sealed { .. }) => because(format!(
            "VM {name} is saved; resume it with `bell vm restore {name}`, or discard its saved memory with \
             `bell vm discard {name}`"
        )),
        (TaskKind::Restore, Place::Sealed { .. }) => Ok(Step::Choose),
        (TaskKind::Restore, Place::Runner(_)) => Err(Refusal::Nothing),
        (TaskKind::Discard, Place::Sealed { .. }) => Ok(Step::Choose),
        (TaskKind::Discard, Place::Stopped) => Err(Refusal::Nothing),
        (TaskKind::Restore | TaskKind::Discard, _) => because(format!("VM {name} is not saved")),
        (TaskKind::Stop, Place::Stopped) => Err(Refusal::Nothing),
        (TaskKind::Stop, Place::Sealed { .. }) => because(format!(
            "VM {name} is saved, not running; to discard its saved memory, run `bell vm discard {name}`"
        )),
        (TaskKind::Plug, Place::Runner(_)) => {
            if vm.has_to_plug() {
                Ok(Step::Plug { ask: true })
            } else {
                Err(Refusal::Nothing)
            }
        }
        (TaskKind::Checkpoint, Place::Runner(_)) => {
            if vm.paused {
                because(paused(name, "checkpointed"))
            } else {
                Ok(crate::saga::stop_for(vm, request.kind, None))
            }
        }
        (TaskKind::MoveDisk, Place::Runner(_)) => {
            vm.profile.disk_move.as_ref().map(|it| it.step()).ok_or(Refusal::Nothing)
        }
        (TaskKind::DeleteCheckpoint, _) => Ok(Step::Choose),
        (TaskKind::Protect, Place::Runner(_))
            if vm.profile.fault_tolerance.is_on() && vm.standby.is_none() && vm.task.is_none() =>
        {
            Ok(Step::Choose)
        }
        (TaskKind::Protect, _) => Err(Refusal::Nothing),
        (TaskKind::Stop | TaskKind::Settle, Place::Runner(runner)) => {
            Ok(Step::Release(runner.clone()))
        }
        (TaskKind::Shutdown, Place::Runner(_)) if vm.paused => because(paused(name, "shut down")),
        (TaskKind::Shutdown, Place::Runner(_)) => Ok(Step::AskGuest),
        (TaskKind::Migrate, Place::Runner(runner)) => migration(state, vm, runner, request),
        (kind, Place::Runner(_)) if kind.is_save() => {
            if vm.paused && !state.saves_paused(vm) {
                because(paused(name, "saved"))
            } else {
                Ok(crate::saga::stop_for(vm, request.kind, None))
            }
        }
        (kind, Place::Sealed { .. }) if kind.is_save() => Err(Refusal::Nothing),
        // Automatic failover was suspended just after this task was planned, so the runner keeps the VM.
        (TaskKind::Failover, Place::Runner(runner)) if state.awaits_runner(vm.id, runner) => {
            Err(Refusal::Nothing)
        }
        (TaskKind::Failover, Place::Runner(_) | Place::Revoked(_)) => Ok(Step::Choose),
        (TaskKind::Delete, Place::Stopped | Place::Sealed { .. }) => Ok(Step::Choose),
        (TaskKind::Delete, _) => {
            because(format!("VM {name} is running; stop it first with `bell vm stop {name}`"))
        }
        (kind, _) => {
            because(format!("VM {name} is not running; {} requires a running VM", kind.noun()))
        }
    }
}

fn paused(name: &str, done: &str) -> String {
    format!(
        "VM {name} is paused and cannot be {done}; resume it first with `bell vm resume {name}`"
    )
}

fn migration(
    state: &State,
    vm: &Vm,
    runner: &Runner,
    request: &TaskRequest,
) -> Result<Step, Refusal> {
    let name = &vm.spec.name;
    if state.is_pinned_by_pause(vm) {
        return Err(Refusal::Because(paused(name, "migrated")));
    }
    match request.node {
        Some(node) if node == runner.node => Err(Refusal::Because(format!(
            "VM {name} is already running on {}",
            state.node_name(node)
        ))),
        _ => Ok(Step::Choose),
    }
}
