//! Decides where each VM is, from an outdated state and a survey.
//!
//! A claim is written before a guest runs, so it names the last runner. The first matching line applies:
//!
//! ```text
//!   a VMM with the claim's epoch: its guest runs or is paused ---> Runner
//!                                 it has sealed its guest -------> Sealed
//!                                 it is between two states ------> Revoked: the failover asks it again
//!   it has arrived with its memory, and has not run since -------> Sealed
//!   the claim names a state file, which exists ------------------> Sealed
//!   saved, the file exists, and nobody has claimed the VM since -> Sealed
//!   the last runner's node has released it ----------------------> Stopped, and it stays so
//!   there is a last runner --------------------------------------> Revoked: it needs a fence proof
//!   otherwise ---------------------------------------------------> Stopped
//! ```
//!
//! The claim records a guest's shutdown, but neither a forced stop nor a change of hardware, and a node forgets at a
//! reboot what it has released. If a VM's VMM was not found, the VM may thus have been stopped on purpose or changed.
//! It is therefore not restarted until an operator starts it. Nor is a VM that the other site may have failed over, and
//! its VMM is stopped.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::vm::Spec;
use bellwether_types::{Epoch, StateFileRef, TaskId, VmId, VmState, VmmReason};

use super::contents::{adoption, ended_fills};
use super::hardware::{actual_spec, moved_spec, open_move};
use super::survey::{ClaimSeen, Claimed, Incarnation, Survey};
use super::{Adoption, EPOCH_MARGIN, ReconstructedVm, RecoveryChange};
use crate::command::Change;
use crate::dr::Role;
use crate::state::{Desired, Place, Runner, State, Vm};
use crate::tasks::task::{Step, Task};
use crate::vm::state_file;

/// The commands that bring the state in line with a survey. They must be committed in order, except that those which
/// settle VMs may overtake each other.
///
/// A node that was unreachable during the recovery is surveyed after the recovery has ended. Such a late survey affects
/// only the VMs that run on the surveyed nodes.
pub fn reconcile(state: &State, survey: &Survey) -> Vec<Change> {
    let mut traces = traces(survey);
    if state.is_recovering() {
        for id in state.vms.keys() {
            traces.entry(*id).or_default();
        }
    }
    let (mut verdicts, mut spared) = (Vec::new(), BTreeSet::new());
    for (id, traces) in &traces {
        let evidence = Evidence::new(state, survey, *id, traces);
        match state.vms.get(id) {
            Some(vm) if state.is_recovering() => verdicts.push(evidence.judge(vm)),
            Some(vm) => verdicts.extend(evidence.judge_late(vm)),
            None => match evidence.adopt() {
                Some(verdict) => verdicts.push(verdict),
                None => spared.extend(evidence.last_vmm().map(|_| *id)),
            },
        }
    }
    let checkpoints = survey.storage.checkpoints.iter().map(|(_, task)| task.0);
    let last_task = survey.nodes.values().map(|node| node.last_task).chain(checkpoints).max();
    let surveyed = RecoveryChange::Surveyed {
        nodes: survey.nodes.keys().copied().collect(),
        summary: summary(state, survey, &verdicts),
        next_task: last_task.unwrap_or(0).saturating_add(1),
        spared,
        arrived: arrived(state, survey),
    };
    let adopts = state.version >= crate::version::ADOPTION;
    let mut found = adoption(state, survey, &verdicts.iter().map(|it| it.vm).collect());
    if state.is_recovering() {
        found.note(
            "these files have saved memory that the recovered configuration does not know, so their VMs may boot again",
            &unused_state_files(survey, &verdicts),
        );
    }
    let disks = ended_fills(state, &survey.storage.contents);
    let mut changes = Vec::new();
    if adopts && state.is_recovering() && !disks.is_empty() {
        changes.push(RecoveryChange::EndFills { disks });
    }
    changes.extend(verdicts.into_iter().map(|verdict| RecoveryChange::Settle(Box::new(verdict))));
    if adopts && found != Adoption::default() {
        changes.push(RecoveryChange::Adopt(found));
    }
    changes.push(surveyed);
    changes.into_iter().map(Change::Recovery).collect()
}

