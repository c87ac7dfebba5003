//! One site: the product's replicated state, and a node that does what the tasks ask.
//!
//! Each state of a site gets a numeric ID. States that differ only in their history, such as events and epochs, share
//! one ID. The state that follows from a given ID and [`Input`] is computed only once, so the search over two sites
//! merely looks it up in a table.

use std::collections::HashMap;

use bellwether_core::command::Change;
use bellwether_core::dr::{DrChange, Duty, PeerView, Prepared, Replication, Role, duty};
use bellwether_core::saga::{Action, next_action};
use bellwether_core::tasks::task::{Measures, Retry, TaskRequest};
use bellwether_core::{
    Command, Observed, Outcome, Place, State, Step, StepEvent, Task, TaskKind, Timing, reconcile,
};
use bellwether_types::{Epoch, FenceProof};

use super::setup::{self, ID, NODE, VM};

/// The time between two commands: long enough for every backoff and restart limit to expire.
const DAY_MS: u64 = 86_400_000;

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Debug)]
pub struct View {
    pub generation: u8,
    pub by_attempt: u8,
    pub refused_attempt: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Input {
    /// Performs the next piece of work that the replication is due for, unless that work involves the other site.
    Duty,
    Plan,
    Step,
    SealFails,
    Reboot,
    Start,
    Stop,
    Save,
    Shutdown,
    Begin,
    Abort,
    Surrender {
        attempt: u8,
        is_same_epoch: bool,
    },
    Prepare {
        generation: u8,
        attempt: u8,
        has_memory: bool,
    },
    Accept {
        generation: u8,
        attempt: u8,
        objects: bool,
    },
    Learn {
        view: View,
        is_fresh: bool,
    },
    Failover,
    Doubt,
    Confirm,
    Disable,
    Remove,
}

/// [`Role`] without its fields.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Part {
    Owner,
    Switching,
    Surrendered,
    Leaving,
    Replica,
    Arriving,
    Disabling,
    Deleting,
    /// The site has no replication, and keeps any copy of the VM that it has.
    Alone,
}

/// The facts about a site that the rest of the model uses.
#[derive(Clone, Copy)]
pub struct Facts {
    pub part: Part,
    pub view: View,
    pub attempt: u8,
    pub prepared_attempt: Option<u8>,
    pub owns: bool,
    pub is_unconfirmed: bool,
    pub has_vm: bool,
    /// Whether the VM has a runner in the replicated state, and the runner's host has not rebooted since the runner was
    /// assigned.
    pub runs: bool,
    pub is_sealed: bool,
    /// The VM is not running, and its disks can be read for a recovery point.
    pub is_readable: bool,
    /// The VM has no task, and the replication has no work due other than sending or waiting.
    pub is_idle: bool,
}

#[derive(Clone)]
struct Site {
    state: State,
    now: u64,
}

/// The index of a site's state in the table.
pub type Number = u32;

#[derive(Default)]
pub struct Table {
    sites: Vec<(Site, Facts)>,
    numbers: HashMap<String, Number>,
    moves: HashMap<(Number, Input), (Number, bool)>,
}

impl Table {
    pub fn first(&mut self, index: usize) -> Number {
        let mut site = Site { state: State::default(), now: 0 };
        for change in setup::commands(index) {
            let outcome = site.commit(change);
            assert!(!matches!(outcome, Outcome::Rejected(_)), "{outcome}");
        }
        site.take(Input::Start);
        while site.take(Input::Step).is_some() {}
        self.number(site)
    }

    pub fn facts(&self, number: Number) -> Facts {
        self.sites[number as usize].1
    }

    pub fn describe(&self, number: Number) -> String {
        let (site, Facts { part, view, is_unconfirmed, .. }) = &self.sites[number as usize];
        let doubt = if *is_unconfirmed { " unconfirmed" } else { "" };
        format!("{part:?} {}{doubt}, {}", view.generation, site.describe_vm())
    }

    /// Returns the next state, and whether the VM's epoch is unchanged.
    pub fn apply(&mut self, from: Number, input: Input) -> (Number, bool) {
        if let Some(known) = self.moves.get(&(from, input)) {
            return *known;
        }
        let mut site = self.sites[from as usize].0.clone();
        let epoch = site.epoch();
        let to = match site.take(input) {
            Some(_) => {
                let is_same_epoch = site.epoch() == epoch;
                (self.number(site), is_same_epoch)
            }
            None => (from, true),
        };
        self.moves.insert((from, input), to);
        to
    }

    fn number(&mut self, mut site: Site) -> Number {
        site.state.events.clear();
        let key = format!("{:?} {}", site.replication(), site.describe_vm());
        *self.numbers.entry(key).or_insert_with(|| {
            let facts = site.facts();
            self.sites.push((site, facts));
            (self.sites.len() - 1) as Number
        })
    }
}

