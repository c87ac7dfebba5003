//! An agent on virtual time.
//!
//! As in the product, each VM has an *owner*: an async task that executes one command at a time with the code of
//! `bellwether-agent-steps`. `NodeSession` holds the lease and writes the lease pages; the renewal task reports to the
//! controllers.

mod heartbeat;
mod host;
mod owner;
mod renewal;
mod shut_out;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bellwether_agent_core::{
    AdmissionState, AgentCommand as What, Lease, LeaseAnswer, LeaseRequest, LeaseState, Leftover,
    Observation, Pulse, Refusal, Stamp, Terms, is_recent,
};
use bellwether_core::fencing::watchdog::Promise;
use bellwether_core::members::rotation::MemberId;
use bellwether_lease::{Grant, LeaseView, grant};
use bellwether_types::{BootId, Epoch, NodeId, VmId};

use crate::kernel::{HostId, MS, Nanos, ProcId};
use crate::net::{Address, Responder};
use crate::sync::{Queue, Signal};
use crate::wire::{AgentCommand, Code, Request, Status};
use crate::world::{Facts, Record, Shared};

/// The interval at which a VMM's status is polled.
pub const STATUS_INTERVAL: Nanos = 250 * MS;
/// The maximum number of queued commands per VM.
const INBOX_MAX: usize = 32;

/// One agent's process.
pub struct Agent {
    pub world: Shared,
    pub process: ProcId,
    pub node: NodeId,
    pub boot: BootId,
    terms: RefCell<Terms>,
    session: RefCell<NodeSession>,
    pub board: RefCell<BTreeMap<VmId, Observation>>,
    /// Wakes the lease renewal loop early, when the observed state of a VMM changes or a renewal is needed.
    hurry: Signal,
    answers: Signal,
    owners: RefCell<BTreeMap<VmId, Handle>>,
}

pub type This = Rc<Agent>;

/// This node's session with the controllers.
struct NodeSession {
    lease: Lease,
    last_contact: Option<Stamp>,
    /// When the agent last reached a controller, by the simulator's clock rather than the host's. For the oracle.
    last_contact_at: Nanos,
    lease_ms: u64,
    /// The highest pulse in the renewal replies so far. It is evidence that the controllers had a quorum.
    pulse: Option<Pulse>,
    handover_hold: bellwether_agent_core::HandoverHold,
    /// Whether a registration in this boot has told the node where the storage is.
    knows_storage: bool,
    /// Whether the last storage heartbeat was written.
    reaches_storage: bool,
    grants: BTreeMap<VmId, Epoch>,
    /// The number of the newest lease request that was sent, and (`answered`) of the newest one that was answered.
    asked: u64,
    answered: u64,
    /// The VMs that have a lease page. The epoch identifies the directory that holds the page.
    pages: BTreeMap<VmId, Epoch>,
}

/// The channel to the async task that executes one VM's commands.
#[derive(Clone)]
pub struct Handle {
    inbox: Queue<Message>,
    /// The term and epoch of the last accepted `Release` command.
    pub released: Rc<RefCell<(u64, Epoch)>>,
    pub releases: Signal,
}

/// A command for a VM's owner task, with the channel for its reply.
pub struct Message {
    pub order: AgentCommand,
    pub responder: Responder,
}

/// Starts an agent from the state that the previous agent on this node left.
pub fn start(world: &Shared, node: NodeId) {
    let process = world.kernel.start_process(HostId(node.0), format!("a{node}"));
    world.agents.borrow_mut().insert(node, process);
    let boot = world.boot(node);
    let first_nonce = world.kernel.boottime(HostId(node.0));
    let saved_hold = world.runtime(node, |runtime| runtime.saved_hold.clone());
    let session = NodeSession {
        lease: Lease::new(boot, first_nonce),
        last_contact: None,
        last_contact_at: 0,
        lease_ms: 0,
        pulse: None,
        knows_storage: saved_hold.is_some(),
        handover_hold: saved_hold.unwrap_or_default(),
        reaches_storage: false,
        grants: BTreeMap::new(),
        asked: 0,
        answered: 0,
        pages: BTreeMap::new(),
    };
    let agent = Rc::new(Agent {
        world: Rc::clone(world),
        process,
        node,
        boot,
        terms: RefCell::new(Terms::new(world.runtime(node, |runtime| runtime.term))),
        session: RefCell::new(session),
        board: RefCell::default(),
        hurry: Signal::new(&world.kernel),
        answers: Signal::new(&world.kernel),
        owners: RefCell::default(),
    });
    world.kernel.spawn(process, async move {
        // Adopt the previous agent's VMs first, so that replies and reports include them.
        agent.record_recovery(agent.recovery_term()).await;
        adopt(&agent).await;
        listen(&agent);
        let watching = heartbeat::run(Rc::clone(&agent));
        agent.world.kernel.spawn(agent.process, watching);
        if agent.world.recovery.borrow().is_planned {
            let watcher = Rc::clone(&agent);
            agent.world.kernel.spawn(agent.process, async move { watcher.watch_notice().await });
        }
        renewal::run(agent).await;
    });
}