/// The replicated VMs that may have moved to this site. The replica's record shows that, but it is written after the
/// VMs can run, so the claims count too. A site has a claim for a replicated VM only if the site has owned
/// that VM at some time, so a VM counts if it has a claim but is missing from the state. A damaged claim does not show
/// when the VM last ran here, so at the replica site it counts even if the VM is in the state.
fn arrived(state: &State, survey: &Survey) -> BTreeSet<VmId> {
    let may_have_run = |(id, seen): &(&VmId, &ClaimSeen)| {
        let Some(replication) = state.replication_of(**id) else { return false };
        let is_kept = state.vms.contains_key(*id);
        match seen {
            ClaimSeen::Unclaimed => false,
            ClaimSeen::Claimed(_) => !is_kept,
            ClaimSeen::Damaged => !is_kept || replication.role == Role::Replica,
        }
    };
    let mut arrived = BTreeSet::new();
    if !state.is_recovering() {
        return arrived;
    }
    arrived.extend(survey.storage.claims.iter().filter(may_have_run).map(|(id, _)| *id));
    for (id, generation) in &survey.storage.contents.owned_generations {
        if let Some(replication) = state.dr.replications.get(id)
            && *generation > replication.generation
        {
            arrived.extend(replication.vms.keys());
        }
    }
    arrived
}

/// The state files from which no VM can resume. Those of a VM that runs are left over from a migration.
fn unused_state_files(survey: &Survey, verdicts: &[ReconstructedVm]) -> BTreeSet<String> {
    let places = BTreeMap::from_iter(verdicts.iter().map(|it| (it.vm.to_string(), &it.place)));
    let mut unused = BTreeSet::new();
    for path in &survey.storage.state_files {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let Some((vm, _)) = name.strip_suffix(".state").and_then(|it| it.split_once('.')) else {
            continue;
        };
        let is_used = match places.get(vm) {
            Some(Place::Sealed { file, .. }) => file.path == *path,
            Some(Place::Runner(_)) => true,
            Some(Place::Stopped | Place::Revoked(_)) | None => false,
        };
        if !is_used {
            unused.insert(path.display().to_string());
        }
    }
    unused
}

/// The VMMs and epochs of one VM that the nodes have reported.
#[derive(Default)]
struct Traces<'a> {
    vmms: Vec<(Runner, &'a Incarnation)>,
    highest: Option<Epoch>,
}

fn traces(survey: &Survey) -> BTreeMap<VmId, Traces<'_>> {
    let mut all: BTreeMap<VmId, Traces<'_>> = BTreeMap::new();
    for (node, seen) in &survey.nodes {
        for (vm, it) in &seen.incarnations {
            let traces = all.entry(*vm).or_default();
            traces.vmms.push((Runner { node: *node, epoch: it.epoch, boot_id: seen.boot_id }, it));
            traces.highest = traces.highest.max(Some(it.epoch));
        }
        for (vm, floor) in &seen.floors {
            let traces = all.entry(*vm).or_default();
            traces.highest = traces.highest.max(Some(*floor));
        }
    }
    all
}

/// A VM's reconstructed place and desired state, and a note for the event log (empty if the old state was right).
type Finding = (Place, Desired, &'static str);

struct Evidence<'a> {
    state: &'a State,
    survey: &'a Survey,
    id: VmId,
    traces: &'a Traces<'a>,
    seen: Option<&'a ClaimSeen>,
    claim: Option<&'a Claimed>,
}

impl<'a> Evidence<'a> {
    fn new(state: &'a State, survey: &'a Survey, id: VmId, traces: &'a Traces<'a>) -> Self {
        let seen = survey.storage.claims.get(&id);
        let claim = match seen {
            Some(ClaimSeen::Claimed(claim)) => Some(claim),
            _ => None,
        };
        Self { state, survey, id, traces, seen, claim }
    }

