//! Tests the state machine against a model of the node's processes. Several leaders send random commands, which are
//! reordered, repeated and delayed. VMMs fail, die or do not reply, and agents crash. After every step, the test checks
//! that two VMMs never run the VM at once (invariant 1 in `ARCHITECTURE.md`).

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use bellwether_agent_core::{
    Action, ActivateTimings, AdmissionState, AgentCommand, Answer, Durable, Incarnation, Machine,
    Outcome, Phase, Refusal, RefusalKind, SaveTimings, SealedState, Stamped, VmmReport, VmmState,
};
use bellwether_types::{Arbiter, BootId, Epoch, StateFileRef, VmId};
use proptest::prelude::*;

const HEALTHY: AdmissionState = AdmissionState { lease_live: true, contact_recent: true, term: 0 };

/// An activation that boots the guest, without a state file.
const BOOT_UP: AgentCommand = AgentCommand::Activate { hash: None };

fn boot() -> BootId {
    BootId::from_uuid(uuid::Uuid::from_u128(1))
}

fn vm() -> VmId {
    VmId::from_uuid(uuid::Uuid::from_u128(7))
}

/// A simulated VMM process.
#[derive(Clone, Debug)]
struct Process {
    state: VmmState,
    epoch: Epoch,
    locked: bool,
    loaded: Option<[u8; 32]>,
}

/// The state machine, and the actual state of the node.
struct World {
    machine: Machine,
    processes: BTreeMap<Epoch, Process>,
    /// The epoch under which the current incarnation was prepared. It names the incarnation's directory.
    home: Epoch,
    /// This field and `record` model what the agent persists in its runtime directory, such as the floor and the
    /// current incarnation.
    durable: Durable,
    record: Option<Incarnation>,
    /// The release of every epoch at or below this has been acknowledged.
    answered_released: Epoch,
    /// The epochs under which the guest ran, and those under which the agent promised that it never would.
    ran: BTreeSet<Epoch>,
    never: BTreeSet<Epoch>,
}

/// The simulated outcome of a command.
#[derive(Clone, Copy, Debug)]
enum Completion {
    Works,
    Fails,
    /// The VMM executes the command, and the reply is lost.
    DoneUnanswered,
    /// The VMM does not execute the command, and the reply is lost.
    UndoneUnanswered,
}

#[derive(Clone, Debug)]
enum Step {
    Order(Stamped, Completion),
    VmmDies,
    StatusSeen,
    AgentCrashes,
}

impl World {
    fn new() -> Self {
        Self {
            machine: Machine::new(vm(), Durable::default()),
            processes: BTreeMap::new(),
            home: Epoch(0),
            durable: Durable::default(),
            record: None,
            answered_released: Epoch(0),
            ran: BTreeSet::new(),
            never: BTreeSet::new(),
        }
    }

    fn report(&self) -> Option<VmmReport> {
        let process = self.processes.get(&self.home)?;
        Some(VmmReport {
            state: process.state,
            epoch: if process.epoch == Epoch(0) { None } else { Some(process.epoch) },
            locked: process.locked,
            reason: None,
            memory_loaded_bytes: 0,
            memory_total_bytes: 0,
            guest_agent: false,
            balloon: None,
            sealed: (process.state == VmmState::Sealed).then(|| sealed(process.epoch)),
            handover: None,
            predecessor: None,
            fencing: None,
            standby: None,
        })
    }

    fn step(&mut self, step: &Step) -> Option<Result<Answer, Refusal>> {
        let result = match step {
            Step::Order(stamped, completion) => self.order(stamped, *completion),
            Step::VmmDies => {
                let releasing = self.machine.is_releasing();
                match self.processes.remove(&self.home) {
                    Some(_) if releasing => self.machine.finish_release("killed"),
                    Some(_) => self.machine.ended("killed"),
                    None => {}
                }
                None
            }
            Step::StatusSeen => {
                if let Some(report) = self.report() {
                    self.machine.see(&report);
                }
                None
            }
            Step::AgentCrashes => {
                self.crash();
                None
            }
        };
        let releasing = self.machine.current().is_some_and(|it| it.phase == Phase::Releasing);
        // The agent persists the floor only just before it acknowledges a release. So while a release is in progress,
        // store the incarnation's record but not the floor.
        if releasing {
            self.record = self.machine.current().cloned()
        } else {
            self.persist()
        }
        self.check();
        result
    }

