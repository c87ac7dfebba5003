//! A pre-copy job and its thread.

mod distant;

use std::mem::replace;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use bellwether_memory::{
    Buffers, Copier, LazyRestore, PageSet, Piece, PreCopyError, RateLimit, RoundStats, StopSignal,
    collect_dirty,
};
use bellwether_statefile::{Form, Identity, PAGE_SIZE, StateFileError};
use parking_lot::Mutex;

use super::progress::{Phase, Watched};
use super::{Convergence, LastRounds, Limits, Output, Round, RoundDecision, window_in_round_zero};
use crate::base::throttle::ThrottleGuard;
use crate::devices::balloon::Hinting;
use crate::kvm::KvmError;
use crate::kvm::dirty::KvmDirtyLog;
use crate::machine::Machine;
use crate::migration::network::{DirectError, Outgoing, Target};
use crate::migration::snapshot::SaveError;

/// Number of copy threads. As in a save, some compute checksums while others wait for the storage.
const THREADS: usize = 4;
/// How often dirty pages are collected once a pre-copy is ready for the guest to be paused, and waits for the request
/// to save.
const READY_INTERVAL: Duration = Duration::from_millis(5);
/// How often a pre-copy checks for an abort while it waits for a memory restore or for its destination.
const WAIT_INTERVAL: Duration = Duration::from_millis(100);
/// A pre-copy fails if it waits this long for the save command once it is ready, or for its destination to read more.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// Round 0 normally waits for the destination's prefetch to keep up. It stops waiting if the destination has read
/// nothing for this long.
const DESTINATION_STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The parameters of a pre-copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    pub directory: PathBuf,
    pub generation: u64,
    pub limits: Limits,
    /// If the rounds cannot converge, accept a longer downtime and report the pre-copy as ready for the save, instead
    /// of failing.
    pub finish_anyway: bool,
    pub rate_bytes_per_s: Option<u64>,
    /// Whether memory is compressed in the file.
    pub packed: bool,
    /// Whether the directory also needs free space for a copy of the disks.
    pub with_disks: bool,
    /// Whether the destination is at another site, so that sending to it is much slower than writing to the storage.
    pub is_distant: bool,
    /// The VMM that gets the memory over the network, instead of a file.
    pub destination: Option<Target>,
}

impl Options {
    /// Whether a request with the options `other` can join this running pre-copy. For a transfer over the network, only
    /// `generation` (the number of the save within its epoch) and the destination must match. That transfer cannot
    /// restart with other options, because a destination accepts only one source.
    pub fn serves(&self, other: &Self) -> bool {
        match self.destination {
            Some(_) => {
                (self.generation, &self.destination) == (other.generation, &other.destination)
            }
            None => self == other,
        }
    }
}

