//! The leader's work, all of which stops when the controller loses leadership.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::rc::Rc;
use std::time::Duration;

use bellwether_agent_core::{AgentCommand as What, Stamped};
use bellwether_controller_steps as steps;
use bellwether_controller_steps::{Executor, Leader as _, Rounds, TICK};
use bellwether_core::command::Change;
use bellwether_core::fencing::watchdog::LeaderTiming;
use bellwether_core::reconcile::{Stray, strays};
use bellwether_core::{Observed, State, Task, Timing, version};
use bellwether_types::{TaskId, WatchdogTiming};

use super::commands::{Commands, SHORT, send};
use super::{This, evictions, fence_devices};
use crate::availability::Balancer;
use crate::kernel::{TaskNo, nanos};
use crate::raft::ProposeError;
use crate::sync::{Queue, all, first};
use crate::wire::{AgentCommand, Details, Status};

/// An agent has refused a command, or has not answered.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.message)]
pub struct CallFailed(Status);

/// One period of leadership, identified by its term.
#[derive(Clone)]
pub struct Leadership {
    pub this: This,
    pub term: u64,
}

/// Runs the leader's work during each term in which this controller is the leader.
pub async fn run(this: This) {
    loop {
        let raft = this.raft.clone();
        this.raft.changed.until(move || raft.is_leader().then_some(())).await;
        match this.raft.confirm().await {
            Some(term) => {
                // Observations from an earlier leadership are stale.
                let leader_timing = LeaderTiming {
                    timing: Some(WatchdogTiming::default()),
                    lease_ms: this.world.timing.lease_ms,
                    leading_since: this.now_ms(),
                };
                this.note(|observed| {
                    let overlaps = this.world.cluster.overlaps_election;
                    observed.begin_leading(
                        leader_timing,
                        if overlaps { this.raft.leaderless_ms(term) } else { 0 },
                    );
                    observed.lost_with_leader = this
                        .raft
                        .lost_predecessor()
                        .filter(|_| overlaps)
                        .map(bellwether_types::NodeId);
                });
                fence_devices::learn(&this);
                recover(&this, term).await;
                let mut leader = Leader::new(&this, term);
                crate::rotation::lead::start(
                    &this.world,
                    &leader.leadership,
                    this.id,
                    this.process,
                );
                crate::readiness::start(&this.world, &leader.leadership, this.process);
                crate::ceph::start(&this.world, &leader.leadership, this.process);
                crate::lun::start(&this.world, &leader.leadership, this.id, this.process);
                crate::work::start(&this.world, &leader.leadership);
                crate::sites::begin(&this.world, &leader.leadership).await;
                leader.lead().await;
                leader.end();
                this.world.hit("raft", "deposed");
            }
            None => this.sleep(nanos(TICK)).await,
        }
    }
}

/// Finishes a recovery, if one is under way.
async fn recover(this: &This, term: u64) {
    if this.world.recovery.borrow().is_lost(this.id) {
        return this.world.hit("recovery", "lost leader");
    }
    if this.state().recovery.term > 0 {
        let (world, leader) = (Rc::clone(&this.world), Leadership { this: Rc::clone(this), term });
        let recoverer = crate::recovery::lead::Recoverer { world, host: this.host(), leader };
        recoverer.finish().await;
        this.world.kernel.spawn(this.process, recoverer.survey_late_nodes());
    }
}

struct Leader {
    this: This,
    leadership: Leadership,
    rounds: Rounds<Leadership>,
    carried: BTreeMap<TaskId, TaskNo>,
    ended: Queue<TaskId>,
    /// The releases of stray VMMs that are in progress.
    strays: Rc<RefCell<BTreeSet<Stray>>>,
    is_maintaining: Rc<std::cell::Cell<bool>>,
    balancer: Balancer,
}

impl Leader {
    fn new(this: &This, term: u64) -> Self {
        let leadership = Leadership { this: Rc::clone(this), term };
        Self {
            this: Rc::clone(this),
            rounds: Rounds::new(leadership.clone()),
            leadership,
            carried: BTreeMap::new(),
            ended: Queue::new(&this.world.kernel),
            strays: Rc::default(),
            is_maintaining: Rc::default(),
            balancer: Balancer::new(this.now_ms()),
        }
    }

    async fn lead(&mut self) {
        while self.leadership.still_leads() {
            let changed = self.leadership.next_change();
            if self.rounds.run().await {
                self.carry_on();
                self.clear_strays();
                self.maintain();
                self.balance();
                // Skip fencing on a controller that a recovery has replaced. In the product, such a controller is told
                // to exit, and agents refuse its evictions.
                if !self.this.world.recovery.borrow().is_lost(self.this.id) {
                    fence_devices::look(&self.this);
                    evictions::look(&self.this);
                }
            }
            let ended = self.ended.clone();
            let tick = first(changed, self.leadership.sleep(TICK));
            if let futures::future::Either::Right(id) = first(tick, ended.pop()).await {
                self.carried.remove(&id);
            }
        }
    }