    fn persist(&mut self) {
        self.durable = self.machine.durable().clone();
        self.record = self.machine.current().cloned();
    }

    /// Simulates a crash and restart of the agent. The new agent has only the persisted records and the VMM's status.
    fn crash(&mut self) {
        self.machine = Machine::new(vm(), self.durable.clone());
        let Some(record) = self.record.clone() else { return };
        let found = Incarnation {
            loaded: record.loaded,
            loading: record.loading,
            may_have_run: record.may_have_run,
            claiming: record.claiming,
            claimed_from: record.claimed_from,
            prepare_us: record.prepare_us,
            sealed: record.sealed,
            uncertain: true,
            ..Incarnation::preparing(record.epoch, record.arbiter)
        };
        let wanted = self.machine.adopt(found);
        match self.report() {
            _ if !wanted => {
                self.processes.remove(&self.home);
            }
            Some(report) => self.machine.see(&report),
            None => self.machine.ended("killed"),
        }
    }

    fn order(
        &mut self,
        stamped: &Stamped,
        completion: Completion,
    ) -> Option<Result<Answer, Refusal>> {
        let action = match self.machine.admit(stamped, HEALTHY) {
            Ok(action) => action,
            Err(refusal) => {
                if let Refusal::NeverRan { epoch, .. } = refusal {
                    self.never.insert(epoch);
                }
                return Some(Err(refusal));
            }
        };
        if stamped.order != AgentCommand::Release {
            assert!(
                stamped.epoch > self.answered_released,
                "{stamped:?} admitted although {} was released",
                self.answered_released
            );
        }
        if let Action::Answer(answer) = action {
            self.note_released(stamped, &answer);
            if let Answer::Sealed(sealed) = &answer {
                let later = self.ran.iter().any(|ran| *ran > sealed.file.epoch);
                assert!(
                    !later,
                    "{sealed:?} is reported, but the guest ran after it: {:?}",
                    self.ran
                );
            }
            return Some(Ok(answer));
        }
        // Persist before send: `may_have_run` and the floor are on disk before the VMM is called. Only a release
        // persists the floor later, before it replies.
        if action != Action::Release {
            self.persist();
        }
        let outcome = match action {
            Action::GiveUp(_) => self.given_up(stamped),
            action => self.execute(stamped, &action, completion),
        };
        self.machine.complete(stamped, &outcome);
        let starts =
            matches!(stamped.order, AgentCommand::Activate { .. } | AgentCommand::ClaimBack { .. });
        if outcome == Outcome::Failed && starts && self.machine.give_up(stamped) {
            self.persist();
            let outcome = self.given_up(stamped);
            self.machine.complete(stamped, &outcome);
            return None;
        }
        match outcome {
            Outcome::Done(Answer::GivenUp) => None,
            Outcome::Done(answer) => {
                self.note_released(stamped, &answer);
                Some(Ok(answer))
            }
            Outcome::Failed | Outcome::Unknown => None,
        }
    }

    fn note_released(&mut self, stamped: &Stamped, answer: &Answer) {
        if matches!(answer, Answer::Released { .. }) {
            self.answered_released = self.answered_released.max(stamped.epoch);
        }
    }

    fn given_up(&mut self, stamped: &Stamped) -> Outcome {
        self.processes.remove(&self.home);
        self.never.insert(stamped.epoch);
        Outcome::Done(Answer::GivenUp)
    }