impl Site {
    fn replication(&self) -> Option<&Replication> {
        self.state.dr.replications.get(ID)
    }

    fn epoch(&self) -> Option<Epoch> {
        self.state.vms.get(&VM).map(|vm| vm.epoch)
    }

    fn task(&self) -> Option<&Task> {
        self.state.active_tasks().next()
    }

    fn runs(&self) -> bool {
        let runner = self.state.vms.get(&VM).and_then(|vm| vm.place.runner());
        runner.is_some_and(|runner| self.state.nodes[&NODE].boot_id == Some(runner.boot_id))
    }

    /// Describes everything that determines the VM's future behaviour.
    fn describe_vm(&self) -> String {
        let Some(vm) = self.state.vms.get(&VM) else { return "no VM".into() };
        let place = match vm.place {
            Place::Stopped => "stopped",
            Place::Runner(_) if self.runs() => "runs",
            Place::Runner(_) => "crashed",
            Place::Revoked(_) => "revoked",
            Place::Sealed { .. } => "sealed",
        };
        let task = self.task().map(|task| {
            let proof = if task.proof.is_some() { " with a proof" } else { "" };
            format!(", {} by {} at {}{proof}", task.kind.as_str(), task.by, task.step.name())
        });
        format!("{place}, to be {}{}", vm.desired.as_str(), task.unwrap_or_default())
    }

    fn facts(&self) -> Facts {
        let (own, place) = (self.replication(), self.state.vms.get(&VM).map(|vm| &vm.place));
        let PeerView { generation, by_attempt, refused_attempt, .. } =
            own.map(Replication::view).unwrap_or_default();
        let [generation, by_attempt, refused_attempt] =
            [generation, by_attempt, refused_attempt].map(|number| number as u8);
        let is_sealed = matches!(place, Some(Place::Sealed { .. }));
        let is_off = is_sealed || place == Some(&Place::Stopped);
        let duty = own.map(|own| duty(&self.state, own));
        Facts {
            part: match own.map(|own| &own.role) {
                Some(Role::Owner) => Part::Owner,
                Some(Role::Switching { .. }) => Part::Switching,
                Some(Role::Surrendered { .. }) => Part::Surrendered,
                Some(Role::Leaving { .. }) => Part::Leaving,
                Some(Role::Replica) => Part::Replica,
                Some(Role::Arriving { .. }) => Part::Arriving,
                Some(Role::Disabling) => Part::Disabling,
                Some(Role::Removing { keeps_vms: false }) => Part::Deleting,
                Some(Role::Removing { keeps_vms: true }) | None => Part::Alone,
            },
            view: View { generation, by_attempt, refused_attempt },
            attempt: own.map_or(0, |own| own.attempt as u8),
            prepared_attempt: own.and_then(|own| Some(own.prepared.as_ref()?.attempt as u8)),
            owns: own.is_some_and(Replication::owns),
            is_unconfirmed: own.is_some_and(|own| own.is_unconfirmed),
            has_vm: place.is_some(),
            runs: self.runs(),
            is_sealed,
            is_readable: is_off && self.task().is_none_or(|task| task.step.attempt().is_none()),
            is_idle: self.task().is_none() && matches!(duty, None | Some(Duty::Send | Duty::Wait)),
        }
    }

    fn commit(&mut self, change: Change) -> Outcome {
        let outcome = self.state.apply(Command { at: self.now, change });
        self.now += DAY_MS;
        outcome
    }

    /// Applies an input. Returns `None` if it changes nothing.
    fn take(&mut self, input: Input) -> Option<()> {
        let is_sealed =
            matches!(self.state.vms.get(&VM), Some(vm) if matches!(vm.place, Place::Sealed { .. }));
        let begin =
            |kind| Change::BeginTask(TaskRequest { vm: VM, kind, node: None, by: "admin".into() });
        let change = match input {
            Input::Duty => self.duty()?,
            Input::Plan => {
                let (observed, timing) = (Observed::default(), Timing::default());
                let planned = reconcile::plan(&self.state, &observed, &timing, self.now, self.now);
                planned.into_iter().find(|change| matches!(change, Change::Begin { .. }))?
            }
            Input::Step | Input::SealFails => {
                let task = self.task()?;
                let event = match (input, &task.step) {
                    (Input::Step, _) => self.result(task)?,
                    (_, Step::Seal(_)) => {
                        StepEvent::Failed { error: "no space".into(), retry: Retry::Never }
                    }
                    _ => return None,
                };
                Change::Advance { task: task.id, step_no: task.step_no, event }
            }
            Input::Reboot => setup::boot(&self.state),
            Input::Start if is_sealed => begin(TaskKind::Restore),
            Input::Start => begin(TaskKind::Start),
            Input::Stop => begin(TaskKind::Stop),
            Input::Save => begin(TaskKind::Save),
            Input::Shutdown => begin(TaskKind::Shutdown),
            _ => Change::Dr(self.dr_change(input)?),
        };
        (!matches!(self.commit(change), Outcome::Rejected(_))).then_some(())
    }

