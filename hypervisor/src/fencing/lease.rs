//! Pauses the guest when the lease expires or a higher epoch appears.
//!
//! A thread sleeps on an absolute CLOCK_BOOTTIME timer until the deadline, and each disk submission checks
//! [`LeaseGuard::permits`]. Neither depends on the agent, the driver or the network.
//!
//! [`judge`] interprets the lease page. An expired lease pauses the guest until the lease is renewed (status reason
//! `lease`). An epoch higher than this VMM's pauses the guest permanently (`superseded`).
//!
//! If the storage can shut this runner out, the runner also keeps a pause [`promise`]. It pauses the guest
//! (`storage-silent`) while there is neither a lease nor a recent write to the claim.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;
use std::{io, thread};

use parking_lot::Mutex;

pub use bellwether_lease::{Arbiter, LeaseValidity, judge};
use bellwether_lease::{LeasePage, LeaseView, promise};
use bellwether_schedule::be_prompt;
use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};

use crate::base::clock;
use crate::base::gate::{Gate, Hold};

/// The polling interval for the lease page while the lease is not valid, to notice a late renewal.
const EXPIRED_POLL: Duration = Duration::from_millis(20);
/// The interval at which the lease page is polled for a higher epoch while there is no deadline. Attempts to reacquire
/// released locks use the same interval.
const EPOCH_POLL: Duration = Duration::from_millis(200);

/// Enforces the lease of one VMM.
pub struct LeaseGuard {
    arbiter: Arbiter,
    page: Option<LeasePage>,
    /// The epoch of the locks, or 0 before they are acquired.
    epoch: AtomicU64,
    /// The `pause_ms` of this runner's pause promise, or 0 if it has made none.
    pause_ms: AtomicU32,
    /// When the last successful write to the claim began.
    written_ns: AtomicU64,
    gate: Arc<Gate>,
    nudge: OwnedFd,
    /// Serialises resuming the guest with updates of the lease page's "held" flag, which tells the fencer that the
    /// guest is paused.
    telling: Mutex<()>,
    /// Tells the VMM's driver thread that the locks must be released or reacquired.
    changed: Changed,
    /// Set while a `changed` notification is pending, to avoid duplicates.
    is_notified: AtomicBool,
}

/// A callback that asks the driver to check whether the locks must be released or reacquired.
pub type Changed = Box<dyn Fn() + Send + Sync>;

impl LeaseGuard {
    pub fn arbiter(&self) -> Arbiter {
        self.arbiter
    }

