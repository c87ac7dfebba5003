//! The deterministic application of commands to the state.

use bellwether_types::{TaskId, VmId};

use crate::command::{Change, Command, Outcome, Rejection};
use crate::members::apply::NewMember;
use crate::standby::apply::Basis;
use crate::state::{ENDED_TASKS_MAX, EVENTS_MAX, Event, Level, State, Vm};

/// What the `apply` function of a command returns: its outcome, or why it was rejected.
pub(crate) type Applied = Result<Outcome, Rejection>;

impl State {
    /// Applies one command. The same commands in the same order give the same state and outcomes
    /// on every controller; nothing else is read.
    pub fn apply(&mut self, command: Command) -> Outcome {
        if let Err(rejection) = self.check_recovered(&command.change) {
            return Outcome::Rejected(rejection);
        }
        let (at, touched) = (command.at, command.change.vm(self));
        let may_delete_access =
            matches!(command.change, Change::Auth(_) | Change::Directory(_) | Change::Pool(_));
        let is_step = matches!(command.change, Change::Begin { .. } | Change::Advance { .. });
        let awaited_nodes = self.awaits_nodes();
        let outcome = self.change_and_settle(at, touched, |state| state.change(command));
        if may_delete_access {
            self.forget_deleted_access();
        }
        self.resume_fills(at);
        self.forget_released_replica_disks();
        self.lose_missing_nodes(at, awaited_nodes);
        self.settle_incidents(at, if is_step { touched } else { None });
        debug_assert!(self.invariants().is_ok(), "{:?}", self.invariants());
        outcome
    }

    /// Applies a change, and then updates everything that depends on the changed VM.
    pub(crate) fn change_and_settle(
        &mut self,
        at: u64,
        touched: Option<VmId>,
        change: impl FnOnce(&mut Self) -> Applied,
    ) -> Outcome {
        let task = touched.and_then(|id| self.unindex(id));
        let volumes = touched.map(|id| self.dependent_volumes(id)).unwrap_or_default();
        let share = touched.and_then(|id| self.pool_share(id));
        let name = touched.and_then(|id| self.vms.get(&id)).map(|vm| vm.spec.name.clone());
        let containment = touched.map(|id| self.containment(id)).unwrap_or_default();
        let basis = touched.and_then(|id| Basis::of(self.vms.get(&id)?));
        let outcome = change(self).unwrap_or_else(Outcome::Rejected);
        if let Some(id) = touched {
            self.settle_standby(at, id, basis);
            self.settle_disk_move(at, id);
            self.undo_restore(id);
            self.make_waiting_changes(at, id);
            self.forget_cpu_features(id);
            self.forget_incomplete(id);
            self.forget_replaced_revert(id);
            self.settle_placement(id);
            self.settle_containment(at, id, containment);
            self.attach(id);
            self.reindex(id, task);
            if self.vms.get(&id).map(|vm| &vm.spec.name) != name.as_ref() {
                self.bind_vm_names();
            }
            self.delete_unused(volumes);
            self.settle_purges(at);
            self.settle_pool(id, share);
            if !matches!(outcome, Outcome::Rejected(_)) {
                self.settle_moves(at, id, task);
                self.move_volumes_to_pool(id);
                self.note_sector_sizes(id);
            }
        }
        outcome
    }

    /// Removes a VM's entries from the index, and returns the VM's current task.
    fn unindex(&mut self, id: VmId) -> Option<TaskId> {
        let mut index = std::mem::take(&mut self.index);
        let vm = self.vms.get(&id);
        if let Some(vm) = vm {
            index.take_out(vm, self);
        }
        let task = vm.and_then(|vm| vm.task);
        self.index = index;
        task
    }

    /// Adds a VM's entries to the index again after a command. `before` is the task that the VM had before the command.
    fn reindex(&mut self, id: VmId, before: Option<TaskId>) {
        let mut index = std::mem::take(&mut self.index);
        let vm = self.vms.get(&id);
        if let Some(vm) = vm {
            index.put_in(vm, self);
        }
        let tasks = [before, vm.and_then(|vm| vm.task)];
        for task in tasks.into_iter().flatten().filter_map(|id| self.tasks.get(&id)) {
            index.note_task(task);
        }
        self.index = index;
        self.trim_tasks();
    }

