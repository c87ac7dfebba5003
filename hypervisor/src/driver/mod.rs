//! The driver, the only owner of the VM's lifecycle. Everything else sends it commands.
//!
//! It runs on its own thread and executes one command at a time. Work that must not wait for it (status, console,
//! the lease, page faults on restored memory) bypasses it. The state diagram is in [`crate::lifecycle`].

mod capture;
mod checkpoint;
mod command;
mod consume;
mod disk_files;
mod disk_move;
mod error;
pub mod guest_services;
mod lapse;
mod move_target;
mod network;
mod plug;
mod precopy;
mod run;
mod sample;
mod save;
mod standby;
pub mod status_cache;
mod stop;

pub use checkpoint::{CheckpointOptions, Taken};
pub use command::{Activated, CallError, Command, CreateConfig, Reply};
pub use disk_move::MoveProgress;
pub use error::{Kind, VmmError};
pub use plug::Plugged;
pub use run::StartOptions;

use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bellwether_memory::{Ahead, LazyEvent};
use bellwether_schedule::{at_leisure, be_prompt};
use bellwether_types::VmmReason;
use consume::Consumption;
use sample::Sample;
use tokio::sync::Notify;

use crate::base::gate::Hold;
use crate::base::periodic::Periodic;
use crate::devices::block::Budget;
use crate::devices::vsock::Listener;
use crate::driver::status_cache::StatusCache;
use crate::fencing::lease::LeaseGuard;
use crate::fencing::locks::{Claimant, Locks};
use crate::kvm::GuestEnd;
use crate::kvm::platform::PlatformStateV1;
use crate::lifecycle::{self, Phase, Verb};
use crate::machine::{Machine, console_log};
use crate::migration::network::Incoming;
use crate::migration::precopy::{Job, SpentResources, UnsealedPreCopy};
use crate::migration::snapshot::{DiskFilesV1, Sealed};
use crate::protection::checkpoint::{RunningCheckpoint, RunningRevert};
use crate::protection::standby::Protection;

/// How long an exiting VMM waits for the guest's last console output to reach the storage.
const LAST_OUTPUT_TIMEOUT: Duration = Duration::from_secs(1);

/// The state that the driver's thread owns.
pub struct Driver {
    status_cache: Arc<StatusCache>,
    commands: Sender<Command>,
    /// Set when a stop is requested, to interrupt a wait for locks.
    cancel: Arc<AtomicBool>,
    /// Set when a load is requested, so that a running prefetch ends early. By then the migration's source has paused
    /// the guest, so any delay adds to the downtime.
    load_waits: Arc<AtomicBool>,
    started: Arc<Notify>,
    phase: Phase,
    machine: Option<Arc<Machine>>,
    firmware: Option<PathBuf>,
    /// Passed to the machine when it is created.
    vsock_listener: Option<Listener>,
    lease: Option<Arc<LeaseGuard>>,
    claimant: Option<Claimant>,
    locks: Option<Locks>,
    /// The epoch under which the locks were held before they were released. `None` again once they are reacquired.
    unlocked: Option<u64>,
    /// The saved clock state of a loaded machine. The clock is restored only when the guest starts.
    loaded: Option<PlatformStateV1>,
    /// The state file that memory is restored from.
    source: Source,
    /// Memory that was prefetched from a state file before the source sealed that file.
    ahead: Option<Ahead>,
    /// Memory that is arriving over the network.
    incoming: Option<Incoming>,
    /// The state that has yet to be sent in a migration over the network. It is sent after the reply to the save.
    unsent: Option<UnsealedPreCopy>,
    /// A pre-copy under way.
    job: Option<Job>,
    /// What a pre-copy leaves behind after a save or checkpoint. Dropping it is slow, so that is deferred until the
    /// guest runs again and the reply has been sent.
    spent: Option<SpentResources>,
    protection: Option<Protection>,
    /// The last dirty rate sample, which may still be running.
    sample: Option<Sample>,
    /// The last checkpoint, which may still be in progress.
    taking: Option<RunningCheckpoint>,
    /// The last revert of the disks to a checkpoint, which may still be in progress.
    coming_back: Option<RunningRevert>,
    /// One handle for each backup point that still exists, with which the point can be aborted.
    points: Vec<Weak<Budget>>,
    moves: disk_move::Moves,
    /// Where the console log goes once the guest starts.
    log_directory: Option<PathBuf>,
    console_log: Option<Periodic>,
    disk_watch: Option<Periodic>,
    tracking: Option<Periodic>,
    /// Set when an operation such as a load has failed half-way. The machine can then only be stopped.
    is_spoiled: bool,
}