    fn dr_change(&self, input: Input) -> Option<DrChange> {
        let Replication { generation, attempt, .. } = *self.replication()?;
        let (id, by) = (ID.to_owned(), "admin".to_owned());
        Some(match input {
            Input::Begin => DrChange::BeginSwitchover { id, attempt: attempt + 1, by },
            Input::Abort => DrChange::AbortSwitchover { id, attempt, why: "aborted".into() },
            Input::Surrender { attempt, is_same_epoch } => {
                let epoch = if is_same_epoch { self.epoch()? } else { Epoch(0) };
                DrChange::Surrender { id, attempt: attempt.into(), epochs: [(VM, epoch)].into() }
            }
            Input::Prepare { generation, attempt, has_memory } => {
                let prepared = Prepared { attempt: attempt.into(), point: vec![has_memory.into()] };
                DrChange::Prepare { id, generation: generation.into(), prepared }
            }
            Input::Accept { generation, attempt, objects } => DrChange::Accept {
                id,
                generation: generation.into(),
                attempt: attempt.into(),
                objection: objects.then(|| "there is no room".into()),
            },
            Input::Learn { view, is_fresh } => {
                let view = PeerView {
                    generation: view.generation.into(),
                    by_attempt: view.by_attempt.into(),
                    refused_attempt: view.refused_attempt.into(),
                    ..PeerView::default()
                };
                DrChange::Learn { id, view, is_fresh }
            }
            Input::Failover => DrChange::Failover {
                id,
                generation,
                number: 0,
                start: true,
                by,
                quarantines: <_>::default(),
                vms: <_>::default(),
            },
            Input::Doubt => DrChange::Doubt,
            Input::Confirm => DrChange::Confirm { id, by },
            Input::Disable => DrChange::Disable { id },
            Input::Remove => DrChange::Remove { id, generation },
            _ => return None,
        })
    }

    /// Returns the change that the leader would commit for the replication's next `Duty`. A recovery point is modelled
    /// as one byte, which is 1 if the point includes memory.
    fn duty(&self) -> Option<Change> {
        let own = self.replication()?;
        let (id, generation) = (own.id.clone(), own.generation);
        Some(Change::Dr(match (duty(&self.state, own), &own.role) {
            (Duty::Commit(change), _) => return Some(change),
            (Duty::Promote, _) => {
                DrChange::Promoted { id, generation, point: vec![0], base_tokens: <_>::default() }
            }
            (Duty::Install(_), Role::Arriving { point: Some(point), start, .. }) => {
                let file = (*point == [1]).then(|| setup::state_file(Epoch(1)));
                DrChange::Install { id, generation, vm: Box::new(setup::install(file, *start)) }
            }
            (Duty::Demote, _) => DrChange::Left { id, generation, vms: own.vms.clone() },
            (Duty::RemoveFiles, _) => DrChange::Removed { id },
            _ => return None,
        }))
    }

    /// A healthy node's reply to a task's next command.
    fn result(&self, task: &Task) -> Option<StepEvent> {
        let measures = Measures::new();
        Some(match next_action(&self.state, &Observed::default(), task, self.now) {
            Action::Advance(event) => event,
            Action::Wait { .. } if matches!(task.step, Step::AwaitGuest { .. }) => {
                StepEvent::GuestEnded
            }
            Action::Wait { .. } => return None,
            Action::Prepare(_) => StepEvent::Prepared,
            Action::PreCopy { .. } => StepEvent::PreCopied { measures },
            Action::Seal { source, .. } => {
                StepEvent::Sealed { file: setup::state_file(source.epoch), measures }
            }
            Action::Load { .. } => StepEvent::Loaded { measures },
            Action::Activate { .. } => StepEvent::Activated { measures },
            Action::Release(attempt) | Action::Abandon(attempt) => {
                let boot_id = self.state.nodes[&NODE].boot_id?;
                let proof = FenceProof::Released { node: attempt.node, boot_id };
                StepEvent::Released { proof, reason: "released".into() }
            }
            Action::AskGuest(_) => StepEvent::Asked { until: self.now },
            Action::Purge(_) => StepEvent::Purged,
            other => unreachable!("the model's node cannot do {other:?}"),
        })
    }
}
