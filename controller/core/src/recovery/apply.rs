//! Begins a recovery, and applies what it has found.

use std::collections::BTreeSet;

use bellwether_types::vm::Spec;
use bellwether_types::{MemberRole, NodeId, VmId, VmRules};

use super::reverts::{mark_partly_reverted, unmark_partly_reverted};
use super::{
    EVENT_MARGIN, INCIDENT_MARGIN, KEY_BYTES, MEMBER_MARGIN, NETWORK_MARGIN, ReconstructedVm,
    RecoveryChange, TASK_MARGIN,
};
use crate::apply::{Applied, EventSubject};
use crate::command::{Outcome, Registration, Rejection};
use crate::dr::Role;
use crate::maintenance::shutdown::ShutdownPhase;
use crate::placement::topology::positions;
use crate::state::{Desired, Index, Level, Liveness, Member, Node, Place, Runner, State, Vm};
use crate::storage::catalog::{VolumeKind, VolumeState};
use crate::tasks::cluster_task::{ClusterTask, ClusterTaskKind};
use crate::tasks::work::{LINKS_SOURCE, Target};
use crate::vm::hardware::{self, HardwareChange};

const INTERRUPTED: &str = "ended by the recovery of the cluster";
/// The longest part of a VM's name that leaves space for a suffix.
const NAME_STEM_MAX: usize = 54;

impl State {
    /// The ID for the single controller that a recovery starts with. No member can have been given this ID in the lost
    /// part of the Raft log.
    pub fn restored_member_id(&self) -> u64 {
        self.next_member + MEMBER_MARGIN
    }

    /// Turns this state into the first state of a cluster whose only controller is `sole`. This is not a Raft command:
    /// the result is written as a snapshot while no controller runs.
    pub fn begin_recovery(&mut self, at: u64, sole: Member, term: u64) {
        self.version = self.version.max(crate::version::MAINTENANCE);
        self.next_member = self.restored_member_id() + 1;
        self.next_task += TASK_MARGIN;
        if self.version >= crate::version::INCIDENTS {
            // The receivers of webhooks drop an event whose number they have seen.
            self.next_event += EVENT_MARGIN;
            self.incidents.last_id += INCIDENT_MARGIN;
        }
        self.catalog.last_network += NETWORK_MARGIN;
        // Mark every other controller ID below `next_member` as removed: any of them may belong to a controller that
        // joined in the lost part of the log.
        let lost = (1..self.next_member).filter(|id| *id != sole.id);
        self.removed.extend(lost.map(|id| (MemberRole::Controller, id)));
        self.removed.remove(&(MemberRole::Controller, sole.id));
        self.notifications.lost_controllers.clear();
        self.auth.web_urls.retain(|id, _| *id == sole.id);
        let suspends = self.version >= crate::version::ADOPTION;
        let revoked = if suspends {
            ""
        } else {
            ": users, tokens and certificates that were revoked may be valid again"
        };
        let text = format!(
            "the cluster is recovering, with {} as its only controller. Recent changes may be lost{revoked}",
            sole.name
        );
        let raft_of = |it: &Member| {
            let address = core::net::SocketAddr::new(it.address.parse().ok()?, it.ports.raft);
            Some((it.id, address.to_string()))
        };
        let others = self.controllers.values().filter(|it| it.id != sole.id);
        self.recovery.lost.extend(others.filter_map(raft_of));
        self.controllers = [(sole.id, sole)].into();
        // These tokens may have been used in the lost part of the log.
        self.tokens.clear();
        self.dr.invitations.clear();
        self.warn_of_warm_copies(at);
        self.warn_of_linked_sources(at);
        // Forget the unfinished volumes. In the lost part of the log, they may have been completed, or their paths
        // reused.
        self.catalog.volumes.retain(|_, volume| volume.state == VolumeState::Ready);
        self.nodes.values_mut().for_each(|node| doubt(node, at));
        for node in Vec::from_iter(self.nodes.keys().copied()) {
            self.forget_ceph_mount(node);
        }
        for it in self.dr.replications.values_mut() {
            it.is_unconfirmed |= it.owns() || matches!(it.role, Role::Surrendered { .. });
        }
        if self.version >= crate::version::SITE_SAFEGUARDS {
            self.recovery.uncompared_sites = self.dr.sites.keys().copied().collect();
        }
        self.end_cluster_work(at);
        self.doubt_repositories();
        if self.version >= crate::version::ADOPTION {
            // A later backup may have succeeded in the lost part of the log.
            for vm in self.vms.values_mut() {
                vm.profile.backup_error = None;
            }
        }
        let recovery = &mut self.recovery;
        (recovery.term, recovery.began_at, recovery.is_under_way) = (term, at, true);
        recovery.members_below = self.next_member;
        recovery.unsurveyed = self.nodes.keys().copied().collect();
        recovery.summary.clear();
        self.index = Index::of(self);
        self.event(at, Level::Warn, EventSubject::default(), text);
        if suspends {
            self.suspend_access(at);
        }
    }

