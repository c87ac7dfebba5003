//! The driver's part in fault tolerance: the token in the claim, and a standby's takeover.

use std::num::NonZeroU64;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::channel;

use bellwether_claim::DiskLock;

use super::disk_files::check_writable_named;
use super::{Command, Driver, VmmError};
use crate::base::nonce::fresh_nonce;
use crate::devices::block::Backend;
use crate::lifecycle::Verb;
use crate::machine::MachineError;
use crate::migration::network::Token;
use crate::migration::snapshot::LoadOptions;
use crate::protection::standby::{Options, Protection, Report, StandbyError};

impl Driver {
    /// Makes the destination of a pre-copy the VM's standby, and returns when it is ready. Idempotent.
    pub(crate) fn protect(&mut self, generation: u64, options: Options) -> Result<(), VmmError> {
        let report = self.status_cache.view().protection.clone();
        let epoch = self.save_identity(generation)?.epoch.0;
        let is_same = (report.epoch, report.generation) == (epoch, generation);
        if is_same && (report.is_named || report.end_reason.is_some()) {
            return self.require_syncs();
        }
        self.next(Verb::Protect)?;
        self.start_syncs(generation, options)?;
        let named = self.name_standby();
        if named.is_err() {
            let _retried_by_the_thread = self.unprotect();
        }
        named
    }

    fn start_syncs(&mut self, generation: u64, options: Options) -> Result<(), VmmError> {
        let machine = self.owned()?;
        if self.moves.is_active() {
            return Err(StandbyError::Moving.into());
        }
        // This fails without a claim, and under a jailer that cannot write the token.
        self.locks.as_ref().ok_or(VmmError::Unlocked)?.standby()?;
        let identity = self.save_identity(generation)?;
        let job = self.job.as_ref().filter(|it| it.identity == identity);
        let job = job.filter(|it| it.options.destination.is_some());
        let directory = job.ok_or(StandbyError::NotSeeded)?.options.directory.clone();
        let seeded = self.take_warm(&directory, identity)?.ok_or(StandbyError::NotSeeded)?;
        self.job = None;
        self.status_cache.update(|view| {
            view.protection = Report { epoch: identity.epoch.0, generation, ..Report::default() }
        });

        let (token, commands) = (NonZeroU64::MIN | fresh_nonce(), self.commands.clone());
        let give_up = move || {
            let (done, wait) = channel::<()>();
            let _driver_gone = commands.send(Command::Call(Box::new(move |driver| {
                driver.give_up_standby(token);
                drop(done);
            })));
            let _closed = wait.recv();
        };
        let status = Arc::clone(&self.status_cache);
        let started = Protection::start(machine, status, seeded, token, options, give_up);
        let failed = |source| VmmError::Host { what: "start the syncs", source };
        self.protection = Some(started.map_err(failed)?);
        Ok(())
    }

    fn name_standby(&mut self) -> Result<(), VmmError> {
        let machine = Arc::clone(self.machine()?);
        let protection = self.protection.as_mut().ok_or(StandbyError::Stopped)?;
        if !protection.await_first_sync(|| self.cancel.load(Ordering::SeqCst)) {
            return self.require_syncs().and(Err(StandbyError::Stopped.into()));
        }
        // Writes from before the first sync may have completed in this host's cache.
        machine.sync_disks()?;
        let locks = self.locks.as_ref().ok_or(VmmError::Unlocked)?;
        protection.may_be_named = true;
        locks.name_standby(Some(protection.token))?;
        self.status_cache.update(|view| view.protection.is_named = true);
        tracing::info!("the standby is ready");
        self.require_syncs()
    }

    fn require_syncs(&self) -> Result<(), VmmError> {
        let reason = self.status_cache.view().protection.end_reason.clone();
        match reason {
            Some(reason) => Err(StandbyError::Ended(reason).into()),
            None => Ok(()),
        }
    }

    /// Ends the protection. If the claim cannot be written, output stays held, and this is tried again by itself.
    pub(crate) fn unprotect(&mut self) -> Result<(), VmmError> {
        let Some(protection) = &self.protection else { return Ok(()) };
        protection.stop_syncs();
        if protection.may_be_named {
            let locks = self.locks.as_ref().ok_or(VmmError::Unlocked)?;
            // A write can succeed although it lands after a successor has read the claim. The next one then fails.
            locks.name_standby(None)?;
            locks.name_standby(None)?;
        }
        self.protection = None;
        self.machine()?.gate.barrier.open();
        self.status_cache.update(|view| view.protection.is_named = false);
        tracing::info!("the VM has no standby any more");
        Ok(())
    }

    /// Ends the protection for a new pre-copy. A delayed repeat of the pre-copy that seeded the standby must not.
    pub(super) fn unprotect_for(&mut self, generation: u64) -> Result<(), VmmError> {
        let seeded_by = self.status_cache.view().protection.generation;
        if self.protection.is_some() && generation <= seeded_by {
            return Err(StandbyError::Protected.into());
        }
        self.unprotect()
    }

    fn give_up_standby(&mut self, token: NonZeroU64) {
        if self.protection.as_ref().is_some_and(|it| it.token == token)
            && let Err(error) = self.unprotect()
        {
            tracing::debug!(%error, "cannot take the standby out of the claim");
        }
    }

    /// On a standby, before it takes the locks: opens its writable disks again. A primary that was shut out has been
    /// given new file owners, and the storage refuses every descriptor from before that.
    pub(super) fn reopen_disks(&mut self) -> Result<(), VmmError> {
        let machine = Arc::clone(self.machine()?);
        check_writable_named(&machine)?;
        let failed = |source| VmmError::Host { what: "open the disks again", source };
        DiskLock::forget_owners().map_err(failed)?;
        for old in machine.writable_disks() {
            let known = old.device.disk();
            let (_, spec) = machine.plugs.disk_at(known.path()).map_err(MachineError::from)?;
            let new = machine.plugs.open(&spec);
            let new = new.and_then(|it| it.with_large_sectors(known.has_large_sectors()));
            let backend = Backend::new(new.map_err(MachineError::from)?, spec.options.cache);
            let replaced = machine.plugs.replace_disk(&old, backend, spec);
            replaced.inspect_err(|_| self.is_spoiled = true)?;
        }
        Ok(())
    }

    /// On a standby that holds the locks: stops receiving syncs, and loads the last one if the claim still names it.
    pub(super) fn load_standby(&mut self) -> Result<(), VmmError> {
        let phase = self.next(Verb::Load)?;
        let named = self.locks.as_ref().ok_or(VmmError::NotLocked)?.standby()?;
        let received = self.incoming.as_ref().ok_or(StandbyError::Stale)?.hang_up();
        let is_named = |token| named.is_some_and(|it| token == Token::Standby(it));
        let received = received.filter(|it| is_named(it.token)).ok_or(StandbyError::Stale)?;
        let (machine, name) = (Arc::clone(self.machine()?), Path::new("the standby's state"));
        let options = LoadOptions { fit: false, host_tsc: false, accept_disks: true };
        self.is_spoiled = true;
        let loaded = machine.load_received(received.sections, name, options)?;
        check_writable_named(&machine)?;
        self.is_spoiled = false;
        self.loaded = Some(loaded.platform);
        self.enter(phase);
        Ok(())
    }
}