    fn execute(&mut self, stamped: &Stamped, action: &Action, completion: Completion) -> Outcome {
        match action {
            Action::Prepare { replace } => {
                if replace.is_some() {
                    self.processes.remove(&self.home);
                }
                self.home = stamped.epoch;
                if matches!(completion, Completion::Fails) {
                    return Outcome::Failed;
                }
            }
            // The agent answers a release only once the process has been reaped.
            Action::Release => {
                if !matches!(completion, Completion::Works) {
                    return Outcome::Unknown;
                }
                self.processes.remove(&self.home);
                return Outcome::Done(Answer::Released { reason: "stopped".into() });
            }
            // The handover is recorded in the claim, and the process exits, releasing its locks.
            Action::HandOver if matches!(completion, Completion::Works) => {
                self.processes.remove(&self.home);
                self.machine.ended("handed over");
                return Outcome::Done(Answer::Done);
            }
            _ => {}
        }
        match completion {
            Completion::Fails => Outcome::Failed,
            Completion::UndoneUnanswered => Outcome::Unknown,
            Completion::DoneUnanswered => {
                self.apply(stamped, action);
                Outcome::Unknown
            }
            Completion::Works => Outcome::Done(self.apply(stamped, action)),
        }
    }

    fn apply(&mut self, stamped: &Stamped, action: &Action) -> Answer {
        if matches!(action, Action::Prepare { .. }) {
            let process =
                Process { state: VmmState::Created, epoch: Epoch(0), locked: false, loaded: None };
            let old = self.processes.insert(stamped.epoch, process);
            assert!(old.is_none(), "a second process in the directory of epoch {}", stamped.epoch);
            return Answer::Prepared { prepare_us: 11 };
        }
        let process = self.processes.get_mut(&self.home).expect("an action needs its VMM");
        if matches!(action, Action::Start | Action::ClaimBack) {
            self.ran.insert(stamped.epoch);
        }
        match action {
            Action::Lock => {
                process.locked = true;
                process.epoch = stamped.epoch;
                Answer::TakenOver { handover: None, predecessor: None }
            }
            Action::Load => {
                let AgentCommand::LoadState { hash } = stamped.order else { unreachable!() };
                process.loaded = Some(hash);
                process.state = VmmState::Loaded;
                Answer::Loaded { load_us: 12 }
            }
            Action::Start => {
                let AgentCommand::Activate { hash } = stamped.order else { unreachable!() };
                assert_eq!(process.loaded, hash, "the guest resumes from the wrong state");
                process.locked = true;
                process.epoch = stamped.epoch;
                process.state = VmmState::Running;
                Answer::Activated(ActivateTimings::default())
            }
            Action::Save => {
                process.state = VmmState::Sealed;
                Answer::Sealed(sealed(process.epoch))
            }
            Action::ClaimBack => {
                assert_eq!(process.state, VmmState::Sealed);
                assert!(stamped.epoch > process.epoch);
                process.epoch = stamped.epoch;
                process.state = VmmState::Running;
                Answer::ClaimedBack(ActivateTimings::default())
            }
            _ => Answer::Done,
        }
    }

    fn check(&self) {
        assert!(self.processes.len() <= 1, "two live incarnations: {:?}", self.processes);
        for process in self.processes.values() {
            let releasing =
                self.machine.current().is_some_and(|current| current.phase == Phase::Releasing);
            let released = process.epoch != Epoch(0) && process.epoch <= self.answered_released;
            assert!(!released || releasing, "{process:?} lives after its release");
        }
        let lied: Vec<_> = self.ran.intersection(&self.never).collect();
        assert!(lied.is_empty(), "promised never to run, and ran: {lied:?}");
        if !self.processes.is_empty() {
            assert!(self.machine.current().is_some(), "a process exists without an incarnation");
        }
    }
}

fn sealed(epoch: Epoch) -> SealedState {
    let file =
        StateFileRef { path: format!("/s/state/{epoch}").into(), hash: [1; 32], epoch, bytes: 1 };
    SealedState { file, timings: SaveTimings::default() }
}

