//! The fencer's main loop. Everything is set up at the start, so that its steps never allocate.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use bellwether_lease::{LeaseError, LeasePage};
use bellwether_schedule::{Policy, be_on_time, policy};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{FlockOperation, flock};
use rustix::mm::{MlockAllFlags, mlockall};
use rustix::time::{
    ClockId, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, clock_gettime,
    timerfd_create, timerfd_settime,
};

use crate::config::FencerConfig;
use crate::control::{Control, Request, survival_ms};
use crate::decide::{Dependents, FencerDecision, Grant, Petting, grant, petting, verdict};
use crate::device::{Watchdog, WatchdogError};
use crate::drill::{self, Drill, Record};
use crate::facts::Facts;
use crate::journal::{Level, log};
use crate::record::start_ticks;
use crate::roster::{Found, Roster};

/// The name of the grant page in the fencer's directory. In this file the agent records the deadline until which the
/// watchdog may be petted.
pub const GRANT_FILE: &str = "grant";
/// How many killed VMMs are remembered, so that each is logged only once.
const KILLED_MAX: usize = 64;

/// Why a fencer fails to start, or exits.
#[derive(Debug, thiserror::Error)]
pub enum FencerError {
    #[error("{operation} `{}`: {source}", path.display())]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
    #[error("another fencer is already running in `{}`", path.display())]
    InUse { path: PathBuf },
    #[error(transparent)]
    Lease(#[from] LeaseError),
    #[error(transparent)]
    Watchdog(#[from] WatchdogError),
    #[error("wait for the next timer tick: {0}")]
    Wait(io::Error),
    #[error("{0}")]
    NoDrill(&'static str),
}

/// Whether this process is scheduled in real time and locked into memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RealTimeStatus {
    pub realtime: bool,
    pub locked: bool,
}

/// Locks this process into memory and takes a real-time priority. Logs a warning for each that fails.
pub fn enter_real_time(priority: u8) -> RealTimeStatus {
    let locked = mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE);
    if let Err(error) = locked {
        log(
            Level::Warn,
            format_args!(
                "cannot lock the fencer into memory ({error}): this node cannot provide a watchdog fence \
                 proof; grant CAP_IPC_LOCK"
            ),
        );
    }
    if let Err(error) = be_on_time(priority) {
        log(
            Level::Warn,
            format_args!(
                "cannot enable real-time scheduling ({error}): this node cannot provide a watchdog fence \
                 proof; grant CAP_SYS_NICE"
            ),
        );
    }
    RealTimeStatus { realtime: matches!(policy(), Ok(Policy::RealTime)), locked: locked.is_ok() }
}

/// CLOCK_BOOTTIME, nanoseconds.
fn now_ns() -> u64 {
    let time = clock_gettime(ClockId::Boottime);
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    let nanoseconds = u64::try_from(time.tv_nsec).unwrap_or(0);
    seconds.saturating_mul(1_000_000_000).saturating_add(nanoseconds)
}

/// The fencer of one node.
#[derive(Debug)]
pub struct Fencer {
    directory: PathBuf,
    grants: LeasePage,
    roster: Roster,
    watchdog: Option<Watchdog>,
    control: Control,
    timer: OwnedFd,
    pet_ns: u64,
    stop_ns: u64,
    state_dir: PathBuf,
    /// The status last reported to the agent.
    facts: Option<Facts>,
    /// During a watchdog drill (a test of the reset), the time by which the watchdog must have reset this host.
    drill_ends_ns: Option<u64>,
    seen: Seen,
    _lock: File,
}

/// The state that was logged last, so that only changes are logged.
#[derive(Debug)]
struct Seen {
    petting: Option<Petting>,
    grant: Option<Grant>,
    killed: [u32; KILLED_MAX],
    next: usize,
    pet_failed: bool,
}

impl Seen {
    const NOTHING: Self =
        Self { petting: None, grant: None, killed: [0; KILLED_MAX], next: 0, pet_failed: false };
}

impl Fencer {
    /// Sets up everything except the watchdog, which [`Self::arm`] adds last.
    pub fn prepare(config: &FencerConfig) -> Result<Self, FencerError> {
        let directory = config.directory();
        for path in [&config.runtime_dir.join("vms"), &directory] {
            let made = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
            made.map_err(at("create", path))?;
        }
        let lock = take_lock(&directory)?;
        let control = Control::create(&directory).map_err(at("create a FIFO in", &directory))?;
        let roster = Roster::new(&config.runtime_dir).map_err(at("read", &config.runtime_dir))?;
        Ok(Self {
            grants: grant_page(&directory.join(GRANT_FILE))?,
            roster,
            watchdog: None,
            control,
            timer: ticking(config.tick()).map_err(FencerError::Wait)?,
            pet_ns: config.pet_ms.saturating_mul(1_000_000),
            stop_ns: config.stop_ms.saturating_mul(1_000_000),
            state_dir: config.state_dir.clone(),
            facts: None,
            drill_ends_ns: None,
            seen: Seen::NOTHING,
            directory,
            _lock: lock,
        })
    }

