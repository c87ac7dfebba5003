//! Recovery from a lost quorum: an old state is reconciled with the nodes' reports and the claims.

use bellwether_types::vm::{DiskSpec, NicSpec, Spec, VmSpec};
use bellwether_types::{BootId, Epoch, Handover, MemberRole, NodeId, Ports, TaskId, VmId, VmState};

use super::model::Model;
use super::scenarios::running;
use crate::command::{Change, Registration};
use crate::fencing::ha::HaChange;
use crate::recovery::{
    self, ClaimSeen, Claimed, EPOCH_MARGIN, Incarnation, Moved, NodeSurvey, Survey, term_after,
};
use crate::storage::disk_move::{DiskMove, MoveVerb, Relocation};
use crate::tasks::task::TaskRequest;
use crate::vm::hardware::HardwareChange;
use crate::vm::state_file;
use crate::{Desired, Member, Outcome, Place, Runner, TaskKind, reconcile};

/// A recovering cluster whose state has one VM, and the evidence that a test adds.
pub struct Case {
    pub model: Model,
    pub vm: VmId,
    pub recorded: Runner,
    pub survey: Survey,
}

impl Case {
    /// A recovering cluster whose state, which may be outdated, says that the VM is running.
    fn new() -> Self {
        Self::after(|_, _| {})
    }

    pub fn after(more: impl FnOnce(&mut Model, VmId)) -> Self {
        let (mut model, vm, _) = running();
        let recorded = model.place(vm).runner().unwrap().clone();
        more(&mut model, vm);
        Self::of(model, vm, recorded)
    }

    pub fn of(mut model: Model, vm: VmId, recorded: Runner) -> Self {
        let sole =
            Member { id: 1, name: "n1".into(), address: "a".into(), ports: Ports::default() };
        model.state.begin_recovery(model.now, sole, 1 << 24);
        Self { model, vm, recorded, survey: Survey::default() }
    }

    /// A runner that was recorded only in the lost part of the log.
    fn later(&self) -> Runner {
        let (node, host) = self.model.hosts.iter().find(|it| *it.0 != self.recorded.node).unwrap();
        Runner { node: *node, epoch: Epoch(50), boot_id: host.boot }
    }

    pub fn node(&mut self, runner: &Runner) -> &mut NodeSurvey {
        self.model.apply(Change::NodeOnline { node: runner.node, boot_id: runner.boot_id });
        self.survey.nodes.entry(runner.node).or_insert(NodeSurvey {
            boot_id: runner.boot_id,
            incarnations: Default::default(),
            floors: Default::default(),
            last_task: 0,
        })
    }

    pub fn claim(&mut self, vm: VmId, by: &Runner, is_locked: bool, handover: Option<Handover>) {
        let claim = Claimed { by: by.clone(), is_locked, has_shut_down: false, handover };
        self.survey.storage.claims.insert(vm, ClaimSeen::Claimed(claim));
    }

    pub fn runs(&mut self, vm: VmId, runner: &Runner, spec: Option<Spec>) {
        let incarnation = Incarnation {
            epoch: runner.epoch,
            state: VmState::Running,
            reason: String::new(),
            may_have_run: true,
            sealed: None,
            arbiter: None,
            spec,
            moving: None,
        };
        self.node(runner).incarnations.insert(vm, incarnation);
        self.claim(vm, runner, true, None);
    }

    pub fn settle(&mut self) -> (Place, Desired) {
        for change in recovery::reconcile(&self.model.state, &self.survey) {
            assert_eq!(self.model.apply(change), Outcome::Done);
        }
        assert!(!self.model.state.is_recovering());
        let vm = &self.model.state.vms[&self.vm];
        (vm.place.clone(), vm.desired)
    }

    /// A case in which the VM's node does not answer, and the claim matches the old state.
    fn silent() -> Self {
        let mut case = Self::new();
        let (vm, recorded) = (case.vm, case.recorded.clone());
        case.model.hosts.get_mut(&recorded.node).unwrap().connected = false;
        case.claim(vm, &recorded, true, None);
        assert_eq!(case.settle(), (Place::Revoked(recorded), Desired::Running));
        case
    }

    pub fn spec(&self) -> Spec {
        self.model.state.vms[&self.vm].spec.clone()
    }
}