fn orders() -> impl Strategy<Value = AgentCommand> {
    prop_oneof![
        4 => Just(AgentCommand::Prepare { arbiter: Arbiter::Storage }),
        2 => Just(AgentCommand::TakeOver),
        2 => Just(AgentCommand::LoadState { hash: [1; 32] }),
        1 => Just(AgentCommand::LoadState { hash: [2; 32] }),
        3 => Just(BOOT_UP),
        3 => Just(AgentCommand::Activate { hash: Some([1; 32]) }),
        4 => Just(AgentCommand::Seal),
        4 => (0_u64..5).prop_map(|epoch| AgentCommand::ClaimBack { sealed_epoch: Epoch(epoch) }),
        2 => Just(AgentCommand::Release),
        2 => Just(AgentCommand::HandOver),
        1 => Just(AgentCommand::Pause),
    ]
}

fn completions() -> impl Strategy<Value = Completion> {
    prop_oneof![
        6 => Just(Completion::Works),
        1 => Just(Completion::Fails),
        1 => Just(Completion::DoneUnanswered),
        1 => Just(Completion::UndoneUnanswered),
    ]
}

fn stamped() -> impl Strategy<Value = Stamped> {
    let term = prop_oneof![8 => Just(3_u64), 1 => 1_u64..5];
    (term, 0_u64..5, orders()).prop_map(|(term, epoch, order)| Stamped {
        term,
        task: None,
        epoch: Epoch(epoch),
        boot: boot(),
        order,
    })
}

fn steps() -> impl Strategy<Value = Step> {
    prop_oneof![
        12 => (stamped(), completions()).prop_map(|(stamped, completion)| Step::Order(stamped, completion)),
        1 => Just(Step::VmmDies),
        3 => Just(Step::StatusSeen),
        1 => Just(Step::AgentCrashes),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1024, ..ProptestConfig::default() })]

    /// No sequence leads to two live incarnations, or readmits a released epoch.
    #[test]
    fn at_most_one_incarnation_is_alive(steps in proptest::collection::vec(steps(), 1..60)) {
        let mut world = World::new();
        for step in &steps {
            world.step(step);
        }
    }

    /// A successful command that is repeated immediately gets the same reply.
    #[test]
    fn repeated_command_gets_the_same_reply(
        steps in proptest::collection::vec(steps(), 1..60)
    ) {
        let mut world = World::new();
        for step in &steps {
            let first = world.step(step);
            if let (Step::Order(..), Some(Ok(answer))) = (step, first) {
                let second = world.step(step);
                prop_assert_eq!(second, Some(Ok(answer)), "{:?}", step);
            }
        }
    }

    /// A command from a deposed leader changes nothing.
    #[test]
    fn an_old_term_is_refused(steps in proptest::collection::vec(steps(), 1..30), late in stamped()) {
        let mut world = World::new();
        for step in steps {
            // Cap each command's term at `late.term`, so that the leader that takes over at the end is the newest.
            world.step(&match step {
                Step::Order(stamped, completion) => {
                    Step::Order(Stamped { term: stamped.term.min(late.term), ..stamped }, completion)
                }
                other => other,
            });
        }
        let newest = Stamped { term: late.term + 1, epoch: Epoch(9), boot: boot(), order: AgentCommand::Pause, task: None };
        world.step(&Step::Order(newest, Completion::Works));
        let before = world.machine.clone();
        let answer = world.step(&Step::Order(late, Completion::Works));
        let refused = matches!(answer, Some(Err(Refusal::OldTerm { .. })));
        prop_assert!(refused, "{:?}", answer);
        prop_assert_eq!(before, world.machine);
    }
}

fn send_command(machine: &mut Machine, epoch: u64, order: AgentCommand) -> Result<Action, Refusal> {
    machine
        .admit(&Stamped { term: 1, task: None, epoch: Epoch(epoch), boot: boot(), order }, HEALTHY)
}