    /// Runs the fencer's loop until petting the watchdog is allowed. Call this before arming, because arming also pets
    /// the watchdog. If an earlier fencer died, that pet could postpone a reset that the leader is waiting for.
    ///
    /// Calls `waits` once if it has to wait. Returns false if the fencer was asked to stop and may do so.
    pub fn await_leave(&mut self, waits: impl FnOnce()) -> Result<bool, FencerError> {
        let mut waits = Some(waits);
        loop {
            self.step();
            if self.seen.petting != Some(Petting::Held) {
                return Ok(true);
            }
            if let Some(waits) = waits.take() {
                waits();
            }
            if self.wait()? == Some(Request::Disarm) && self.disarm() {
                return Ok(false);
            }
        }
    }

    /// Takes over an armed watchdog. From now on the host is reset unless this process pets it.
    pub fn arm(&mut self, watchdog: Watchdog) {
        let facts = watchdog.facts();
        log(
            Level::Info,
            format_args!(
                "watchdog armed: device={} identity=\"{}\" period_ms={} hardware={} nowayout={:?}",
                facts.device.display(),
                facts.identity,
                facts.timeout_ms,
                facts.hardware,
                facts.nowayout
            ),
        );
        self.watchdog = Some(watchdog);
    }

    /// Whether the status file of an earlier fencer of this boot may still exist.
    pub fn is_believed(&self) -> bool {
        !matches!(Facts::read(&self.directory), Ok(None))
    }

    /// Writes the status file for the agent.
    pub fn publish(
        &mut self,
        config: &FencerConfig,
        real_time: RealTimeStatus,
    ) -> Result<(), FencerError> {
        let stat = std::fs::read("/proc/self/stat").unwrap_or_default();
        let facts = Facts {
            pid: std::process::id(),
            start_ticks: start_ticks(&stat).unwrap_or_default(),
            watchdog: self.watchdog.as_ref().map(|watchdog| watchdog.facts().clone()),
            pet_ms: config.pet_ms,
            stop_ms: config.stop_ms,
            realtime: real_time.realtime,
            locked: real_time.locked,
            drill: self.last_drill()?,
            untried_watchdog: config.untried_watchdog,
        };
        self.tell(facts)
    }

    fn tell(&mut self, facts: Facts) -> Result<(), FencerError> {
        facts.write(&self.directory).map_err(at("write facts.json in", &self.directory))?;
        self.facts = Some(facts);
        Ok(())
    }

    fn last_drill(&self) -> Result<Option<Drill>, FencerError> {
        let Some(watchdog) = &self.watchdog else { return Ok(None) };
        drill::conclude(&self.state_dir, &boot_id()?, &watchdog.facts().identity)
            .map_err(at("read the last drill result in", &self.state_dir))
    }

    /// Runs the main loop until a request to disarm arrives and is allowed.
    pub fn run(mut self) -> Result<(), FencerError> {
        loop {
            self.step();
            match self.wait()? {
                Some(Request::Disarm) if self.disarm() => return Ok(()),
                Some(Request::Drill) => self.begin_drill(),
                _ => {}
            }
        }
    }

    /// Starts a watchdog drill: stops petting the watchdog, to test that it resets this host. Refused while a VM on
    /// this host depends on the lease.
    pub fn begin_drill(&mut self) {
        match self.try_drill() {
            Ok(period_ms) => log(
                Level::Warn,
                format_args!(
                    "drill started: the watchdog must reset this host within {period_ms} ms"
                ),
            ),
            Err(error) => log(Level::Error, format_args!("cannot start the drill: {error:#}")),
        }
    }