    /// Starts to enforce the lease. Without a lease page, the arbiter should be `Arbiter::Storage` or `Arbiter::None`.
    pub fn start(
        arbiter: Arbiter,
        page: Option<LeasePage>,
        gate: Arc<Gate>,
        changed: Changed,
    ) -> io::Result<Arc<Self>> {
        let nudge = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let has_page = page.is_some();
        let epoch = AtomicU64::new(0);
        let (telling, is_notified) = (Mutex::default(), AtomicBool::new(false));
        let (pause_ms, written_ns) = (AtomicU32::new(0), AtomicU64::new(0));
        let guard = Self {
            arbiter,
            page,
            epoch,
            pause_ms,
            written_ns,
            gate,
            nudge,
            telling,
            changed,
            is_notified,
        };
        let guard = Arc::new(guard);
        if has_page {
            let timer = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC)?;
            let (watcher, permit) = (Arc::clone(&guard), Arc::clone(&guard));
            thread::Builder::new().name("lease".into()).spawn(move || watcher.watch(&timer))?;
            guard.gate.set_permit(Box::new(move || permit.permits()));
        }
        Ok(guard)
    }

    /// Records the epoch under which this VMM holds its locks, and re-evaluates the lease before returning.
    pub fn set_epoch(&self, epoch: u64) {
        self.epoch.store(epoch, Ordering::SeqCst);
        self.enforce();
        self.wake();
    }

    /// Enforces a pause promise from now on, or none if `pause_ms` is 0. A promise needs a lease page.
    pub fn set_promise(&self, pause_ms: u32, written_ns: u64) {
        self.note_claim_write(written_ns);
        self.pause_ms.store(pause_ms, Ordering::SeqCst);
        self.wake();
    }

    /// Records a successful write to the claim that began at `begun_ns`.
    pub fn note_claim_write(&self, begun_ns: u64) {
        self.written_ns.fetch_max(begun_ns, Ordering::SeqCst);
    }

    /// The deadline in the lease page. Returns 0, which means no lease, if the page is unreadable or is for another
    /// epoch.
    pub fn deadline_ns_of(&self, epoch: u64) -> u64 {
        promise::lease_deadline_ns(epoch, self.view())
    }

    /// The lease deadline for the epoch under which this VMM took its locks, or 0 if the lease page gives that epoch
    /// none.
    pub fn own_deadline_ns(&self) -> u64 {
        self.deadline_ns_of(self.epoch.load(Ordering::SeqCst))
    }

    /// The time at which the pause promise pauses the guest. `None` if there is no promise. Also `None` under the lease
    /// arbiter, because there the expiry of the lease always pauses the guest first.
    fn promise_end_ns(&self) -> Option<u64> {
        let pause_ms = self.pause_ms.load(Ordering::SeqCst);
        if pause_ms == 0 || self.arbiter == Arbiter::Lease {
            return None;
        }
        let written_ns = self.written_ns.load(Ordering::SeqCst);
        Some(promise::run_until_ns(pause_ms, self.own_deadline_ns(), written_ns))
    }

    fn is_promise_due(&self) -> bool {
        self.promise_end_ns().is_some_and(|end_ns| clock::boottime_ns() >= end_ns)
    }

    /// Acknowledges a `changed` notification, so that the next change sends a new one.
    pub fn acknowledge_change(&self) {
        self.is_notified.store(false, Ordering::SeqCst);
    }

    fn notify_owner(&self) {
        if !self.is_notified.swap(true, Ordering::SeqCst) {
            (self.changed)();
        }
    }

    /// The deadline in the lease page. Returns 0 if there is no lease page or it cannot be read.
    pub fn deadline_ns(&self) -> u64 {
        self.view().map_or(0, |view| view.deadline_ns)
    }

    /// Whether disk I/O is allowed now. If not, it also pauses the guest.
    pub fn permits(&self) -> bool {
        let permitted =
            matches!(self.judge(), LeaseValidity::Valid { .. }) && !self.is_promise_due();
        if !permitted {
            self.enforce();
            // Wake the lease thread. It may have read the lease page before `enforce` paused the guest, and must check
            // again.
            self.wake();
        }
        permitted
    }

    fn judge(&self) -> LeaseValidity {
        judge(self.arbiter, self.epoch.load(Ordering::SeqCst), self.view(), clock::boottime_ns())
    }

    fn view(&self) -> Option<LeaseView> {
        self.page.as_ref().and_then(|page| page.read().ok())
    }

    /// Sets or releases the holds `Lease`, `Superseded` and `Promise` on the vCPU gate.
    fn enforce(&self) -> LeaseValidity {
        let verdict = self.judge();
        for (reason, held) in [
            (Hold::Lease, verdict == LeaseValidity::Expired),
            (Hold::Superseded, verdict == LeaseValidity::Superseded),
            (Hold::Promise, self.is_promise_due()),
        ] {
            self.set_hold(reason, held);
        }
        verdict
    }

    fn set_hold(&self, reason: Hold, held: bool) {
        if held == self.gate.is_held(reason) {
            return;
        }
        let epoch = self.epoch.load(Ordering::SeqCst);
        if held {
            self.gate.hold(reason);
            tracing::warn!(
                epoch,
                ?reason,
                deadline_ns = self.deadline_ns(),
                "guest paused by the lease check"
            );
        } else {
            let _telling = self.telling.lock();
            if !self.tell(false) {
                // The lease page still says that the guest is paused, so keep it paused. Otherwise the fencer would
                // mistake a running guest for a paused one.
                return;
            }
            self.gate.release(reason);
            tracing::info!(epoch, ?reason, deadline_ns = self.deadline_ns(), "lease pause lifted");
        }
    }

    /// Once no vCPU is in the guest and no disk request is outstanding, sets the lease page's "held" flag. The flag
    /// tells the fencer that it need not kill this VMM. Neither vCPUs nor disk I/O restart until the flag is cleared.
    fn report_if_stopped(&self) {
        let _telling = self.telling.lock();
        if self.gate.is_held(Hold::Lease) && self.gate.is_still() {
            self.tell(true);
            if !self.gate.is_held(Hold::NotStarted) && !self.gate.is_held(Hold::Unlocked) {
                self.notify_owner();
            }
        }
    }

    /// Sets or clears the lease page's "held" flag, which tells the fencer that the guest is paused. Returns false on
    /// failure.
    fn tell(&self, held: bool) -> bool {
        if self.arbiter != Arbiter::Lease {
            return true;
        }
        let Some(page) = self.page.as_ref() else { return true };
        let outcome = page.set_held(held);
        if let Err(error) = &outcome {
            tracing::error!(%error, held, "cannot report the guest's state to the fencer; it may kill this VMM");
        }
        outcome.is_ok()
    }

    fn wake(&self) {
        // The write fails only if the counter is full, and then a wake-up is already pending.
        let _woken = rustix::io::write(&self.nudge, &1u64.to_ne_bytes());
    }

    fn watch(&self, timer: &OwnedFd) {
        be_prompt();
        loop {
            let verdict = self.enforce();
            if verdict == LeaseValidity::Expired {
                self.report_if_stopped();
            }
            let wake_at = match verdict {
                LeaseValidity::Valid { until_ns } => {
                    let is_review_due =
                        self.gate.is_held(Hold::Unlocked) || self.gate.is_held(Hold::Claim);
                    if is_review_due {
                        self.notify_owner();
                    }
                    let soon = clock::boottime_ns() + EPOCH_POLL.as_nanos() as u64;
                    match until_ns {
                        Some(deadline) if !is_review_due => deadline,
                        Some(deadline) => deadline.min(soon),
                        None => soon,
                    }
                }
                _ => clock::boottime_ns() + EXPIRED_POLL.as_nanos() as u64,
            };
            let promise_at = if self.gate.is_held(Hold::Promise) {
                clock::boottime_ns() + EXPIRED_POLL.as_nanos() as u64
            } else {
                self.promise_end_ns().unwrap_or(u64::MAX)
            };
            if let Err(error) = self.sleep(timer, wake_at.min(promise_at)) {
                // Without a timer, an expired lease would go unnoticed.
                tracing::error!(%error, "lease timer failed; guest paused permanently");
                self.gate.hold(Hold::Lease);
                return;
            }
        }
    }

    fn sleep(&self, timer: &OwnedFd, wake_at_ns: u64) -> io::Result<()> {
        let it_value = Timespec {
            tv_sec: (wake_at_ns / 1_000_000_000) as i64,
            tv_nsec: (wake_at_ns % 1_000_000_000) as i64,
        };
        let zero = Timespec { tv_sec: 0, tv_nsec: 0 };
        let spec = Itimerspec { it_interval: zero, it_value };
        timerfd_settime(timer, TimerfdTimerFlags::ABSTIME, &spec)?;
        let (timer, nudge) = (timer.as_fd(), self.nudge.as_fd());
        let mut fds = [PollFd::new(&timer, PollFlags::IN), PollFd::new(&nudge, PollFlags::IN)];
        match poll(&mut fds, None) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        let mut count = [0; 8];
        let _drained = rustix::io::read(nudge, &mut count);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(20);
    const HOUR_NS: u64 = 3_600_000_000_000;

    /// Returns a lease page as the agent writes it, and the lease guard of a guest that runs under epoch 3.
    fn running(directory: &tempfile::TempDir) -> (LeasePage, Arc<LeaseGuard>) {
        let page = LeasePage::create(&directory.path().join("lease")).unwrap();
        let gate = Arc::new(Gate::new());
        gate.release(Hold::NotStarted);
        let read = LeasePage::open(page.path()).ok();
        let guard = LeaseGuard::start(Arbiter::Storage, read, gate, Box::new(|| ())).unwrap();
        guard.set_epoch(3);
        (page, guard)
    }

    #[test]
    fn an_expired_pause_promise_pauses_the_guest_and_a_claim_write_resumes_it() {
        let directory = tempfile::tempdir().unwrap();
        let (_page, guard) = running(&directory);
        let (kicked, kicks) = std::sync::mpsc::channel();
        guard.gate.set_kick(Box::new(move || kicked.send(clock::boottime_ns()).unwrap_or(())));
        let written_ns = clock::boottime_ns();
        guard.set_promise(50, written_ns);
        assert!(kicks.recv_timeout(LONG).unwrap() >= written_ns + 50_000_000);
        assert!(guard.gate.is_held(Hold::Promise) && !guard.gate.owns_disks());
        guard.note_claim_write(clock::boottime_ns() + HOUR_NS);
        assert!(guard.gate.wait_open_within(LONG));
    }

    #[test]
    fn without_claim_writes_disk_io_needs_a_lease_for_the_own_epoch() {
        let directory = tempfile::tempdir().unwrap();
        let (page, guard) = running(&directory);
        assert!(guard.gate.may_submit(None), "without a promise the locks decide");
        page.grant(2, clock::boottime_ns() + HOUR_NS).unwrap();
        guard.set_promise(50, 0);
        assert!(!guard.gate.may_submit(None));
        page.grant(3, clock::boottime_ns() + HOUR_NS).unwrap();
        assert!(guard.gate.wait_open_within(LONG));
    }
}