fn prepare() -> AgentCommand {
    AgentCommand::Prepare { arbiter: Arbiter::Storage }
}

fn load(hash: u8) -> AgentCommand {
    AgentCommand::LoadState { hash: [hash; 32] }
}

fn carry_out(world: &mut World, epoch: u64, order: AgentCommand) -> Answer {
    let stamped = Stamped { term: 1, task: None, epoch: Epoch(epoch), boot: boot(), order };
    let answer = world.step(&Step::Order(stamped.clone(), Completion::Works));
    answer.unwrap_or_else(|| panic!("{stamped:?} has no answer")).expect("the command is admitted")
}

#[test]
fn running_incarnation_blocks_a_prepare_with_a_higher_epoch() {
    let mut world = World::new();
    carry_out(&mut world, 1, prepare());
    carry_out(&mut world, 1, BOOT_UP);
    let refusal = send_command(&mut world.machine, 2, prepare()).unwrap_err();
    assert!(refusal.to_string().contains("epoch 1 still exists on this node (active)"));
    carry_out(&mut world, 1, AgentCommand::Release);
    carry_out(&mut world, 2, prepare());
}

#[test]
fn prepare_replaces_an_incarnation_with_a_lower_epoch_that_never_ran() {
    let mut world = World::new();
    carry_out(&mut world, 1, prepare());
    let action = send_command(&mut world.machine, 3, prepare());
    assert_eq!(action, Ok(Action::Prepare { replace: Some(Epoch(1)) }));
    assert!(matches!(
        send_command(&mut world.machine, 1, prepare()),
        Err(Refusal::Released { .. })
    ));
}

#[test]
fn claim_back_is_idempotent_and_raises_the_epoch() {
    let mut world = World::new();
    carry_out(&mut world, 1, prepare());
    carry_out(&mut world, 1, BOOT_UP);
    carry_out(&mut world, 1, AgentCommand::Seal);
    let back = || AgentCommand::ClaimBack { sealed_epoch: Epoch(1) };
    let first = carry_out(&mut world, 2, back());
    assert_eq!(carry_out(&mut world, 2, back()), first);
    assert_eq!(world.machine.current().unwrap().epoch, Epoch(2));
    // After a second seal under the new epoch, a delayed repeat of the old claim back must not resume the guest.
    carry_out(&mut world, 2, AgentCommand::Seal);
    let late = send_command(&mut world.machine, 2, back());
    assert!(matches!(late, Ok(Action::Answer(_))), "{late:?}");
    assert!(
        send_command(&mut world.machine, 2, AgentCommand::ClaimBack { sealed_epoch: Epoch(2) })
            .is_err()
    );
}

#[test]
fn a_release_of_a_lower_epoch_spares_the_higher_one() {
    let mut world = World::new();
    carry_out(&mut world, 5, prepare());
    let none = Answer::Released { reason: "none".into() };
    assert_eq!(carry_out(&mut world, 4, AgentCommand::Release), none);
    assert_eq!(world.machine.current().unwrap().phase, Phase::Prepared);
}

#[test]
fn restarted_agent_finishes_an_interrupted_release() {
    let mut world = World::new();
    carry_out(&mut world, 1, prepare());
    carry_out(&mut world, 1, BOOT_UP);
    let release = Stamped {
        term: 1,
        task: None,
        epoch: Epoch(1),
        boot: boot(),
        order: AgentCommand::Release,
    };
    assert_eq!(world.machine.admit(&release, HEALTHY), Ok(Action::Release));
    world.persist();
    world.step(&Step::AgentCrashes);
    assert!(world.processes.is_empty());
}

#[test]
fn refused_start_is_reported_as_never_ran_even_after_an_agent_restart() {
    let mut world = World::new();
    carry_out(&mut world, 1, prepare());
    let activate = Stamped { term: 1, task: None, epoch: Epoch(1), boot: boot(), order: BOOT_UP };
    world.step(&Step::Order(activate.clone(), Completion::Fails));
    assert!(world.processes.is_empty());
    world.step(&Step::AgentCrashes);
    let again = world.step(&Step::Order(activate, Completion::Works));
    assert!(matches!(again, Some(Err(Refusal::NeverRan { .. }))), "{again:?}");
}

