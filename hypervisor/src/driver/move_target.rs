//! The thread that owns the target of a disk move until the guest switches to it (ADR 0048).
//!
//! Any operation on a hung storage blocks, even an unlock or a close. So only this thread touches the target, and the
//! driver waits for the thread for a limited time.
//!
//! ```text
//!   open, lock, copy --reported ready--> probe direct I/O --> run commands --HandOver--> the driver has the file
//!          \--failed--> unlock, close <-------the driver drops its handle---/
//! ```

use std::io;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bellwether_claim::identity::refresh_name;
use bellwether_claim::{DiskLock, DiskLockError};
use bellwether_schedule::{be_ordinary, be_prompt};
use bellwether_types::vm::DiskSpec;

use crate::devices::block::DiskError;
use crate::devices::block::{Backend, Caching, Disk};

type Locked = Result<(), DiskLockError>;

/// The driver's handle to the thread that owns the target file. Dropping the handle does not wait for the thread.
pub(super) struct Target {
    orders: Sender<LockCommand>,
    /// If a `Lock` request has timed out, the channel on which its reply will still arrive.
    locking: Option<Receiver<Locked>>,
    /// A channel that disconnects once the disk-move thread has closed the target file.
    closed: Receiver<()>,
    thread: JoinHandle<Option<(Backend, DiskLock)>>,
}

enum LockCommand {
    Lock(Sender<Locked>),
    Unlock,
    HandOver,
}

impl Target {
    /// Spawns the thread that owns the target file of a disk move, and runs `fill` on it. If the copy is complete,
    /// `fill` returns the target file and its lock.
    pub fn spawn(
        fill: impl FnOnce() -> Option<(Backend, DiskLock)> + Send + 'static,
    ) -> io::Result<Self> {
        let ((orders, received), (open, closed)) = (channel(), channel());
        let thread = thread::Builder::new().name("disk-move".into()).spawn(move || {
            let _open: Sender<()> = open;
            be_ordinary();
            let (backend, lock) = fill()?;
            // Raise the thread's priority, because the guest is paused while this thread hands the file to the driver.
            be_prompt();
            serve(backend, lock, &received)
        })?;
        Ok(Self { orders, locking: None, closed, thread })
    }

    /// Asks the target's thread to make sure that the completely copied file is locked. `None` if the thread has not
    /// replied in time.
    pub fn lock(&mut self, timeout: Duration) -> Option<Locked> {
        let locking = self.locking.take().unwrap_or_else(|| {
            let (reply, locking) = channel();
            self.order(LockCommand::Lock(reply));
            locking
        });
        let locked = locking.recv_timeout(timeout).ok();
        self.locking = locked.is_none().then_some(locking);
        locked
    }

    /// Tells the thread that owns the target file to unlock the file, and does not wait for the result.
    pub fn unlock(&mut self) {
        self.locking = None;
        self.order(LockCommand::Unlock);
    }

    /// Takes the file and its lock from the thread. Call this only after [`Self::lock`] has succeeded, when the thread
    /// is idle.
    pub fn hand_over(self) -> Option<(Backend, DiskLock)> {
        self.order(LockCommand::HandOver);
        self.thread.join().ok().flatten()
    }

    /// Waits at most `timeout` until the file is unlocked and closed.
    pub fn close(self, timeout: Duration) {
        drop(self.orders);
        let _closed_or_hung = self.closed.recv_timeout(timeout);
    }

    fn order(&self, order: LockCommand) {
        let _ended_after_a_failure = self.orders.send(order);
    }
}

/// Why a file cannot be the target of a disk move.
#[derive(Debug, thiserror::Error)]
pub(super) enum TargetError {
    #[error(transparent)]
    Open(#[from] DiskError),
    #[error("the target is a block device; give a file")]
    BlockDevice,
    #[error(transparent)]
    Lock(#[from] DiskLockError),
}

/// Opens and locks the target file. The lock ensures that the move does not overwrite a disk that any VM is using.
pub(super) fn open(spec: &DiskSpec, caching: Caching) -> Result<(Disk, DiskLock), TargetError> {
    refresh_name(&spec.path);
    let disk = Disk::open(spec.slot_at(0), spec, caching)?;
    if disk.is_device() {
        return Err(TargetError::BlockDevice);
    }
    let lock = acquire(&disk)?;
    Ok((disk, lock))
}

fn acquire(disk: &Disk) -> Result<DiskLock, DiskLockError> {
    // Pass no reservation key, because only a block device needs one.
    DiskLock::acquire(disk.file(), disk.path(), false, None)
}

fn serve(
    backend: Backend,
    lock: DiskLock,
    orders: &Receiver<LockCommand>,
) -> Option<(Backend, DiskLock)> {
    let mut lock = Some(lock);
    loop {
        match orders.recv().ok()? {
            LockCommand::Lock(reply) => {
                let held = lock.take().map_or_else(|| acquire(backend.disk()), Ok);
                let _no_longer_awaited = reply.send(held.map(|held| lock = Some(held)));
            }
            LockCommand::Unlock => lock = None,
            LockCommand::HandOver => return Some((backend, lock?)),
        }
    }
}

#[cfg(test)]
mod tests {
    use bellwether_types::DiskCache;

    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    /// Creates a target whose thread hangs after the copy, until the returned sender is dropped.
    fn hung(spec: &DiskSpec) -> (Target, Sender<()>) {
        std::fs::write(&spec.path, [0; 512]).unwrap();
        let (disk, lock) = open(spec, Caching::UntilFlush).unwrap();
        let (hang, hanging) = channel::<()>();
        let fill = move || {
            hanging.recv().unwrap_err();
            Some((Backend::replacement(disk, DiskCache::Host), lock))
        };
        (Target::spawn(fill).unwrap(), hang)
    }

    #[test]
    fn hung_target_is_relocked_and_handed_over_once_it_responds() {
        let directory = tempfile::tempdir().unwrap();
        let spec = DiskSpec::raw(directory.path().join("target"));
        let (mut target, hang) = hung(&spec);
        assert!(target.lock(Duration::from_millis(1)).is_none());
        target.unlock();
        drop(hang);
        target.lock(LONG).unwrap().unwrap();
        let handed_over = target.hand_over().unwrap();
        assert!(
            open(&spec, Caching::UntilFlush).is_err_and(|why| why.to_string().contains("in use"))
        );
        drop(handed_over);
    }

    #[test]
    fn close_unlocks_the_target_unless_it_hangs() {
        for hangs in [true, false] {
            let directory = tempfile::tempdir().unwrap();
            let spec = DiskSpec::raw(directory.path().join("target"));
            let (target, hang) = hung(&spec);
            let _hang = hangs.then_some(hang);
            target.close(if hangs { Duration::from_millis(1) } else { LONG });
            assert_eq!(open(&spec, Caching::UntilFlush).is_err(), hangs);
        }
    }
}
