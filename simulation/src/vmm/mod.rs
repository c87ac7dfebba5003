//! A simulated VMM: one process, one VM. It has the product's lifecycle (`bellwether-lifecycle`), and the product's
//! code interprets the claim record and the lease page.
//!
//! The guest is a counter. Every record that it writes carries the next number, and its memory is the last number
//! acknowledged after a flush. So the next write shows whether the disk has lost data, or the memory is older than the
//! disk.

mod direct;
mod disk_move;
mod guest;
mod lapse;
mod locks;
mod promise;
mod standby;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use bellwether_agent_core::{SaveTimings, SealedState, VmmReport, VmmState};
use bellwether_claim::record::Slot;
use bellwether_core::Attempt;
use bellwether_lifecycle::{self as lifecycle, Phase, Verb};
use bellwether_types::{
    Arbiter, Epoch, FencingMethod, Handover, NodeId, StateFileRef, VmId, VmmReason,
};

use crate::kernel::{HostId, MS, Nanos, ProcId, SECOND};
use crate::net::{Address, Responder};
use crate::oracle::Fact;
use crate::storage::{IoError, StateFile};
use crate::sync::{Queue, Signal};
use crate::wire::{Code, Copied, Request, Response, Status, VmmCall, VmmReply, state_path};
use crate::world::Shared;

/// The polling interval of the lease page while no deadline is near.
const PAGE_POLL: Nanos = 400 * MS;
const PAGE_POLL_EXPIRED: Nanos = 50 * MS;
/// The delay between attempts to take a lock.
const LOCK_SLICE: Nanos = 50 * MS;
/// The storage bandwidth of one host.
const BANDWIDTH_MIB_S: u64 = 1_000;
/// A pre-copy counts as not converging after this many rounds.
const ROUNDS_MAX: u32 = 5;
/// The approximate interval between the guest's writes.
const GUEST_PACE: Nanos = 300 * MS;

/// Why the guest does not run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Hold {
    NotStarted,
    Superseded,
    Lease,
    /// The VMM has neither a lease nor a recent write to its claim, so it has paused the guest as it promised.
    Promise,
    /// The VM's files have a new owner.
    ShutOut,
    /// The locks were released, or are about to be because the server has revoked them.
    Unlocked,
    Administrator,
    Save,
}

struct Locks {
    epoch: Epoch,
    claim: u64,
    disk: u64,
    slot: Slot,
    index: usize,
}

struct State {
    phase: Phase,
    arbiter: Arbiter,
    memory_mib: u64,
    holds: BTreeSet<Hold>,
    locks: Option<Locks>,
    /// While the locks are released, the epoch under which they were held and are to be reacquired.
    unlocked: Option<Epoch>,
    /// The reason for the guest's pause that the VMM's status reports to the agent.
    reason: Option<&'static str>,
    nonce: u64,
    /// The pause time of the VMM's pause promise, if the VMM uses fencing by ownership.
    pause_ms: Option<u32>,
    /// Whether the claim records this VMM's own pause promise, rather than its predecessor's.
    has_promised: bool,
    /// When the VMM's last successful write to the claim began.
    written_ns: Nanos,
    /// Whether the storage server has refused a write since this VMM last took its locks, which means that they are
    /// revoked.
    is_revoked: bool,
    /// The number of the last disk record whose write was acknowledged. The simulated guest's memory consists only of
    /// this number.
    counter: u64,
    /// A flush has failed: nothing is acknowledged any more.
    broken: bool,
    writing: bool,
    disk: disk_move::DiskFile,
    loaded: Option<StateFileRef>,
    memory_complete: bool,
    consume: bool,
    sealed: Option<(StateFileRef, u64)>,
    /// For a pre-copy over the network: the number of the save that it prepares, and the VMM that received it.
    peer: Option<(u64, ProcId)>,
    standby: standby::Syncs,
}