/// The state file that the machine was loaded from, and the progress of its removal.
#[derive(Default)]
struct Source {
    path: Option<PathBuf>,
    /// The identities of the disk files at the time of the save.
    disk_files: DiskFilesV1,
    is_complete: bool,
    consume: bool,
    going: Option<Consumption>,
}

/// The handle through which other threads reach the driver.
#[derive(Clone)]
pub struct Handle {
    pub commands: Sender<Command>,
    pub status_cache: Arc<StatusCache>,
    pub cancel: Arc<AtomicBool>,
    pub load_waits: Arc<AtomicBool>,
    /// Notified once the guest runs and the start command has been answered.
    pub started: Arc<Notify>,
}

impl Driver {
    /// Creates a driver without a machine, and its handle. `vsock_listener` accepts vsock connections to the guest.
    pub fn new(vsock_listener: Option<Listener>) -> (Self, Receiver<Command>, Handle) {
        let (commands, receiver) = channel();
        let handle = Handle {
            commands: commands.clone(),
            status_cache: Arc::default(),
            cancel: Arc::default(),
            load_waits: Arc::default(),
            started: Arc::default(),
        };
        let driver = Self {
            status_cache: Arc::clone(&handle.status_cache),
            commands,
            cancel: Arc::clone(&handle.cancel),
            load_waits: Arc::clone(&handle.load_waits),
            started: Arc::clone(&handle.started),
            phase: Phase::Empty,
            machine: None,
            firmware: None,
            vsock_listener,
            lease: None,
            claimant: None,
            locks: None,
            unlocked: None,
            loaded: None,
            source: Source::default(),
            ahead: None,
            incoming: None,
            unsent: None,
            job: None,
            spent: None,
            protection: None,
            sample: None,
            taking: None,
            coming_back: None,
            points: Vec::new(),
            moves: disk_move::Moves::default(),
            log_directory: None,
            console_log: None,
            disk_watch: None,
            tracking: None,
            is_spoiled: false,
        };
        (driver, receiver, handle)
    }

    /// Serves commands until the VMM is to end; returns the reason.
    pub fn run(mut self, commands: &Receiver<Command>) -> String {
        be_prompt();
        let ended = commands.iter().find_map(|command| self.serve(command));
        let reason = ended.unwrap_or_else(|| self.stop(VmmReason::Stopped.code()));
        // Finish the console log after the locks are released, so that this adds nothing to the downtime of a
        // migration.
        if let Some(log) = self.console_log.take() {
            log.finish(LAST_OUTPUT_TIMEOUT);
        }
        reason
    }

    /// Once the guest runs, starts the guest agent's services, the console log, the disk file monitor and the periodic
    /// saving of changed-block tracking. The guest does not depend on them, so a failure is only logged.
    fn start_periodic_jobs(&mut self, epoch: u64) {
        let (Some(machine), Phase::Running) = (&self.machine, self.phase) else { return };
        self.started.notify_one();
        let warn = |error: &std::io::Error| tracing::warn!(%error, "cannot start a thread");
        if let Some(directory) = self.log_directory.take() {
            self.console_log = console_log::start(machine, directory, epoch).inspect_err(warn).ok();
        }
        if self.disk_watch.is_none() {
            self.disk_watch = disk_files::watch(machine, &self.status_cache).inspect_err(warn).ok();
            self.tracking = capture::keep_tracking(machine).inspect_err(warn).ok();
        }
    }

