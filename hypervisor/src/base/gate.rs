//! The vCPU gate (or just "the gate"), the single place that decides whether the vCPUs may run and disk I/O may be
//! submitted.
//!
//! ```text
//! holds: not-started, administrator, lease, superseded, claim, unlocked, io-error, disk-error, lun-paths, save,
//!        point, promise, shut-out, standby, ended
//! open  <=>  no hold is set
//!
//!   vCPU thread:  enter (waits while closed, the first one wakes the devices) -> KVM_RUN ... -> kicked -> leave
//!   disk worker:  try_enter -> requests, each after `may_submit` -> leave
//!   any thread:   hold(reason) -> kicks the vCPUs;  release(reason) -> opens if it was the last
//! ```
//!
//! Each hold is set and released only by its owner, so a renewed lease never resumes a guest that an administrator
//! paused. The guest resumes in the same way whichever hold is released last. The gate counts its openings, and a vCPU
//! sees from a new count that it was paused. The gate is not persistent and is lost if the process crashes.
//!
//! A *freeze* stops the machine for a sync with its standby. It is no hold: the gate stays open, threads only wait to
//! enter, and neither the guest nor its devices are told. The *brake* does the same for the vCPUs alone.

use std::cell::Cell;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::base::barrier::Barrier;
use crate::base::clock;

/// How often a freeze checks whether it is cancelled.
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(100);

thread_local! {
    /// Whether this thread is a vCPU inside the gate.
    static IS_INSIDE: Cell<bool> = const { Cell::new(false) };
}

/// A reason why the guest does not run. If several are set, the one with the lowest bit is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Hold {
    /// The guest has shut down or reset, or cannot continue.
    Ended = 1 << 0,
    /// The guest has not started yet, or the VM is sealed.
    NotStarted = 1 << 1,
    /// Restored memory cannot be read.
    IoError = 1 << 2,
    /// The lease page shows a higher epoch, so another runner may own the VM.
    Superseded = 1 << 3,
    /// The lease's deadline has passed.
    Lease = 1 << 4,
    Administrator = 1 << 5,
    /// A save is in progress.
    Save = 1 << 6,
    /// The claim cannot be written or shows a later runner, or the claim's storage is not responding.
    Claim = 1 << 7,
    /// The locks were released.
    Unlocked = 1 << 8,
    /// The storage has failed a disk request.
    DiskError = 1 << 9,
    /// Paths of a LUN are being registered, and its reservation is not yet confirmed.
    LunPaths = 1 << 10,
    /// The guest is paused briefly to create a point for a backup.
    Point = 1 << 11,
    /// The pause promise is due: there is neither a lease nor a recent write to the claim. The storage may have shut
    /// this runner out.
    Promise = 1 << 12,
    /// The storage has shut this runner out of a disk. This hold is never released.
    ShutOut = 1 << 13,
    /// A write of the UEFI variables waits until the standby has it.
    Standby = 1 << 14,
}

/// A check that must pass before each disk submission. It must be cheap: no system call except reading the clock.
pub type Permit = Box<dyn Fn() -> bool + Send + Sync>;
/// Forces the vCPUs to exit from the guest.
pub type Kick = Box<dyn Fn() + Send + Sync>;
/// Wakes the devices of a guest that resumes.
pub type Wake = Box<dyn Fn() + Send + Sync>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Entrant {
    Vcpu,
    Disk,
}

#[derive(Default)]
struct Inside {
    vcpus: u32,
    disks: u32,
    /// The number of times that the gate has opened.
    opening: u64,
    /// CLOCK_BOOTTIME when the first vCPU entered after the gate opened.
    first_entry_ns: Option<u64>,
    are_vcpus_frozen: bool,
    is_braked: bool,
}