    /// The recovery adopts the files of a warm import like any others, although they may lack the source's changes.
    fn warn_of_warm_copies(&mut self, at: u64) {
        let mut names = Vec::new();
        for work in self.running_work().filter(|work| work.is_warm_import()) {
            for target in &work.targets {
                if let Target::Volume(path) = target
                    && let Some(volume) = self.catalog.volumes.get(path)
                    && (volume.kind, volume.state) == (VolumeKind::Disk, VolumeState::Creating)
                {
                    names.push(volume.name.clone());
                }
            }
        }
        for name in names {
            let text = format!(
                "disk {name} was the copy of a warm import; unless its VM was cut over, it is outdated or inconsistent, \
                 so delete it"
            );
            self.event(at, Level::Warn, EventSubject::default(), text);
        }
    }

    /// The task of an adoption ends here, perhaps before it has taken the files from its source.
    fn warn_of_linked_sources(&mut self, at: u64) {
        let mut texts = Vec::new();
        for task in self.active_cluster_tasks() {
            if task.work.as_ref().is_some_and(|work| work.steps.contains_key(LINKS_SOURCE)) {
                texts.push(format!(
                    "the {} was under way, so its source may share files with disks of this cluster; where `stat` \
                     shows two links for a file of the source, delete that file or the disk before you start either",
                    task.subject
                ));
            }
        }
        for text in texts {
            self.event(at, Level::Warn, EventSubject::default(), text);
        }
    }

    /// Has the leader list every repository, and verify those with damage. A damaged backup may have been deleted or
    /// repaired since, and newer backups may share its damage.
    fn doubt_repositories(&mut self) {
        if self.version < crate::version::ADOPTION {
            return;
        }
        for repository in self.backups.repositories.values_mut() {
            repository.revision += 1;
            repository.needs_verification |= !repository.damaged.is_empty();
        }
    }

    /// Ends the cluster tasks. They may have progressed further than the old state shows, so none may continue
    /// automatically.
    fn end_cluster_work(&mut self, at: u64) {
        // A CA rotation is not ended, because members may already depend on the new CA.
        let ends = |task: &&ClusterTask| task.kind != ClusterTaskKind::RotateCa;
        let active: Vec<_> = self.active_cluster_tasks().filter(ends).map(|task| task.id).collect();
        (self.maintenance, self.placement) = Default::default();
        self.shutdown.leaving.clear();
        if self.shutdown.cluster.as_ref().is_none_or(|it| it.phase != ShutdownPhase::Down) {
            self.shutdown = Default::default();
        }
        for id in active {
            self.end_cluster_task(at, id, Err(INTERRUPTED.into()));
        }
    }

    pub(crate) fn change_recovery(&mut self, at: u64, change: RecoveryChange) -> Applied {
        match change {
            RecoveryChange::SetKey { key, by } => {
                if key.0.len() != KEY_BYTES {
                    return Err(Rejection::invalid(format!(
                        "a recovery key has {KEY_BYTES} bytes"
                    )));
                }
                let verb = if self.recovery.key.is_some() { "replaced" } else { "created" };
                if self.version >= crate::version::ENCRYPTION {
                    self.recovery.former_keys.extend(self.recovery.key.take());
                    self.recovery.former_keys.retain(|former| *former != key);
                }
                (self.recovery.key, self.recovery.backup_at) = (Some(key), 0);
                let text = format!("{by} {verb} the recovery key");
                self.event(at, Level::Info, EventSubject::default(), text);
            }
            RecoveryChange::NoteBackup { error } => self.note_configuration_backup(at, error),
            RecoveryChange::Settle(verdict) => return Ok(self.settle_recovered(at, *verdict)),
            RecoveryChange::EndFills { disks } => self.end_fills(at, &disks),
            RecoveryChange::Adopt(adoption) => self.adopt(at, adoption),
            RecoveryChange::ConfirmAccess { access, by } => {
                return self.confirm_access(at, &access, &by);
            }
            RecoveryChange::Surveyed { nodes, spared, arrived, next_task, summary } => {
                arrived.into_iter().for_each(|vm| self.end_outdated_replication(at, vm));
                self.next_task = self.next_task.max(next_task);
                self.spare(at, spared);
                self.surveyed(at, &nodes, summary);
            }
        }
        Ok(Outcome::Done)
    }

