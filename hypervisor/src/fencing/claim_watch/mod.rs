//! Monitors the VMM's own claim: checks that the storage still accepts writes to it and still holds its record.
//!
//! An NFSv4 server revokes the locks of an unreachable host, and the host finds out only at its next write to the
//! claim or to a disk. A guest that writes nothing would keep running alongside its successor (split brain). The
//! record is therefore rewritten and flushed every [`PERIOD`] while the guest may run, through the descriptor that
//! holds the lock:
//!
//! | the renewal | the guest |
//! |---|---|
//! | succeeds | runs; a pause for an earlier failure or timeout ends, because the lock is proven held |
//! | fails | is paused (`claim-lost: …`) until one succeeds |
//! | fails, because the server has revoked the lock | the same, and the locks are reacquired (`driver/lapse.rs`) |
//! | finds a later runner's record, or that this runner was shut out | is paused permanently |
//! | hangs, and this host's kernel keeps the locks | runs: the locks last as long as this host |
//! | hangs for almost the server's lease | is paused (`storage-silent: …`) until one succeeds ([`crate::fencing::storage_timeout`]) |
//!
//! A runner with a pause promise also renews the claim before its guest starts and while the VM is sealed. Otherwise
//! its silence would allow another node to shut it out of the storage.

mod luns;
mod promise;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

use bellwether_claim::{CEPH_SESSION_TIMEOUT, Claim, ClaimError, server_lease};
use bellwether_schedule::be_prompt;
use bellwether_types::{FencingMethod, VmmReason};
use parking_lot::{Condvar, Mutex, MutexGuard};

use self::luns::LunWatch;
use self::promise::Promise;
use crate::base::gate::{Gate, Hold};
use crate::fencing::RunnerStatus;
use crate::fencing::storage_timeout::{ServerContact, Silence};

/// The interval between two renewals of the claim: a third of the agent's default lease.
pub const PERIOD: Duration = Duration::from_secs(1);

/// The NFS server's lease time that is assumed until the real one has been looked up. It is the shortest that Linux's
/// NFS server allows. The lookup is deferred, to keep it out of a migration's downtime.
const INITIAL_LEASE: Duration = Duration::from_secs(10);

/// A claim that is renewed periodically. It is held until this is dropped or the process exits.
pub struct WatchedClaim(Arc<Shared>);

struct Shared {
    /// Locked during a renewal, so that releasing the claim waits for it. A write that lands after the release
    /// could overwrite the next runner's record.
    claim: Mutex<Option<Claim>>,
    is_over: Mutex<bool>,
    ended: Condvar,
    /// Detects that the storage server's lease on the locks may have expired. `None` if there is no such lease, so that
    /// the locks last as long as this host runs.
    silence: Option<Silence>,
    promise: Option<Promise>,
    /// Set if the last renewal failed with EIO, which means that the storage server has revoked the lock.
    is_revoked: AtomicBool,
    /// The thread that watches the VM's SAN LUNs. It starts when the VM first has a reserved LUN. Only the holder of a
    /// claim can reserve one.
    luns: Mutex<Option<LunWatch>>,
    gate: Arc<Gate>,
    status: Arc<dyn RunnerStatus>,
}

/// When to attempt the next renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    AfterPeriod,
    /// Renew the claim again immediately. The last renewal took so long that its success does not prove that the lock
    /// is still held.
    AtOnce,
    /// The claim is not renewed again, because it is lost permanently.
    Never,
}

impl WatchedClaim {
    /// Starts a thread that rewrites the claim regularly. If an NFS or Ceph server drops a silent client's locks after
    /// a lease, a second thread detects writes that hang. `fixed_lease` overrides the lease time that the claim's mount
    /// reports.
    pub fn start(
        claim: Claim,
        fixed_lease: Option<Duration>,
        gate: Arc<Gate>,
        status: Arc<dyn RunnerStatus>,
    ) -> io::Result<Self> {
        let mount = if fixed_lease.is_none() { claim.nfs_mount() } else { None };
        let of_ceph = (claim.fencing() == FencingMethod::Eviction).then_some(CEPH_SESSION_TIMEOUT);
        let lease = fixed_lease.or(mount.map(|_| INITIAL_LEASE)).or(of_ceph);
        let guard = status.lease();
        let promise = guard.and_then(|guard| Promise::enforce(&claim, guard));
        let silence = lease.map(|lease| Silence::new(lease, claim.written_ns()));
        let (claim, is_over) = (Mutex::new(Some(claim)), Mutex::default());
        let (ended, is_revoked) = (Condvar::new(), AtomicBool::new(false));
        let luns = Mutex::default();
        let shared =
            Shared { claim, is_over, ended, silence, promise, is_revoked, luns, gate, status };
        // From here on, an error drops `watched`, which stops the threads.
        let watched = Self(Arc::new(shared));
        let writer = Arc::clone(&watched.0);
        thread::Builder::new().name("claim".into()).spawn(move || writer.renew())?;
        if let Some(lease) = lease {
            let listener = Arc::clone(&watched.0);
            let listen = move || listener.listen(|| mount.map_or(lease, server_lease));
            thread::Builder::new().name("silence".into()).spawn(listen)?;
        }
        Ok(watched)
    }

