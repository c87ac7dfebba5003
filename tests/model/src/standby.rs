//! An exhaustive model of fault tolerance (ADR 0059): a primary, two standbys in turn, the claim, and the outside.
//!
//! It has no clocks. The leader can suspect a healthy primary, and any standby can try to take over, also one that was
//! given up long ago. The storage checks a write of the claim and applies it in separate steps, so the write can land
//! after the primary was shut out.

use crate::sites::search::{Findings, System, search};

/// A standby resumes from a whole state, which has caused every frame and every write that left the primary.
pub const NOTHING_TAKEN_BACK: &str = "nothing is taken back";
/// If the resumed guest has seen a write complete, the disk has that write.
pub const WRITES_KEPT: &str = "completed writes are kept";
/// No standby resumes after a later runner has run the guest.
pub const NEVER_STALE: &str = "never stale";
/// If only the primary fails, a standby that was ready can resume.
pub const NO_REBOOT: &str = "no reboot";

const STANDBYS: usize = 2;

/// A bug that is injected into the protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Flaw {
    /// Frames are released when their sync is sent.
    ReleasesOnSend,
    WritesAreNotParked,
    /// A write completes in the host's cache.
    CachedWrite,
    /// The guest is told of a write that the storage refused because the primary was shut out.
    ReportsRefusedWrite,
    AppliesBeforeWhole,
    AcknowledgesAfterLoad,
    /// Output is held only from the reply to the write of the token.
    HoldsAfterNaming,
    /// A failed write of the token is taken to have had no effect.
    FailedWriteIsAbsent,
    ClearsOnce,
    /// A renewal of the claim can be overtaken by a later write.
    RenewalRacesWithClearing,
    /// All standbys of a primary have the same token.
    SharedToken,
    ReadsBeforeFence,
    /// A standby stops acknowledging when the leader suspects the primary.
    StopsBeforeFence,
    /// The leader keeps a standby when it commits another runner.
    StandbyOutlivesItsPrimary,
    ActivateKeepsToken,
    WaitsForStandby,
}

pub fn explore(flaw: Option<Flaw>) -> Findings {
    search(Protocol { flaw })
}