    fn try_drill(&mut self) -> Result<u64, FencerError> {
        let Some(watchdog) = &self.watchdog else {
            return Err(FencerError::NoDrill("no watchdog is armed"));
        };
        let (period_ms, identity) =
            (watchdog.facts().timeout_ms, watchdog.facts().identity.clone());
        if self.look(now_ns()) != Dependents::None {
            return Err(FencerError::NoDrill("VMs on this host depend on the lease"));
        }
        let follows_failure = self.facts.as_ref().is_some_and(|it| it.drill == Some(Drill::Failed));
        let record = Record { boot_id: boot_id()?, identity, ended: None, follows_failure };
        // Remove the fencer's status file first, because the cluster must not rely on the watchdog while this drill
        // tests it.
        Facts::remove(&self.directory).map_err(at("remove facts.json from", &self.directory))?;
        if let Err(error) = record.write(&self.state_dir) {
            self.facts.take().map_or(Ok(()), |facts| self.tell(facts))?;
            return Err(at("write the drill record in", &self.state_dir)(error));
        }
        self.drill_ends_ns = Some(now_ns().saturating_add(survival_ms(period_ms) * 1_000_000));
        Ok(period_ms)
    }

    /// Handles a failed watchdog drill: a test in which the watchdog should have reset the host, but did not. The
    /// fencer keeps running, and its watchdog provides no fence proof.
    fn survive_drill(&mut self) {
        self.drill_ends_ns = None;
        self.pet(u64::MAX);
        log(Level::Error, format_args!("drill failed: the watchdog did NOT reset this host"));
        if let Err(error) = self.note_failure() {
            log(Level::Error, format_args!("cannot record the failed drill: {error}"));
        }
    }

    fn note_failure(&mut self) -> Result<(), FencerError> {
        let Some(facts) = self.facts.take() else { return Ok(()) };
        let ended = Some(Drill::Failed);
        let identity = facts.watchdog.iter().map(|watchdog| watchdog.identity.clone()).collect();
        let record = Record { boot_id: boot_id()?, identity, ended, follows_failure: false };
        record.write(&self.state_dir).map_err(at("write the drill record in", &self.state_dir))?;
        self.tell(Facts { drill: ended, ..facts })
    }

    /// Runs one iteration of the main loop: kills the VMMs that have outlived their lease, and pets the watchdog if
    /// that is permitted. Does not allocate.
    pub fn step(&mut self) {
        let now = now_ns();
        if let Some(ends_ns) = self.drill_ends_ns {
            self.look(now);
            if now >= ends_ns {
                self.survive_drill();
            }
            return;
        }
        let page = self.grants.view();
        let grant = grant(page.map(|view| view.deadline_ns), now, self.pet_ns);
        // If the leader's permission to pet is still valid, pet the watchdog before scanning the VMMs, so that a slow
        // scan cannot delay the pet.
        let petted_before = grant == Grant::Fresh;
        if petted_before {
            self.pet(page.map_or(0, |view| view.deadline_ns));
        }
        let dependents = self.look(now);
        let petting = petting(grant, dependents);
        if petting == Petting::NobodyDepends && !petted_before {
            self.pet(u64::MAX);
        }
        self.report(grant, petting, dependents);
    }

    /// Scans all VMMs, and kills those that have not paused their guest in time after their lease expired.
    fn look(&mut self, now: u64) -> Dependents {
        let (seen, stop_ns) = (&mut self.seen, self.stop_ns);
        self.roster.scan(|found| {
            let verdict = verdict(found.vmm, now, stop_ns);
            if verdict == FencerDecision::Kill {
                kill(found, seen);
            }
            verdict.dependents()
        })
    }

    fn pet(&mut self, deadline_ns: u64) {
        let Some(watchdog) = &self.watchdog else { return };
        let failed = watchdog.pet().err();
        if let Some(error) = failed
            && !self.seen.pet_failed
        {
            log(
                Level::Error,
                format_args!("cannot pet the watchdog ({error}): the host will be reset"),
            );
        }
        self.seen.pet_failed = failed.is_some();
        // Check whether the pet came too late. If the host froze, any amount of time may have passed between the last
        // clock reading and the write.
        let late_ns = now_ns().saturating_sub(deadline_ns);
        if late_ns > 0 {
            let late_ms = late_ns / 1_000_000;
            log(
                Level::Error,
                format_args!(
                    "petted the watchdog {late_ms} ms after the grant expired; the host may have been frozen"
                ),
            );
        }
    }

