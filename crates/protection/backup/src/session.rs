//! Coordinates backup writers and garbage collectors, without locks, conditional writes or shared clocks. A collector
//! *fences* a writer that seems dead: it writes a mark that cancels the writer's backup.
//!
//! ```text
//!             writers/ID         backups/ID, and then no fenced/ID is seen
//!   (none) --------------> registered ------------------------------------> committed
//!                              |  a collector writes fenced/ID
//!                              v
//!                           fenced -- backups/ID exists --> committed, though the writer may still abort it
//!                              \----- it does not --------> aborted/ID
//! ```
//!
//! `writers/ID` is deleted only once the backup's outcome is settled. So a collector that does not see `writers/ID`
//! either sees the manifest, or no manifest of that ID will ever count. `fenced/` and `aborted/` are never cleaned,
//! because a writer may be paused for any length of time. Heartbeats only decide when to fence, and fencing a live
//! writer only fails its backup.

use std::collections::BTreeMap;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::Instant;

use crate::host::{self, pid_namespace};
use crate::keys::random;
use crate::names::{ABORTED, BACKUPS, BackupId, FENCED, HEARTBEATS, WRITERS};
use crate::repository::Found;
use crate::threads::{pause_until, spawn};
use crate::{Error, ErrorKind, Repository, Result, Store};

/// A registered writer. Dropping it ends the registration.
pub struct Session {
    pub id: BackupId,
    repository: Repository,
    heartbeat: Option<(Sender<()>, JoinHandle<()>)>,
    /// Set if writing the manifest failed, but the manifest may still arrive at the repository's storage. Dropping the
    /// session then leaves the writer registered. A garbage collector later fences the writer, and settles whether the
    /// backup is committed or aborted.
    is_in_doubt: bool,
}

impl Session {
    pub fn register(repository: &Repository) -> Result<Self> {
        let id = u64::from_le_bytes(random()?);
        let mut session =
            Self { id, repository: repository.clone(), heartbeat: None, is_in_doubt: false };
        let pid = bellwether_broker::host_pid();
        let process = format!("{} {pid}", pid_namespace().unwrap_or_default());
        repository.put_sealed(&WRITERS.object(id), process.as_bytes())?;
        let ((stop, stopped), repository) = (mpsc::channel(), repository.clone());
        let thread = spawn("backup-heartbeat", move || {
            while stopped.recv_timeout(repository.tuning.heartbeat)
                == Err(RecvTimeoutError::Timeout)
            {
                // A heartbeat is an encrypted empty object, which differs each time because of its random salt. Errors
                // are ignored here: if the storage is failing, the uploads report it.
                let name = HEARTBEATS.object(id);
                let sealed = repository.keys.seal(&name, &[]);
                let _ = sealed.and_then(|it| repository.store.overwrite(&name, it.into()));
            }
        })?;
        session.heartbeat = Some((stop, thread));
        Ok(session)
    }

    pub fn check_fence(&self) -> Result<()> {
        if !FENCED.list(&*self.repository.store)?.contains(&self.id) {
            return Ok(());
        }
        let message = format!(
            "a prune of {} cancelled this backup, because it had stalled. Run the backup again",
            self.repository.store
        );
        Err(Error::new(ErrorKind::Busy, message))
    }

    /// Writes the manifest, and returns the backup's ID.
    pub fn publish(
        &mut self,
        manifest: &[u8],
        locked_until: Option<jiff::Timestamp>,
    ) -> Result<BackupId> {
        self.check_fence()?;
        if let Some((locks, until)) = self.repository.store.locks().zip(locked_until) {
            let id = self.repository.locked_id(manifest);
            let sealed = self.repository.keys.seal(&BACKUPS.object(id), manifest)?;
            // The packs are locked, so no collector can harm this backup any more.
            return locks.put_locked(&BACKUPS.object(id), sealed.into(), until).map(|()| id);
        }
        let written = self.repository.put_sealed(&BACKUPS.object(self.id), manifest);
        let Err(error) = written.and_then(|()| self.check_fence()) else { return Ok(self.id) };
        if ABORTED.mark(&*self.repository.store, self.id).is_ok() {
            return Err(error);
        }
        self.is_in_doubt = true;
        let message = format!("{error}. It is unknown whether backup {:016x} exists", self.id);
        Err(Error::new(error.kind(), message))
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.heartbeat.take() {
            drop(stop);
            let _ = thread.join();
        }
        if !self.is_in_doubt {
            // If unregistering fails, a garbage collector later finds the writer silent and unregisters it.
            let _ = unregister(&*self.repository.store, self.id);
        }
    }
}

/// Fences (cancels and unregisters) each writer that has exited or sends no heartbeat within the timeout. Returns how
/// many writers were fenced.
pub fn fence_silent_writers(repository: &Repository) -> Result<usize> {
    let (store, tuning) = (&*repository.store, repository.tuning);
    let heartbeat = |id| match Found::of(store.get(&HEARTBEATS.object(id), None))? {
        Found::Intact(heartbeat) => Ok::<_, Error>(Some(heartbeat)),
        _ => Ok(None),
    };
    let (mut silent, mut dead) = (BTreeMap::new(), Vec::new());
    for id in WRITERS.list(store)? {
        if has_exited(repository, id)? {
            dead.push(id)
        } else {
            drop(silent.insert(id, heartbeat(id)?))
        }
    }
    let (deadline, mut is_late) = (Instant::now() + tuning.writer_timeout, false);
    while !silent.is_empty() && !is_late {
        pause_until(deadline.min(Instant::now() + tuning.heartbeat / 4));
        is_late = Instant::now() >= deadline;
        let registered = WRITERS.list(store)?;
        for (id, first) in std::mem::take(&mut silent) {
            if registered.contains(&id) && heartbeat(id)? == first {
                silent.insert(id, first);
            }
        }
    }
    dead.extend(silent.keys());
    for &id in &dead {
        FENCED.mark(store, id)?;
        if !BACKUPS.list(store)?.contains(&id) {
            ABORTED.mark(store, id)?;
        }
        unregister(store, id)?;
    }
    Ok(dead.len())
}

fn unregister(store: &dyn Store, id: BackupId) -> Result<()> {
    WRITERS.delete(store, id)?;
    HEARTBEATS.delete(store, id)
}

/// Whether the process that was writing the backup `id` ran on this host and has exited. If so, there is no need to
/// watch its heartbeat to learn that it is dead.
fn has_exited(repository: &Repository, id: BackupId) -> Result<bool> {
    let Found::Intact(process) = repository.get_sealed(&WRITERS.object(id))? else {
        return Ok(false);
    };
    Ok(String::from_utf8_lossy(&process).rsplit_once(' ').is_some_and(|(namespace, pid)| {
        pid_namespace().is_some_and(|ours| ours == namespace) && host::has_exited(pid)
    }))
}