struct Vmm {
    world: Shared,
    process: ProcId,
    node: NodeId,
    vm: VmId,
    home: Epoch,
    state: RefCell<State>,
    gate: Signal,
    stopping: Cell<bool>,
    /// For the oracle: whether an operator has paused the guest and not resumed it. This is also set if the VM was
    /// already paused when it migrated to this VMM.
    must_not_run: Cell<bool>,
    driver_busy: Cell<bool>,
    claim_busy: Cell<bool>,
    driver: Queue<(VmmCall, Responder)>,
}

type This = Rc<Vmm>;

/// Starts a VMM process in which no VM has been created yet.
pub fn start(world: &Shared, fact: Fact) -> ProcId {
    let (kernel, node, home) = (&world.kernel, fact.node, fact.home);
    let name = world.committed(|state| state.vms.get(&fact.vm).map(|vm| vm.spec.name.clone()));
    let name = format!("{} on n{node} (epoch {home})", name.unwrap_or_default());
    let process = kernel.start_process(HostId(node.0), name);
    let state = State {
        phase: Phase::Empty,
        arbiter: Arbiter::Storage,
        memory_mib: 0,
        holds: BTreeSet::from([Hold::NotStarted]),
        locks: None,
        unlocked: None,
        reason: None,
        nonce: world.shared_rng.borrow_mut().next(),
        pause_ms: None,
        has_promised: false,
        written_ns: 0,
        counter: 0,
        is_revoked: false,
        broken: false,
        writing: false,
        disk: disk_move::DiskFile::default(),
        loaded: None,
        memory_complete: true,
        consume: false,
        sealed: None,
        peer: None,
        standby: standby::Syncs::default(),
    };
    let vmm = Rc::new(Vmm {
        world: Rc::clone(world),
        process,
        node,
        vm: fact.vm,
        home,
        state: RefCell::new(state),
        gate: Signal::new(kernel),
        stopping: Cell::new(false),
        must_not_run: Cell::new(false),
        driver_busy: Cell::new(false),
        claim_busy: Cell::new(false),
        driver: Queue::new(kernel),
    });
    world.oracle.borrow_mut().prepared(&fact);
    world.oracle.borrow_mut().vmms.insert(process, fact);
    listen(&vmm);
    kernel.spawn(process, drive(Rc::clone(&vmm)));
    kernel.spawn(process, guest::guest(Rc::clone(&vmm)));
    kernel.spawn(process, guest::watch_page(vmm));
    process
}

fn listen(vmm: &This) {
    let this = Rc::clone(vmm);
    let handler = move |request: Request, responder: Responder| {
        let Request::Vmm(call) = request else { return };
        let this = Rc::clone(&this);
        let (kernel, process) = (this.world.kernel.clone(), this.process);
        kernel.spawn(process, async move {
            match call {
                // Status calls are answered at once, whatever the VMM is doing.
                VmmCall::Status => {
                    responder.answer(Ok(Response::Vmm(VmmReply::Status(this.report()))))
                }
                // A separate thread does the pre-copy, while the guest runs and the driver serves commands.
                VmmCall::PreCopy { may_give_up, to, generation } => {
                    let copied = this.pre_copy(may_give_up, to, generation).await;
                    responder.answer(copied.map(Response::Vmm));
                }
                VmmCall::Stop => {
                    this.stopping.set(true);
                    this.driver.push((VmmCall::Stop, responder));
                }
                call => this.driver.push((call, responder)),
            }
        });
    };
    vmm.world.net.listen(Address::Vmm(vmm.process), vmm.process, Rc::new(handler));
}

/// Models the VMM's driver, which executes the queued commands one at a time.
async fn drive(this: This) {
    loop {
        let (call, responder) = this.driver.pop().await;
        this.begin().await;
        if matches!(call, VmmCall::Stop) {
            this.leave_word().await;
            this.settle().await;
            responder.answer(Ok(Response::Vmm(VmmReply::Done)));
            // Let the reply leave before the process exits.
            this.sleep(MS).await;
            return this.exit("stopped");
        }
        let result = this.serve(call).await;
        this.done();
        responder.answer(result.map(Response::Vmm));
    }
}