/// Kills an agent as SIGKILL does. Its VMMs keep running.
pub fn kill(world: &Shared, node: NodeId) {
    if let Some(process) = world.agents.borrow_mut().remove(&node) {
        world.kernel.end_process(process);
    }
}

fn listen(agent: &This) {
    let this = Rc::clone(agent);
    let handler = move |request: Request, responder: Responder| {
        let (kernel, agent) = (&this.world.kernel, Rc::clone(&this));
        if let Request::Order(order) = request {
            kernel.spawn(this.process, take(agent, *order, responder));
        } else if let Request::Recovery(call) = request {
            let serving = async move { responder.answer(agent.serve_recovery(call).await) };
            kernel.spawn(this.process, serving);
        } else if let Request::Identity(call) = request {
            let member = MemberId::agent(this.node.0);
            crate::rotation::member::serve(&this.world, member, this.process, call, responder);
        }
    };
    agent.world.net.listen(Address::Agent(agent.node), agent.process, Rc::new(handler));
}

/// Queues a command for the async task that executes all commands of the command's VM.
async fn take(this: This, order: AgentCommand, responder: Responder) {
    if let Err(refusal) = order.stamped.check_boot(order.vm, this.boot) {
        return responder.answer(Err(this.refuse(refusal)));
    }
    if matches!(order.stamped.order, What::Prepare { .. }) {
        this.read_notice().await;
    }
    if let Err(status) = this.check_term(&order).await {
        return responder.answer(Err(status));
    }
    let handle = this.handle(order.vm);
    if handle.inbox.waiting() >= INBOX_MAX {
        let text = "too many commands are queued; try again";
        return responder.answer(Err(Status::new(Code::Unavailable, text)));
    }
    let release =
        (order.stamped.order == What::Release).then_some((order.stamped.term, order.stamped.epoch));
    handle.inbox.push(Message { order, responder });
    // Record the release only after the checks, so that a refused release cancels nothing.
    if let Some(release) = release
        && release > *handle.released.borrow()
    {
        *handle.released.borrow_mut() = release;
        handle.releases.notify();
    }
}

/// Reads the records of all incarnations. Adopts one incarnation for each VM, and ends the others.
async fn adopt(agent: &This) {
    let (world, node) = (&agent.world, agent.node);
    let left = world.runtime(node, |runtime| runtime.incarnations.clone());
    let floors = world.runtime(node, |runtime| runtime.floors.clone());
    let vms: BTreeSet<VmId> =
        left.keys().map(|(vm, _)| *vm).chain(floors.keys().copied()).collect();
    for vm in vms {
        let floor = floors.get(&vm).map_or(Epoch(0), |durable| durable.floor);
        let mut records: Vec<Record> = left
            .iter()
            .filter(|((of, _), _)| *of == vm)
            .map(|(_, record)| record.clone())
            .collect();
        records.sort_by(|one, other| {
            agent.leftover(one).rank(floor).cmp(&agent.leftover(other).rank(floor))
        });
        let kept = records.pop();
        for record in records {
            agent.end_leftover(vm, &record).await;
        }
        let durable = floors.get(&vm).cloned().unwrap_or_default();
        let (handle, mut owner) = agent.make(vm, durable);
        if let Some(record) = kept {
            world.hit("agent", "adopted");
            owner::adopt(&mut owner, record).await;
        }
        agent.owners.borrow_mut().insert(vm, handle);
        world.kernel.spawn(agent.process, owner::run(owner));
    }
}

impl Agent {
    pub fn host(&self) -> HostId {
        HostId(self.node.0)
    }

    /// Reads both clocks that the lease uses: CLOCK_BOOTTIME and CLOCK_MONOTONIC_RAW.
    pub fn stamp(&self) -> Stamp {
        let (kernel, host) = (&self.world.kernel, self.host());
        Stamp { boot_ns: kernel.boottime(host), raw_ns: kernel.monotonic(host) }
    }

    fn leftover(&self, record: &Record) -> Leftover {
        let lives = record.process.is_some_and(|process| !self.world.has_ended(process));
        Leftover { epoch: record.epoch, lives, may_have_run: record.may_have_run }
    }

