//! The create, lock, load and start commands.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bellwether_claim::Purpose;
use bellwether_lease::LeasePage;
use bellwether_memory::{Ahead, AheadStats, EventSink, LazyEvent, LazyRestore, Piece};
use bellwether_statefile::Identity;
use bellwether_types::{Epoch, StateFileRef};

use super::disk_files::check_unchanged;
use super::{Activated, Command, CreateConfig, Driver, VmmError};
use crate::base::clock;
use crate::base::gate::{Gate, Hold};
use crate::base::nonce::fresh_nonce;
use crate::devices::block::Caching;
use crate::fencing::lease::{Arbiter, LeaseGuard};
use crate::fencing::locks::{Claimant, Host, Locks};
use crate::kvm::EndSink;
use crate::lifecycle::{Phase, Verb};
use crate::machine::{Machine, Parts, with_names};
use crate::migration::snapshot::LoadOptions;

/// The timeout for the first KVM_RUN, which normally follows within microseconds after the gate opens.
const FIRST_RUN_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, Default)]
pub struct StartOptions {
    /// Remove the state file once it is no longer needed.
    pub consume: bool,
    /// Leave the guest paused, without running an instruction.
    pub paused: bool,
    /// Continue the guest from this standby's last sync.
    pub from_standby: bool,
}

impl Driver {
    pub(crate) fn create(&mut self, config: CreateConfig) -> Result<(), VmmError> {
        let phase = self.next(Verb::Create)?;
        let begun = clock::boottime_ns();
        let page = match (&config.lease_path, config.arbiter) {
            // Open the lease page for writing, because the VMM reports there to the fencer that the guest is paused.
            (Some(path), Arbiter::Lease) => Some(LeasePage::open_for_runner(path)?),
            (Some(path), _) => Some(LeasePage::open(path)?),
            (None, Arbiter::Lease) => return Err(VmmError::NoLeasePage),
            (None, _) if config.pause_ms != 0 => return Err(VmmError::NoLeasePage),
            (None, _) => None,
        };
        let caching =
            if config.arbiter == Arbiter::Lease { Caching::None } else { Caching::UntilFlush };
        let commands = self.commands.clone();
        let on_end: EndSink = Arc::new(move |end| {
            // If the driver is gone, the process is about to exit anyway.
            let _driver_gone = commands.send(Command::Ended(end));
        });
        let spec = with_names(config.spec, config.vm_id);
        let vsock_listener = self.vsock_listener.take();
        let (processor, generation_id) = (config.processor, config.generation_id);
        let parts =
            Parts { serial: &config.serial, caching, processor, generation_id, vsock_listener };
        let mut machine = Machine::build(spec, parts, &on_end)?;
        machine.state_key = config.state_key;
        machine.fill_bytes_per_s_max = config.fill_bytes_per_s_max;
        let machine = Arc::new(machine);
        machine.wake_with_the_gate();
        let gate = Arc::clone(&machine.gate);
        let commands = self.commands.clone();
        let changed = Box::new(move || {
            let _driver_gone = commands.send(Command::ReviewLocks);
        });
        let lease = LeaseGuard::start(config.arbiter, page, gate, changed)
            .map_err(|source| VmmError::Host { what: "start the lease's thread", source })?;
        self.claimant = Some(Claimant {
            vm_id: config.vm_id,
            lease: config.claim_lease,
            claim_path: config.claim_path,
            node_id: config.node_id,
            boot_id: config.boot_id,
            nonce: fresh_nonce(),
            pause_ms: config.pause_ms,
        });
        self.status_cache.update(|view| {
            view.vm_id = Some(config.vm_id);
            view.machine = Some(Arc::clone(&machine));
            view.lease = Some(Arc::clone(&lease));
        });
        self.firmware = config.firmware;
        self.log_directory = config.console_log;
        self.machine = Some(machine);
        self.lease = Some(lease);
        tracing::info!(vm_id = %config.vm_id, took_us = clock::us_since(begun), "machine created");
        self.enter(phase);
        Ok(())
    }

    pub(crate) fn lock(&mut self, epoch: u64, wait: Duration) -> Result<(), VmmError> {
        self.next(Verb::Lock)?;
        if self.incoming.is_some() && self.locks.is_none() {
            self.reopen_disks()?;
        }
        self.ensure_locks(epoch, Purpose::Hold, wait)
    }