    fn change(&mut self, command: Command) -> Applied {
        let at = command.at;
        match command.change {
            Change::InitCluster { id, name, storage, first } => {
                self.init_cluster(at, crate::state::Cluster { id, name, storage }, first)
            }
            Change::CreateToken { hash, role, expires_at } => {
                self.create_token(at, hash, Some(role), expires_at)
            }
            Change::CreateHostToken { hash, expires_at } => {
                self.create_token(at, hash, None, expires_at)
            }
            Change::RedeemTokenForBoth { hash, name, address, ports, host_secret_hash } => {
                let newcomer = NewMember { name, address, ports };
                self.redeem_token_for_both(at, hash, host_secret_hash, newcomer)
            }
            Change::RedeemTokenWithKey(redemption) => self.redeem_token_with_key(at, redemption),
            Change::RedeemToken { hash, role, name, address, ports } => {
                self.redeem_token(at, hash, role, NewMember { name, address, ports })
            }
            Change::RegisterNode(registration) => {
                self.register_node(at, registration).inspect(|_| self.assign_node_addresses())
            }
            Change::NodeUnknown { node, boot_id, last_contact } => {
                self.node_unknown(at, node, boot_id, last_contact)
            }
            Change::NodeOnline { node, boot_id } => self.node_online(at, node, boot_id),
            Change::Cordon { node, cordoned: true } => self.cordon(at, node, true),
            Change::Cordon { node, cordoned: false } => {
                self.resume_node(at, node, self.policy.return_after_drain)
            }
            Change::Placement(change) => self.change_placement(at, change),
            Change::ConfirmDown { node, who } => self.confirm_down(at, node, who),
            Change::CreateVm { id, spec, rules, arbiter } => {
                self.create_vm(at, Vm { arbiter, ..Vm::new(id, spec, rules, at) })
            }
            Change::BeginTask(request) => self
                .begin_task(at, request.clone(), None)
                .map(|it| self.keep_down(at, &request, it)),
            Change::Advance { task, step_no, event } => self.advance(at, task, step_no, event),
            Change::SetPaused { vm, paused } => self.set_paused(at, vm, paused),
            Change::SwitchedOff { node, boot_id, device } => {
                self.switched_off(at, node, boot_id, device)
            }
            Change::NoteWatchdog { node, said } => self.note_watchdog(at, node, said),
            Change::SetVm { vm, patch } => self.reconfigure(at, vm, None, patch, Vec::new()),
            Change::Reconfigure { vm, name, patch, hardware } => {
                self.reconfigure(at, vm, name, patch, hardware)
            }
            Change::ReconfigureNow { request, name, patch, hardware } => {
                self.reconfigure_now(at, request, name, patch, hardware)
            }
            Change::BeginCheckpoint { request, name } => {
                self.begin_checkpoint(at, request, name, false)
            }
            Change::BeginThinCheckpoint { request, name } => {
                self.begin_checkpoint(at, request, name, true)
            }
            Change::SetCluster { patch } => self.set_cluster(at, patch),
            Change::LiftQuarantine { node, by } => self.lift_quarantine(at, node, &by),
            Change::Begin { request, because } => self.begin_task(at, request, Some(because)),
            Change::Stays { vm, node, why } => self.stays(at, vm, node, &why),
            Change::GuestHeld { vm, node, why } => self.guest_held(at, vm, node, why),
            Change::NoteDirtying { vm, dirtying } => self.note_dirtying(vm, dirtying),
            Change::NoteAccess { node, boot_id, news } => self.note_access(at, node, boot_id, news),
            Change::SetLink { vm, mac, link } => self.set_link(at, vm, mac, link),
            Change::NoteProcessor { node, boot_id, processor } => {
                self.note_cpu(node, boot_id, processor)
            }
            Change::NoteCapabilities { node, boot_id, capabilities } => {
                Ok(self.note_capabilities(node, boot_id, capabilities))
            }
            Change::RemoveMember { role, id, by } => {
                self.remove_member(at, role, id, &by).inspect(|_| self.assign_node_addresses())
            }
            Change::Topology(change) => self.change_topology(at, change),
            Change::Catalog(change) => self.change_catalog(at, change),
            Change::Backup(change) => self.change_backups(at, change),
            Change::Auth(change) => self.change_auth(at, change),
            Change::Directory(change) => self.change_directories(at, change),
            Change::Pool(change) => self.change_pools(at, change),
            Change::Audit(change) => self.change_audit(at, change),
            Change::Notification(change) => self.change_notifications(at, change),
            Change::ManagedCeph(change) => Ok(self.change_managed_ceph(at, change)),
            Change::Lun(change) => self.change_lun(at, change),
            Change::Ceph(change) => Ok(self.change_ceph(at, change)),
            Change::Ha(change) => self.change_ha(at, change),
            Change::Readiness(change) => Ok(self.change_readiness(at, change)),
            Change::CancelTask { task, by } => self.cancel_task(at, task, &by),
            Change::Work(change) => self.change_work(at, change),
            Change::WorkStep { task, step, change } => self.take_work_step(at, task, step, change),
            Change::Shutdown(change) => self.change_shutdown(at, change),
            Change::DiskMove(change) => self.change_disk_move(at, change),
            Change::Maintain(change) => self.change_maintenance(at, change),
            Change::Identity(change) => self.change_identities(at, change),
            Change::Dr(change) => self.change_dr(at, change),
            Change::Recovery(change) => self.change_recovery(at, change),
            Change::Profile { vm, change } => self.change_profile(at, vm, change),
            Change::Purge { request, disks } => self.begin_purge(at, request, disks),
            Change::Provision { id, spec, rules, arbiter, profile, volumes, copied } => {
                let vm = Vm { arbiter, profile, ..Vm::new(id, spec, rules, at) };
                self.provision(at, vm, &volumes, copied)
            }
            Change::RaiseVersion { to, supported_by } => self.raise_version(at, to, &supported_by),
        }
    }