    fn judge(&self, vm: &Vm) -> ReconstructedVm {
        let vmm = self.last_vmm();
        let (place, desired, note) = vmm
            .map(|(runner, it)| self.by_vmm(vm, runner, it))
            .or_else(|| self.by_arrival())
            .or_else(|| self.by_state_file(vm))
            .unwrap_or_else(|| self.by_last_runner(vm));
        let holder = match &place {
            Place::Runner(runner) | Place::Revoked(runner) => self.state.node_name(runner.node),
            Place::Stopped | Place::Sealed { .. } => String::new(),
        };
        let (spec, hardware_note) = self.hardware(vm).unzip();
        let is_sealed = matches!(place, Place::Sealed { .. });
        let has_run = self.was_claimed_since(vm)
            || vmm.is_some_and(|(runner, _)| runner.epoch >= self.horizon(vm));
        let may_run_elsewhere = self.may_run_elsewhere(has_run);
        // A guest runs only after its revert has ended.
        let is_partly_reverted =
            vmm.is_none() && self.survey.storage.contents.reverts.contains_key(&self.id);
        let desired = if is_partly_reverted && !is_sealed { Desired::Stopped } else { desired };
        let halts =
            may_run_elsewhere || (vmm.is_none() && desired == Desired::Running && !is_sealed);
        let desired = match place {
            _ if !may_run_elsewhere => desired,
            Place::Sealed { .. } => Desired::Saved,
            _ => Desired::Stopped,
        };
        let mut notes = Vec::new();
        if !note.is_empty() {
            notes.push(note.replace("NODE", &holder));
        }
        notes.extend(hardware_note);
        // A state of an earlier cluster version cannot record either doubt, so only the event tells of them.
        let records_doubts = self.state.version >= crate::version::SITE_SAFEGUARDS;
        if is_partly_reverted && !is_sealed && !records_doubts {
            notes.push("may have partly reverted disks, so restore a checkpoint first".into());
        }
        if may_run_elsewhere && !records_doubts {
            notes.push("may be running at the other site, so check there first".into());
        }
        if halts {
            notes.push("is restarted only by `bell vm start`".into());
        }
        let sealed_at = match &place {
            Place::Sealed { file, .. } => Some(file.epoch),
            Place::Runner(_) | Place::Revoked(_) | Place::Stopped => None,
        };
        let claimed_at = self.claim.map(|it| it.by.epoch);
        let seen = [Some(vm.epoch), self.traces.highest, claimed_at, sealed_at];
        let highest = seen.into_iter().flatten().max().unwrap_or(vm.epoch);
        let of_vm = (self.id, TaskId(0))..=(self.id, TaskId(u64::MAX));
        ReconstructedVm {
            vm: self.id,
            epoch: Epoch(highest.0.saturating_add(EPOCH_MARGIN)),
            place,
            desired,
            paused: vmm.is_some_and(|(_, it)| {
                it.state == VmState::Paused && VmmReason::of(&it.reason) == VmmReason::Administrator
            }),
            arbiter: vmm.and_then(|(_, it)| it.arbiter).unwrap_or(vm.arbiter),
            spec,
            disk_move: open_move(vm, vmm),
            halts,
            may_run_elsewhere: may_run_elsewhere && records_doubts,
            is_partly_reverted: is_partly_reverted && records_doubts,
            has_run,
            checkpoints: self.survey.storage.checkpoints.range(of_vm).map(|it| it.1).collect(),
            note: notes.join("; it "),
        }
    }

    /// Whether the storage records an automatic failover of the VM that the state would not respect.
    fn may_run_elsewhere(&self, has_run: bool) -> bool {
        let mut records = self.survey.storage.contents.witnesses.iter();
        records.any(|it| it.vm == self.id && self.state.ignores_witness(it, has_run))
    }

