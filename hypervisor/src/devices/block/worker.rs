//! A worker thread of a disk.
//!
//! ```text
//! wait for the doorbell -> enter the gate -> [ take, submit, wait, complete ]* -> leave
//!                             | closed                  | the gate closes, the storage fails,
//!                             v                         v or the next request must wait
//!                        wait for it             take no more, wait for those in flight, leave, wait
//! ```
//!
//! The worker keeps as many requests in flight as the I/O backend allows, and they complete in any order. It checks
//! the gate before every submission. If the gate has closed, a request that needs another submission is set aside
//! and later restarted from the beginning, ahead of those still in the queue.

use std::io::ErrorKind;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bellwether_types::DiskErrorPolicy;
use rustix::event::poll;
use rustix::time::Timespec;
use virtio_queue::{DescriptorChain, QueueOwnedT, QueueT};
use vm_memory::Bytes;

use super::admission::{Admission, Effect, RETRY_INTERVAL};
use super::execute::{Executor, Job, Next, STATUS_IO_ERROR, STATUS_OK};
use super::fault::Fault;
use super::lanes::Turn;
use super::polling::Polling;
use super::request::{Parsed, Request, parse};
use super::submit::{DirectIo, Done, IoBackend, Submission, is_refused_transfer, stop_direct_io};
use super::{Active, Origin, QUEUES_MAX, Shared, Source};
use crate::GuestMemory;
use crate::base::barrier::Barrier;
use crate::base::clock;
use crate::base::gate::Hold;
use crate::devices::virtio::suppression::{Suppressed, has_available, wants_interrupt};

/// The most operations in one submission. The storage works on them while the worker prepares the next ones.
const BATCH: usize = 16;
/// With more requests in flight, the storage has work while the worker wakes, so spinning would gain little.
const POLLED_REQUESTS_MAX: usize = 4;
/// How long a worker gives way to the others while they take turns.
const TURN_PAUSE: Duration = Duration::from_micros(100);

/// Why the worker has stopped serving requests and left the vCPU gate. No request is in flight at that time.
enum Pass {
    Idle,
    Closed,
    /// The failed requests that paused the guest have now completed.
    FaultCleared,
    /// No further request may start for this long. Either the disk's rate limits are reached, or the next request is
    /// waiting for a disk move, a restore or changed-block tracking.
    Throttled(Duration),
}

pub(super) fn run(shared: &Shared, lane: usize, backend: IoBackend) {
    let mut worker = Worker::new(shared, lane, backend);
    // Check `is_over` on every iteration. Dropping the device rings the doorbell one last time, but the worker may
    // consume that notification while it serves requests.
    while !shared.is_over.load(Ordering::SeqCst) {
        shared.watch_when_quiet(lane);
        match shared.lanes.doorbell(lane).read() {
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            Err(error) => {
                tracing::error!(%error, "cannot wait for queue notifications; stopping the disk");
                return;
            }
        }
        // While the worker waits for the gate or a rate limit, the remaining requests stay queued.
        loop {
            match worker.serve() {
                Pass::Idle if worker.ignored_hold.is_none() => break,
                Pass::Idle | Pass::FaultCleared => worker.clear_fault(),
                Pass::Closed => worker.wait_for_the_gate(),
                Pass::Throttled(rest) => wait(rest),
            }
        }
    }
}

/// Sleeps. Call this outside the vCPU gate, so that a save does not have to wait for a disk's rate limits.
pub(crate) fn wait(rest: Duration) {
    let Ok(rest) = Timespec::try_from(rest) else { return };
    // If a signal interrupts the sleep, the next pass computes the remaining delay.
    let _timed_out = poll(&mut [], Some(&rest));
}

impl Active {
    /// The next chain, and its queue. Queues are served round-robin, so that a busy one cannot starve the others.
    fn next_chain<'a>(
        &mut self,
        memory: &'a GuestMemory,
        skipped: [bool; QUEUES_MAX],
    ) -> Result<Option<(usize, DescriptorChain<&'a GuestMemory>)>, virtio_queue::Error> {
        for _ in 0..self.queues.len() {
            let queue = self.turn;
            self.turn = (queue + 1) % self.queues.len();
            if skipped[queue] {
                continue;
            }
            let Some(ring) = &mut self.queues[queue] else { continue };
            if let Some(chain) = ring.iter(memory)?.next() {
                return Ok(Some((queue, chain)));
            }
        }
        Ok(None)
    }

    fn has_available(&self, memory: &GuestMemory) -> bool {
        self.queues.iter().flatten().any(|queue| has_available(queue, memory))
    }
}