    pub(crate) fn event(
        &mut self,
        at: u64,
        level: Level,
        about: EventSubject<'_>,
        text: impl Into<String>,
    ) {
        let text = text.into();
        let incident = self.file_event(at, about, &text);
        let vm = about.vm.and_then(|id| self.vms.get(&id));
        let event = Event {
            seq: self.next_event,
            at,
            level,
            vm: vm.map(|vm| vm.spec.name.clone()),
            vm_id: if self.version >= crate::version::BY_ID { vm.map(|vm| vm.id) } else { None },
            node: about.node.map(str::to_owned),
            task: about.task,
            text,
            incident,
            summary: None,
            pool: vm.map(|vm| vm.profile.pool.clone()).unwrap_or_default(),
        };
        self.next_event += 1;
        if self.events.len() == EVENTS_MAX {
            self.drop_oldest_event();
        }
        self.events.push_back(event);
    }

    /// Drops the oldest ended tasks until at most `ENDED_TASKS_MAX` remain.
    pub(crate) fn trim_tasks(&mut self) {
        while let Some(oldest) = self.index.pop_ended(ENDED_TASKS_MAX) {
            self.tasks.remove(&oldest);
        }
    }
}

/// The objects that an event refers to.
#[derive(Clone, Copy, Default)]
pub(crate) struct EventSubject<'a> {
    pub vm: Option<VmId>,
    pub node: Option<&'a str>,
    pub task: Option<TaskId>,
    /// Needed only if it does not follow from the VM or the node.
    pub incident: Option<u64>,
}

impl<'a> EventSubject<'a> {
    pub fn vm(vm: VmId) -> Self {
        Self { vm: Some(vm), ..Self::default() }
    }
    pub fn node(node: &'a str) -> Self {
        Self { node: Some(node), ..Self::default() }
    }
    pub fn incident(incident: Option<u64>) -> Self {
        Self { incident, ..Self::default() }
    }
    pub fn task(vm: VmId, task: TaskId) -> Self {
        Self { vm: Some(vm), task: Some(task), ..Self::default() }
    }
}