    /// The VM's actual specification and a note for the event log, if the specification in the old state is out of
    /// date.
    fn hardware(&self, vm: &Vm) -> Option<(Spec, String)> {
        match self.last_vmm().filter(|(_, it)| it.spec.is_some()) {
            Some((runner, it)) => actual_spec(vm, runner, it)
                .map(|spec| (spec, "has other hardware than was recorded".to_owned())),
            None => moved_spec(vm, self.survey.storage.moves.get(&self.id)?),
        }
    }

    /// Reconstructs a VM whose node was surveyed only after the recovery had ended. Returns `None` unless the VMM found
    /// there is the VM's revoked runner. The place stays `Revoked` for now; the VM's failover task reinstates the
    /// runner later.
    fn judge_late(&self, vm: &Vm) -> Option<ReconstructedVm> {
        let (runner, _) = self.last_vmm()?;
        let place = Place::Revoked(runner.clone());
        if vm.place == place {
            Some(ReconstructedVm { place, epoch: vm.epoch, ..self.judge(vm) })
        } else {
            None
        }
    }

    /// Reconstructs a VM that was created in the lost part of the log.
    fn adopt(&self) -> Option<ReconstructedVm> {
        let spec = self.last_vmm()?.1.spec.clone().filter(|spec| spec.validate().is_ok())?;
        let vm = Vm::new(self.id, spec.clone(), Default::default(), 0);
        let note = "was not recorded, and is adopted with default rules and no pool".to_owned();
        Some(ReconstructedVm { spec: Some(spec), note, ..self.judge(&vm) })
    }

    /// The VMM that holds the VM's current memory. A VMM does not count if a later one has claimed the VM, or if it has
    /// handed the VM over.
    fn last_vmm(&self) -> Option<(&'a Runner, &'a Incarnation)> {
        let counts = |(runner, it): &&(Runner, &Incarnation)| {
            let is_last = match self.claim {
                Some(claim) => {
                    runner.epoch >= claim.by.epoch
                        && claim.handover.is_none_or(|file| file.epoch < runner.epoch)
                }
                // Without a claim, a VMM counts only if its guest runs or the state knows the VM. That excludes the
                // leftover VMM of a deleted VM, which has no claim and is paused.
                None => it.state == VmState::Running || self.state.vms.contains_key(&self.id),
            };
            let has_ended =
                matches!(it.state, VmState::Stopped | VmState::Failed | VmState::Stopping);
            is_last && it.may_have_run && !has_ended
        };
        // Prefer a VMM whose guest is alive to one that is still waiting for the locks.
        let is_alive = |it: &Incarnation| matches!(it.state, VmState::Running | VmState::Paused);
        let vmms = self.traces.vmms.iter().filter(counts);
        let last = vmms.max_by_key(|(runner, it)| (is_alive(it), runner.epoch));
        last.map(|(runner, it)| (runner, *it))
    }

    fn by_vmm(&self, vm: &Vm, runner: &Runner, it: &Incarnation) -> Finding {
        let is_known = vm.place.runner() == Some(runner);
        // True if the old state already records that the other site owns the VM. This site is then stopping the VM, so
        // its desired state must not be reset to `Running`.
        let is_leaving = !self.state.is_owned(vm.id) && runner.epoch < self.horizon(vm);
        let desired = if is_leaving { vm.desired } else { Desired::Running };
        let is_valid = |file: &StateFileRef| {
            let cluster = self.state.cluster.as_ref();
            cluster.is_some_and(|it| state_file::check(&it.storage, vm.id, runner, file).is_ok())
        };
        // Memory that was sent over the network is in no state file, so such a VM becomes `Revoked` rather than
        // `Sealed`. Its failover then tells the VMM that sealed the guest to resume it.
        match (it.state, it.sealed.clone().filter(|file| is_valid(file) && !file.is_direct())) {
            (VmState::Running | VmState::Paused, _) => {
                let note = if is_known { "" } else { "was found running on NODE" };
                (Place::Runner(runner.clone()), desired, note)
            }
            (VmState::Saved, Some(file)) => {
                let desired = if vm.desired == Desired::Running { desired } else { Desired::Saved };
                (Place::Sealed { file, sealer: None }, desired, "was found sealed in a state file")
            }
            _ => (Place::Revoked(runner.clone()), desired, "was in the middle of a task on NODE"),
        }
    }