fn status(code: Code, text: impl Into<String>) -> Status {
    Status::new(code, text)
}

fn io(error: IoError) -> Status {
    let code = match error {
        IoError::NotFound => Code::NotFound,
        IoError::Full => Code::ResourceExhausted,
        IoError::Eio | IoError::Denied => Code::Internal,
    };
    let text = match error {
        IoError::NotFound => "no such file on the storage",
        IoError::Full => "no space left on the storage",
        IoError::Eio => "an I/O error of the storage",
        IoError::Denied => "the file has a new owner",
    };
    status(code, text)
}

impl Vmm {
    fn host(&self) -> HostId {
        HostId(self.node.0)
    }

    async fn sleep(&self, duration: Nanos) {
        self.world.sleep(self.host(), duration).await;
    }

    async fn takes(&self, low: Nanos, high: Nanos) {
        let duration = self.world.shared_rng.borrow_mut().within(low, high);
        self.sleep(duration).await;
    }

    /// Records the reason, and ends the process.
    fn exit(self: &Rc<Self>, reason: &str) {
        let why = (self.node, self.vm, self.home, reason.to_owned());
        self.world.end_vmm(self.process, Some(why));
    }

    async fn serve(self: &Rc<Self>, call: VmmCall) -> Result<VmmReply, Status> {
        match call {
            VmmCall::Create { arbiter, memory_mib, pause_ms, disk } => {
                let phase = self.next(Verb::Create)?;
                self.takes(5 * MS, 40 * MS).await;
                if let Some(pause_ms) = pause_ms {
                    self.world
                        .kernel
                        .spawn(self.process, promise::renew(Rc::clone(self), pause_ms));
                }
                let mut state = self.state.borrow_mut();
                state.arbiter = arbiter;
                state.memory_mib = memory_mib;
                state.phase = phase;
                state.pause_ms = pause_ms;
                state.disk.path = disk;
                Ok(VmmReply::Done)
            }
            VmmCall::Lock { epoch, wait_ms } => {
                self.next(Verb::Lock)?;
                self.ensure_locks(epoch, wait_ms).await?;
                Ok(VmmReply::Status(self.report()))
            }
            VmmCall::Load { file } => self.load(file).await,
            VmmCall::Start { epoch, wait_ms, consume, paused, from_standby } => {
                if from_standby && self.state.borrow().phase == Phase::Created {
                    self.load_standby().await?;
                }
                self.start(epoch, wait_ms, consume, paused).await
            }
            VmmCall::Pause => self.pause(true).await,
            VmmCall::Resume => self.pause(false).await,
            VmmCall::Save { generation } => self.save(generation).await,
            VmmCall::MoveDisk { to, verb } => self.move_disk(to, verb).await,
            VmmCall::Protect { generation } => self.protect(generation).await,
            VmmCall::HandOver => self.hand_over().await,
            VmmCall::Shutdown => self.shutdown(),
            VmmCall::PreCopy { .. } | VmmCall::Stop | VmmCall::Status => Ok(VmmReply::Done),
        }
    }

    /// The phase after `verb`, if it is possible now.
    fn next(&self, verb: Verb) -> Result<Phase, Status> {
        let next = lifecycle::next(self.state.borrow().phase, verb);
        next.map_err(|refused| status(Code::FailedPrecondition, refused.to_string()))
    }

    fn set_hold(&self, hold: Hold, held: bool) {
        if !held && hold == Hold::Lease {
            self.report_held(false);
        }
        let changed = {
            let mut state = self.state.borrow_mut();
            if held { state.holds.insert(hold) } else { state.holds.remove(&hold) }
        };
        if changed {
            let holds = self.state.borrow().holds.clone();
            if let Some(fact) = self.world.oracle.borrow_mut().vmms.get_mut(&self.process) {
                fact.open = holds.is_empty();
                fact.paused = holds == BTreeSet::from([Hold::Administrator]);
            }
            self.gate.notify();
        }
    }

