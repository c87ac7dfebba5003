//! The agent's record of one VMM process of one VM.

use std::fmt;

use bellwether_types::{
    Arbiter, Balloon, Epoch, FencingMethod, Handover, PausePromise, StandbyReport, VmmReason,
};

use crate::command::{ActivateTimings, SealedState};

/// The phase of an incarnation; see the diagram in [`crate::machine`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Phase {
    /// The process is being created.
    Preparing,
    /// The VMM has created the VM. It holds no locks, and the guest has not run.
    Prepared,
    /// The claim and the disks are locked. The guest has not run.
    Locked,
    /// A state file is loaded. The guest has not run.
    Loaded,
    /// Start has been sent, so the guest may have run.
    Activating,
    /// The guest runs, or is paused.
    Active,
    Sealing,
    /// The state is sealed; the guest is stopped and its locks are still held.
    Sealed,
    /// The VMM is being stopped and reaped; its epoch is at or below the floor.
    Releasing,
    /// The process exited without being commanded to.
    Ended,
}

impl Phase {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Preparing => "preparing",
            Self::Prepared => "prepared",
            Self::Locked => "locked",
            Self::Loaded => "loaded",
            Self::Activating => "activating",
            Self::Active => "active",
            Self::Sealing => "sealing",
            Self::Sealed => "sealed",
            Self::Releasing => "releasing",
            Self::Ended => "ended",
        }
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// The states of a VMM; see `vmm.proto`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VmmState {
    Empty,
    Created,
    Loaded,
    Running,
    Paused,
    Sealed,
    Exited,
}

impl VmmState {
    /// Parses the state's name on the wire.
    pub fn from_word(word: &str) -> Option<Self> {
        Some(match word {
            "empty" => Self::Empty,
            "created" => Self::Created,
            "loaded" => Self::Loaded,
            "running" => Self::Running,
            "paused" => Self::Paused,
            "sealed" => Self::Sealed,
            "exited" => Self::Exited,
            _ => return None,
        })
    }
}

/// The status that a VMM reported.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VmmReport {
    pub state: VmmState,
    /// `None` until a Lock or Start has given the VMM an epoch.
    pub epoch: Option<Epoch>,
    pub locked: bool,
    /// Why the guest is paused or has ended, or a warning about a running guest.
    pub reason: Option<String>,
    pub memory_loaded_bytes: u64,
    pub memory_total_bytes: u64,
    /// A guest agent is listening.
    pub guest_agent: bool,
    pub balloon: Option<Balloon>,
    pub sealed: Option<SealedState>,
    /// The handover recorded in the claim, if no guest has run since.
    pub handover: Option<Handover>,
    /// The previous runner's pause promise, which the VMM found in the claim.
    pub predecessor: Option<PausePromise>,
    /// How the VMM can be fenced; `None` until it holds a claim.
    pub fencing: Option<FencingMethod>,
    pub standby: Option<StandbyReport>,
}

impl VmmReport {
    /// Whether the VMM's reason has this code.
    pub fn has_reason(&self, code: VmmReason) -> bool {
        self.reason.as_deref().map(VmmReason::of) == Some(code)
    }
}

/// One VMM process of one VM.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Incarnation {
    pub epoch: Epoch,
    pub phase: Phase,
    pub arbiter: Arbiter,
    /// The claim and the disk locks are held.
    pub locked: bool,
    /// The hash of the state file that is loaded.
    pub loaded: Option<[u8; 32]>,
    /// The hash of a state file that the VMM may be loading: a Load was sent, and its outcome is not known yet.
    pub loading: Option<[u8; 32]>,
    /// An earlier Load got no reply. So even if the VMM refuses a later Load, a file may have been loaded.
    pub load_lost: bool,
    /// Start has been sent at least once: the guest may have run and may have written.
    pub may_have_run: bool,
    /// An earlier Start got no reply. So even if the VMM refuses a later Start, the guest may have run.
    pub start_lost: bool,
    /// Set during a claim back, once Start has been sent: the new, higher epoch under which the sealed guest is to
    /// resume.
    pub claiming: Option<Epoch>,
    /// A command got no reply, so the VMM's status must be read before the next one.
    pub uncertain: bool,
    /// Why the process ended, once that is known.
    pub reason: Option<String>,
    pub prepare_us: u64,
    pub load_us: u64,
    pub activated: Option<ActivateTimings>,
    /// The state that the VMM sealed. This is kept after the process exits: the guest has not run since, so the file
    /// holds the VM's current state.
    pub sealed: Option<SealedState>,
    /// After a claim back, the earlier epoch under which the guest had been sealed.
    pub claimed_from: Option<Epoch>,
    /// The handover that the VMM found in the claim.
    pub handover: Option<Handover>,
    pub predecessor: Option<PausePromise>,
}