    /// Finds a VM that a switchover in the lost part of the log has brought here with its memory.
    fn by_arrival(&self) -> Option<Finding> {
        let storage = &self.survey.storage;
        let replication = self.state.replication_of(self.id)?;
        if *storage.contents.owned_generations.get(&replication.id)? <= replication.generation {
            return None;
        }
        let file = storage.arrived_states.get(&self.id)?;
        let may_have_run = match self.seen {
            None | Some(ClaimSeen::Unclaimed) => false,
            Some(ClaimSeen::Claimed(claim)) => claim.is_locked || claim.by.epoch > file.epoch,
            Some(ClaimSeen::Damaged) => true,
        };
        // An agent has reported the path, and every node may open it.
        let cluster = self.state.cluster.as_ref()?;
        if may_have_run
            || !state_file::is_file_of(&file.path, &cluster.storage, self.id, file.epoch)
        {
            return None;
        }
        let note = "has arrived saved from the other site; `bell vm restore` resumes it";
        Some((Place::Sealed { file: file.clone(), sealer: None }, Desired::Saved, note))
    }

    fn by_state_file(&self, vm: &Vm) -> Option<Finding> {
        let sealed = |file: &StateFileRef| Place::Sealed { file: file.clone(), sealer: None };
        let exists = |file: &StateFileRef| self.survey.storage.state_files.contains(&file.path);
        let recorded = match (&vm.place, self.task(vm).map(|task| &task.step)) {
            (Place::Sealed { file, .. }, _)
            | (_, Some(Step::Activate { file: Some(file), .. } | Step::Resume { file, .. })) => {
                Some(file)
            }
            _ => None,
        };
        if let Some(file) = self.handed_over().filter(exists) {
            if recorded.is_some_and(|it| it.hash == file.hash) && vm.coming_back().is_none() {
                return Some((sealed(&file), saved_unless_running(vm), ""));
            }
            let oldest = match &vm.place {
                Place::Runner(runner) | Place::Revoked(runner) => runner.epoch,
                Place::Stopped | Place::Sealed { .. } => self.horizon(vm),
            };
            if file.epoch >= oldest {
                let note = "was found saved; check its disks, then run `bell vm restore`";
                return Some((sealed(&file), Desired::Saved, note));
            }
        }
        let Place::Sealed { file, .. } = &vm.place else { return None };
        // Accept a missing file during a revert to a checkpoint: the checkpoint's state file appears at the recorded
        // path only once the disks are reverted.
        let is_there = exists(file) || vm.coming_back().is_some();
        let is_unused = match self.seen {
            Some(ClaimSeen::Claimed(_)) => !self.was_claimed_since(vm),
            // A VM that has arrived from another site with its memory has no claim until it runs here.
            None | Some(ClaimSeen::Unclaimed) => vm.placed.is_none(),
            Some(ClaimSeen::Damaged) => false,
        };
        if is_there && is_unused {
            Some((sealed(file), saved_unless_running(vm), ""))
        } else {
            None
        }
    }

    /// The state file that the claim records from a handover. `None` if a VMM with a later epoch holds the claim and
    /// its node was not surveyed, because that VMM may resume the guest.
    fn handed_over(&self) -> Option<StateFileRef> {
        let (claim, cluster) = (self.claim?, self.state.cluster.as_ref()?);
        let handover = claim.handover?;
        let may_resume = claim.is_locked
            && claim.by.epoch > handover.epoch
            && !self.survey.nodes.contains_key(&claim.by.node);
        if may_resume {
            None
        } else {
            Some(state_file::handed_over(&cluster.storage, self.id, &handover))
        }
    }