pub struct Gate {
    pub barrier: Barrier,
    holds: AtomicU32,
    /// Changed only while `inside` is locked.
    are_devices_frozen: AtomicBool,
    inside: Mutex<Inside>,
    changed: Condvar,
    kick: OnceLock<Kick>,
    permit: OnceLock<Permit>,
    wake: OnceLock<Wake>,
    /// How many times the gate had opened when the devices were last woken.
    woken: Mutex<u64>,
}

/// A guard for being inside the gate. Dropping it leaves the gate.
pub struct Pass<'a> {
    gate: &'a Gate,
    who: Entrant,
    /// How many times the gate had opened when this guard entered it.
    pub opening: u64,
}

/// A guard for a freeze. Dropping it lets the machine continue.
pub struct Frozen<'a> {
    gate: &'a Gate,
    since: Instant,
}

impl Frozen<'_> {
    /// For how long the vCPUs have been stopped.
    pub fn elapsed(&self) -> Duration {
        self.since.elapsed()
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        let mut inside = self.gate.inside.lock();
        inside.are_vcpus_frozen = false;
        self.gate.are_devices_frozen.store(false, Ordering::SeqCst);
        drop(inside);
        self.gate.changed.notify_all();
    }
}

impl Default for Gate {
    fn default() -> Self {
        Self::new()
    }
}

impl Gate {
    /// A closed gate: the guest has not started.
    pub fn new() -> Self {
        Self {
            barrier: Barrier::default(),
            holds: AtomicU32::new(Hold::NotStarted as u32),
            are_devices_frozen: AtomicBool::new(false),
            inside: Mutex::default(),
            changed: Condvar::new(),
            kick: OnceLock::new(),
            permit: OnceLock::new(),
            wake: OnceLock::new(),
            woken: Mutex::new(0),
        }
    }

    /// Sets the callback that kicks the vCPUs. Later calls are ignored.
    pub fn set_kick(&self, kick: Kick) {
        let _set_before = self.kick.set(kick);
    }

    /// Sets the callback that must permit each submission of disk I/O. Later calls are ignored.
    pub fn set_permit(&self, permit: Permit) {
        let _set_before = self.permit.set(permit);
    }

    /// Sets the callback that wakes the devices. Later calls are ignored.
    pub fn set_wake(&self, wake: Wake) {
        let _set_before = self.wake.set(wake);
    }

    /// Closes the gate for `reason`, without waiting for any thread to leave. Returns true if this hold was not set
    /// before.
    pub fn hold(&self, reason: Hold) -> bool {
        let before = {
            let _inside = self.inside.lock();
            self.holds.fetch_or(reason as u32, Ordering::SeqCst)
        };
        // Kick the vCPUs after unlocking. A vCPU that has already entered the gate gets the kick, and one that comes
        // later sees the hold.
        self.kick_vcpus();
        before & reason as u32 == 0
    }

    /// Like `hold`, but only if no other hold is set. Returns true if the gate was open.
    pub fn hold_if_open(&self, reason: Hold) -> bool {
        let was_open = {
            let _inside = self.inside.lock();
            self.holds
                .compare_exchange(0, reason as u32, Ordering::SeqCst, Ordering::SeqCst)
                .is_ok()
        };
        if was_open {
            self.kick_vcpus();
        }
        was_open
    }

    /// Forces the vCPUs to exit from the guest. They re-enter if the gate is open.
    pub fn kick_vcpus(&self) {
        if let Some(kick) = self.kick.get() {
            kick();
        }
    }

    /// Releases the hold `reason`, and opens the gate if no other hold remains. Returns true if that hold was set.
    pub fn release(&self, reason: Hold) -> bool {
        let before = {
            let mut inside = self.inside.lock();
            if !self.is_open() {
                inside.first_entry_ns = None;
            }
            let before = self.holds.fetch_and(!(reason as u32), Ordering::SeqCst);
            inside.opening += u64::from(before == reason as u32);
            before
        };
        self.changed.notify_all();
        before & reason as u32 != 0
    }