    fn report(&mut self, grant: Grant, petting: Petting, dependents: Dependents) {
        let changed = self.seen.petting != Some(petting) || self.seen.grant != Some(grant);
        (self.seen.petting, self.seen.grant) = (Some(petting), Some(grant));
        if !changed {
            return;
        }
        let armed = self.watchdog.is_some();
        let level = match petting {
            Petting::Held if armed => Level::Error,
            Petting::Held => Level::Warn,
            Petting::Granted | Petting::NobodyDepends => Level::Info,
        };
        let consequence = match (petting, armed) {
            (Petting::Held, true) => "; the host will be reset when the watchdog times out",
            _ => "",
        };
        log(
            level,
            format_args!(
                "grant={grant:?} dependents={dependents:?} petting={petting:?} armed={armed}{consequence}"
            ),
        );
    }

    /// Waits for the next tick, or for a request.
    fn wait(&self) -> Result<Option<Request>, FencerError> {
        let mut fds = [
            PollFd::new(&self.timer, PollFlags::IN),
            PollFd::new(self.control.fd(), PollFlags::IN),
        ];
        match poll(&mut fds, None) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(FencerError::Wait(error.into())),
        }
        let mut ticks = [0; 8];
        let _drained = rustix::io::read(&self.timer, &mut ticks);
        Ok(self.control.request())
    }

    /// Disarms the watchdog unless a VM on this host depends on it. Returns whether it did.
    pub fn disarm(&mut self) -> bool {
        let refused = match self.look(now_ns()) {
            Dependents::None => self.withdraw().err(),
            dependents => {
                log(Level::Warn, format_args!("watchdog not disarmed: dependents={dependents:?}"));
                return false;
            }
        };
        match &refused {
            None => log(Level::Info, format_args!("fencer stopping; no watchdog is armed")),
            Some(error) => log(Level::Error, format_args!("watchdog not disarmed: {error}")),
        }
        refused.is_none()
    }

    /// Removes the status file before disarming, so that the cluster never relies on a disarmed watchdog.
    fn withdraw(&mut self) -> Result<(), FencerError> {
        if let Some(watchdog) = &self.watchdog {
            watchdog.may_disarm()?;
        }
        Facts::remove(&self.directory).map_err(at("remove facts.json from", &self.directory))?;
        if let Some(watchdog) = &self.watchdog {
            watchdog.disarm()?;
        }
        // The magic character `V` has been written, so closing the device now stops the watchdog's timer.
        self.watchdog = None;
        Ok(())
    }
}

fn kill(found: &Found, seen: &mut Seen) {
    let killed = found.victim.kill();
    if seen.killed.contains(&found.pid) {
        return;
    }
    seen.killed[seen.next % KILLED_MAX] = found.pid;
    seen.next = seen.next.wrapping_add(1);
    let (pid, deadline_ns) = (found.pid, found.vmm.deadline_ns.unwrap_or(0));
    match killed {
        Ok(()) => log(
            Level::Error,
            format_args!("killed a VMM that did not stop: pid={pid} deadline_ns={deadline_ns}"),
        ),
        Err(error) => log(Level::Error, format_args!("cannot kill a VMM: pid={pid} error={error}")),
    }
}

fn boot_id() -> Result<String, FencerError> {
    let path = Path::new("/proc/sys/kernel/random/boot_id");
    let text = std::fs::read_to_string(path).map_err(at("read", path))?;
    Ok(text.trim().to_owned())
}

/// Adds the operation and the path to an I/O error.
fn at(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> FencerError {
    move |source| FencerError::Io { operation, path: path.into(), source }
}

fn take_lock(directory: &Path) -> Result<File, FencerError> {
    let path = directory.join("lock");
    let lock = File::options().create(true).write(true).truncate(false).open(&path);
    let lock = lock.map_err(at("open", &path))?;
    match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(lock),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(FencerError::InUse { path: directory.into() }),
        Err(error) => Err(FencerError::Io { operation: "lock", path, source: error.into() }),
    }
}

/// Opens the shared page in which the agent records until when the watchdog may be petted. The fencer or the agent
/// creates the file, whichever starts first.
fn grant_page(path: &Path) -> Result<LeasePage, LeaseError> {
    if !path.exists() {
        match LeasePage::create(path) {
            Err(LeaseError::Io { source, .. }) if source.kind() == io::ErrorKind::AlreadyExists => {
            }
            other => drop(other?),
        }
    }
    LeasePage::open(path)
}

fn ticking(tick: std::time::Duration) -> io::Result<OwnedFd> {
    let timer = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC)?;
    let every = Timespec { tv_sec: 0, tv_nsec: i64::from(tick.subsec_nanos()) };
    let spec = Itimerspec { it_interval: every, it_value: every };
    timerfd_settime(&timer, TimerfdTimerFlags::empty(), &spec)?;
    Ok(timer)
}