    /// Starts the guest, and replies before the follow-up work, which would otherwise add to a migration's downtime.
    pub(crate) fn start_and_reply(
        &mut self,
        epoch: u64,
        wait: Duration,
        options: StartOptions,
        reply: Reply<Activated>,
    ) {
        let loads = options.from_standby && self.phase == Phase::Created;
        let loaded = if loads { self.load_standby() } else { Ok(()) };
        reply.send(loaded.and_then(|()| self.start(epoch, wait, options)));
        self.start_periodic_jobs(epoch);
        self.close_source();
        self.forget_spent();
    }

    /// Saves the VM. In a migration over the network, it replies before it sends the remaining state.
    pub(crate) fn save_and_reply(
        &mut self,
        directory: &Path,
        generation: u64,
        packed: bool,
        reply: Reply<Sealed>,
    ) {
        reply.send(self.save(directory, generation, packed));
        self.send_unsent();
    }

    /// Begins a checkpoint, replies, and then turns off dirty logging. That last step is slow, so the reply does not
    /// wait for it.
    pub(crate) fn checkpoint_and_reply(
        &mut self,
        options: &CheckpointOptions,
        reply: Reply<Taken>,
    ) {
        reply.send(self.checkpoint(options));
        self.forget_spent();
    }

    fn serve(&mut self, command: Command) -> Option<String> {
        match command {
            Command::Call(call) => call(self),
            Command::ReviewLocks => self.review_locks(),
            Command::Memory(event) => self.memory_event(event),
            Command::Ended(end) => return Some(self.guest_ended(&end)),
            Command::Signal => return Some(self.stop("signal")),
            Command::Stop(reply) => {
                let reason = self.stop(VmmReason::Stopped.code());
                reply.send(Ok(reason.clone()));
                return Some(reason);
            }
        }
        None
    }

    /// Turns off dirty logging. That takes milliseconds, and longer with more memory, so it runs at normal scheduling
    /// priority.
    fn forget_spent(&mut self) {
        if let Some(spent) = self.spent.take() {
            at_leisure(|| drop(spent));
        }
    }

    /// Returns the phase after `verb`, or an error if `verb` is not allowed now.
    fn next(&self, verb: Verb) -> Result<Phase, VmmError> {
        if self.is_spoiled && verb != Verb::Stop {
            return Err(VmmError::Spoiled);
        }
        if self.is_half_back() && !matches!(verb, Verb::Revert | Verb::Stop) {
            return Err(VmmError::HalfBack);
        }
        let needs_disks = [Verb::Save, Verb::PreCopy, Verb::Checkpoint, Verb::Plug, Verb::Resize];
        if self.moves.is_undecided() && needs_disks.contains(&verb) {
            return Err(disk_move::MoveError::Undecided.into());
        }
        Ok(lifecycle::next(self.phase, verb)?)
    }

    fn enter(&mut self, phase: Phase) {
        let before = self.phase;
        self.phase = phase;
        self.status_cache.update(|view| view.phase = phase);
        if before != phase {
            tracing::info!(from = %before, to = %phase, "state");
        }
    }

    fn machine(&self) -> Result<&Arc<Machine>, VmmError> {
        self.machine.as_ref().ok_or(VmmError::NoMachine)
    }

    pub(crate) fn pause(&mut self) -> Result<(), VmmError> {
        self.next(Verb::Pause)?;
        let machine = self.machine()?;
        machine.gate.hold(Hold::Administrator);
        machine.wait_still()?;
        machine.serial.console().flush();
        Ok(())
    }

    pub(crate) fn resume(&mut self) -> Result<(), VmmError> {
        self.next(Verb::Resume)?;
        self.retry_memory()?;
        let machine = self.machine()?;
        machine.disk_faults.retry();
        machine.gate.release(Hold::Administrator);
        Ok(())
    }