    /// Stops the devices, and then the vCPUs, which therefore do not wait for the storage. Returns `None` if it is
    /// cancelled. Only one thread may freeze the gate.
    pub fn freeze(&self, is_cancelled: impl Fn() -> bool) -> Option<Frozen<'_>> {
        let wait = |done: fn(&Inside) -> bool| {
            while !self.wait_until(CANCEL_POLL_INTERVAL, done) {
                if is_cancelled() {
                    return None;
                }
            }
            Some(())
        };
        let mut frozen = Frozen { gate: self, since: Instant::now() };
        {
            let _inside = self.inside.lock();
            self.are_devices_frozen.store(true, Ordering::SeqCst);
        }
        wait(|inside| inside.disks == 0)?;
        frozen.since = Instant::now();
        self.inside.lock().are_vcpus_frozen = true;
        self.kick_vcpus();
        wait(|inside| inside.vcpus == 0)?;
        Some(frozen)
    }

    /// Stops the vCPUs without waiting for them, or lets them continue.
    pub fn set_braked(&self, is_braked: bool) {
        self.inside.lock().is_braked = is_braked;
        if is_braked {
            self.kick_vcpus();
        } else {
            self.changed.notify_all();
        }
    }

    /// Whether a freeze waits for the devices. They must take no more requests, and leave.
    pub fn is_freezing(&self) -> bool {
        self.are_devices_frozen.load(Ordering::SeqCst)
    }

    pub fn is_held(&self, reason: Hold) -> bool {
        self.holds.load(Ordering::SeqCst) & reason as u32 != 0
    }

    pub fn is_open(&self) -> bool {
        self.is_open_but(None)
    }

    /// Whether the gate has ever been open.
    pub fn has_opened(&self) -> bool {
        self.inside.lock().opening > 0
    }

    /// Whether disk I/O may be submitted now. If `ignored_hold` names a hold, that hold does not count.
    pub fn may_submit(&self, ignored_hold: Option<Hold>) -> bool {
        self.is_open_but(ignored_hold) && self.permit.get().is_none_or(|permit| permit())
    }

    /// Whether it is certain that no other runner has written to the disks. This can be true while the guest is paused.
    pub fn owns_disks(&self) -> bool {
        let doubts = [
            Hold::NotStarted,
            Hold::Superseded,
            Hold::Lease,
            Hold::Claim,
            Hold::Unlocked,
            Hold::ShutOut,
        ];
        !doubts.into_iter().any(|hold| self.is_held(hold))
            && self.permit.get().is_none_or(|permit| permit())
    }

    fn is_open_but(&self, ignored_hold: Option<Hold>) -> bool {
        let ignored = ignored_hold.map_or(0, |hold| hold as u32);
        self.holds.load(Ordering::SeqCst) & !ignored == 0
    }

    /// Waits until the gate is open, then enters as a vCPU. `prepare` runs under the gate's lock. So any later `hold`
    /// kicks the vCPU only after `prepare` has run, and the kick is not lost.
    pub fn enter(&self, prepare: impl FnOnce()) -> Pass<'_> {
        let mut inside = self
            .wait_while(|inside| !self.is_open() || inside.are_vcpus_frozen || inside.is_braked);
        prepare();
        inside.vcpus += 1;
        IS_INSIDE.set(true);
        let opening = inside.opening;
        drop(inside);
        // Wake the devices only after entering the gate. A pause waits for this thread to leave, so no device is woken
        // once the guest is fully paused.
        let pass = Pass { gate: self, who: Entrant::Vcpu, opening };
        self.wake_devices(opening);
        self.inside.lock().first_entry_ns.get_or_insert_with(clock::boottime_ns);
        self.changed.notify_all();
        pass
    }

    /// Wakes the devices, once each time that the gate opens. Other vCPUs block here until that is done.
    fn wake_devices(&self, opening: u64) {
        let mut woken = self.woken.lock();
        if *woken < opening {
            self.wake.get().into_iter().for_each(|wake| wake());
            *woken = opening;
        }
    }

    /// Enters as a disk worker, if the gate is open. If `ignored_hold` names a hold, that hold does not count. It waits
    /// during a freeze, except on a vCPU, for which the freeze itself waits. No other thread may call it inside the
    /// gate.
    pub fn try_enter(&self, ignored_hold: Option<Hold>) -> Option<Pass<'_>> {
        let mut inside = self.wait_while(|_| self.is_freezing() && !IS_INSIDE.get());
        if !self.is_open_but(ignored_hold) {
            return None;
        }
        inside.disks += 1;
        Some(Pass { gate: self, who: Entrant::Disk, opening: inside.opening })
    }

    /// Waits until the gate is open.
    pub fn wait_open(&self) {
        drop(self.wait_while(|_| !self.is_open()));
    }

    /// Like `wait_open`, but returns false after `longest`.
    pub fn wait_open_within(&self, longest: Duration) -> bool {
        self.wait_until(longest, |_| self.is_open())
    }

    /// Waits until no vCPU is in the guest; false after `longest`.
    pub fn wait_vcpus_out(&self, longest: Duration) -> bool {
        self.wait_until(longest, |inside| inside.vcpus == 0)
    }

    /// Waits until no disk request is outstanding. Returns false if the timeout `longest` expires first.
    pub fn wait_disks_idle(&self, longest: Duration) -> bool {
        self.wait_until(longest, |inside| inside.disks == 0)
    }

    /// Whether no vCPU is in the guest and no disk request is outstanding.
    pub fn is_still(&self) -> bool {
        let inside = self.inside.lock();
        inside.vcpus == 0 && inside.disks == 0
    }

    /// The CLOCK_BOOTTIME since which the guest has been running, or `None` while it is paused. A long wait for its
    /// standby counts like a pause that has just ended.
    pub fn open_since(&self) -> Option<u64> {
        let inside = self.inside.lock();
        let first_entry_ns = inside.first_entry_ns?;
        if !self.is_open() {
            return None;
        }
        Some(first_entry_ns.max(self.barrier.stalled_at_ns()))
    }

    /// Waits until a vCPU has entered the guest. Returns the CLOCK_BOOTTIME of that entry.
    pub fn wait_entered(&self, longest: Duration) -> Option<u64> {
        self.wait_until(longest, |inside| inside.first_entry_ns.is_some() || !self.is_open());
        self.inside.lock().first_entry_ns
    }

    fn wait_until(&self, longest: Duration, done: impl Fn(&Inside) -> bool) -> bool {
        let deadline = Instant::now() + longest;
        let mut inside = self.inside.lock();
        loop {
            if done(&inside) {
                return true;
            }
            let Some(left) = deadline.checked_duration_since(Instant::now()) else { return false };
            self.changed.wait_for(&mut inside, left);
        }
    }

    fn wait_while(&self, waits: impl FnMut(&mut Inside) -> bool) -> MutexGuard<'_, Inside> {
        let mut inside = self.inside.lock();
        self.changed.wait_while(&mut inside, waits);
        inside
    }
}