    /// Tells the fencer whether the guest is paused with no I/O in flight. The fencer spares an overdue VMM only then.
    fn report_held(&self, held: bool) {
        self.world.runtime(self.node, |runtime| {
            if held {
                runtime.held.insert((self.vm, self.home))
            } else {
                runtime.held.remove(&(self.vm, self.home))
            }
        });
    }

    async fn load(self: &Rc<Self>, file: StateFileRef) -> Result<VmmReply, Status> {
        let phase = self.next(Verb::Load)?;
        let path = file.path.display().to_string();
        let is_direct = file.is_direct();
        let found = if is_direct {
            self.await_received(&file).await?
        } else {
            self.world.storage.read_state(self.host(), path).await.map_err(io)?
        };
        self.takes(MS, 60 * MS).await;
        if found.vm != self.vm || found.epoch != file.epoch || found.hash != file.hash {
            return Err(status(Code::DataLoss, "it is not the file that was sealed"));
        }
        let mut state = self.state.borrow_mut();
        if found.memory_mib != state.memory_mib {
            let (name, ours) = (self.world.kernel.name_of(self.process), state.memory_mib);
            let text = format!("{name} has {ours} MiB for a guest of {} MiB", found.memory_mib);
            self.world.oracle.borrow_mut().fail(text);
        }
        state.counter = found.counter;
        state.loaded = Some(file);
        state.memory_complete = is_direct;
        state.phase = phase;
        drop(state);
        if is_direct {
            return Ok(VmmReply::Done);
        }
        let this = Rc::clone(self);
        self.world.kernel.spawn(self.process, async move {
            this.takes(50 * MS, 4 * SECOND).await;
            this.state.borrow_mut().memory_complete = true;
            this.gate.notify();
            this.consume().await;
        });
        Ok(VmmReply::Done)
    }

    /// Deletes the state file that the memory was loaded from, once it is no longer needed.
    async fn consume(&self) {
        let path = {
            let mut state = self.state.borrow_mut();
            if state.memory_complete && state.consume {
                state
                    .loaded
                    .take()
                    .filter(|file| !file.is_direct())
                    .map(|file| file.path.display().to_string())
            } else {
                None
            }
        };
        if let Some(path) = path {
            let _stays_behind = self.world.storage.remove_state(self.host(), path).await;
        }
    }

    async fn start(
        self: &Rc<Self>,
        epoch: Epoch,
        wait_ms: u64,
        consume: bool,
        paused: bool,
    ) -> Result<VmmReply, Status> {
        let next = self.next(Verb::Start)?;
        let (phase, held) = {
            let state = self.state.borrow();
            (state.phase, state.locks.as_ref().map_or(Epoch(0), |locks| locks.epoch))
        };
        // Resuming a sealed VM needs a higher epoch, because another node may have been told to load its state file.
        if phase == Phase::Sealed && epoch <= held {
            return Err(status(Code::Aborted, format!("the VM is sealed at epoch {held}")));
        }
        let had_locks = self.state.borrow().locks.is_some();
        self.ensure_locks(epoch, wait_ms).await?;
        let file = match phase {
            Phase::Created => {
                self.boot(had_locks).await?;
                None
            }
            Phase::Loaded => self.state.borrow().loaded.as_ref().map(|file| file.hash),
            _ => self.state.borrow().sealed.as_ref().map(|(file, _)| file.hash),
        };
        if let Err(error) = self.consume_handover().await {
            self.release_new_locks(had_locks);
            return Err(error);
        }
        if paused {
            self.world.hit(crate::cancel::GROUP, "paused start");
            self.set_hold(Hold::Administrator, true);
        }
        if phase == Phase::Loaded && self.migrates_paused() {
            self.must_not_run.set(true);
        }
        self.run(file);
        let sealed = {
            let mut state = self.state.borrow_mut();
            state.phase = next;
            state.consume = consume;
            state.sealed.take()
        };
        // The VM runs again, so its state file is obsolete.
        if let Some((file, _)) = sealed.filter(|(file, _)| !file.is_direct()) {
            let path = file.path.display().to_string();
            let _stays_behind = self.world.storage.remove_state(self.host(), path).await;
        }
        self.consume().await;
        Ok(VmmReply::Done)
    }