/// A change whose old blocks the thin checkpoints still need.
struct Unpreserved {
    origin: Origin,
    request: Request,
    in_file: Range<u64>,
}

struct Worker<'a> {
    shared: &'a Shared,
    lane: usize,
    /// If set, no more requests are taken, and the worker rests for this long once it has left the gate.
    pause: Option<Duration>,
    executor: Executor<'a>,
    backend: IoBackend,
    direct_io: DirectIo,
    /// Number of requests taken but not yet completed.
    under_way: usize,
    /// Operations that are ready to be submitted.
    ready: Vec<Submission>,
    /// Requests that wait for the next sync.
    unsynced: Vec<Job>,
    /// The number of the sync that they need.
    wanted_sync: u64,
    is_syncing: bool,
    /// The requests that another lane's sync has covered.
    covered: Option<Done>,
    /// Whether a request has begun since the last wait for the rate limits.
    has_used_budget: bool,
    unpreserved: Vec<Unpreserved>,
    /// Set if a request has failed with a storage error during the current call of `serve`.
    is_refused: bool,
    /// The queues whose next request the barrier has held back during the current call of `take`.
    held_back: [bool; QUEUES_MAX],
    /// For each queue, how many completed requests the driver has not been notified of.
    answered: [usize; QUEUES_MAX],
    /// The gate hold to ignore while failed requests are being retried.
    ignored_hold: Option<Hold>,
    suppressed: Suppressed,
    /// Polling state for waits with requests in flight.
    storage_polling: Polling,
    /// Polling state for when no request is in flight, and the worker waits for the guest's driver to submit one.
    driver_polling: Polling,
}

impl<'a> Worker<'a> {
    fn new(shared: &'a Shared, lane: usize, backend: IoBackend) -> Self {
        Self {
            shared,
            lane,
            pause: None,
            executor: Executor::new(shared),
            backend,
            direct_io: DirectIo::of(shared.disk.file()),
            under_way: 0,
            ready: Vec::new(),
            unsynced: Vec::new(),
            wanted_sync: 0,
            is_syncing: false,
            covered: None,
            has_used_budget: false,
            unpreserved: Vec::new(),
            is_refused: false,
            held_back: [false; QUEUES_MAX],
            answered: [0; QUEUES_MAX],
            ignored_hold: None,
            suppressed: Suppressed::default(),
            storage_polling: Polling::default(),
            driver_polling: Polling::default(),
        }
    }

    /// Waits until the vCPU gate opens, or until it is time to retry the failed request that closed the gate.
    fn wait_for_the_gate(&mut self) {
        let (faults, disk) = (&self.shared.faults, self.shared.disk.index());
        self.ignored_hold = None;
        if !faults.may_repeat_in((disk, self.lane)) {
            faults.gate().wait_open();
        } else if !faults.gate().wait_open_within(RETRY_INTERVAL) {
            self.ignored_hold = Some(Hold::DiskError);
        }
    }

    /// Clears this disk's fault, so that it no longer pauses the guest.
    fn clear_fault(&mut self) {
        self.ignored_hold = None;
        self.shared.faults.clear_in((self.shared.disk.index(), self.lane));
    }

    /// Serves requests until none is left, the gate closes or the limits are reached.
    fn serve(&mut self) -> Pass {
        let lanes = &self.shared.lanes;
        if !lanes.is_cached.load(Ordering::SeqCst) {
            let _shared = lanes.mode.read();
            return self.serve_in_gate();
        }
        let _alone = lanes.mode.write();
        if std::mem::replace(&mut self.direct_io, DirectIo::Off) != DirectIo::Off {
            stop_direct_io(self.shared.disk.file());
        }
        self.serve_in_gate()
    }