    fn by_last_runner(&self, vm: &Vm) -> Finding {
        let stopped = |note| (Place::Stopped, Desired::Stopped, note);
        let recorded = match &vm.place {
            Place::Runner(runner) | Place::Revoked(runner) => Some(runner),
            Place::Stopped | Place::Sealed { .. } => None,
        };
        let had_claim = vm.placed.is_some() || recorded.is_some() && vm.task.is_none();
        let is_deleted = self.seen.is_none() && had_claim;
        let claim = if self.was_claimed_since(vm) { self.claim } else { None };
        let last = [recorded, claim.map(|it| &it.by)].into_iter().flatten();
        let Some(last) = last.max_by_key(|runner| runner.epoch) else {
            return match &vm.place {
                _ if is_deleted => stopped(DELETED),
                Place::Sealed { .. } => {
                    stopped("has no usable saved state any more, and is stopped")
                }
                _ => (Place::Stopped, vm.desired, ""),
            };
        };
        let revoked = |desired, note| (Place::Revoked(last.clone()), desired, note);
        let node = self.survey.nodes.get(&last.node);
        let floor =
            node.filter(|it| it.boot_id == last.boot_id).and_then(|it| it.floors.get(&vm.id));
        let is_locked = claim.or(self.claim).is_some_and(|it| it.is_locked && it.by == *last);
        let has_shut_down = self.claim.is_some_and(|it| it.has_shut_down && it.by == *last);
        if is_deleted {
            revoked(Desired::Stopped, DELETED)
        } else if vm.coming_back().is_some() {
            let note =
                "may have partly reverted disks; restore its checkpoint again before it starts";
            revoked(Desired::Stopped, note)
        } else if vm.place == Place::Revoked(last.clone()) {
            revoked(vm.desired, "")
        } else if floor.is_some_and(|floor| *floor >= last.epoch) {
            stopped("was found stopped; check its disks before you start it")
        } else if has_shut_down {
            revoked(Desired::Stopped, "was found shut down; check its disks before you start it")
        } else if node.is_none() && is_locked {
            revoked(Desired::Running, "may be running on NODE, which has not answered")
        } else {
            let desired = if vm.desired == Desired::Saved { Desired::Stopped } else { vm.desired };
            revoked(desired, "last ran on NODE, and needs a fence proof")
        }
    }

    fn task(&self, vm: &Vm) -> Option<&'a Task> {
        self.state.tasks.get(&vm.task?)
    }

    /// The lowest epoch under which the guest may have run without a record of that in the outdated cluster state.
    fn horizon(&self, vm: &Vm) -> Epoch {
        let attempt = self.task(vm).and_then(|task| task.step.attempt());
        let epochs = attempt.into_iter().chain(vm.standby.as_ref().map(|it| it.attempt()));
        epochs.map(|attempt| attempt.epoch).min().unwrap_or(vm.epoch.next())
    }

    fn was_claimed_since(&self, vm: &Vm) -> bool {
        self.claim.is_some_and(|claim| claim.by.epoch >= self.horizon(vm))
    }
}

const DELETED: &str = "has no claim any more, so it was probably deleted; it stays stopped";

fn saved_unless_running(vm: &Vm) -> Desired {
    if vm.desired == Desired::Running { Desired::Running } else { Desired::Saved }
}

fn summary(state: &State, survey: &Survey, verdicts: &[ReconstructedVm]) -> String {
    let count = |test: fn(&Place) -> bool| verdicts.iter().filter(|it| test(&it.place)).count();
    let mut text = format!(
        "VMs running: {}, saved: {}, stopped: {}, waiting for their node or a fence proof: {}",
        count(|place| matches!(place, Place::Runner(_))),
        count(|place| matches!(place, Place::Sealed { .. })),
        count(|place| matches!(place, Place::Stopped)),
        count(|place| matches!(place, Place::Revoked(_))),
    );
    let settled: BTreeSet<VmId> = verdicts.iter().map(|verdict| verdict.vm).collect();
    let unknown = survey.storage.claims.keys().filter(|id| !settled.contains(id)).count();
    if unknown > 0 && state.is_recovering() {
        text += &format!("; claims of unknown VMs, whose files are left alone: {unknown}");
    }
    text
}