    /// Whether the committed state says that the VM is paused and migrating. The oracle takes this from the state
    /// instead of trusting the start command that the VMM receives.
    fn migrates_paused(&self) -> bool {
        self.world.committed(|state| {
            let vm = state.vms.get(&self.vm).filter(|vm| vm.paused);
            let task = vm.and_then(|vm| state.tasks.get(&vm.task?));
            task.is_some_and(|task| task.kind == bellwether_core::TaskKind::Migrate)
        })
    }

    /// Boots the guest, which reads its disk.
    async fn boot(&self, had_locks: bool) -> Result<(), Status> {
        let read = self.world.storage.read_disk(self.host(), self.disk()).await;
        match read {
            Ok(top) => {
                self.state.borrow_mut().counter = top;
                Ok(())
            }
            Err(error) => {
                self.release_new_locks(had_locks);
                Err(io(error))
            }
        }
    }

    /// Releases the locks that a failed start took.
    fn release_new_locks(&self, had_locks: bool) {
        if !had_locks {
            self.state.borrow_mut().locks = None;
            self.unlock();
            self.set_epoch(Epoch(0));
        }
    }

    /// Opens the vCPU gate, so that the guest executes its first instruction.
    fn run(&self, file: Option<[u8; 32]>) {
        let counter = self.state.borrow().counter;
        self.enforce();
        self.set_hold(Hold::NotStarted, false);
        self.world.take_writes();
        self.world.oracle.borrow_mut().started(self.process, file, counter);
        self.check_record();
        self.enforce();
    }

    /// Checks that the agent has already recorded that the guest may have run, so that a restarted agent would know.
    fn check_record(&self) {
        let record = self.world.runtime(self.node, |runtime| {
            runtime.incarnations.get(&(self.vm, self.home)).map(|record| record.may_have_run)
        });
        if record != Some(true) {
            let name = self.world.kernel.name_of(self.process);
            let text =
                format!("1: the guest of {name} begins, and no record says that it may have");
            self.world.oracle.borrow_mut().fail(text);
        }
    }

    async fn pause(&self, paused: bool) -> Result<VmmReply, Status> {
        self.next(if paused { Verb::Pause } else { Verb::Resume })?;
        self.set_hold(Hold::Administrator, paused);
        self.must_not_run.set(paused);
        Ok(VmmReply::Done)
    }

    fn shutdown(self: &Rc<Self>) -> Result<VmmReply, Status> {
        self.next(Verb::Shutdown)?;
        let (this, process) = (Rc::clone(self), self.process);
        self.world.kernel.spawn(process, async move {
            // A guest takes time to shut down, and one in eight ignores the request.
            if this.world.shared_rng.borrow_mut().below(8) == 0 {
                return;
            }
            this.takes(200 * MS, 4 * SECOND).await;
            let open = this.state.borrow().holds.is_empty();
            if open {
                this.settle().await;
                this.exit("guest-shutdown");
            }
        });
        Ok(VmmReply::Done)
    }

    /// Closes the vCPU gate, and waits for the guest's pending I/O.
    async fn settle(&self) {
        self.set_hold(Hold::NotStarted, true);
        self.drain().await;
    }

    async fn drain(&self) {
        let state = &self.state;
        self.gate.until(|| (!state.borrow().writing).then_some(())).await;
    }