    /// Takes the locks, or raises the epoch of those that are held.
    fn ensure_locks(
        &mut self,
        epoch: u64,
        purpose: Purpose,
        wait: Duration,
    ) -> Result<(), VmmError> {
        if epoch == 0 {
            return Err(VmmError::NoEpoch);
        }
        match &mut self.locks {
            Some(locks) => locks.raise(epoch)?,
            None => {
                let claimant = self.claimant.as_ref().ok_or(VmmError::NoMachine)?;
                let status = Arc::clone(&self.status_cache) as _;
                let host = Host { cancel: &self.cancel, status: &status };
                self.locks =
                    Some(Locks::acquire(claimant, epoch, purpose, self.machine()?, wait, host)?);
            }
        }
        if let Some(lease) = &self.lease {
            lease.set_epoch(epoch);
        }
        self.own_disks();
        let handover = self.locks.as_ref().and_then(Locks::handover);
        self.status_cache.update(|view| {
            view.locked = true;
            view.epoch = Some(epoch);
            view.handover = handover;
            view.predecessor = self.locks.as_ref().and_then(Locks::predecessor);
            view.fencing = self.locks.as_ref().and_then(Locks::fencing);
        });
        tracing::info!(epoch, ?handover, "locks acquired");
        Ok(())
    }

    /// Releases the locks. Called when the operation that acquired them has failed.
    pub(super) fn release_locks(&mut self) {
        self.locks = None;
        if let Some(lease) = &self.lease {
            lease.set_promise(0, 0);
            lease.set_epoch(0);
        }
        self.status_cache.update(|view| {
            view.locked = false;
            view.epoch = None;
            view.handover = None;
            view.predecessor = None;
            view.fencing = None;
        });
    }

    pub(crate) fn load(
        &mut self,
        file: &StateFileRef,
        options: LoadOptions,
    ) -> Result<u64, VmmError> {
        self.load_waits.store(false, Ordering::SeqCst);
        let phase = self.next(Verb::Load)?;
        let begun = clock::boottime_ns();
        let machine = Arc::clone(self.machine()?);
        let vm_id = self.claimant.as_ref().ok_or(VmmError::NoMachine)?.vm_id;
        let devices = machine.plugs.devices();
        let loaded = if file.is_direct() {
            machine.load_received(self.take_received(file)?.sections, &file.path, options)
        } else {
            self.discard_incoming()?;
            let sink = self.memory_sink(&machine.gate);
            machine.load(vm_id, file, &mut self.ahead, sink, options)
        };
        let has_others = machine.plugs.devices() != devices;
        let loaded = loaded.inspect_err(|error| {
            self.is_spoiled = error.is_after_changes() || has_others || file.is_direct();
        })?;
        if let Some(locks) = self.locks.as_mut()
            && has_others
        {
            locks.follow(&machine).inspect_err(|_| self.is_spoiled = true)?;
        }
        // Check the disks now, even if the locks are not held yet. A migration has not released its source at this
        // point, so the source can still resume its guest if the check fails.
        let unchanged = check_unchanged(&machine, &loaded.disk_files, &file.path);
        unchanged.inspect_err(|_| self.is_spoiled = true)?;
        self.source.disk_files = loaded.disk_files;
        self.source.path = Some(file.path.clone());
        self.status_cache.update(|view| view.memory.clone_from(&loaded.memory));
        self.loaded = Some(loaded.platform);
        self.enter(phase);
        let took_us = clock::us_since(begun);
        let mode = loaded.memory.as_deref().map(LazyRestore::mode);
        tracing::info!(path = %file.path.display(), took_us, ?mode, "state loaded");
        Ok(took_us)
    }

    /// Prefetches the pieces of memory that the source has reported as written. A call for a different file discards
    /// the earlier prefetch. A load request interrupts the prefetch, and the restore then reads the skipped pieces.
    pub(crate) fn load_ahead(
        &mut self,
        path: &Path,
        epoch: Epoch,
        generation: u64,
        pieces: &[Piece],
    ) -> Result<AheadStats, VmmError> {
        self.next(Verb::LoadAhead)?;
        let machine = Arc::clone(self.machine()?);
        let vm_id = self.claimant.as_ref().ok_or(VmmError::NoMachine)?.vm_id;
        let identity = Identity { vm_id, epoch, generation };
        if !self.ahead.as_ref().is_some_and(|ahead| ahead.reads(path, identity)) {
            self.discard_ahead()?;
            self.discard_incoming()?;
            let (ram, key) = (Arc::clone(&machine.ram), machine.state_key.as_ref());
            self.ahead = Some(Ahead::open(ram, path, &identity, key)?);
        }
        let Some(ahead) = &self.ahead else { return Err(VmmError::NoMachine) };
        let ends = [&self.cancel, &self.load_waits];
        let stats = ahead.load(pieces, &|| ends.iter().any(|end| end.load(Ordering::SeqCst)));
        self.status_cache.update(|view| view.ahead_bytes += stats.bytes);
        Ok(stats)
    }

    /// Frees the prefetched memory.
    pub(super) fn discard_ahead(&mut self) -> Result<(), VmmError> {
        self.status_cache.update(|view| view.ahead_bytes = 0);
        match self.ahead.take() {
            Some(ahead) => Ok(ahead.discard().inspect_err(|_| self.is_spoiled = true)?),
            None => Ok(()),
        }
    }