    fn serve_in_gate(&mut self) -> Pass {
        // The worker leaves the gate when `_pass` is dropped, which happens last. A thread that waits for this worker
        // to leave therefore finds the used ring complete and the interrupt sent.
        let Some(_pass) = self.shared.faults.gate().try_enter(self.ignored_hold) else {
            return Pass::Closed;
        };
        let mut active = self.shared.lanes.active(self.lane);
        let Some(active) = active.as_mut() else { return Pass::Idle };
        if self.shared.is_broken() {
            return Pass::Idle;
        }
        self.is_refused = false;
        self.pause = None;
        let mut completed = 0;
        let mut done = Vec::new();
        let mut is_busy = false;
        loop {
            let end = self.take(active);
            is_busy |= self.under_way > 0;
            self.submit(active);
            self.backend.take_done(&mut done);
            done.extend(self.covered.take());
            if !done.is_empty() {
                completed += done.len();
                if completed >= BATCH
                    && self.direct_io == DirectIo::Off
                    && self.shared.lanes.count() > 1
                {
                    self.pause.get_or_insert(TURN_PAUSE);
                }
                done.drain(..).for_each(|done| self.settle(active, done));
                continue;
            }
            self.notify(active);
            let takes = end.is_none() && self.has_room();
            if is_busy && self.poll(active, takes) {
                continue;
            }
            let has_missed_one = (takes || self.under_way == 0) && self.unsuppress(active);
            if has_missed_one && takes {
                continue;
            }
            if self.under_way == 0 {
                let rest = if active.again.is_empty() { Pass::Idle } else { Pass::Closed };
                return end.unwrap_or(rest);
            }
            let awaits_turn = !self.is_syncing && !self.unsynced.is_empty();
            let doorbell = if takes || awaits_turn {
                Some(self.shared.lanes.doorbell(self.lane))
            } else {
                None
            };
            self.backend.wait(doorbell);
        }
    }

    /// Spins until a request completes or, if `takes` is set, a new one arrives. Returns false if neither happens.
    fn poll(&mut self, active: &Active, takes: bool) -> bool {
        let memory = &self.shared.memory;
        let polling = match self.under_way {
            // Without virtqueues, requests come from an emulated controller's inbox, which cannot be polled.
            _ if active.queues.is_empty() => return false,
            0 if !takes => return false,
            0 => &mut self.driver_polling,
            // Spinning would only take CPU time from the pool.
            _ if matches!(self.backend, IoBackend::Threads(_)) => return false,
            count if count > POLLED_REQUESTS_MAX => return false,
            _ => &mut self.storage_polling,
        };
        polling.spin(|| self.backend.has_done() || takes && active.has_available(memory))
    }

    /// Re-enables queue notifications. Returns whether a request arrived while they were suppressed.
    fn unsuppress(&mut self, active: &mut Active) -> bool {
        let memory = &self.shared.memory;
        self.suppressed.clear(&mut active.queues, memory) && active.has_available(memory)
    }

    fn notify(&mut self, active: &Active) {
        let answered = std::mem::take(&mut self.answered);
        for (index, queue) in active.queues.iter().enumerate() {
            let Some(queue) = queue else { continue };
            if answered[index] > 0 && wants_interrupt(queue, &self.shared.memory, answered[index]) {
                self.shared.link().inspect(|link| link.notify_queue(index));
            }
        }
    }

    /// Takes requests from the queues while there is capacity. Returns a reason if the worker must stop taking requests
    /// and leave the vCPU gate.
    fn take(&mut self, active: &mut Active) -> Option<Pass> {
        loop {
            let end = self.take_allowed(active);
            if self.unpreserved.is_empty() {
                return end;
            }
            // Preserve for all waiting changes at once, so that they share the flushes.
            let disk = &self.shared.disk;
            let ranges = Vec::from_iter(self.unpreserved.iter().map(|it| it.in_file.clone()));
            for change in self.unpreserved.drain(..).rev() {
                active.again.push_front((change.origin, change.request));
            }
            self.submit(active);
            if self.is_refused || !self.may_submit() {
                return Some(Pass::Closed);
            }
            match disk.thin().preserve(&self.shared.locked(None), &ranges) {
                Ok(true) => {}
                Ok(false) => return Some(Pass::Throttled(Duration::ZERO)),
                Err(error) => {
                    self.executor.warn(&format!("preserve blocks for a checkpoint: {error}"));
                    self.pause = Some(RETRY_INTERVAL);
                }
            }
        }
    }