    /// Simulates the pre-copy rounds. They take time, but cannot affect who may run the VM, because the copied memory
    /// is not used until it is sealed.
    async fn pre_copy(
        self: &Rc<Self>,
        may_give_up: bool,
        to: Option<Attempt>,
        generation: u64,
    ) -> Result<VmmReply, Status> {
        let (dirty, bandwidth) = (self.world.dirty_mib_s(self.vm), BANDWIDTH_MIB_S);
        self.unprotect_for(generation).await?;
        let mut left = bandwidth;
        for round in 0..ROUNDS_MAX {
            self.next(Verb::PreCopy)?;
            match round {
                0 => self.takes(10 * MS, 2 * SECOND).await,
                _ => self.takes(MS, 10 * MS + left * MS / 10).await,
            }
            // Each round writes the memory that the guest changed during the previous round.
            left = left * dirty / bandwidth;
            if left * 100 < bandwidth {
                break;
            }
        }
        self.next(Verb::PreCopy)?;
        let peer = to.map(|to| self.reach(to)).transpose()?;
        self.state.borrow_mut().peer = peer.map(|peer| (generation, peer));
        let gave_up = dirty >= bandwidth && may_give_up;
        self.world.hit(
            "pre-copy",
            match gave_up {
                true => "given up",
                false if dirty < bandwidth => "converged",
                false => "finished anyway",
            },
        );
        Ok(VmmReply::Copied(Copied { dirty: dirty << 20, bandwidth: bandwidth << 20, gave_up }))
    }

    async fn save(self: &Rc<Self>, generation: u64) -> Result<VmmReply, Status> {
        let phase = self.next(Verb::Save)?;
        self.interrupt_move()?;
        self.take_back().await?;
        self.unprotect().await?;
        if let Some((file, sealed)) = self.state.borrow().sealed.clone() {
            return if sealed == generation {
                Ok(VmmReply::Saved { file })
            } else {
                Err(status(Code::FailedPrecondition, "sealed as another generation"))
            };
        }
        if self.state.borrow().holds.contains(&Hold::Superseded) {
            return Err(status(Code::Aborted, "the page shows a higher epoch"));
        }
        // A VM that was just restored can be saved only once all its memory is loaded.
        let state = &self.state;
        let stopping = &self.stopping;
        let whole = self.gate.until(|| {
            if stopping.get() {
                Some(false)
            } else {
                state.borrow().memory_complete.then_some(true)
            }
        });
        if !whole.await {
            return Err(status(Code::FailedPrecondition, "the VMM is stopping"));
        }
        self.set_hold(Hold::Save, true);
        let peer = self.state.borrow_mut().peer.take();
        let saved = match peer {
            Some((sent, peer)) if sent == generation => {
                self.seal_for(peer, generation, phase).await
            }
            _ => self.seal(generation, phase).await,
        };
        if saved.is_ok() {
            self.set_hold(Hold::NotStarted, true);
        }
        self.set_hold(Hold::Save, false);
        saved
    }

    /// Records in the claim that this runner has sealed the VM and is releasing it.
    async fn hand_over(&self) -> Result<VmmReply, Status> {
        self.next(Verb::HandOver)?;
        self.store_sealed().await?;
        let sealed = self.state.borrow().sealed.clone();
        let Some((StateFileRef { hash, epoch, bytes, .. }, generation)) = sealed else {
            return Err(status(Code::Internal, "it is sealed into no file"));
        };
        let handover = Handover { epoch, generation, bytes, hash };
        self.record_handover(Some(handover)).await?;
        self.world.oracle.borrow_mut().handed_over(self.vm, epoch);
        Ok(VmmReply::Done)
    }

    /// Records a handover in the claim when a sealed VM is stopped, if the storage accepts the write.
    async fn leave_word(&self) {
        let is_due = {
            let state = self.state.borrow();
            let is_left = state.locks.as_ref().is_some_and(|locks| locks.slot.handover.is_some());
            let is_stored = state.sealed.as_ref().is_some_and(|(file, _)| !file.is_direct());
            state.phase == Phase::Sealed
                && state.arbiter == Arbiter::Storage
                && is_stored
                && !is_left
        };
        if is_due {
            let _nothing_depends_on_it = self.hand_over().await;
        }
    }