    async fn end_leftover(&self, vm: VmId, record: &Record) {
        if let Some(process) = record.process {
            self.world.end_vmm(process, None);
            self.world.exit_of(process).await;
        }
        self.remove_home(vm, record.home);
    }

    pub fn remove_home(&self, vm: VmId, home: Epoch) {
        self.world.runtime(self.node, |runtime| {
            runtime.incarnations.remove(&(vm, home));
            runtime.pages.remove(&(vm, home));
            runtime.held.remove(&(vm, home));
            runtime.exits.remove(&(vm, home));
        });
    }

    fn make(
        self: &Rc<Self>,
        vm: VmId,
        durable: bellwether_agent_core::Durable,
    ) -> (Handle, owner::Owner) {
        let kernel = &self.world.kernel;
        let handle = Handle {
            inbox: Queue::new(kernel),
            released: Rc::new(RefCell::new((0, Epoch(0)))),
            releases: Signal::new(kernel),
        };
        let owner = owner::Owner::new(host::VmHost::new(self, vm, handle.clone()), vm, durable);
        (handle, owner)
    }

    fn handle(self: &Rc<Self>, vm: VmId) -> Handle {
        if let Some(handle) = self.owners.borrow().get(&vm) {
            return handle.clone();
        }
        let (handle, owner) = self.make(vm, Default::default());
        self.owners.borrow_mut().insert(vm, handle.clone());
        self.world.kernel.spawn(self.process, owner::run(owner));
        handle
    }

    /// Rejects a deposed leader's command before it has any effect.
    async fn check_term(&self, order: &AgentCommand) -> Result<(), Status> {
        let (term, word) = (order.stamped.term, order.stamped.order.word());
        let seen = self.record_term(term).await.map_err(|()| {
            Status::new(Code::Unavailable, "cannot persist the term; nothing was done, try again")
        })?;
        if term < seen {
            Err(self.refuse(Refusal::OldTerm { vm: order.vm, order: word, term, seen }))
        } else {
            Ok(())
        }
    }

    /// Records a term, and returns the highest known term once that is durable.
    pub async fn record_term(&self, term: u64) -> Result<u64, ()> {
        let due = self.terms.borrow_mut().record_term(term);
        if let Some(highest) = due {
            self.sync().await?;
            self.world.runtime(self.node, |runtime| runtime.term = runtime.term.max(highest));
            self.terms.borrow_mut().note(highest);
        }
        let highest = self.terms.borrow().highest();
        self.world.oracle.borrow_mut().record_term(self.node, self.boot, highest);
        Ok(highest)
    }

    /// Simulates the latency of a durable write. Fails if the disk refuses it.
    pub async fn sync(&self) -> Result<(), ()> {
        let takes = self.world.shared_rng.borrow_mut().within(MS, 6 * MS);
        self.world.sleep(self.host(), takes).await;
        if self.world.runtime(self.node, |runtime| runtime.full) { Err(()) } else { Ok(()) }
    }

    /// Converts a refusal to the status code that tells the controller how to react.
    fn refuse(&self, refusal: Refusal) -> Status {
        self.count_refusal(&refusal);
        refusal.into()
    }

    pub fn count_refusal(&self, refusal: &Refusal) {
        let word = match refusal {
            Refusal::OtherBoot { .. } => "other boot",
            Refusal::OldTerm { .. } => "old term",
            Refusal::OldTask { .. } => "old task",
            Refusal::Released { .. } => "released",
            Refusal::NeverRan { .. } => "never ran",
            Refusal::NoVmm { .. } => "no VMM",
            Refusal::OtherEpoch { .. } => "other epoch",
            Refusal::LowerLives { .. } => "lower lives",
            Refusal::WrongPhase { .. } => "wrong phase",
            Refusal::Ended { .. } => "ended",
            Refusal::OtherFile { .. } => "other file",
            Refusal::NotLoaded { .. } => "not loaded",
            Refusal::Uncertain { .. } => "uncertain",
            Refusal::NoLease { .. } => "no lease",
            Refusal::NotRegistered { .. } => "not registered",
        };
        self.world.hit("agent", format!("refused: {word}"));
    }

    pub fn post(&self, vm: VmId, observation: Option<Observation>) {
        let mut board = self.board.borrow_mut();
        let key = Observation::key;
        let new = observation.as_ref().map(key);
        let old = match observation {
            Some(observation) => board.insert(vm, observation),
            None => board.remove(&vm),
        };
        drop(board);
        if old.as_ref().map(key) != new {
            self.hurry.notify();
        }
    }