impl Incarnation {
    /// An incarnation whose process is about to be created.
    pub const fn preparing(epoch: Epoch, arbiter: Arbiter) -> Self {
        Self {
            epoch,
            phase: Phase::Preparing,
            arbiter,
            locked: false,
            loaded: None,
            loading: None,
            load_lost: false,
            may_have_run: false,
            start_lost: false,
            claiming: None,
            uncertain: false,
            reason: None,
            prepare_us: 0,
            load_us: 0,
            activated: None,
            sealed: None,
            claimed_from: None,
            handover: None,
            predecessor: None,
        }
    }

    /// Whether a process may exist that could run the guest or write its disks.
    pub fn is_live(&self) -> bool {
        self.phase != Phase::Ended
    }

    /// Whether it is proven that this process has never run the guest under this epoch.
    pub fn never_ran(&self, epoch: Epoch) -> bool {
        if epoch == self.epoch {
            !self.may_have_run
        } else {
            epoch > self.epoch && self.claiming != Some(epoch)
        }
    }

    /// Whether starting this incarnation would resume the guest from the state file with this hash. If `hash` is
    /// `None`, whether the guest would boot instead.
    pub(crate) fn resumes_from(&self, hash: Option<[u8; 32]>) -> bool {
        // A pending Load may still complete, and the guest would then resume instead of booting.
        self.loaded == hash && (hash.is_some() || self.loading.is_none())
    }

    /// Records that the process has exited. The sealed state is kept, unless the guest may have run since the seal.
    pub fn end(&mut self, reason: &str) {
        let may_continue = self.claiming.is_some() || self.phase == Phase::Releasing;
        if may_continue {
            self.sealed = None;
        }
        self.phase = Phase::Ended;
        self.locked = false;
        self.uncertain = false;
        self.reason = Some(reason.to_owned());
    }

    /// Whether the guest's state is unknown: it may have run, and the VMM has not reported its status yet.
    pub fn is_unknown(&self) -> bool {
        self.uncertain && self.may_have_run && self.is_live()
    }

    /// Whether the VMM is waiting for its first Start.
    pub(crate) fn is_idle(&self) -> bool {
        matches!(self.phase, Phase::Prepared | Phase::Locked | Phase::Loaded)
    }

    /// The phase that applies before the first Start. It depends on whether the locks are held and a state file is
    /// loaded.
    pub(crate) fn idle_phase(&self) -> Phase {
        match (self.loaded.is_some(), self.locked) {
            (true, _) => Phase::Loaded,
            (false, true) => Phase::Locked,
            (false, false) => Phase::Prepared,
        }
    }

    /// Updates this record from the VMM's reported status, which is more reliable than what the agent remembers of its
    /// own requests. A release in progress is not cancelled.
    pub fn see(&mut self, report: &VmmReport) {
        if self.phase == Phase::Releasing || self.phase == Phase::Ended {
            return;
        }
        self.uncertain = false;
        self.locked = report.locked;
        self.handover = report.handover;
        self.predecessor = report.predecessor;
        // Accept a higher epoch only if a claim back asked for it; the request may have reached the VMM although the
        // reply was lost. Any other higher epoch is bogus, and accepting it would let the VMM survive the release of
        // its real epoch.
        if let Some(reported) = report.epoch
            && self.claiming.is_some_and(|asked| reported <= asked)
            && reported > self.epoch
            && self.may_have_run
        {
            self.claimed_from = Some(self.epoch);
            self.claiming = self.claiming.filter(|epoch| *epoch > reported);
            self.epoch = reported;
        }
        self.sealed = match report.state {
            VmmState::Sealed => report.sealed.clone().or(self.sealed.take()),
            _ => None,
        };
        match report.state {
            VmmState::Empty => self.phase = Phase::Preparing,
            VmmState::Created => self.phase = self.idle_phase(),
            VmmState::Loaded => {
                // At most one Load is pending, so the VMM must have loaded the file of that request.
                self.loaded = self.loaded.or(self.loading.take());
                self.phase = Phase::Loaded;
            }
            VmmState::Running | VmmState::Paused => {
                self.may_have_run = true;
                self.phase = Phase::Active;
            }
            VmmState::Sealed => {
                self.may_have_run = true;
                self.phase = Phase::Sealed;
            }
            // The process is about to exit. The phase changes when it does.
            VmmState::Exited => self.reason = report.reason.clone(),
        }
    }
}