fn uuid(number: u128) -> uuid::Uuid {
    uuid::Uuid::from_u128(number)
}

#[test]
fn nothing_is_planned_granted_or_begun_while_recovering() {
    let Case { mut model, vm, recorded, .. } = Case::new();
    assert_eq!(reconcile::plan(&model.state, &model.observed, &Default::default(), 0, 1 << 40), []);
    assert_eq!(reconcile::grants(&model.state, recorded.node, recorded.boot_id), []);
    assert!(matches!(model.begin(vm, TaskKind::Stop), Outcome::Rejected(_)));
    assert!(
        model.state.removed.contains(&(MemberRole::Controller, 700)),
        "it may have joined since"
    );
    assert!(!model.state.removed.contains(&(MemberRole::Controller, 1)));
}

#[test]
fn a_vm_is_adopted_where_it_runs_with_the_hardware_that_it_has() {
    let mut case = Case::new();
    let (later, spec) = (case.later(), case.spec().map(|it| VmSpec { memory_mib: 512, ..it }));
    case.runs(case.vm, &later, Some(spec.clone()));
    assert_eq!(case.settle(), (Place::Runner(later), Desired::Running));
    assert_eq!(case.spec(), spec);
    assert_eq!(case.model.state.vms[&case.vm].epoch, Epoch(50 + EPOCH_MARGIN));
}

#[test]
fn recovery_records_a_vm_as_paused_only_if_an_administrator_paused_it() {
    for (reason, is_paused) in
        [("administrator", true), ("disk-error: /home/administrator/web.raw: no space", false)]
    {
        let mut case = Case::new();
        let (vm, runner) = (case.vm, case.recorded.clone());
        case.runs(vm, &runner, None);
        let vmm = case.node(&runner).incarnations.get_mut(&vm).unwrap();
        (vmm.state, vmm.reason) = (VmState::Paused, reason.into());
        case.settle();
        assert_eq!(case.model.state.vms[&vm].paused, is_paused, "{reason}");
    }
}

#[test]
fn a_vm_that_was_stopped_or_deleted_since_is_not_started() {
    let mut case = Case::new();
    let (vm, recorded) = (case.vm, case.recorded.clone());
    case.claim(vm, &recorded, false, None);
    case.node(&recorded).floors.insert(vm, recorded.epoch);
    assert_eq!(case.settle(), (Place::Stopped, Desired::Stopped));
    let mut without_claim = Case::new();
    assert_eq!(without_claim.settle().1, Desired::Stopped);
}

#[test]
fn a_vm_that_its_node_has_forgotten_is_halted_unless_its_guest_shut_down() {
    for (has_shut_down, desired) in [(true, Desired::Stopped), (false, Desired::Running)] {
        let mut case = Case::new();
        let (vm, by) = (case.vm, case.recorded.clone());
        case.node(&by);
        let claim = Claimed { by: by.clone(), is_locked: false, has_shut_down, handover: None };
        case.survey.storage.claims.insert(vm, ClaimSeen::Claimed(claim));
        assert_eq!(case.settle(), (Place::Revoked(by), desired));
        assert_eq!(case.model.state.vms[&vm].halted.is_none(), has_shut_down);
    }
}

#[test]
fn recovery_does_not_infer_a_reboot_from_the_stale_boot_id_of_a_silent_node() {
    let mut case = Case::new();
    let later = Runner { boot_id: BootId::from_uuid(uuid(77)), ..case.later() };
    case.claim(case.vm, &later, true, None);
    assert_eq!(case.settle(), (Place::Revoked(later.clone()), Desired::Running));
    assert_eq!(case.model.state.nodes[&later.node].boot_id, None);
}

#[test]
fn the_vm_of_a_dead_node_is_halted_until_an_operator_decides() {
    for (kind, running) in [(TaskKind::Start, 1), (TaskKind::Stop, 0)] {
        let Case { mut model, vm, recorded, .. } = Case::silent();
        model.power_off(recorded.node);
        model.settle(8);
        assert_eq!(model.place(vm), &Place::Stopped);
        assert!(model.state.vms[&vm].halted.as_ref().unwrap().contains("bell vm start web"));
        model.begin(vm, kind);
        model.settle(3);
        assert_eq!((model.running(vm).len(), &model.state.vms[&vm].halted), (running, &None));
    }
}