    /// Aborts the executors. The next leader repeats their unfinished steps.
    fn end(&mut self) {
        for task in std::mem::take(&mut self.carried).into_values() {
            self.this.world.kernel.abort(task);
        }
    }

    /// Starts an executor for every task that has none.
    fn carry_on(&mut self) {
        while let Some(id) = self.ended.try_pop() {
            self.carried.remove(&id);
        }
        let state = self.this.state();
        for task in state.active_tasks() {
            if self.carried.contains_key(&task.id) {
                continue;
            }
            let (leadership, id, ended) = (self.leadership.clone(), task.id, self.ended.clone());
            let work = async move {
                Executor::new(&leadership, id).run().await;
                ended.push(id);
            };
            let no = self.this.world.kernel.spawn(self.this.process, work);
            self.carried.insert(id, no);
        }
    }

    fn maintain(&self) {
        if self.this.state().running_maintenance().is_some() && !self.is_maintaining.replace(true) {
            let (leadership, is_running) =
                (self.leadership.clone(), Rc::clone(&self.is_maintaining));
            self.this.world.kernel.spawn(self.this.process, async move {
                steps::maintain(&leadership).await;
                is_running.set(false);
            });
        }
    }

    fn balance(&mut self) {
        let this = &self.this;
        let changes = self.balancer.step(&this.state(), &this.world.timing, this.now_ms());
        for change in changes {
            let leadership = self.leadership.clone();
            this.world.kernel.spawn(this.process, async move {
                // If this fails, the next plan has the migration again.
                let _failed = leadership.propose(change).await;
            });
        }
    }

    fn clear_strays(&self) {
        let found = strays(&self.this.state(), &self.this.observed.borrow());
        for stray in found {
            if self.strays.borrow_mut().insert(stray) {
                let (leadership, under_way) = (self.leadership.clone(), Rc::clone(&self.strays));
                self.this.world.kernel.spawn(self.this.process, async move {
                    steps::release_stray(&leadership, stray).await;
                    under_way.borrow_mut().remove(&stray);
                });
            }
        }
    }
}

impl Leadership {
    async fn order(&self, stray: Stray, order: What, details: Details) -> Result<(), CallFailed> {
        let boot = self.this.boot_of(stray.node);
        let stamped = Stamped { term: self.term, task: None, epoch: stray.epoch, boot, order };
        let order = AgentCommand { vm: stray.vm, stamped, details };
        send(&self.this, stray.node, order, SHORT).await.map(drop).map_err(CallFailed)
    }
}

impl steps::Leader for Leadership {
    type Agents = Commands;
    type ProposeError = ProposeError;
    type StrayError = CallFailed;

    fn term(&self) -> u64 {
        self.term
    }

    fn timing(&self) -> &Timing {
        &self.this.world.timing
    }

    fn now_ms(&self) -> u64 {
        self.this.now_ms()
    }

    async fn sleep(&self, duration: Duration) {
        self.this.sleep(nanos(duration)).await;
    }

    fn state(&self) -> impl Deref<Target = State> {
        self.this.state()
    }

    fn observed(&self) -> impl Deref<Target = Observed> {
        self.this.observed.borrow()
    }

    fn note(&self, change: impl FnOnce(&mut Observed)) {
        self.this.note(change);
    }

    fn next_change(&self) -> impl Future<Output = ()> + use<> {
        let (states, reports) = (&self.this.raft.changed, &self.this.reports);
        let changed =
            first(states.changed_since(states.version()), reports.changed_since(reports.version()));
        async move {
            changed.await;
        }
    }

    fn still_leads(&self) -> bool {
        self.this.raft.is_leader() && self.this.raft.term() == self.term
    }

    async fn confirm(&self) -> bool {
        self.this.raft.confirm().await.is_some()
    }

    async fn propose(&self, change: Change) -> Result<(), ProposeError> {
        self.this.propose(change).await.map(drop)
    }

    async fn all(
        &self,
        proposals: Vec<impl Future<Output = Result<(), ProposeError>>>,
    ) -> Result<(), ProposeError> {
        all(proposals.into_iter()).await.into_iter().collect()
    }

    fn agents(&self, task: &Task) -> Commands {
        Commands::new(self, task)
    }

    async fn release_stray(&self, stray: Stray) -> Result<(), CallFailed> {
        self.order(stray, What::Release, Details::Plain).await
    }

    async fn remove_stray_state(&self, stray: Stray) -> Result<(), CallFailed> {
        self.order(stray, What::RemoveState, Details::RemoveState { purge: false }).await
    }

    fn also_planned(&self) -> Vec<Change> {
        Vec::from_iter(version::raise(&self.this.state(), &self.this.world.support(self.this.id)))
    }

    fn count(&self, group: &'static str, name: &'static str) {
        self.this.world.hit(group, name);
    }
}