    /// Runs `work` on the claim, after any renewal in progress has finished.
    pub fn with<T>(&self, work: impl FnOnce(&mut Claim) -> T) -> Option<T> {
        self.0.with(work)
    }

    /// Whether the last renewal showed that the storage server has revoked the lock.
    pub fn is_revoked(&self) -> bool {
        self.0.is_revoked.load(Ordering::SeqCst)
    }

    /// Prepares the claim for running a guest. Clears any handover record, and renews the claim unless it was written
    /// recently.
    pub fn begin(&self) -> Result<(), ClaimError> {
        let begin = |claim: &mut Claim| {
            claim.consume_handover()?;
            let Some(silence) = &self.0.silence else { return Ok(()) };
            silence.record_write(claim.written_ns(), |_| {});
            if !silence.is_fresh() {
                claim.renew()?;
                silence.record_write(claim.written_ns(), |_| {});
            }
            Ok(())
        };
        self.with(begin).unwrap_or(Ok(()))
    }
}

impl Drop for WatchedClaim {
    fn drop(&mut self) {
        *self.0.is_over.lock() = true;
        self.0.ended.notify_all();
        drop(self.0.luns.lock().take());
        // Release the claim here, because the caller relies on that. Otherwise it would be released only when the last
        // thread drops its reference.
        drop(self.0.claim().take());
    }
}