#[test]
fn memory_that_a_silent_node_hands_over_is_kept_and_not_resumed() {
    let Case { mut model, vm, recorded, .. } = Case::silent();
    let memory = model.memory(vm);
    model.hand_over(recorded.node, vm, recorded.epoch);
    model.settle(8);
    assert_eq!((model.state.vms[&vm].desired, model.memory(vm)), (Desired::Saved, None));
    model.begin(vm, TaskKind::Restore);
    model.settle(3);
    assert_eq!(model.memory(vm), memory);
}

#[test]
fn a_node_that_returns_is_surveyed_before_its_runner_is_reinstated() {
    for is_suspended in [false, true] {
        let mut case = Case::silent();
        let (vm, recorded) = (case.vm, case.recorded.clone());
        if is_suspended {
            let suspend = HaChange::Suspend { vm: None, duration_ms: 60_000, by: "admin".into() };
            assert_eq!(case.model.apply(Change::Ha(suspend)), Outcome::Done);
        }
        case.model.hosts.get_mut(&recorded.node).unwrap().connected = true;
        case.model.settle(4);
        let spec = case.spec().map(|it| VmSpec { disks: vec![DiskSpec::raw("/s/new.raw")], ..it });
        case.runs(vm, &recorded, Some(spec.clone()));
        assert_eq!(case.settle().0, Place::Revoked(recorded.clone()));
        case.model.settle(4);
        let found = &case.model.state.vms[&vm];
        assert_eq!((found.place.runner(), &found.spec), (Some(&recorded), &spec));
        assert_eq!(found.halted, None);
    }
}

#[test]
fn recovery_keeps_the_pending_changes_that_the_runner_cannot_have_made() {
    let (known, other) = (DiskSpec::raw("/s/a.raw"), DiskSpec::raw("/s/b.raw"));
    let changes = [HardwareChange::MemoryMib(512), HardwareChange::AddDisk(other.clone())];
    let nic: NicSpec = "bridge=br0".parse().unwrap();
    for (disks, kept) in [(vec![known.clone()], 2), (vec![known.clone(), other], 1)] {
        let mut case = Case::new();
        let (vm, recorded) = (case.vm, case.recorded.clone());
        case.model.state.version = crate::version::LATEST;
        let record = case.model.state.vms.get_mut(&vm).unwrap();
        (record.spec.disks, record.changes) = (vec![known.clone()], changes.to_vec());
        record.spec.nics = vec![nic.clone()];
        case.model.state.index = crate::state::Index::of(&case.model.state);
        // After a hotplug, the agent's record spells out each NIC's address and slot, which is no difference.
        let nics = vec![nic.clone().named_at(vm, 0)];
        case.runs(
            vm,
            &recorded,
            Some(case.spec().map(|it| VmSpec { disks: disks.clone(), nics, ..it })),
        );
        case.settle();
        assert_eq!(case.spec().disks.len(), disks.len());
        assert_eq!(case.model.state.vms[&vm].changes, changes[..kept]);
        for (index, change) in changes.iter().enumerate() {
            let mut texts = case.model.state.events.iter().map(|it| &it.text);
            assert_eq!(texts.any(|it| it.contains(&change.to_string())), index >= kept, "{change}");
        }
    }
}

#[test]
fn recovery_switches_or_aborts_a_disk_move_according_to_the_agents_last_command() {
    let disk = Relocation { from: "/s/old.raw".into(), to: "/s/new.raw".into() };
    let copy = MoveVerb::Copy { bytes_per_s: 0 };
    for (is_committed, last, decision) in [
        (false, Some(copy), Some(MoveVerb::Abort)),
        (false, Some(MoveVerb::Switch), Some(MoveVerb::Switch)),
        (true, Some(copy), Some(MoveVerb::Switch)),
        (true, Some(MoveVerb::Abort), Some(MoveVerb::Abort)),
        (true, None, None),
    ] {
        let mut case = Case::after(|model, vm| {
            let vm = model.state.vms.get_mut(&vm).unwrap();
            vm.profile.disk_move = is_committed.then(|| DiskMove {
                epoch: vm.epoch,
                disks: vec![disk.clone()],
                keep_source: false,
                bytes_per_s: 0,
                is_switched: true,
                failure: None,
            });
        });
        let (vm, recorded) = (case.vm, case.recorded.clone());
        let built = case.spec().map(|it| VmSpec { disks: vec![DiskSpec::raw(&disk.from)], ..it });
        case.runs(vm, &recorded, Some(built));
        let seen = case.node(&recorded).incarnations.get_mut(&vm).unwrap();
        seen.moving = last.map(|verb| (disk.clone(), verb));
        case.settle();
        let moving = case.model.state.vms[&vm].profile.disk_move.clone();
        assert_eq!(moving.map(|it| (it.verb(), it.keep_source)), decision.map(|it| (it, true)));
        case.model.settle(4);
        let path = if decision == Some(MoveVerb::Switch) { &disk.to } else { &disk.from };
        assert_eq!(case.spec().disks, [DiskSpec::raw(path)]);
        assert_eq!(case.model.state.vms[&vm].profile.disk_move, None);
    }
}