    fn note_configuration_backup(&mut self, at: u64, error: Option<String>) {
        match (&error, &self.recovery.backup_error) {
            (None, _) => self.recovery.backup_at = at,
            (Some(error), None) => {
                let text = format!("cannot back up the cluster's configuration: {error}");
                self.event(at, Level::Warn, EventSubject::default(), text);
            }
            (Some(_), Some(_)) => {}
        }
        self.recovery.backup_error = error;
    }

    fn spare(&mut self, at: u64, vms: BTreeSet<VmId>) {
        for vm in vms {
            if self.recovery.spared.insert(vm) {
                let text = format!(
                    "VM {vm} is running but cannot be adopted, because its agent has no record of its hardware; \
                     shut its guest down, and create the VM again"
                );
                self.event(at, Level::Error, EventSubject::default(), text);
            }
        }
    }

    fn surveyed(&mut self, at: u64, nodes: &BTreeSet<NodeId>, summary: String) {
        self.recovery.unsurveyed.retain(|node| !nodes.contains(node));
        let text = if std::mem::take(&mut self.recovery.is_under_way) {
            self.recovery.summary = summary;
            format!("the cluster has recovered. {}", self.recovery.summary)
        } else {
            let names: Vec<_> = nodes.iter().map(|node| self.node_name(*node)).collect();
            format!("the VMs on {} were compared with the recovered state", names.join(", "))
        };
        self.event(at, Level::Warn, EventSubject::default(), text);
    }

    fn settle_recovered(&mut self, at: u64, verdict: ReconstructedVm) -> Outcome {
        let mut vm = match (self.vms.get(&verdict.vm), &verdict.spec) {
            // Some nodes are surveyed only after the recovery has ended. A failover can then change the VM's place
            // between the survey and this command. In that case, ignore the reconstructed state.
            (Some(vm), _) if self.is_recovering() || vm.place == verdict.place => vm.clone(),
            (None, Some(spec)) => {
                Vm::new(verdict.vm, self.adoptable(verdict.vm, spec), VmRules::default(), at)
            }
            _ => return Outcome::Unchanged,
        };
        if let Some(task) = vm.task.take().and_then(|id| self.tasks.get_mut(&id)) {
            task.say(at, INTERRUPTED);
            (task.outcome, task.ended_at) = (Some(Err(INTERRUPTED.into())), at);
            task.step_no += 1;
        }
        vm.standby = None;
        let mut lost = Vec::new();
        if let Some(spec) = &verdict.spec {
            vm.spec = vm.spec_of(spec);
            // A change that waits for the VM to stop cannot have been made while the VM stayed in its place.
            let has_stayed =
                self.version >= crate::version::KEPT_CHANGES && vm.place == verdict.place;
            lost.extend(vm.changes.extract_if(.., |change| !has_stayed || change.is_of_device()));
        }
        if verdict.has_run || !matches!(verdict.place, Place::Sealed { .. }) {
            vm.untouched = None;
            vm.end_return();
        }
        vm.profile.disk_move.clone_from(&verdict.disk_move);
        self.settle_checkpoints(at, &mut vm, &verdict);
        if let Place::Runner(runner) | Place::Revoked(runner) = &verdict.place {
            self.expect_runner(at, runner);
            if verdict.has_run {
                vm.shown =
                    vm.shown.take().or_else(|| self.plan_cpu_features(&vm.spec, runner.node));
                vm.needs = self.needs_after_running_on(runner.node);
                vm.placed = vm.placed.take().filter(|placed| placed.node == runner.node);
                vm.profile.reverting = None;
            }
        } else {
            // The VM may have been reverted in the lost part of the log, and its guest may not have run since.
            vm.profile.begin_generation(self.version, at);
            vm.profile.seed_before_revert = vm.profile.generation_seed;
            // A VM starts only after its revert has ended. To repeat that would discard what the guest has written.
            if verdict.has_run && self.version >= crate::version::ADOPTION {
                vm.profile.reverting = None;
            }
        }
        if !self.is_recovering() {
            // A node that returns late has the VM's guest, so the record on the storage was out of date.
            unmark_partly_reverted(&mut vm);
        } else if verdict.is_partly_reverted && matches!(verdict.place, Place::Sealed { .. }) {
            // A state file resumes only on the disks that it records. A revert that waits must not be undone, because
            // another may have replaced it.
            vm.untouched = None;
        } else if verdict.is_partly_reverted {
            mark_partly_reverted(&mut vm, at);
        }
        let ReconstructedVm { epoch, place, desired, paused, arbiter, note, .. } = verdict;
        (vm.place, vm.desired, vm.paused, vm.arbiter) = (place, desired, paused, arbiter);
        if verdict.halts {
            halt(&mut vm);
        } else if desired == Desired::Running {
            vm.halted = None;
        }
        (vm.epoch, vm.changed_at) = (vm.epoch.max(epoch), at);
        (vm.pending, vm.to_place, vm.retry_at) = (None, None, 0);
        let (id, name) = (vm.id, vm.spec.name.clone());
        let is_adopted = self.vms.insert(id, vm).is_none();
        if is_adopted && self.version >= crate::version::ADOPTION {
            // Have the leader list the repositories again, to find this VM's backups.
            for repository in self.backups.repositories.values_mut() {
                repository.revision += 1;
            }
        }
        if !note.is_empty() {
            let text = format!("recovery: VM {name} {note}{}", describe_lost(&lost));
            self.event(at, Level::Warn, EventSubject::vm(id), text);
        }
        if verdict.has_run {
            self.end_outdated_replication(at, id);
        }
        if verdict.may_run_elsewhere {
            self.halt_for_other_site(at, id);
        }
        if verdict.is_partly_reverted {
            self.report_unfinished_revert(at, id);
        }
        Outcome::Done
    }