impl Shared {
    fn claim(&self) -> MutexGuard<'_, Option<Claim>> {
        self.claim.lock()
    }

    fn with<T>(&self, work: impl FnOnce(&mut Claim) -> T) -> Option<T> {
        let mut claim = self.claim();
        let claim = claim.as_mut()?;
        Some(match &self.promise {
            Some(promise) => promise.around(claim, work),
            None => work(claim),
        })
    }

    fn period(&self) -> Duration {
        self.promise.as_ref().map_or(PERIOD, Promise::period)
    }

    /// Whether a guest has been started. False before the start and while the VM is sealed. At those times there is no
    /// guest to pause, and the locks may soon be released.
    fn has_guest(&self) -> bool {
        !self.gate.is_held(Hold::NotStarted)
    }

    /// The loop of the thread that renews the claim. A successor cannot take the claim while the renewals continue, so
    /// the loop stops once this runner has been shut out of a disk.
    fn renew(&self) {
        be_prompt();
        let mut pause = self.period();
        while !self.wait(pause) && !self.gate.is_held(Hold::ShutOut) {
            if self.has_guest() {
                self.ensure_lun_watch();
            } else if self.promise.is_none() {
                pause = PERIOD;
                continue;
            }
            let begun = Instant::now();
            pause = match self.with(|claim| self.judge(claim.renew().map(|()| claim.written_ns())))
            {
                Some(Next::AfterPeriod) if self.promise.is_none() => PERIOD,
                Some(Next::AfterPeriod) => rest_of(self.period(), begun.elapsed()),
                Some(Next::AtOnce) => Duration::ZERO,
                Some(Next::Never) | None => return,
            };
        }
    }

    fn ensure_lun_watch(&self) {
        let mut luns = self.luns.lock();
        if luns.is_none() && !*self.is_over.lock() {
            match LunWatch::start_if_needed(&*self.status) {
                Ok(watch) => *luns = watch,
                Err(error) => tracing::warn!(%error, "cannot start the thread that watches LUNs"),
            }
        }
    }

    /// The loop of the thread that pauses the guest when a renewal of the claim hangs for almost the NFS server's lease
    /// time. The loop looks that time up on every iteration, because the server may have restarted with a different
    /// setting.
    fn listen(&self, current_lease: impl Fn() -> Duration) {
        let Some(silence) = &self.silence else { return };
        be_prompt();
        let mut pause = PERIOD;
        while !self.wait(pause) {
            pause = PERIOD;
            let lease = current_lease();
            if silence.set_lease(lease) {
                tracing::info!(lease_s = lease.as_secs(), "using the NFS server's current lease");
            }
            if self.has_guest()
                && let ServerContact::For(left) =
                    silence.check(|contact| self.hold_if_silent(contact))
            {
                pause = left.min(PERIOD);
            }
        }
    }

    fn hold_if_silent(&self, contact: ServerContact) {
        // Keep `is_over` locked from checking it until the vCPU gate's hold is set. Whoever drops the `WatchedClaim`
        // releases that hold afterwards, and this thread must not set it again after that.
        let is_over = self.is_over.lock();
        if contact == ServerContact::TooLongAgo && !*is_over && !self.gate.is_held(Hold::Claim) {
            let why =
                "the shared storage is not responding, and its server may have revoked the locks";
            self.hold(format!("storage-silent: {why}"));
        }
    }

    /// Pauses or resumes the guest according to the result of renewing the claim. `Ok` carries the time at which the
    /// write to the claim began.
    fn judge(&self, renewed: Result<u64, ClaimError>) -> Next {
        let mut next = Next::AfterPeriod;
        let is_revoked = self.silence.is_some() && renewed.as_ref().is_err_and(ClaimError::is_eio);
        self.is_revoked.store(is_revoked, Ordering::SeqCst);
        match (renewed, &self.silence) {
            (Ok(_), None) => self.release(),
            (Ok(written_ns), Some(silence)) => {
                silence.record_write(written_ns, |contact| match contact {
                    ServerContact::For(_) => self.release(),
                    ServerContact::TooLongAgo => next = Next::AtOnce,
                })
            }
            (Err(error), _) => {
                let is_final = error.is_final();
                self.hold(claim_lost(&error, is_final));
                if is_final {
                    next = Next::Never;
                }
            }
        }
        next
    }

    fn release(&self) {
        if self.gate.release(Hold::Claim) {
            tracing::warn!("claim renewed; resuming the guest");
        }
    }

    fn hold(&self, reason: String) {
        // Set the reason before the gate's hold, so that the status never shows a paused guest without a reason.
        self.status.set_claim_fault(&reason);
        if self.gate.hold(Hold::Claim) {
            tracing::error!(reason, "guest paused: the claim may belong to another runner");
        }
    }

    /// Sleeps for `pause`. Returns true if the watch has ended.
    fn wait(&self, pause: Duration) -> bool {
        let mut is_over = self.is_over.lock();
        self.ended.wait_while_for(&mut is_over, |is_over| !*is_over, pause);
        *is_over
    }
}

/// The delay until the next renewal, after a claim write that lasted `took`. The pause promise is measured from the
/// start of the write, so `period` is too. The delay is at least a tenth of `period`, so that other threads get a
/// chance to use the claim.
fn rest_of(period: Duration, took: Duration) -> Duration {
    period.saturating_sub(took).max(period / 10)
}