#[test]
fn recovery_applies_unrecorded_disk_moves_to_a_vm_that_is_not_running() {
    for (recorded, are_known, expected) in [
        (&["/s/a", "/s/x"][..], false, &["/s/c", "/s/x"][..]),
        (&["/s/b"], false, &["/s/c"]),
        // The state knows of the disk moves, so an operator must have attached the old disk again on purpose.
        (&["/s/a"], true, &["/s/a"]),
        (&["/s/c", "/s/b"], false, &["/s/c", "/s/b"]),
    ] {
        let disks = |paths: &[&str]| Vec::from_iter(paths.iter().map(|path| DiskSpec::raw(*path)));
        let mut case = Case::new();
        let (vm, runner) = (case.vm, case.recorded.clone());
        let record = case.model.state.vms.get_mut(&vm).unwrap();
        let epoch = record.epoch;
        record.spec.disks = disks(recorded);
        record.epoch = if are_known { epoch.next() } else { epoch };
        case.model.state.index = crate::state::Index::of(&case.model.state);
        let moves = [("/s/b", "/s/c"), ("/s/a", "/s/b")].map(|(from, to)| Moved {
            epoch,
            disk: Relocation { from: from.into(), to: to.into() },
        });
        case.survey.storage.moves.insert(vm, moves.into());
        case.claim(vm, &runner, false, None);
        case.node(&runner).floors.insert(vm, runner.epoch);
        assert_eq!(case.settle(), (Place::Stopped, Desired::Stopped));
        assert_eq!(case.spec().disks, disks(expected));
        let notes = case.model.state.events.iter().filter(|it| it.text.contains(" to /s/c"));
        assert_eq!(notes.count(), usize::from(recorded != expected));
    }
}

#[test]
fn saved_memory_counts_only_if_no_guest_has_run_since() {
    for has_run in [false, true] {
        let mut case = Case::after(|model, vm| {
            model.begin(vm, TaskKind::Save);
            model.settle(8);
        });
        let saved = case.model.place(case.vm).clone();
        let Place::Sealed { file, .. } = &saved else { panic!("{saved:?}") };
        case.survey.storage.state_files.insert(file.path.clone());
        let last = if has_run { case.later() } else { case.recorded.clone() };
        case.claim(case.vm, &last, false, None);
        let expected = if has_run {
            (Place::Revoked(last), Desired::Stopped)
        } else {
            (saved, Desired::Saved)
        };
        assert_eq!(case.settle(), expected);
    }
}

#[test]
fn a_saved_vm_that_has_never_run_at_this_site_needs_no_claim() {
    let mut case = Case::after(|model, vm| {
        model.begin(vm, TaskKind::Save);
        model.settle(8);
        model.state.vms.get_mut(&vm).unwrap().placed = None;
    });
    let saved = case.model.place(case.vm).clone();
    let Place::Sealed { file, .. } = &saved else { panic!("{saved:?}") };
    case.survey.storage.state_files.insert(file.path.clone());
    assert_eq!(case.settle(), (saved, Desired::Saved));
}