    /// Adjusts the specification of a VM that the survey found but the old state lacks. In the old state, the VM's name
    /// may still belong to a VM that was deleted in the lost part of the log.
    fn adoptable(&self, id: VmId, spec: &Spec) -> Spec {
        let mut spec = spec.clone();
        spec.possible_owners.retain(|node| self.nodes.contains_key(node));
        if self.check_name_free(&spec.name).is_err() {
            let stem: String = spec.name.chars().take(NAME_STEM_MAX).collect();
            spec.name = format!("{stem}-{:08x}", id.uuid().as_u128() & u128::from(u32::MAX));
        }
        spec
    }

    /// Forgets the checkpoints whose files are gone. Checkpoint files that the state does not know are protected from
    /// removal.
    fn settle_checkpoints(&mut self, at: u64, vm: &mut Vm, verdict: &ReconstructedVm) {
        let found = &verdict.checkpoints;
        for checkpoint in &vm.checkpoints {
            let is_gone = checkpoint.taken.is_some()
                && !checkpoint.is_coming_back
                && !found.contains(&checkpoint.task);
            if is_gone && self.version >= crate::version::ADOPTION {
                let text = format!(
                    "recovery: checkpoint {} of VM {} is forgotten, because its files are gone",
                    checkpoint.name, vm.spec.name
                );
                self.event(at, Level::Warn, EventSubject::vm(vm.id), text);
            }
        }
        vm.checkpoints
            .retain(|it| it.is_coming_back || it.taken.is_some() && found.contains(&it.task));
        let adopted = BTreeSet::from_iter(vm.adopted_checkpoints());
        let unknown = found.iter().filter(|task| {
            !adopted.contains(*task) && vm.checkpoints.iter().all(|it| it.task != **task)
        });
        self.recovery.kept_checkpoints.extend(unknown.map(|task| (vm.id, *task)));
    }

    /// Prepares the record of a node that has not answered the survey, but may run `runner`. Adds the record if it is
    /// missing, and clears an outdated boot ID, which would be mistaken for a fence proof.
    fn expect_runner(&mut self, at: u64, runner: &Runner) {
        if !self.nodes.contains_key(&runner.node) {
            self.readmit(at, runner.node, placeholder_name(runner.node));
        }
        let Some(node) = self.nodes.get_mut(&runner.node).filter(|it| !it.is_online()) else {
            return;
        };
        // The node's recorded boot ID may be older than the runner's. Clear it, because two different boot IDs would be
        // mistaken for proof that the node has rebooted since the runner started.
        if node.boot_id != Some(runner.boot_id) && !node.past_boots.contains(&runner.boot_id) {
            node.boot_id = None;
        }
    }

