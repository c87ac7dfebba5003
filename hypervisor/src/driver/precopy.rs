//! The driver's part in a pre-copy. The save that the pre-copy was started for takes over the pre-copy's file. Any
//! other save, or a stop, aborts the pre-copy.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bellwether_statefile::Identity;
use bellwether_types::Epoch;

use super::disk_files::check_named;
use super::save::CANCEL_POLL_INTERVAL;
use super::{Driver, VmmError};
use crate::fencing::locks::Locks;
use crate::lifecycle::Verb;
use crate::migration::precopy::{Job, Options, UnsealedPreCopy, Watched};
use crate::protection::checkpoint::check_free_space;

/// How long an abort waits for writes that are under way.
const ABORT_WAIT: Duration = Duration::from_secs(10);

impl Driver {
    /// Starts a pre-copy. If one is already running for the same request, returns that one.
    pub(crate) fn pre_copy(&mut self, options: Options) -> Result<Arc<Watched>, VmmError> {
        self.next(Verb::PreCopy)?;
        self.unprotect_for(options.generation)?;
        let is_it = |job: &&Job| job.options.serves(&options) && !job.is_over();
        if let Some(job) = self.job.as_ref().filter(is_it) {
            return Ok(Arc::clone(&job.watched));
        }
        let machine = self.owned()?;
        // The state file records the epoch under which the locks are held, so the VMM must hold them now. Reacquire
        // them if they were released when the lease expired.
        self.take_back()?;
        self.abort_pre_copy();
        if options.with_disks {
            let checked = check_free_space(&machine, &options.directory, true);
            checked.map_err(|source| VmmError::Host { what: "checkpoint", source })?;
        } else {
            // Refuse now if a disk file was deleted or replaced. The save would refuse too, but only after all memory
            // has been written.
            check_named(&machine)?;
        }
        let identity = self.save_identity(options.generation)?;
        let loading = self.status_cache.view().memory.clone();
        let job = Job::start(&machine, identity, options, loading)?;
        let watched = Arc::clone(&job.watched);
        self.status_cache.update(|view| view.pre_copy = Some(Arc::clone(&watched)));
        self.job = Some(job);
        tracing::info!(%identity, "pre-copy");
        Ok(watched)
    }

    /// Aborts the pre-copy or dirty rate sample that is using the dirty log, if there is one.
    pub(crate) fn abort_pre_copy(&mut self) {
        self.end_sample();
        if let Some(job) = self.job.take() {
            job.abort(ABORT_WAIT);
        }
    }

    /// Finishes and returns the pre-copy for this save. Returns `None` if this save has no pre-copy, and the save then
    /// writes all memory. A pre-copy for a different save is aborted.
    ///
    /// A caller that requested a pre-copy expects a short downtime. So if the pre-copy has failed, every attempt at
    /// this save fails too, and the guest keeps running.
    pub(super) fn take_warm(
        &mut self,
        directory: &Path,
        identity: Identity,
    ) -> Result<Option<UnsealedPreCopy>, VmmError> {
        let is_ours = |job: &&Job| job.identity == identity && job.options.directory == directory;
        let Some(job) = self.job.as_ref().filter(is_ours) else {
            self.abort_pre_copy();
            return Ok(None);
        };
        Ok(Some(job.finish(CANCEL_POLL_INTERVAL, || self.cancel.load(Ordering::SeqCst))?))
    }

    /// The identity for a new state file: the VM, the epoch, and the number of the save within that epoch
    /// (`generation`).
    pub(super) fn save_identity(&self, generation: u64) -> Result<Identity, VmmError> {
        let epoch = Epoch(self.locks.as_ref().map_or(0, Locks::epoch));
        let vm_id = self.claimant.as_ref().ok_or(VmmError::NoMachine)?.vm_id;
        Ok(Identity { vm_id, epoch, generation })
    }
}