    fn take_allowed(&mut self, active: &mut Active) -> Option<Pass> {
        if self.direct_io == DirectIo::On && self.shared.lanes.is_cached.load(Ordering::SeqCst) {
            self.pause.get_or_insert(Duration::ZERO);
        }
        if let Some(pause) = self.pause {
            return Some(if self.is_refused { Pass::Closed } else { Pass::Throttled(pause) });
        }
        self.held_back = [false; QUEUES_MAX];
        while self.has_room() {
            if self.is_refused {
                return Some(Pass::Closed);
            }
            let Some(gate) = self.shared.check_gate(self.ignored_hold) else {
                return Some(Pass::Closed);
            };
            if self.shared.is_broken() || self.shared.is_resetting.load(Ordering::SeqCst) {
                return Some(Pass::Idle);
            }
            if self.shared.faults.gate().is_freezing() {
                return Some(Pass::Throttled(Duration::ZERO));
            }
            let rest = self.shared.limits.lock().wait(clock::boottime_ns());
            if !rest.is_zero() {
                // The lanes that got nothing of the last budget wake first.
                let gives_way =
                    std::mem::take(&mut self.has_used_budget) && self.shared.lanes.count() > 1;
                return Some(Pass::Throttled(rest + TURN_PAUSE * u32::from(gives_way)));
            }
            let next = active.again.pop_front();
            if next.is_none() && self.ignored_hold.is_some() {
                return Some(Pass::FaultCleared);
            }
            let Some((origin, request)) = next.or_else(|| self.pop(active)) else {
                return self.held_back.contains(&true).then_some(Pass::Idle);
            };
            let effect = Effect::of(request.kind, &self.shared.disk);
            match self.shared.admit(gate, effect, &request.range()) {
                Admission::Granted => self.begin(active, origin, request),
                Admission::Wait(delay) => {
                    active.again.push_front((origin, request));
                    return Some(Pass::Throttled(delay));
                }
                Admission::Preserve(in_file) => {
                    self.unpreserved.push(Unpreserved { origin, request, in_file });
                }
            }
            if self.ready.len() >= BATCH {
                self.submit(active);
            }
        }
        None
    }

    /// Whether another request can be taken. Failed requests are retried one at a time.
    fn has_room(&self) -> bool {
        let most = match self.direct_io {
            // A cached write with O_DSYNC ends in a sync. The kernel reports a lost write to only one of two concurrent
            // syncs, so that write could be acknowledged.
            DirectIo::Off if self.shared.disk.writes_through() => 1,
            _ if self.ignored_hold.is_some() => 1,
            _ => self.backend.requests_max(),
        };
        self.under_way + self.unpreserved.len() < most && self.executor.has_room()
    }

    fn barrier(&self) -> &Barrier {
        &self.shared.faults.gate().barrier
    }

    fn may_submit(&self) -> bool {
        self.shared.check_gate(self.ignored_hold).is_some()
    }

    /// The next request that the driver has made available.
    fn pop(&mut self, active: &mut Active) -> Option<(Origin, Request)> {
        if let Source::Inbox(inbox) = &self.shared.source {
            return inbox.pop(self.barrier());
        }
        let memory = &self.shared.memory;
        let next = active.next_chain(memory, self.held_back).unwrap_or_else(|error| {
            self.break_queue(&error.to_string());
            None
        });
        let (queue, chain) = next?;
        if let Some(ring) = &mut active.queues[queue] {
            self.suppressed.add(queue, ring, memory);
        }
        let Parsed { head, request } = parse(chain, memory, self.shared.disk.sectors());
        match request {
            Ok((request, _))
                if request.kind.is_change() && !active.windows[queue].admits(self.barrier()) =>
            {
                active.queues[queue].as_mut()?.go_to_previous_position();
                self.held_back[queue] = true;
                self.pop(active)
            }
            Ok((request, status)) => {
                active.windows[queue].advance();
                Some((Origin::Queue { queue, head, status }, request))
            }
            Err(error) => {
                self.break_queue(&error.to_string());
                None
            }
        }
    }

    fn begin(&mut self, active: &mut Active, origin: Origin, request: Request) {
        self.under_way += 1;
        self.has_used_budget = true;
        self.shared.limits.lock().pay(clock::boottime_ns(), &request);
        // A standby's guest knows which writes have completed, so none may exist only in this host's cache.
        let may_cache = self.direct_io == DirectIo::On || self.barrier().is_open();
        let mut job = self.executor.begin(origin, request, active.has_flush && may_cache);
        job.is_copied = self.direct_io != DirectIo::On || !self.barrier().is_open();
        self.advance(active, job);
    }

    /// Advances a request to its next step.
    fn advance(&mut self, active: &mut Active, mut job: Job) {
        match self.executor.next(&mut job) {
            Next::Submit(io) => self.ready.push(Submission::One(job, io)),
            Next::Sync => {
                self.wanted_sync = self.shared.lanes.next_sync();
                self.unsynced.push(job);
            }
            Next::Answer(status, written) => self.answer(active, &job, status, written),
        }
    }