#[test]
fn unanswered_start_is_not_reported_as_never_ran() {
    let mut world = World::new();
    carry_out(&mut world, 1, prepare());
    let activate = Stamped { term: 1, task: None, epoch: Epoch(1), boot: boot(), order: BOOT_UP };
    world.step(&Step::Order(activate.clone(), Completion::UndoneUnanswered));
    // The first start got no reply, so the refusal of a later start does not prove that the guest never ran. That holds
    // both for the same agent and for a restarted one.
    for between in [Step::StatusSeen, Step::AgentCrashes] {
        world.step(&between);
        world.step(&Step::Order(activate.clone(), Completion::Fails));
        assert!(world.never.is_empty());
    }
    world.step(&Step::VmmDies);
    let again = world.step(&Step::Order(activate, Completion::Works));
    assert!(matches!(again, Some(Err(Refusal::Ended { .. }))), "{again:?}");
}

#[test]
fn activation_needs_recent_contact_and_under_the_lease_arbiter_a_live_lease() {
    let no_lease = AdmissionState { lease_live: false, contact_recent: true, term: 0 };
    let no_contact = AdmissionState { lease_live: true, contact_recent: false, term: 0 };
    for (arbiter, admission_state) in
        [(Arbiter::Lease, no_lease), (Arbiter::Lease, no_contact), (Arbiter::Storage, no_contact)]
    {
        let mut machine = Machine::new(vm(), Durable::default());
        let order = Stamped {
            term: 1,
            task: None,
            epoch: Epoch(1),
            boot: boot(),
            order: AgentCommand::Prepare { arbiter },
        };
        machine.admit(&order, HEALTHY).unwrap();
        machine.complete(&order, &Outcome::Done(Answer::Prepared { prepare_us: 1 }));
        let activate = Stamped { order: BOOT_UP, ..order };
        assert!(machine.admit(&activate, admission_state).is_err());
        assert_eq!(machine.admit(&activate, HEALTHY), Ok(Action::Start));
    }
}

#[test]
fn repeated_load_succeeds_after_a_lost_reply() {
    for between in [Step::StatusSeen, Step::AgentCrashes] {
        let mut world = World::new();
        carry_out(&mut world, 1, prepare());
        let stamped =
            Stamped { term: 1, task: None, epoch: Epoch(1), boot: boot(), order: load(1) };
        world.step(&Step::Order(stamped, Completion::DoneUnanswered));
        world.step(&between);
        let again = send_command(&mut world.machine, 1, load(1));
        assert_eq!(again, Ok(Action::Answer(Answer::Loaded { load_us: 0 })));
        let other = send_command(&mut world.machine, 1, load(2));
        assert!(matches!(other, Err(Refusal::OtherFile { .. })), "{other:?}");
    }
}

#[test]
fn unanswered_load_blocks_loading_another_file() {
    let mut world = World::new();
    carry_out(&mut world, 1, prepare());
    let load =
        |hash| Stamped { term: 1, task: None, epoch: Epoch(1), boot: boot(), order: load(hash) };
    world.step(&Step::Order(load(1), Completion::Fails));
    world.step(&Step::Order(load(2), Completion::UndoneUnanswered));
    world.step(&Step::StatusSeen);
    // A later refusal does not settle the outcome of the unanswered Load.
    world.step(&Step::Order(load(2), Completion::Fails));
    let other = world.machine.admit(&load(1), HEALTHY);
    assert!(matches!(other, Err(Refusal::OtherFile { .. })), "{other:?}");
    assert_eq!(world.machine.admit(&load(2), HEALTHY), Ok(Action::Load));
}