    /// Ends the replication of a VM that moved to this site in the lost part of the log. Otherwise the replication would
    /// still treat the other site as the owner. It would then stop the VM, and revert, overwrite or delete the VM's
    /// disks.
    fn end_outdated_replication(&mut self, at: u64, id: VmId) {
        let Some(it) = self.replication_of(id).filter(|it| !it.may_run(id)).cloned() else {
            return;
        };
        let place = self.vms.get(&id).map(|vm| &vm.place);
        if matches!(place, Some(Place::Revoked(_))) {
            // The VM may have moved back to the other site after it last ran here, so do not restart it.
            self.vms.entry(id).and_modify(|vm| vm.desired = Desired::Stopped);
        }
        self.dr.replications.remove(&it.id);
        self.index.remove_replication(&it);
        let text = format!(
            "recovery: {} has moved to this site since the recorded state, and is no longer replicated; check that it \
             does not run at site {}, then enable its replication again",
            it.name,
            self.site_name(it.peer)
        );
        self.event(at, Level::Error, EventSubject::vm(id), text);
        for (id, vm) in &it.vms {
            if !self.vms.contains_key(id) {
                let paths = Vec::from_iter(vm.files.values().map(|file| file.path.as_str()));
                let text = format!(
                    "recovery: the files of VM {0} are no replica any more: {1}; unless `bell vm list` shows {0}, \
                     create it again from them",
                    vm.name,
                    paths.join(", ")
                );
                self.event(at, Level::Error, EventSubject::default(), text);
            }
        }
    }

    /// Readmits a node that joined in the lost part of the log. The node's certificate proves that it has joined.
    pub(crate) fn readmit_registering(&mut self, at: u64, new: &Registration) {
        let is_placeholder = |node: &Node| node.name == placeholder_name(node.id);
        if new.node.0 >= self.recovery.members_below
            || !self.nodes.get(&new.node).is_none_or(is_placeholder)
        {
            return;
        }
        let is_taken = self.nodes.values().any(|node| node.name == new.name);
        let name = if is_taken { format!("{}-{}", new.name, new.node) } else { new.name.clone() };
        self.readmit(at, new.node, name);
    }

    fn readmit(&mut self, at: u64, id: NodeId, name: String) {
        if self.removed.contains(&(MemberRole::Agent, id.0)) {
            return;
        }
        let text = format!("recovery: node {name} was not recorded, and is a member again");
        self.event(at, Level::Warn, EventSubject::node(&name), text);
        let node = self.nodes.entry(id).or_insert_with(|| Node {
            liveness: Liveness::Unknown { since: at },
            ..Node::joining(id, String::new(), String::new(), 0)
        });
        node.name = name;
        self.recovery.unsurveyed.insert(id);
        self.index.positions = positions(self);
    }
}

/// Disables automatic restarts of the VM until an operator starts it. If the VM's runner is revoked, `desired` stays
/// unchanged, so that the runner is reinstated if its node returns.
fn halt(vm: &mut Vm) {
    vm.halted = Some(format!(
        "VM {0} may have been stopped or given other disks before the cluster was recovered; check `bell vm show \
         {0}`, then run `bell vm start {0}` or `bell vm stop {0}`",
        vm.spec.name
    ));
    if vm.place == Place::Stopped {
        vm.desired = Desired::Stopped;
    }
}

/// Clears all data about a node that a fence proof could be based on. That data may be outdated: the node may have come
/// back since, or disarmed its watchdog.
fn doubt(node: &mut Node, at: u64) {
    if node.liveness != Liveness::Joining {
        node.liveness = Liveness::Unknown { since: at };
    }
    (node.watchdog, node.access) = (None, None);
}

/// The name of a node that is known only from a claim.
fn placeholder_name(id: NodeId) -> String {
    format!("unknown-{id}")
}

/// The end of an event's text that lists the pending changes which a recovery has dropped. Empty if there are none.
fn describe_lost(changes: &[HardwareChange]) -> String {
    if changes.is_empty() {
        return String::new();
    }
    let list = hardware::in_words(changes);
    format!(
        ". Its pending changes may be out of date, and these were dropped: {list}; repeat those that it still lacks"
    )
}