/// Why a pre-copy ended without a file.
#[derive(Debug, thiserror::Error)]
pub enum JobError {
    #[error(transparent)]
    Copy(#[from] PreCopyError),
    #[error("pre-copy: {0}")]
    Kvm(#[from] KvmError),
    #[error("pre-copy: {0}")]
    File(#[from] StateFileError),
    #[error(transparent)]
    Create(#[from] SaveError),
    #[error(transparent)]
    Direct(#[from] DirectError),
    #[error("pre-copy: dirty log: {0}")]
    Log(#[source] std::io::Error),
    #[error("pre-copy: start its thread: {0}")]
    Thread(#[source] std::io::Error),
    #[error(
        "pre-copy: cannot converge: the guest's dirty rate is {dirty_mib_s} MiB/s and the \
         copy reaches {bandwidth_mib_s} MiB/s{held_back}; the downtime would be about \
         {downtime_ms} ms. Finish anyway, allow more downtime, or reduce the guest's load"
    )]
    CannotConverge {
        dirty_mib_s: u64,
        bandwidth_mib_s: u64,
        held_back: HeldBack,
        downtime_ms: u128,
    },
    #[error("pre-copy: no save was requested within {} s", WAIT_MAX.as_secs())]
    NoSave,
    #[error("pre-copy: the destination has read nothing for {} s", WAIT_MAX.as_secs())]
    NotRead,
    #[error("pre-copy: aborted")]
    Aborted,
    /// The pre-copy had already ended without a file, for this reason.
    #[error("{0}")]
    Ended(String),
    #[error("pre-copy: its state file was used by a save that failed")]
    Used,
}

/// The percentage of its time that a pre-copy has spent waiting for its destination. Values below 25% are not
/// displayed.
#[derive(Debug)]
pub struct HeldBack {
    percent: u64,
}

impl fmt::Display for HeldBack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.percent {
            ..25 => Ok(()),
            percent => {
                write!(f, ", and {percent} % of the time was spent waiting for the destination")
            }
        }
    }
}

/// A pre-copy that is complete except for the remaining dirty memory. It owns the resources for writing that memory.
pub struct UnsealedPreCopy {
    pub output: Output,
    /// The bytes of memory copied in all rounds so far.
    pub sent_bytes: u64,
    /// Dirty pages that have not been written yet.
    pub rest: PageSet,
    /// The number of the final round.
    pub round: u32,
    /// Keeps a throttled guest throttled until it is paused.
    pub throttle_guard: Option<ThrottleGuard>,
    /// Keeps free page hinting active until the guest is paused. Dropping this lets the guest reuse the pages that it
    /// has reported as free.
    pub hinting: Option<Hinting>,
    pub spent: SpentResources,
}

/// Resources that are no longer needed after the seal. Freeing them is slow, so it happens after the reply.
pub struct SpentResources {
    pub buffers: Buffers,
    pub outgoing: Option<Box<Outgoing>>,
    // Dropped last, because the next pre-copy can start as soon as the dirty log is released.
    pub log: KvmDirtyLog,
}

/// A running pre-copy.
pub struct Job {
    pub identity: Identity,
    pub options: Options,
    pub watched: Arc<Watched>,
    signals: Arc<Signals>,
    result: Receiver<Result<UnsealedPreCopy, JobError>>,
}

#[derive(Default)]
struct Signals {
    /// Aborts the pre-copy.
    abort: Arc<StopSignal>,
    /// Ends the rounds, but not before round 0 is complete.
    finish: StopSignal,
}

impl Signals {
    fn is_to_end(&self) -> Result<bool, JobError> {
        if self.abort.is_set() {
            return Err(JobError::Aborted);
        }
        Ok(self.finish.is_set())
    }
}

impl Job {
    /// Starts the pre-copy's thread. If `loading` is a memory restore that is still running, copying begins after the
    /// restore has completed.
    pub fn start(
        machine: &Arc<Machine>,
        identity: Identity,
        options: Options,
        loading: Option<Arc<LazyRestore>>,
    ) -> Result<Self, JobError> {
        let watched = Arc::new(Watched::default());
        let signals = Arc::new(Signals::default());
        let log = machine.vm.start_dirty_log()?;
        let form = Form { rounds: true, packed: options.packed, ..Form::default() };
        let output = match &options.destination {
            Some(target) => {
                Output::Network(Outgoing::connect(target, Arc::clone(&signals.abort))?.into())
            }
            None => {
                Output::File(machine.create_state_file(&options.directory, identity, form)?.into())
            }
        };
        let mut run = Run {
            machine: Arc::clone(machine),
            options: options.clone(),
            watched: Arc::clone(&watched),
            signals: Arc::clone(&signals),
            convergence: Convergence::new(options.limits, machine.ram.present_size()),
            output,
            spent: SpentResources { buffers: Buffers::default(), outgoing: None, log },
            rest: PageSet::empty(&machine.ram),
            throttle_guard: None,
            hinting: None,
            round: 0,
            begun: Instant::now(),
        };
        watched.update(|progress| {
            progress.path = options.directory.join(identity.file_name());
            progress.epoch = identity.epoch.0;
            progress.generation = identity.generation;
            progress.memory_bytes = machine.ram.present_size();
        });
        let (result_sender, result) = sync_channel(1);
        let watchers = Arc::clone(&watched);
        let work = move || {
            // Connect to the destination first, because it allows only a short time for the TLS handshake. Only then
            // wait for any memory restore to complete.
            let outcome = run.greet(identity).and_then(|()| run.await_memory(loading));
            let outcome = outcome.and_then(|()| run.run());
            if let Err(error) = &outcome {
                tracing::warn!(%error, "pre-copy ended");
                watchers.update(|progress| progress.phase = Phase::Ended(error.to_string()));
            }
            let _driver_gone = result_sender.send(outcome);
        };
        let thread = thread::Builder::new().name("pre-copy".into()).spawn(work);
        thread.map_err(JobError::Thread)?;
        Ok(Self { identity, options, watched, signals, result })
    }

    /// Whether the pre-copy has ended, or a save has taken over its file.
    pub fn is_over(&self) -> bool {
        self.watched.now().phase.is_last()
    }

    /// Ends the pre-copy's rounds, and returns the unsealed state file to the caller. The guest keeps running
    /// meanwhile. If round 0 is incomplete, this waits for the rest of it. `slice` is the interval at which
    /// `is_cancelled` is polled.
    pub fn finish(
        &self,
        slice: Duration,
        is_cancelled: impl Fn() -> bool,
    ) -> Result<UnsealedPreCopy, JobError> {
        self.signals.finish.set();
        loop {
            match self.result.recv_timeout(slice) {
                Ok(outcome) => {
                    let warm = outcome?;
                    self.watched.update(|progress| progress.phase = Phase::Saving);
                    return Ok(warm);
                }
                Err(RecvTimeoutError::Timeout) if is_cancelled() => self.signals.abort.set(),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Err(self.ended()),
            }
        }
    }

    /// The error for a caller that asks for the job's result after another caller has taken it.
    fn ended(&self) -> JobError {
        match self.watched.now().phase {
            Phase::Ended(why) => JobError::Ended(why),
            Phase::Copying | Phase::Ready { .. } | Phase::Saving => JobError::Used,
        }
    }

    /// Aborts the pre-copy, and waits up to `longest` until its file is removed and dirty logging is off.
    pub fn abort(self, longest: Duration) {
        self.signals.abort.set();
        self.signals.finish.set();
        match self.result.recv_timeout(longest) {
            // If the job has just finished, dropping its result removes the file.
            Ok(Ok(_)) | Ok(Err(_)) | Err(RecvTimeoutError::Disconnected) => {}
            Err(RecvTimeoutError::Timeout) => {
                tracing::warn!(
                    "the aborted pre-copy is still waiting for storage; no other can start until it ends"
                );
            }
        }
        let aborted = || Phase::Ended(JobError::Aborted.to_string());
        self.watched.update(|progress| {
            if !progress.phase.is_last() {
                progress.phase = aborted();
            }
        });
    }
}

/// The state of the pre-copy's thread.
struct Run {
    machine: Arc<Machine>,
    options: Options,
    watched: Arc<Watched>,
    signals: Arc<Signals>,
    convergence: Convergence,
    output: Output,
    rest: PageSet,
    throttle_guard: Option<ThrottleGuard>,
    hinting: Option<Hinting>,
    spent: SpentResources,
    /// The round that is being written.
    round: u32,
    begun: Instant,
}

impl Run {
    /// Waits for a memory restore to complete. Whenever the restore makes progress, notifies the watchers of this
    /// pre-copy. If the restore has failed, round 0 reports the error.
    fn await_memory(&self, loading: Option<Arc<LazyRestore>>) -> Result<(), JobError> {
        let Some(memory) = loading else { return Ok(()) };
        memory.hurry();
        let mut loaded = 0;
        while memory.wait_done_for(WAIT_INTERVAL).is_none() {
            self.signals.is_to_end()?;
            if replace(&mut loaded, memory.progress().loaded_bytes) < loaded {
                let elapsed_us = self.begun.elapsed().as_micros() as u64;
                self.watched.update(|progress| progress.elapsed_us = elapsed_us);
            }
        }
        Ok(())
    }

    fn greet(&mut self, identity: Identity) -> Result<(), JobError> {
        if let Output::Network(outgoing) = &mut self.output {
            outgoing.greet(identity.vm_id, &self.machine.ram)?;
        }
        Ok(())
    }

    fn run(mut self) -> Result<UnsealedPreCopy, JobError> {
        let rate = self.options.rate_bytes_per_s.map(RateLimit::new);
        let signals = Arc::clone(&self.signals);
        let mut verdict = self.round_zero(rate.as_ref())?;
        if self.options.is_distant {
            self.follow_distant(rate.as_ref())?;
        }
        while verdict == RoundDecision::Continue && !self.signals.is_to_end()? {
            verdict = self.next_round(rate.as_ref(), &signals.finish)?;
        }
        if !self.signals.is_to_end()? {
            self.decide(verdict)?;
            self.wait_ready(rate.as_ref())?;
            self.last_rounds(verdict == RoundDecision::Converged)?;
            // Check the downtime budget again, because the dirty rate may have risen since the pre-copy was declared
            // ready.
            if self.convergence.exceeds_budget(self.remaining()) {
                self.accept_longer_downtime()?;
            }
        }
        let Self { output, rest, round, throttle_guard, hinting, spent, watched, .. } = self;
        let sent_bytes = watched.now().bytes_written;
        Ok(UnsealedPreCopy {
            output,
            sent_bytes,
            rest,
            round: round + 1,
            throttle_guard,
            hinting,
            spent,
        })
    }

    fn round_zero(&mut self, rate: Option<&RateLimit>) -> Result<RoundDecision, JobError> {
        let begun = Instant::now();
        let balloon = &self.machine.balloon.device;
        self.hinting = balloon.ask_for_hints(&self.spent.log).map_err(JobError::Log)?;
        let stats = self.copy(&Arc::clone(&self.signals).abort, rate)?;
        if let Some(hinting) = &self.hinting {
            hinting.stop();
        }
        if !stats.is_whole {
            return Err(JobError::Aborted);
        }
        let round = self.measure(begun, &stats)?;
        let verdict = self.convergence.after_round_zero(&round);
        self.show(&round);
        Ok(verdict)
    }

    /// Writes the dirty pages as a new round. `stop` ends it early.
    fn next_round(
        &mut self,
        rate: Option<&RateLimit>,
        stop: &StopSignal,
    ) -> Result<RoundDecision, JobError> {
        let begun = Instant::now();
        self.round += 1;
        let number = self.round;
        self.watched.update(|progress| progress.round = number);
        let stats = self.copy(stop, rate)?;
        let round = self.measure(begun, &stats)?;
        let verdict = self.convergence.after_round(&round);
        self.slow_down()?;
        self.show(&round);
        Ok(verdict)
    }

    /// Throttles the guest by the percentage that the convergence logic requests. The percentage is 0 unless throttling
    /// is allowed.
    fn slow_down(&mut self) -> Result<(), JobError> {
        match (self.convergence.brake(), &self.throttle_guard) {
            (0, _) => {}
            (percent, Some(throttle_guard)) => throttle_guard.set(percent),
            (percent, None) => {
                let throttle = Arc::clone(self.machine.vcpus.throttle());
                let throttle_guard =
                    ThrottleGuard::start(throttle, percent, Arc::clone(&self.signals.abort));
                self.throttle_guard = Some(throttle_guard.map_err(JobError::Thread)?);
            }
        }
        Ok(())
    }

    fn copy(
        &mut self,
        stop: &StopSignal,
        rate: Option<&RateLimit>,
    ) -> Result<RoundStats, JobError> {
        let watched = &self.watched;
        let on_piece = |piece: Piece| watched.add_piece(piece);
        let flow = FlowControl::new(watched, &self.signals);
        let is_network = self.output.is_network();
        let pace = |bytes| {
            if is_network {
                watched.update(|progress| progress.bytes_written += bytes);
            }
            let _stopped = rate.is_some_and(|rate| !rate.take(bytes, stop));
            if self.round == 0 {
                flow.keep_close();
            }
        };
        let copier = Copier {
            ram: &self.machine.ram,
            log: Some(&self.spent.log),
            threads: THREADS,
            buffers: &self.spent.buffers,
            pace: &pace,
            stop,
            on_piece: Some(&on_piece),
            free: self.hinting.as_ref().map(Hinting::pages),
        };
        self.output.round(&copier, self.round, &mut self.rest)
    }

    /// Syncs the data of this round, which shortens the sync at the seal. Then collects the dirty pages.
    fn measure(&mut self, begun: Instant, stats: &RoundStats) -> Result<Round, JobError> {
        let syncing = Instant::now();
        self.output.flush()?;
        let sync = syncing.elapsed();
        // Wait for the destination, so that the slower of the two hosts decides whether the rounds converge.
        let flow = FlowControl::new(&self.watched, &self.signals);
        let window = if self.options.is_distant { 0 } else { self.convergence.window() };
        flow.await_destination(window, WAIT_MAX)?;
        let remaining = self.collect()?;
        let RoundStats { bytes, busy, .. } = *stats;
        Ok(Round { bytes, took: begun.elapsed(), busy, remaining, sync })
    }

    /// Collects the newly dirty pages, and returns the remaining dirty memory in bytes.
    fn collect(&mut self) -> Result<u64, JobError> {
        collect_dirty(&self.machine.ram, &self.spent.log, &mut self.rest).map_err(JobError::Log)?;
        Ok(self.remaining())
    }

    /// The remaining dirty memory in bytes.
    fn remaining(&self) -> u64 {
        self.rest.count() * PAGE_SIZE
    }

    fn show(&self, round: &Round) {
        let downtime = self.convergence.downtime(round.remaining);
        tracing::debug!(number = self.round, ?round, ?downtime, "round");
        self.watched.update(|progress| {
            progress.residue_bytes = round.remaining;
            progress.dirty_bytes_per_s = self.convergence.dirty_rate();
            progress.bandwidth_bytes_per_s = self.convergence.bandwidth();
            progress.outage_us = downtime.as_micros() as u64;
            progress.slowed_percent = self.convergence.brake().into();
            progress.elapsed_us = self.begun.elapsed().as_micros() as u64;
        });
    }

    /// Reports the pre-copy as ready. Fails instead if the pre-copy has not converged and `finish_anyway` is not set.
    fn decide(&self, verdict: RoundDecision) -> Result<(), JobError> {
        let converged = verdict == RoundDecision::Converged;
        if !converged {
            self.accept_longer_downtime()?;
        }
        self.watched.update(|progress| progress.phase = Phase::Ready { converged });
        Ok(())
    }

    /// Fails with `CannotConverge`, unless `finish_anyway` is set.
    fn accept_longer_downtime(&self) -> Result<(), JobError> {
        if self.options.finish_anyway {
            return Ok(());
        }
        let so_far = self.watched.now();
        Err(JobError::CannotConverge {
            dirty_mib_s: self.convergence.dirty_rate() >> 20,
            bandwidth_mib_s: self.convergence.bandwidth() >> 20,
            held_back: HeldBack { percent: so_far.held_back_us * 100 / so_far.elapsed_us.max(1) },
            downtime_ms: self.convergence.downtime(self.remaining()).as_millis(),
        })
    }

    /// Keeps the remaining dirty memory small until a save is requested.
    fn wait_ready(&mut self, rate: Option<&RateLimit>) -> Result<(), JobError> {
        let signals = Arc::clone(&self.signals);
        let ready = Instant::now();
        // Start a round only if dirty memory has grown, so that a guest that did not converge is not copied
        // repeatedly for no gain.
        let usual = self.remaining() * 5 / 4;
        while !signals.finish.wait(READY_INTERVAL) {
            if ready.elapsed() >= WAIT_MAX {
                return Err(JobError::NoSave);
            }
            let remaining = self.collect()?;
            let is_worth_it = !self.convergence.is_small(remaining) && remaining > usual;
            if is_worth_it && self.convergence.has_room(remaining) {
                self.next_round(rate, &signals.finish)?;
            }
        }
        Ok(())
    }

    /// Runs the last rounds after a save has been requested. The guest keeps running as long as another round
    /// clearly reduces what must be written during the downtime. Like the save itself, these rounds have no rate
    /// limit.
    fn last_rounds(&mut self, converged: bool) -> Result<(), JobError> {
        let signals = Arc::clone(&self.signals);
        let mut last = LastRounds::default();
        if self.output.is_network() {
            // Check the connection first, so that the guest is not paused for a destination that has already failed.
            self.output.flush()?;
        }
        let mut remaining = self.collect()?;
        let is_hopeless = !converged && !self.convergence.is_worth_a_round(remaining);
        while !is_hopeless
            && self.convergence.has_room_at_last(remaining)
            && last.wants_another_round(remaining)
        {
            self.signals.is_to_end()?;
            self.next_round(None, &signals.abort)?;
            remaining = self.remaining();
        }
        self.signals.is_to_end().map(drop)
    }
}

/// Back-pressure from the destination on the source (ADR 0013).
struct FlowControl<'a> {
    watched: &'a Watched,
    signals: &'a Signals,
    begun: Instant,
    /// How many bytes the destination had read when it last stalled. A copy thread keeps this locked while it waits for
    /// the destination, so the other copy threads wait too.
    silent_at: Mutex<Option<u64>>,
}

impl<'a> FlowControl<'a> {
    fn new(watched: &'a Watched, signals: &'a Signals) -> Self {
        Self { watched, signals, begun: Instant::now(), silent_at: Mutex::default() }
    }

    /// Keeps round 0 from running far ahead of the destination. Running ahead would take CPU time and storage bandwidth
    /// from guests, and would not shorten the migration. This never fails: a stalled destination is ignored until it
    /// makes progress again.
    fn keep_close(&self) {
        let mut silent_at = self.silent_at.lock();
        let read = self.watched.bytes_read();
        let window = window_in_round_zero(read, self.begun.elapsed());
        if *silent_at != Some(read)
            && self.await_destination(window, DESTINATION_STALL_TIMEOUT).is_err()
        {
            *silent_at = Some(self.watched.bytes_read());
        }
    }

    /// Waits until at most `window` bytes are unread. Fails if the destination reads nothing for `timeout`. Returns
    /// early once a save has been requested.
    fn await_destination(&self, window: u64, timeout: Duration) -> Result<(), JobError> {
        let mut progress_at = Instant::now();
        loop {
            let (backlog, begun) = (self.watched.backlog(), Instant::now());
            if backlog <= window || self.signals.is_to_end()? {
                return Ok(());
            }
            if self.watched.wait_backlog_below(backlog, WAIT_INTERVAL) {
                progress_at = Instant::now();
            } else if progress_at.elapsed() >= timeout {
                return Err(JobError::NotRead);
            }
            let waited_us = begun.elapsed().as_micros() as u64;
            self.watched.update(|progress| progress.held_back_us += waited_us);
        }
    }
}