    /// Returns the callback for the events of a memory restore. The callback notifies the driver, and on a failure it
    /// also closes the vCPU gate immediately.
    fn memory_sink(&self, gate: &Arc<Gate>) -> EventSink {
        let (commands, gate) = (self.commands.clone(), Arc::clone(gate));
        Box::new(move |event| {
            if matches!(event, LazyEvent::Failed { .. }) {
                gate.hold(Hold::IoError);
            }
            let _driver_gone = commands.send(Command::Memory(event));
        })
    }

    pub(super) fn start(
        &mut self,
        epoch: u64,
        wait: Duration,
        StartOptions { consume, paused, .. }: StartOptions,
    ) -> Result<Activated, VmmError> {
        let phase = self.next(Verb::Start)?;
        self.check_epoch(epoch)?;
        let begun = clock::boottime_ns();
        let had_locks = self.locks.is_some();
        self.ensure_locks(epoch, Purpose::Run, wait)?;
        let lock_us = clock::us_since(begun);
        let resuming = clock::boottime_ns();
        if let Err(error) = self.prepare_start() {
            if !had_locks {
                self.release_locks();
            }
            return Err(error);
        }
        if let Err(error) = self.consume_handover() {
            if !had_locks {
                self.release_locks();
            }
            return Err(error);
        }
        let machine = Arc::clone(self.machine()?);
        if paused {
            machine.gate.hold(Hold::Administrator);
            // The guest will stay paused for an unknown time, so request that its clock be set when it resumes.
            machine.guest.restored(Duration::MAX);
        }
        machine.gate.release(Hold::NotStarted);
        // The administrator's hold may be set even if this call did not ask for a pause. After a failed migration the
        // source resumes its own guest, which an administrator may have paused earlier.
        let running_at_ns = if machine.gate.is_held(Hold::Administrator) {
            None
        } else {
            machine.gate.wait_entered(FIRST_RUN_TIMEOUT)
        };
        let resume_us = running_at_ns.map_or(0, |at_ns| at_ns.saturating_sub(resuming) / 1000);
        self.forget_sealed(consume);
        self.enter(phase);
        tracing::info!(epoch, lock_us, resume_us, paused, "guest running");
        Ok(Activated { lock_us, resume_us, running_at_ns })
    }

    /// Clears any handover record in the claim. Call it before the guest's first instruction, and after everything
    /// else that can fail.
    fn consume_handover(&self) -> Result<(), VmmError> {
        if let Some(locks) = &self.locks {
            locks.begin()?;
        }
        self.status_cache.update(|view| view.handover = None);
        Ok(())
    }

    /// Checks that a sealed VM is resumed only under a higher epoch, because its state file may have been assigned to
    /// another runner.
    fn check_epoch(&self, epoch: u64) -> Result<(), VmmError> {
        let held = self.locks.as_ref().map_or(0, Locks::epoch);
        if self.phase == Phase::Sealed && epoch <= held {
            return Err(VmmError::EpochNotHigher { held, asked: epoch });
        }
        Ok(())
    }

    /// Does the final setup for a boot or a restore, just before the guest's first instruction.
    fn prepare_start(&mut self) -> Result<(), VmmError> {
        let machine = Arc::clone(self.machine()?);
        self.reload_restore_maps()?;
        match self.phase {
            Phase::Created => {
                self.discard_ahead()?;
                self.discard_incoming()?;
                let vm_id = self.claimant.as_ref().ok_or(VmmError::NoMachine)?.vm_id;
                machine.prepare_boot(vm_id, self.firmware.as_deref())?;
            }
            Phase::Loaded => {
                if let Some(state_file) = &self.source.path {
                    check_unchanged(&machine, &self.source.disk_files, state_file)?;
                }
                if let Some(platform) = &self.loaded {
                    machine
                        .vm
                        .restore_clock(platform)
                        .map_err(crate::machine::MachineError::from)?;
                    let gap_ns = clock::wall_ns().abs_diff(platform.wall_ns);
                    machine.guest.restored(Duration::from_nanos(gap_ns));
                }
                self.loaded = None;
                machine.chipset.notify_restored();
            }
            _ => {}
        }
        Ok(())
    }

    /// Forgets the sealed state, which is obsolete now that the VM runs. With `consume`, also removes the state file.
    fn forget_sealed(&mut self, consume: bool) {
        let mut sealed = None;
        self.status_cache.update(|view| sealed = view.sealed.take());
        self.incoming = None;
        if let Some(sealed) = sealed.filter(|sealed| !sealed.file.is_direct()) {
            self.source.path = Some(sealed.file.path);
            self.source.is_complete = true;
        }
        self.source.consume = consume;
        self.consume_source();
        self.cancel.store(false, Ordering::SeqCst);
    }
}