#[test]
fn delayed_seal_from_an_older_task_is_refused() {
    let mut world = World::new();
    carry_out(&mut world, 1, prepare());
    carry_out(&mut world, 1, BOOT_UP);
    let seal = |task| Stamped {
        term: 1,
        task: NonZeroU64::new(task),
        epoch: Epoch(1),
        boot: boot(),
        order: AgentCommand::Seal,
    };
    world.step(&Step::Order(seal(4), Completion::Fails));
    for between in [Step::StatusSeen, Step::AgentCrashes] {
        world.step(&between);
        let late = world.machine.admit(&seal(3), HEALTHY);
        assert!(matches!(late, Err(Refusal::OldTask { task: 3, seen: 4, .. })), "{late:?}");
    }
    // A Seal is admitted from the task of the last Seal (4), from a newer task (5), and without a task (0).
    for task in [4, 5, 0] {
        assert_eq!(world.machine.clone().admit(&seal(task), HEALTHY), Ok(Action::Save), "{task}");
    }
}

#[test]
fn higher_term_seen_by_the_node_refuses_older_commands() {
    let mut machine = Machine::new(vm(), Durable::default());
    let stamped = Stamped {
        term: 4,
        task: None,
        epoch: Epoch(1),
        boot: boot(),
        order: AgentCommand::Release,
    };
    let refused = machine.admit(&stamped, AdmissionState { term: 5, ..HEALTHY });
    assert!(matches!(refused, Err(Refusal::OldTerm { seen: 5, .. })), "{refused:?}");
    assert_eq!(refused.unwrap_err().kind(), RefusalKind::Passing);
    assert_eq!(machine, Machine::new(vm(), Durable::default()));
}

#[test]
fn vmm_exit_completes_a_release_that_timed_out() {
    let mut world = World::new();
    carry_out(&mut world, 1, prepare());
    carry_out(&mut world, 1, BOOT_UP);
    let release = Stamped {
        term: 1,
        task: None,
        epoch: Epoch(1),
        boot: boot(),
        order: AgentCommand::Release,
    };
    world.step(&Step::Order(release.clone(), Completion::UndoneUnanswered));
    assert!(world.machine.is_releasing());
    // Suppose that the VMM exits, but the release cannot be completed because the floor cannot be persisted. The phase
    // must still become `Ended`, and a repeated release must be admitted.
    let mut undurable = world.machine.clone();
    undurable.ended("killed");
    assert_eq!(undurable.current().map(|it| it.phase), Some(Phase::Ended));
    assert_eq!(undurable.admit(&release, HEALTHY), Ok(Action::Release));
    world.step(&Step::VmmDies);
    assert_eq!(world.machine.current(), None);
    assert_eq!(
        carry_out(&mut world, 1, AgentCommand::Release),
        Answer::Released { reason: "killed".into() }
    );
}

/// Runs the guest under epoch 1 and seals it.
fn sealed_world() -> World {
    let mut world = World::new();
    for order in [prepare(), BOOT_UP, AgentCommand::Seal] {
        carry_out(&mut world, 1, order);
    }
    world
}

/// The file must still be reported: it is the only copy of the guest's memory, and the leader may not have committed
/// the seal yet.
#[test]
fn sealed_file_is_reported_after_vmm_exit_and_agent_restart() {
    for end in [vec![Step::VmmDies], vec![Step::VmmDies, Step::AgentCrashes]] {
        let mut world = sealed_world();
        end.iter().for_each(|step| drop(world.step(step)));
        assert_eq!(world.machine.current().map(|it| it.phase), Some(Phase::Ended));
        assert_eq!(carry_out(&mut world, 1, AgentCommand::Seal), Answer::Sealed(sealed(Epoch(1))));
        carry_out(&mut world, 1, AgentCommand::Release);
        assert!(matches!(
            send_command(&mut world.machine, 1, AgentCommand::Seal),
            Err(Refusal::Released { .. })
        ));
    }
}