struct Protocol {
    flaw: Option<Flaw>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
enum DiskWrite {
    #[default]
    NotYet,
    Outstanding,
    Completed,
}

/// A guest's state, as far as the outside can tell. It sends one frame and writes one block, in any order.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Guest {
    has_sent: bool,
    write: DiskWrite,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
enum Phase {
    #[default]
    Alone,
    /// The first sync is on its way. The claim cannot name the standby yet.
    Seeding,
    /// The claim may name the standby.
    Naming,
    Ready,
    /// The standby is given up. Output still waits for this many writes of the claim without the token.
    Clearing(u8),
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Sync {
    Sent,
    HalfReceived,
    Acknowledged,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Progress {
    Sent,
    Checked,
    Landed,
}

type Token = Option<usize>;

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Primary {
    guest: Guest,
    phase: Phase,
    /// How many standbys it has had. The last of them is the current one.
    standbys: usize,
    sync: Option<(Guest, Sync)>,
    acknowledged: Guest,
    /// Its write of the claim. There is one at a time.
    write: Option<(Token, Progress)>,
    is_dead: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
enum Takeover {
    #[default]
    NotBegun,
    /// It has read the claim, and found its token or not.
    Read(bool),
    Loaded(Guest),
    /// It has resumed or refused, and the leader has released it.
    Ended,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Standby {
    copy: Option<Guest>,
    is_torn: bool,
    /// Its link has failed. This also covers its death, because it need not try to take over.
    is_cut_off: bool,
    has_hung_up: bool,
    takeover: Takeover,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, PartialOrd, Ord)]
enum Failover {
    #[default]
    NotBegun,
    Suspected,
    ShutOut,
    /// A successor has run. It may have died since.
    Done,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct State {
    primary: Primary,
    standbys: [Standby; STANDBYS],
    claim: Token,
    /// A renewal that is delayed beyond later writes.
    overtaken: Token,
    is_frame_seen: bool,
    is_written: bool,
    failover: Failover,
    /// Whether the replicated state has dropped the primary's standby.
    is_standby_dropped: bool,
    has_late_write: bool,
    /// The standby that was ready when the primary failed, if nothing else has gone wrong.
    promised: Token,
    resumed: Option<Guest>,
    broken: Option<&'static str>,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    GuestSends,
    GuestWrites,
    ReleaseFrame,
    ExecuteWrite,
    Seed,
    SendSync,
    ReceiveHalf,
    ReceiveRest,
    ReadAcknowledgement,
    GiveUpStandby,
    Unprotect,
    WriteClaim,
    AdvanceWrite,
    FailWrite,
    DelayRenewal,
    LandRenewal,
    CutLink,
    KillPrimary,
    Suspect,
    ShutOut,
    HangUp(usize),
    TakeOver(usize),
    BootElsewhere,
    /// The cluster is recovered from a state that still has the standby (ADR 0049).
    RecoverOldState,
}

impl State {
    fn current(&self) -> Token {
        let has_standby = !matches!(self.primary.phase, Phase::Alone | Phase::Clearing(_));
        has_standby.then(|| self.primary.standbys - 1)
    }

    fn is_shut_out(&self) -> bool {
        self.failover >= Failover::ShutOut
    }

    fn is_primary_well(&self) -> bool {
        !self.primary.is_dead && self.failover == Failover::NotBegun
    }

    fn note_primary_fault(&mut self) {
        if self.is_primary_well() && self.primary.phase == Phase::Ready {
            self.promised = self.current().filter(|it| !self.standbys[*it].is_cut_off);
        }
    }

    fn leave_standby(&mut self, phase: Phase) {
        (self.primary.phase, self.primary.sync) = (phase, None);
        if phase == Phase::Alone {
            self.primary.acknowledged = Guest::default();
        }
    }
}

impl Protocol {
    fn has(&self, flaw: Flaw) -> bool {
        self.flaw == Some(flaw)
    }

    fn token_of(&self, standby: usize) -> usize {
        if self.has(Flaw::SharedToken) { 0 } else { standby }
    }

    /// The state whose output may leave the primary.
    fn releasable(&self, primary: &Primary) -> Guest {
        match primary.phase {
            Phase::Alone => primary.guest,
            Phase::Naming if self.has(Flaw::HoldsAfterNaming) => primary.guest,
            _ => primary.acknowledged,
        }
    }

    fn run_guest(&self, state: &mut State, action: Action) -> Option<()> {
        let (releasable, is_refused) = (self.releasable(&state.primary), state.is_shut_out());
        let Primary { guest, sync, .. } = &mut state.primary;
        match action {
            Action::GuestSends => guest.has_sent = true,
            Action::GuestWrites if guest.write == DiskWrite::NotYet => {
                guest.write = DiskWrite::Outstanding;
            }
            Action::ReleaseFrame => {
                let sent = sync.filter(|_| self.has(Flaw::ReleasesOnSend));
                state.is_frame_seen |= sent.map_or(releasable, |(it, _)| it).has_sent;
            }
            Action::ExecuteWrite if guest.write == DiskWrite::Outstanding => {
                let is_parked =
                    releasable.write == DiskWrite::NotYet && !self.has(Flaw::WritesAreNotParked);
                if is_parked || (is_refused && !self.has(Flaw::ReportsRefusedWrite)) {
                    return None;
                }
                guest.write = DiskWrite::Completed;
                state.is_written = !is_refused && !self.has(Flaw::CachedWrite);
            }
            _ => return None,
        }
        Some(())
    }

    /// The steps of a sync. What was sent can still arrive after the primary's death.
    fn synchronise(&self, state: &mut State, action: Action) -> Option<()> {
        let current = state.current()?;
        let (primary, standby) = (&mut state.primary, &mut state.standbys[current]);
        let receives = !standby.is_cut_off && !standby.has_hung_up;
        primary.sync = match (action, primary.sync) {
            (Action::SendSync, None) if !primary.is_dead => Some((primary.guest, Sync::Sent)),
            (Action::ReceiveHalf, Some((guest, Sync::Sent))) if receives => {
                standby.is_torn = self.has(Flaw::AppliesBeforeWhole);
                Some((guest, Sync::HalfReceived))
            }
            (Action::ReceiveRest, Some((guest, Sync::HalfReceived))) if receives => {
                (standby.copy, standby.is_torn) = (Some(guest), false);
                Some((guest, Sync::Acknowledged))
            }
            (Action::ReadAcknowledgement, Some((guest, Sync::Acknowledged)))
                if !primary.is_dead =>
            {
                primary.acknowledged = guest;
                if primary.phase == Phase::Seeding {
                    primary.phase = Phase::Naming;
                }
                None
            }
            _ => return None,
        };
        Some(())
    }

    fn give_up(&self, state: &mut State) {
        let writes = if self.has(Flaw::ClearsOnce) { 1 } else { 2 };
        let was_named = state.primary.phase != Phase::Seeding;
        state.leave_standby(if was_named { Phase::Clearing(writes) } else { Phase::Alone });
    }

    /// The token of the primary's next write of the claim. Every renewal carries it.
    fn token_to_write(&self, state: &State) -> Token {
        let named = state.current().filter(|_| state.primary.phase != Phase::Seeding);
        named.map(|it| self.token_of(it))
    }

    fn advance_write(&self, state: &mut State) -> Option<()> {
        let (token, progress) = state.primary.write.take()?;
        match (progress, state.primary.phase) {
            (Progress::Sent, _) if state.is_shut_out() => {}
            (Progress::Sent, _) => state.primary.write = Some((token, Progress::Checked)),
            (Progress::Checked, _) => {
                state.has_late_write |= state.failover == Failover::Done;
                state.claim = token;
                state.primary.write = Some((token, Progress::Landed));
            }
            (Progress::Landed, _) if state.primary.is_dead => {}
            (Progress::Landed, Phase::Naming) if token.is_some() => {
                state.primary.phase = Phase::Ready;
            }
            (Progress::Landed, Phase::Clearing(left)) if token.is_none() => {
                let next = if left == 1 { Phase::Alone } else { Phase::Clearing(left - 1) };
                state.leave_standby(next);
            }
            (Progress::Landed, _) => {}
        }
        Some(())
    }

    fn take_over(&self, state: &mut State, index: usize) -> Option<()> {
        let standby = state.standbys[index];
        let has_claim = state.is_shut_out() && !state.is_standby_dropped;
        let may_read = has_claim || self.has(Flaw::ReadsBeforeFence);
        let is_other_at_work = |(other, it): (usize, &Standby)| {
            other != index && matches!(it.takeover, Takeover::Read(_) | Takeover::Loaded(_))
        };
        if index >= state.primary.standbys
            || state.standbys.iter().enumerate().any(is_other_at_work)
        {
            return None;
        }
        state.standbys[index].takeover = match (standby.takeover, standby.copy) {
            (Takeover::NotBegun, _) if may_read => {
                Takeover::Read(state.claim == Some(self.token_of(index)))
            }
            (Takeover::Read(true), Some(copy)) if has_claim => {
                state.standbys[index].has_hung_up = !self.has(Flaw::AcknowledgesAfterLoad);
                if standby.is_torn {
                    state.broken = Some(NOTHING_TAKEN_BACK);
                }
                Takeover::Loaded(copy)
            }
            (Takeover::Read(_), _) if has_claim => {
                if state.promised == Some(index) {
                    state.broken = Some(NO_REBOOT);
                }
                Takeover::Ended
            }
            (Takeover::Loaded(copy), _) => {
                if state.failover == Failover::Done {
                    state.broken = Some(NEVER_STALE);
                }
                state.resumed = Some(copy);
                self.activate(state);
                Takeover::Ended
            }
            _ => return None,
        };
        Some(())
    }

    /// The leader commits a successor, which writes the claim and runs the guest.
    fn activate(&self, state: &mut State) {
        state.is_standby_dropped = !self.has(Flaw::StandbyOutlivesItsPrimary);
        state.claim = state.claim.filter(|_| self.has(Flaw::ActivateKeepsToken));
        (state.failover, state.promised) = (Failover::Done, None);
    }

    fn act_as_primary(&self, state: &mut State, action: Action) -> Option<()> {
        let Primary { phase, standbys, sync, write, .. } = state.primary;
        match action {
            Action::Seed if phase == Phase::Alone && standbys < STANDBYS => {
                (state.primary.phase, state.primary.standbys) = (Phase::Seeding, standbys + 1);
            }
            Action::GiveUpStandby if !self.has(Flaw::WaitsForStandby) => {
                let standby = state.standbys[state.current()?];
                (standby.is_cut_off || standby.has_hung_up).then(|| self.give_up(state))?;
            }
            Action::Unprotect if state.current().is_some() => {
                state.promised = None;
                self.give_up(state);
            }
            Action::WriteClaim if write.is_none() => {
                state.primary.write = Some((self.token_to_write(state), Progress::Sent));
            }
            Action::FailWrite if write?.1 != Progress::Checked => {
                state.primary.write = None;
                if phase == Phase::Naming && self.has(Flaw::FailedWriteIsAbsent) {
                    state.leave_standby(Phase::Alone);
                }
            }
            Action::DelayRenewal if self.has(Flaw::RenewalRacesWithClearing) => {
                state.overtaken = self.token_to_write(state).filter(|_| !state.is_shut_out());
            }
            Action::KillPrimary => {
                state.note_primary_fault();
                state.primary =
                    Primary { phase, standbys, sync, write, is_dead: true, ..Primary::default() };
            }
            _ => self.run_guest(state, action)?,
        }
        Some(())
    }
}

impl System for Protocol {
    type State = State;
    type Key = State;
    type Action = Action;

    fn initial(&mut self) -> State {
        State::default()
    }

    fn key(&self, state: &State) -> State {
        *state
    }

    #[rustfmt::skip]
    fn actions(&self, _: &State) -> Vec<Action> {
        use Action::*;
        let mut all = vec![
            GuestSends, GuestWrites, ReleaseFrame, ExecuteWrite,
            Seed, SendSync, ReceiveHalf, ReceiveRest, ReadAcknowledgement, GiveUpStandby, Unprotect,
            WriteClaim, AdvanceWrite, FailWrite, DelayRenewal, LandRenewal,
            CutLink, KillPrimary, Suspect, ShutOut, BootElsewhere, RecoverOldState,
        ];
        all.extend((0..STANDBYS).flat_map(|it| [HangUp(it), TakeOver(it)]));
        all
    }

    fn next(&mut self, before: &State, action: Action) -> Option<State> {
        let mut state = *before;
        let is_idle = |it: &Standby| matches!(it.takeover, Takeover::NotBegun | Takeover::Ended);
        match action {
            Action::SendSync
            | Action::ReceiveHalf
            | Action::ReceiveRest
            | Action::ReadAcknowledgement => self.synchronise(&mut state, action)?,
            Action::AdvanceWrite => self.advance_write(&mut state)?,
            Action::LandRenewal if !state.is_shut_out() => {
                state.claim = Some(state.overtaken.take()?)
            }
            Action::CutLink => {
                state.standbys[before.current()?].is_cut_off = true;
                state.promised = None;
            }
            Action::Suspect if state.failover == Failover::NotBegun => {
                state.note_primary_fault();
                state.failover = Failover::Suspected;
            }
            Action::ShutOut if state.failover == Failover::Suspected => {
                state.failover = Failover::ShutOut;
            }
            Action::HangUp(index)
                if self.has(Flaw::StopsBeforeFence) && state.failover == Failover::Suspected =>
            {
                state.standbys[index].has_hung_up = true;
            }
            Action::TakeOver(index) => self.take_over(&mut state, index)?,
            Action::BootElsewhere
                if state.failover == Failover::ShutOut && state.standbys.iter().all(is_idle) =>
            {
                self.activate(&mut state);
            }
            // The model assumes that a write does not land after its successor's, and then outlast the quorum too.
            Action::RecoverOldState if !state.has_late_write && state.primary.write.is_none() => {
                state.is_standby_dropped = false;
            }
            _ if state.primary.is_dead => return None,
            _ => self.act_as_primary(&mut state, action)?,
        }
        Some(state)
    }

    fn broken(&self, state: &State) -> Option<&'static str> {
        state.broken.or_else(|| {
            let Guest { has_sent, write } = state.resumed?;
            if (state.is_frame_seen && !has_sent)
                || (state.is_written && write == DiskWrite::NotYet)
            {
                return Some(NOTHING_TAKEN_BACK);
            }
            (write == DiskWrite::Completed && !state.is_written).then_some(WRITES_KEPT)
        })
    }

    /// No further fault or command may be needed.
    fn helps(&self, action: Action) -> bool {
        use Action::{CutLink, FailWrite, KillPrimary, RecoverOldState, Suspect, Unprotect};
        !matches!(action, CutLink | FailWrite | KillPrimary | RecoverOldState | Suspect | Unprotect)
    }

    /// A healthy primary must get all its output out. After a suspicion, a successor must run.
    fn is_at_rest(&self, state: &State) -> bool {
        match state.failover {
            Failover::NotBegun => {
                state.primary.is_dead || (state.is_frame_seen && state.is_written)
            }
            failover => failover == Failover::Done,
        }
    }

    fn outcome(&self, state: &State) -> Option<&'static str> {
        let is_second = state.standbys[1].takeover == Takeover::Ended && state.resumed.is_some();
        match (state.resumed, state.primary.phase) {
            (Some(Guest { write: DiskWrite::Outstanding, .. }), _) if state.is_written => {
                Some("repeats a write")
            }
            (Some(_), Phase::Clearing(1)) => Some("resumes despite a late clearing"),
            _ if is_second => Some("the second standby resumes"),
            (None, _) if state.has_late_write && state.claim.is_some() => {
                Some("a late write restores the token")
            }
            _ => None,
        }
    }

    fn describe(&self, state: &State) -> String {
        format!("{state:?}")
    }
}