    /// Retries a memory restore that failed with a read error. Corrupt memory cannot be recovered.
    fn retry_memory(&self) -> Result<(), VmmError> {
        let gate = &self.machine()?.gate;
        let memory = self.status_cache.view().memory.clone();
        if !gate.is_held(Hold::IoError) {
            return Ok(());
        }
        let Some(memory) = memory else { return Ok(()) };
        let accepted = || {
            let _was_held = gate.release(Hold::IoError);
        };
        memory.retry(accepted).map_err(|error| VmmError::MemoryLost(error.to_string()))?;
        tracing::info!("retrying the memory restore");
        Ok(())
    }

    pub(crate) fn shutdown(&mut self) -> Result<(), VmmError> {
        self.next(Verb::Shutdown)?;
        let machine = self.machine()?;
        machine.guest.expect_shutdown();
        machine.acpi_pm.press_power_button();
        Ok(())
    }

    /// Handles the completion or failure of a memory restore.
    fn memory_event(&mut self, event: LazyEvent) {
        match event {
            LazyEvent::Complete => {
                self.source.is_complete = true;
                tracing::info!("memory restore complete");
                self.close_source();
                self.consume_source();
            }
            LazyEvent::Failed { chunk, error } => {
                // The callback from `memory_sink` has already closed the gate.
                tracing::error!(
                    ?chunk,
                    error,
                    "restored memory cannot be read; the guest is paused"
                );
                self.status_cache
                    .update(|view| view.reason = Some(VmmReason::IoError.with(&error)));
            }
        }
    }

    /// Closes the state file once memory has been restored, because a removed file keeps its space while it is open.
    /// The file stays open while the guest is waiting to start: closing also frees the in-memory index of the file's
    /// pages, which takes 20 ms for a large file and would delay the start.
    fn close_source(&self) {
        if !self.source.is_complete || self.phase == Phase::Loaded {
            return;
        }
        let mut memory = None;
        self.status_cache.update(|view| memory = view.memory.take());
        at_leisure(|| drop(memory));
    }

    /// Removes the state file once the restore is complete, if that was requested.
    fn consume_source(&mut self) {
        if !(self.source.is_complete && self.source.consume) {
            return;
        }
        let Some(path) = self.source.path.take() else { return };
        match Consumption::start(path) {
            Ok(going) => self.source.going = Some(going),
            Err(error) => tracing::warn!(%error, "cannot remove the consumed state file"),
        }
    }

    fn guest_ended(&mut self, end: &GuestEnd) -> String {
        let is_restart = self.machine().is_ok_and(|it| it.guest.restarts_for_application());
        let reason = match end {
            // This counts as a failure, so that the restart limit applies.
            GuestEnd::Reset | GuestEnd::Watchdog if is_restart => {
                VmmReason::GuestWatchdog.with("its application has failed")
            }
            GuestEnd::Shutdown => VmmReason::GuestShutdown.code().to_owned(),
            GuestEnd::Reset => VmmReason::GuestReset.code().to_owned(),
            GuestEnd::TripleFault => VmmReason::TripleFault.code().to_owned(),
            GuestEnd::Panic => VmmReason::GuestPanic.code().to_owned(),
            GuestEnd::Watchdog => VmmReason::GuestWatchdog.code().to_owned(),
            GuestEnd::Internal(what) => VmmReason::InternalError.with(what),
        };
        // The guest's last output leaves only without a standby. After a failure of KVM, the standby is worth more.
        if !matches!(end, GuestEnd::Internal(_))
            && let Err(error) = self.unprotect()
        {
            tracing::warn!(%error, "cannot take the standby out of the claim");
        }
        if matches!(end, GuestEnd::Shutdown) {
            self.note_shutdown();
        }
        self.stop(&reason)
    }
}