#[test]
fn sealed_file_is_not_reported_if_the_guest_may_have_resumed() {
    for completion in [Completion::DoneUnanswered, Completion::UndoneUnanswered] {
        for crash in [true, false] {
            let mut world = sealed_world();
            let order = AgentCommand::ClaimBack { sealed_epoch: Epoch(1) };
            let back = Stamped { term: 1, task: None, epoch: Epoch(2), boot: boot(), order };
            world.step(&Step::Order(back, completion));
            world.step(&Step::VmmDies);
            if crash {
                world.step(&Step::AgentCrashes);
            }
            let refused = send_command(&mut world.machine, 1, AgentCommand::Seal);
            assert!(matches!(refused, Err(Refusal::Ended { .. })), "{completion:?}: {refused:?}");
        }
    }
}

#[test]
fn file_sealed_after_an_unanswered_claim_back_is_reported() {
    let mut world = sealed_world();
    let order = AgentCommand::ClaimBack { sealed_epoch: Epoch(1) };
    let back = Stamped { term: 1, task: None, epoch: Epoch(2), boot: boot(), order };
    world.step(&Step::Order(back, Completion::DoneUnanswered));
    world.step(&Step::StatusSeen);
    carry_out(&mut world, 2, AgentCommand::Seal);
    world.step(&Step::VmmDies);
    assert_eq!(carry_out(&mut world, 2, AgentCommand::Seal), Answer::Sealed(sealed(Epoch(2))));
}

#[test]
fn pre_copy_keeps_the_guest_active_and_refuses_older_tasks() {
    let mut world = World::new();
    carry_out(&mut world, 1, prepare());
    let stamped = |task, order| Stamped {
        term: 1,
        task: NonZeroU64::new(task),
        epoch: Epoch(1),
        boot: boot(),
        order,
    };
    let refused = world.machine.admit(&stamped(4, AgentCommand::PreCopy), HEALTHY);
    assert!(matches!(refused, Err(Refusal::WrongPhase { .. })), "{refused:?}");
    assert_eq!(
        world.machine.admit(&stamped(4, AgentCommand::LoadAhead), HEALTHY),
        Ok(Action::Connect),
        "the destination is prepared"
    );
    carry_out(&mut world, 1, BOOT_UP);
    let refused = world.machine.admit(&stamped(4, AgentCommand::LoadAhead), HEALTHY);
    assert!(matches!(refused, Err(Refusal::WrongPhase { .. })), "{refused:?}");

    assert_eq!(
        world.machine.admit(&stamped(4, AgentCommand::PreCopy), HEALTHY),
        Ok(Action::PreCopy)
    );
    assert_eq!(world.machine.current().map(|it| it.phase), Some(Phase::Active));
    // A delayed command from an earlier task must not interrupt this one.
    for order in [AgentCommand::PreCopy, AgentCommand::EndPreCopy, AgentCommand::Seal] {
        let late = world.machine.admit(&stamped(3, order), HEALTHY);
        assert!(matches!(late, Err(Refusal::OldTask { task: 3, seen: 4, .. })), "{late:?}");
    }
    assert_eq!(
        world.machine.admit(&stamped(4, AgentCommand::EndPreCopy), HEALTHY),
        Ok(Action::EndPreCopy)
    );
    assert_eq!(world.machine.admit(&stamped(4, AgentCommand::Seal), HEALTHY), Ok(Action::Save));
}

#[test]
fn a_vmm_that_reports_an_epoch_it_was_not_given_is_still_released() {
    let mut world = World::new();
    carry_out(&mut world, 5, prepare());
    carry_out(&mut world, 5, BOOT_UP);
    let report = VmmReport { epoch: Some(Epoch(6)), ..world.report().unwrap() };
    world.machine.see(&report);
    assert_eq!(world.machine.current().unwrap().epoch, Epoch(5));
    assert_eq!(send_command(&mut world.machine, 5, AgentCommand::Release), Ok(Action::Release));
}