impl Drop for Pass<'_> {
    fn drop(&mut self) {
        let mut inside = self.gate.inside.lock();
        match self.who {
            Entrant::Vcpu => {
                inside.vcpus -= 1;
                IS_INSIDE.set(false);
            }
            Entrant::Disk => inside.disks -= 1,
        }
        drop(inside);
        self.gate.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::AtomicBool;

    const LONG: Duration = Duration::from_secs(10);

    #[test]
    fn the_gate_opens_only_after_every_hold_is_released() {
        let gate = Gate::new();
        assert!(gate.release(Hold::NotStarted));
        assert!(gate.hold(Hold::Administrator));
        assert!(gate.hold(Hold::Lease));
        assert!(!gate.hold(Hold::Lease));
        assert!(gate.release(Hold::Lease));
        assert!(!gate.is_open());
        assert!(gate.try_enter(None).is_none());
        assert!(gate.try_enter(Some(Hold::Lease)).is_none());
        assert!(gate.try_enter(Some(Hold::Administrator)).is_some());
        assert!(gate.release(Hold::Administrator));
        assert!(gate.is_open());
    }

    #[test]
    fn hold_kicks_vcpus_and_waits_until_they_leave() {
        let gate = Arc::new(Gate::new());
        let stop = Arc::new(AtomicBool::new(false));
        let seen = Arc::clone(&stop);
        gate.set_kick(Box::new(move || seen.store(true, Ordering::SeqCst)));
        gate.release(Hold::NotStarted);
        let inner = Arc::clone(&gate);
        let vcpu = std::thread::spawn(move || {
            let pass = inner.enter(|| {});
            while !stop.load(Ordering::SeqCst) {
                std::thread::yield_now();
            }
            drop(pass);
        });
        let entered = gate.wait_entered(LONG);
        assert!(entered.is_some());
        assert!(!gate.release(Hold::Lease));
        assert_eq!(gate.open_since(), entered, "releasing an unset hold changes nothing");
        assert!(!gate.wait_vcpus_out(Duration::from_millis(1)));
        gate.hold(Hold::Save);
        assert_eq!((gate.open_since(), gate.hold_if_open(Hold::Ended)), (None, false));
        assert!(gate.wait_vcpus_out(LONG));
        vcpu.join().unwrap();
    }

    #[test]
    fn devices_wake_when_the_last_hold_is_released() {
        let (gate, wakes) = (Gate::new(), Arc::new(AtomicU32::new(0)));
        let count = Arc::clone(&wakes);
        gate.set_wake(Box::new(move || {
            count.fetch_add(1, Ordering::SeqCst);
        }));
        gate.release(Hold::NotStarted);
        let first = gate.enter(|| {}).opening;
        assert_eq!(
            gate.enter(|| {}).opening,
            first,
            "re-entering without a pause is the same opening"
        );
        assert_eq!(wakes.load(Ordering::SeqCst), 1);
        gate.hold(Hold::Superseded);
        gate.hold(Hold::Administrator);
        gate.release(Hold::Administrator);
        assert_eq!(wakes.load(Ordering::SeqCst), 1, "the gate is still closed");
        gate.release(Hold::Superseded);
        assert!(gate.enter(|| {}).opening > first);
        assert_eq!(wakes.load(Ordering::SeqCst), 2);
    }

    #[test]
    fn failing_permit_stops_disk_submissions() {
        let gate = Gate::new();
        gate.release(Hold::NotStarted);
        let valid = Arc::new(AtomicBool::new(true));
        let permit = Arc::clone(&valid);
        gate.set_permit(Box::new(move || permit.load(Ordering::SeqCst)));
        assert!(gate.may_submit(None));
        valid.store(false, Ordering::SeqCst);
        assert!(!gate.may_submit(None));
    }

    #[test]
    fn a_long_wait_for_the_standby_is_not_counted_as_run_time() {
        let gate = Gate::new();
        gate.release(Hold::NotStarted);
        drop(gate.enter(|| ()));
        let entered = gate.open_since();
        drop(gate.freeze(|| false));
        assert_eq!((gate.enter(|| ()).opening, gate.open_since()), (1, entered));
        gate.barrier.begin_wait();
        bellwether_test_support::wait::eventually("a stall", || gate.open_since() > entered);
        gate.barrier.acknowledge();
        let resumed = gate.open_since();
        assert!(resumed > entered && gate.open_since() == resumed);
    }

    #[test]
    fn a_vcpu_may_use_a_disk_while_a_freeze_waits_for_it() {
        let gate = Gate::new();
        gate.release(Hold::NotStarted);
        let vcpu = gate.enter(|| ());
        std::thread::scope(|scope| {
            scope.spawn(|| drop(gate.freeze(|| false)));
            bellwether_test_support::wait::eventually("the freeze begins", || gate.is_freezing());
            assert!(gate.try_enter(None).is_some());
            drop(vcpu);
        });
    }
}