/// The status reason for a guest that is paused because its claim was lost. The agent reports the VM as failed if the
/// loss is final.
pub fn claim_lost(error: &impl std::fmt::Display, is_final: bool) -> String {
    let reason = if is_final { VmmReason::ClaimLostPermanently } else { VmmReason::ClaimLost };
    reason.with(error)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::PathBuf;

    use crate::base::clock::boottime_ns;
    use crate::devices::block::DiskFaults;
    use crate::fencing::lease::LeaseGuard;

    #[derive(Default)]
    struct FakeStatus {
        claim_fault: Mutex<String>,
    }

    impl RunnerStatus for FakeStatus {
        fn lease(&self) -> Option<Arc<LeaseGuard>> {
            None
        }

        fn disk_faults(&self) -> Option<Arc<DiskFaults>> {
            None
        }

        fn set_claim_fault(&self, reason: &str) {
            *self.claim_fault.lock() = reason.to_owned();
        }
    }

    fn failed() -> Result<u64, ClaimError> {
        let source = io::Error::from_raw_os_error(libc::EIO);
        Err(ClaimError::Io { operation: "writing the record", path: PathBuf::from("c"), source })
    }

    /// The shared state for a running guest, without a real claim.
    fn shared(lease: Option<Duration>) -> Shared {
        let gate = Arc::new(Gate::new());
        gate.release(Hold::NotStarted);
        Shared {
            claim: Mutex::default(),
            is_over: Mutex::default(),
            ended: Condvar::new(),
            silence: lease.map(|lease| Silence::new(lease, 0)),
            promise: None,
            is_revoked: AtomicBool::new(false),
            luns: Mutex::default(),
            gate,
            status: Arc::new(FakeStatus::default()),
        }
    }

    #[test]
    fn failed_renewal_pauses_and_successful_renewal_resumes() {
        let status = Arc::new(FakeStatus::default());
        let shared = Shared { status: Arc::clone(&status) as _, ..shared(None) };
        let gate = &shared.gate;
        assert_eq!(shared.judge(failed()), Next::AfterPeriod);
        assert!(!gate.is_open());
        assert!(
            status.claim_fault.lock().starts_with("claim-lost: claim c: writing the record failed")
        );
        gate.hold(Hold::Administrator);
        assert_eq!(shared.judge(Ok(0)), Next::AfterPeriod);
        assert!(gate.is_held(Hold::Administrator), "a renewal must not release another hold");
        gate.release(Hold::Administrator);
        assert!(gate.is_open());
    }

    #[test]
    fn silence_does_not_pause_after_the_watch_has_ended() {
        let shared = shared(Some(Duration::from_secs(3)));
        for is_over in [true, false] {
            *shared.is_over.lock() = is_over;
            shared.hold_if_silent(ServerContact::TooLongAgo);
            assert_eq!(shared.gate.is_held(Hold::Claim), !is_over);
        }
    }

    #[test]
    fn silence_is_judged_by_the_current_server_lease() {
        let written_ns = boottime_ns() - Duration::from_secs(4).as_nanos() as u64;
        let silence = Some(Silence::new(Duration::from_secs(90), written_ns));
        let shared = Shared { silence, ..shared(None) };
        let lookups = std::cell::Cell::new(0);
        shared.listen(|| {
            lookups.set(lookups.get() + 1);
            *shared.is_over.lock() = lookups.get() == 2;
            Duration::from_secs(3)
        });
        assert!(shared.gate.is_held(Hold::Claim));
    }

    #[test]
    fn a_runner_that_was_shut_out_stays_paused_and_does_not_take_its_locks_again() {
        let status = Arc::new(FakeStatus::default());
        let shared =
            Shared { status: Arc::clone(&status) as _, ..shared(Some(Duration::from_secs(3))) };
        let error = ClaimError::ShutOut { path: "c".into(), why: "another owner".into() };
        assert_eq!(shared.judge(Err(error)), Next::Never);
        assert!(status.claim_fault.lock().starts_with("claim-lost: for good: "));
        assert!(!shared.gate.is_open() && !shared.is_revoked.load(Ordering::SeqCst));
    }

    #[test]
    fn a_slow_renewal_shortens_the_delay_before_the_next_renewal() {
        let rest = |took_ms| rest_of(Duration::from_millis(500), Duration::from_millis(took_ms));
        assert_eq!([0, 300, 900].map(|took_ms| rest(took_ms).as_millis()), [500, 200, 50]);
    }

    #[test]
    fn eio_means_revoked_only_under_a_server_lease() {
        for (lease, is_revoked) in [(None, false), (Some(Duration::from_secs(3)), true)] {
            let shared = shared(lease);
            shared.judge(failed());
            assert_eq!(shared.is_revoked.load(Ordering::SeqCst), is_revoked);
            shared.judge(Ok(boottime_ns()));
            assert!(!shared.is_revoked.load(Ordering::SeqCst));
        }
    }

    #[test]
    fn stale_renewal_does_not_resume_the_guest() {
        let status = Arc::new(FakeStatus::default());
        let shared =
            Shared { status: Arc::clone(&status) as _, ..shared(Some(Duration::from_secs(3))) };
        shared.hold_if_silent(ServerContact::TooLongAgo);
        assert!(status.claim_fault.lock().starts_with("storage-silent: "));
        let long_ago = boottime_ns().saturating_sub(Duration::from_secs(4).as_nanos() as u64);
        assert_eq!(shared.judge(Ok(long_ago)), Next::AtOnce);
        assert!(!shared.gate.is_open());
        assert_eq!(shared.judge(Ok(boottime_ns())), Next::AfterPeriod);
        assert!(shared.gate.is_open());
    }
}