    /// Submits the ready operations. Gathering their data may have taken a long time, so the vCPU gate is checked again
    /// first.
    fn submit(&mut self, active: &mut Active) {
        if !self.is_syncing
            && !self.unsynced.is_empty()
            && let Some(turn) = self.shared.lanes.begin_sync(self.lane, self.wanted_sync)
        {
            self.is_syncing = true;
            let sync = Submission::Sync(std::mem::take(&mut self.unsynced));
            match turn {
                Turn::Needed => self.ready.push(sync),
                Turn::Covered => self.covered = Some((sync, Ok(0))),
            }
        }
        if self.ready.is_empty() {
            return;
        }
        if self.may_submit() {
            self.backend.submit(&self.shared.disk, self.ready.drain(..));
            return self.shared.disk.finish_preserving();
        }
        for submission in std::mem::take(&mut self.ready) {
            match submission {
                Submission::One(job, io) => {
                    self.executor.give_up(io);
                    self.put_aside(active, job);
                }
                Submission::Sync(jobs) => {
                    self.is_syncing = false;
                    self.shared.lanes.end_sync(false);
                    jobs.into_iter().for_each(|job| self.put_aside(active, job));
                }
            }
        }
    }

    /// Processes the result of a submission.
    fn settle(&mut self, active: &mut Active, done: Done) {
        let needs_cache = self.direct_io != DirectIo::Off && is_refused_transfer(&done);
        let (submission, outcome) = done;
        match submission {
            Submission::One(job, io) if needs_cache => {
                self.shared.lanes.is_cached.store(true, Ordering::SeqCst);
                self.executor.give_up(io);
                self.put_aside(active, job);
            }
            Submission::One(mut job, io) => {
                let outcome = self.executor.done(&mut job, io, outcome);
                self.advance_or_fail(active, job, outcome);
            }
            Submission::Sync(jobs) => {
                self.is_syncing = false;
                let outcome = self.shared.disk.synced(outcome.map(drop));
                self.shared.lanes.end_sync(outcome.is_ok());
                for mut job in jobs {
                    let outcome = self.executor.synced(&mut job, &outcome);
                    self.advance_or_fail(active, job, outcome);
                }
            }
        }
    }

    /// Advances a request, or applies the disk's error policy if its last step has failed.
    fn advance_or_fail(&mut self, active: &mut Active, job: Job, outcome: Result<(), Fault>) {
        // The error may mean that this runner is being shut out, and the standby's guest must not inherit that.
        let is_protected = !self.barrier().is_open();
        match (outcome, if is_protected { DiskErrorPolicy::Stop } else { self.shared.on_error }) {
            (Ok(()), _) => self.advance(active, job),
            (Err(fault), DiskErrorPolicy::Report) => {
                self.executor.warn(&fault.why);
                self.answer(active, &job, STATUS_IO_ERROR, 0);
            }
            (Err(fault), DiskErrorPolicy::Stop) => {
                // Record only the first fault. The exception is a later fault that needs an operator, because it must
                // not be hidden by one that is retried automatically.
                if !self.is_refused || !fault.may_repeat {
                    self.shared.faults.hold_in((self.shared.disk.index(), self.lane), fault);
                }
                self.is_refused = true;
                self.put_aside(active, job);
            }
        }
    }

    /// Queues a request to be restarted from the beginning. While failed requests are being retried, it goes to the
    /// front of the queue, so that the disk error that the VMM reports still describes the request that is retried
    /// next.
    fn put_aside(&mut self, active: &mut Active, job: Job) {
        self.under_way -= 1;
        let request = (job.origin, job.request);
        match self.ignored_hold {
            Some(_) => active.again.push_front(request),
            None => active.again.push_back(request),
        }
    }

    fn answer(&mut self, active: &mut Active, job: &Job, status: u8, written: u32) {
        self.under_way -= 1;
        if status == STATUS_OK {
            job.request.count();
        }
        let (queue, head, status_at) = match (job.origin, &self.shared.source) {
            (Origin::Inbox { tag }, Source::Inbox(inbox)) => {
                return inbox.complete(tag, status == STATUS_OK);
            }
            (Origin::Queue { queue, head, status }, _) if !self.shared.is_broken() => {
                (queue, head, status)
            }
            _ => return,
        };
        let memory = &self.shared.memory;
        let is_answered = memory.write_obj(status, status_at).is_ok()
            && active.queues[queue]
                .as_mut()
                .is_some_and(|ring| ring.add_used(memory, head, written + 1).is_ok());
        self.answered[queue] += usize::from(is_answered);
        if !is_answered {
            self.break_queue("the status byte or used ring is outside guest memory");
        }
    }

    fn break_queue(&self, why: &str) {
        self.executor.warn(why);
        self.shared.lanes.is_broken.store(true, Ordering::SeqCst);
        self.shared.link().inspect(|link| link.set_needs_reset());
    }
}