    // --- the node's session with the controllers ---

    pub fn admission_state(&self) -> AdmissionState {
        let (session, now) = (self.session.borrow(), self.stamp());
        AdmissionState {
            term: self.terms.borrow().highest(),
            lease_live: session.lease.is_live(now),
            contact_recent: is_recent(session.last_contact, now, session.lease_ms),
        }
    }

    /// Creates a VMM's lease page, or adopts the page that an earlier agent left. `home` identifies its directory.
    pub fn add_page(&self, vm: VmId, home: Epoch) {
        self.world.runtime(self.node, |runtime| {
            runtime.pages.entry((vm, home)).or_default();
        });
        self.session.borrow_mut().pages.insert(vm, home);
    }

    pub fn drop_page(&self, vm: VmId) {
        self.session.borrow_mut().pages.remove(&vm);
    }

    pub fn show_epoch(&self, vm: VmId, epoch: Epoch) {
        let deadline_ns = self.deadline_ns();
        self.write_page(vm, epoch, deadline_ns);
    }

    fn deadline_ns(&self) -> u64 {
        match self.session.borrow().lease.state(self.stamp()) {
            LeaseState::GrantedUntil { deadline_ns } => deadline_ns,
            LeaseState::NeverGranted | LeaseState::Expired { .. } => 0,
        }
    }

    fn write_page(&self, vm: VmId, epoch: Epoch, deadline_ns: u64) {
        let Some(home) = self.session.borrow().pages.get(&vm).copied() else { return };
        self.world.runtime(self.node, |runtime| {
            let page: &mut LeaseView = runtime.pages.entry((vm, home)).or_default();
            if let Grant::Write(view) = grant(*page, epoch.0, deadline_ns) {
                *page = view;
            }
        });
    }

    /// Handles a renewal reply: extends the lease, and updates the lease page of each VM that the reply grants.
    fn answered(&self, nonce: u64, lease_ms: u64, grants: BTreeMap<VmId, Epoch>) -> LeaseAnswer {
        let mut session = self.session.borrow_mut();
        let answer = session.lease.answer(nonce, lease_ms);
        if answer == LeaseAnswer::NotAsked {
            return answer;
        }
        session.last_contact = Some(self.stamp());
        session.last_contact_at = self.world.kernel.now();
        session.lease_ms = lease_ms;
        session.grants = grants.clone();
        session.answered = nonce;
        let live = session.lease.is_live(self.stamp());
        drop(session);
        if live {
            let deadline_ns = self.deadline_ns();
            for (vm, epoch) in grants {
                self.write_page(vm, epoch, deadline_ns);
            }
        }
        self.answers.notify();
        answer
    }

    /// Creates a lease request, with a timestamp taken before it is sent.
    pub fn request(&self) -> LeaseRequest {
        let now = self.stamp();
        let mut session = self.session.borrow_mut();
        let request = session.lease.request(now);
        session.asked = request.nonce;
        request
    }

    /// Waits for a valid lease on this VM and epoch. Only a lease that was requested after this call began counts.
    pub async fn granted(self: &Rc<Self>, vm: VmId, epoch: Epoch, at_most: Nanos) -> bool {
        let (this, after) = (Rc::clone(self), self.session.borrow().asked);
        let granted = self.answers.until(move || {
            let session = this.session.borrow();
            let named = session.answered > after && session.grants.get(&vm) == Some(&epoch);
            (named && session.lease.is_live(this.stamp())).then_some(())
        });
        crate::sync::within(&self.world.kernel, self.host(), at_most, granted).await.is_some()
    }
}

/// The agent's side of the protocol with this node's fencer.
impl Agent {
    /// What the agent guarantees to the controllers about its watchdog, based on what the fencer has recorded.
    pub fn promise(&self) -> Promise {
        match self.world.runtime(self.node, |runtime| runtime.facts) {
            None => Err("the fencer is not running".to_owned()),
            Some(Facts { hardware: false, .. }) => Err("it has a software watchdog".to_owned()),
            Some(Facts { bound, .. }) => Ok(bound),
        }
    }

    /// Tells the fencer that a quorum confirmed the leader of `term` after `stamp`.
    pub fn grant_fencer(&self, term: u64, stamp: Stamp) {
        self.world.runtime(self.node, |runtime| {
            let Some(facts) = runtime.facts else { return };
            let deadline_ns = stamp.boot_ns + facts.bound.pet_ms * MS;
            if let Grant::Write(view) = grant(runtime.grant, term, deadline_ns) {
                runtime.grant = view;
            }
        });
    }
}