#[test]
fn a_newer_state_file_and_an_unknown_checkpoint_are_kept() {
    let mut case = Case::new();
    let (vm, later) = (case.vm, case.later());
    let handover = Handover { epoch: later.epoch, generation: 1, bytes: 9, hash: [7; 32] };
    let storage = case.model.state.cluster.clone().unwrap().storage;
    let file = state_file::handed_over(&storage, vm, &handover);
    case.claim(vm, &later, false, Some(handover));
    case.survey.storage.state_files.insert(file.path.clone());
    case.survey.storage.checkpoints.insert((vm, TaskId(5_000_000)));
    assert_eq!(case.settle(), (Place::Sealed { file, sealer: None }, Desired::Saved));
    assert!(case.model.state.unknown_checkpoints(vm).eq([TaskId(5_000_000)]));
    assert!(case.model.state.next_task > 5_000_000);
}

#[test]
fn a_checkpoint_that_was_deleted_since_is_forgotten_with_an_event() {
    let adoption = crate::version::ADOPTION;
    for (version, is_reported) in [(adoption - 1, false), (adoption, true)] {
        let mut case = Case::after(|model, vm| {
            let request =
                TaskRequest { vm, kind: TaskKind::Checkpoint, node: None, by: "admin".into() };
            model.apply(Change::BeginCheckpoint { request, name: "before".into() });
            model.settle(4);
            assert!(model.state.vms[&vm].checkpoints[0].taken.is_some());
            model.state.version = version;
        });
        case.settle();
        let state = &case.model.state;
        assert!(state.vms[&case.vm].checkpoints.is_empty());
        let text = "checkpoint before of VM web is forgotten";
        assert_eq!(state.events.iter().any(|it| it.text.contains(text)), is_reported);
    }
}

#[test]
fn unknown_vms_on_a_node_that_registers_late_are_adopted_or_left_running() {
    let mut case = Case::new();
    let (known, recorded) = (case.vm, case.recorded.clone());
    case.runs(known, &recorded, None);
    case.settle();
    let stranger = Runner { node: NodeId(9), epoch: Epoch(2), boot_id: BootId::from_uuid(uuid(9)) };
    let registration = Registration {
        node: stranger.node,
        name: "n9".into(),
        boot_id: stranger.boot_id,
        replaces: None,
        ..case.model.registration(recorded.node)
    };
    assert_eq!(case.model.apply(Change::RegisterNode(registration)), Outcome::Done);
    let [twin, opaque] = [1, 2].map(|number| VmId::from_uuid(uuid(0xabc0 + number)));
    assert!(case.model.state.spares(stranger.node, twin), "it was not surveyed yet");
    case.survey = Survey::default();
    case.runs(twin, &stranger, Some(case.spec()));
    case.runs(opaque, &stranger, None);
    assert_eq!(case.settle().0, Place::Runner(recorded));
    let state = &case.model.state;
    assert_eq!(state.vms[&twin].place, Place::Runner(stranger.clone()));
    assert_eq!(state.vms[&twin].spec.name, format!("{}-0000abc1", case.spec().name));
    assert!(state.spares(stranger.node, opaque) && !state.spares(stranger.node, twin));
}

#[test]
fn a_later_recovery_outranks_an_earlier_one_and_terms_stay_exact_in_json() {
    let year_2200_s = 7_258_118_400;
    let first = term_after(7, year_2200_s);
    assert!(term_after(7, year_2200_s + 1) > first && term_after(first, 0) > first);
    assert!(first < 1 << 53);
}

#[test]
fn a_recovery_names_warm_copies_and_interrupted_adoptions() {
    use crate::storage::catalog::VolumeKind;
    use crate::tasks::work::{LINKS_SOURCE, Operation, Target, WARM, Work, WorkChange};
    for (step, warning) in [
        (WARM, "disk web-0 was the copy of a warm import"),
        (LINKS_SOURCE, "the import of VM web was under way, so its source may share files"),
    ] {
        let case = Case::after(|model, _| {
            let path = super::catalog::add_volume(model, VolumeKind::Disk, "web-0");
            let work = Work {
                operation: Operation::Import,
                targets: [Target::Volume(path)].into(),
                steps: [(step.to_owned(), Vec::new())].into(),
                ..Work::default()
            };
            let (subject, by, pool) = ("import of VM web".into(), String::new(), String::new());
            let change =
                crate::command::Change::Work(WorkChange::Begin { subject, by, pool, work });
            let begun = model.state.apply(crate::command::Command { at: model.now, change });
            assert!(matches!(begun, Outcome::Task(_)), "{begun:?}");
        });
        assert!(case.model.state.events.iter().any(|it| it.text.starts_with(warning)), "{step}");
    }
}