    async fn seal(&self, generation: u64, phase: Phase) -> Result<VmmReply, Status> {
        self.sync_disk().await?;
        let file = self.store(generation).await?;
        self.state.borrow_mut().phase = phase;
        Ok(VmmReply::Saved { file })
    }

    async fn sync_disk(&self) -> Result<(), Status> {
        self.drain().await;
        match self.state.borrow().broken {
            true => Err(status(Code::Internal, "the disk does not sync")),
            false => Ok(()),
        }
    }

    /// Writes the state file of a paused guest.
    async fn store(&self, generation: u64) -> Result<StateFileRef, Status> {
        self.takes(20 * MS, 1_500 * MS).await;
        let (state, file) = self.snapshot(generation);
        let name = file.path.display().to_string();
        let (storage, host) = (&self.world.storage, self.host());
        storage.write_state(host, name.clone(), state).await.map_err(io)?;
        storage.sync_state(host, name).await.map_err(io)?;
        self.state.borrow_mut().sealed = Some((file.clone(), generation));
        Ok(file)
    }

    fn snapshot(&self, generation: u64) -> (StateFile, StateFileRef) {
        let (counter, epoch, memory_mib) = {
            let state = self.state.borrow();
            let epoch = state.locks.as_ref().map_or(Epoch(0), |locks| locks.epoch);
            (state.counter, epoch, state.memory_mib)
        };
        let path = state_path(self.vm, epoch, generation);
        let mut hash = [0; 32];
        hash[..16].copy_from_slice(self.vm.uuid().as_bytes());
        hash[16..24].copy_from_slice(&self.world.shared_rng.borrow_mut().next().to_le_bytes());
        hash[24..].copy_from_slice(&epoch.0.to_le_bytes());
        let state = StateFile { vm: self.vm, epoch, hash, counter, memory_mib };
        (state, StateFileRef { path, hash, epoch, bytes: 1 << 20 })
    }

    fn report(&self) -> VmmReport {
        let state = self.state.borrow();
        let word = match state.phase {
            Phase::Empty => VmmState::Empty,
            Phase::Created => VmmState::Created,
            Phase::Loaded => VmmState::Loaded,
            Phase::Running if state.holds.is_empty() => VmmState::Running,
            Phase::Running => VmmState::Paused,
            Phase::Sealed => VmmState::Sealed,
            Phase::Exited => VmmState::Exited,
        };
        let sealed = state
            .sealed
            .as_ref()
            .map(|(file, _)| SealedState { file: file.clone(), timings: SaveTimings::default() });
        let epoch = self.epoch();
        VmmReport {
            state: word,
            epoch: if epoch == Epoch(0) { None } else { Some(epoch) },
            locked: state.locks.is_some(),
            reason: state.reason.map(str::to_owned),
            memory_loaded_bytes: u64::from(state.memory_complete),
            memory_total_bytes: 1,
            guest_agent: false,
            balloon: None,
            sealed,
            handover: state.locks.as_ref().and_then(|locks| locks.slot.handover),
            predecessor: state.locks.as_ref().and_then(|locks| locks.slot.promise),
            standby: state.standby.report.clone(),
            fencing: if state.pause_ms.is_some() { Some(FencingMethod::Ownership) } else { None },
        }
    }
}

/// Makes a guest end by itself, as in a crash or a shutdown. Injected faults call this.
pub fn end_guest(world: &Shared, process: ProcId, fact: &Fact, reason: &str) {
    if VmmReason::of(reason) == VmmReason::GuestShutdown {
        locks::note_shutdown(world, process, fact.vm);
    }
    world.end_vmm(process, Some((fact.node, fact.vm, fact.home, reason.to_owned())));
}
