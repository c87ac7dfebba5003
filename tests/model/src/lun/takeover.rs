//! The takeover of a LUN, after `reservation/storage.rs` and the agent's `luns/server/`.
//!
//! Each SCSI command is one step, and every registered host can write. A server can freeze, stop or be killed between
//! any two steps, and restart in its epoch any number of times. Host 2 serves in epoch 1, hosts 0 and 1 are both appointed
//! in epoch 2, and host 2 again in epoch 3.
//!
//! The array never loses its keys, and no other cluster uses the LUN. So the reads that check for that are left out.

use super::{NO_LATE_WRITE, ONE_MOUNT, SILENT};
use crate::sites::search::{Findings, System, search};

const HOSTS: usize = 3;
/// The first and the last server.
const RETURNING: usize = 2;
const LAST_EPOCH: u8 = 3;
/// A timer of the gate lasts into the next tick, and the successor waits until both have run out.
const GATE_TICKS: u8 = 2;
const TAKEOVER_TICKS: u8 = 2 * GATE_TICKS - 1;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Flaw {
    RegistersWithQueuedIo,
    ReleasesLun,
    /// The server mounts the LUN as soon as it is registered and has waited.
    NoPreemption,
    PreemptsOnlyHolder,
    /// The server mounts the LUN without reading the keys after its registration.
    NoConfirmation,
    /// A successor waits for its predecessor's mark without a timeout.
    WaitsForever,
    NoWait,
    /// The successor waits for only one of the gate's timers.
    ShortWait,
    /// The gate opens however old the confirmation is.
    OneTimer,
    /// A server marks its key as stopped while its gate is open.
    VacatesBeforeSilence,
    /// The gate's timers do not count while their host is suspended.
    TimersStop,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Clocks {
    /// A successor's wait can end at any time, and the gate is not checked.
    Arbitrary,
    Bounded,
}

pub fn explore(clocks: Clocks, flaw: Option<Flaw>) -> Findings {
    search(Takeover { clocks, flaw })
}

struct Takeover {
    clocks: Clocks,
    flaw: Option<Flaw>,
}

/// The fields have the order of their bits in a `ServerKey`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
struct Key {
    epoch: u8,
    host: u8,
    runs: bool,
}

/// A server's next step.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Debug)]
enum Step {
    #[default]
    Start,
    Register,
    Wait {
        ticks: u8,
    },
    Confirm,
    Reserve,
    ReadHolder,
    ReadKeys,
    /// Preempts these keys in turn, and then reserves again.
    Preempt([Option<Key>; HOSTS]),
    ConfirmAgain,
    Mount,
    Ask,
    Check,
    Open,
    Vacate,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Debug)]
struct Host {
    epoch: u8,
    step: Step,
    /// Its registration on the LUN.
    registered: Option<Key>,
    /// The registration of a second path, which was down when the key changed.
    second_path: Option<Key>,
    /// The key of an ended server whose file system still has writes queued.
    queued: Option<Key>,
    /// The remaining time of the gate's two timers.
    asked_ticks: u8,
    open_ticks: u8,
}

impl Host {
    fn is_serving(&self) -> bool {
        matches!(self.step, Step::Ask | Step::Check | Step::Open)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct State {
    hosts: [Host; HOSTS],
    /// The host whose registration holds the reservation.
    holder: Option<usize>,
    /// The highest key under which the LUN has been mounted.
    latest_mount: Key,
    has_late_write: bool,
}

impl State {
    fn own_key(&self, host: usize) -> Key {
        Key { epoch: self.hosts[host].epoch, host: host as u8, runs: true }
    }

    fn keys(&self) -> impl Iterator<Item = Key> {
        self.hosts.iter().flat_map(|it| [it.registered, it.second_path]).flatten()
    }

    fn is_registered(&self, host: usize) -> bool {
        self.hosts[host].registered == Some(self.own_key(host))
    }

    fn has_successor(&self, host: usize) -> bool {
        self.keys().any(|key| key > self.own_key(host))
    }

    fn confirms(&self, host: usize) -> bool {
        self.is_registered(host) && !self.has_successor(host)
    }

    fn is_vacated(&self, host: usize) -> bool {
        self.keys().all(|key| !key.runs || usize::from(key.host) == host)
    }

    fn accepts_writes(&self, host: usize) -> bool {
        self.holder.is_none() || self.keys().any(|key| usize::from(key.host) == host)
    }

    fn reserve(&mut self, host: usize) -> bool {
        if !self.is_registered(host) {
            return false;
        }
        *self.holder.get_or_insert(host) == host
    }

    fn preempt(&mut self, host: usize, key: Key) {
        let other = usize::from(key.host);
        if !self.is_registered(host) {
            return;
        }
        self.hosts[other].second_path.take_if(|it| *it == key);
        let was_registered = self.hosts[other].registered.take_if(|it| *it == key).is_some();
        if was_registered && self.holder == Some(other) {
            self.holder = Some(host);
        }
    }

    /// Ends a server. Its file system stays until its queued writes have landed or failed.
    fn end_server(&mut self, host: usize, next: Step) {
        let key = self.own_key(host);
        let own = &mut self.hosts[host];
        if own.is_serving() {
            own.queued = Some(key);
        }
        own.step = next;
        own.asked_ticks = 0;
    }

    fn drain_queue(&mut self, host: usize) -> Option<()> {
        let key = self.hosts[host].queued.take()?;
        let is_late = key < self.latest_mount || self.hosts[host].is_serving();
        self.has_late_write |= is_late && self.accepts_writes(host);
        self.hosts[host].open_ticks = 0;
        Some(())
    }
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Step(usize),
    /// The server ends in good order: it was superseded or dismissed, or has failed.
    Stop(usize),
    Kill(usize),
    /// The first server marks its key as stopped while one of its paths is down.
    VacateOnOnePath,
    DrainQueue(usize),
    AppointAgain,
    Tick,
}

impl Takeover {
    fn has(&self, flaw: Flaw) -> bool {
        self.flaw == Some(flaw)
    }

    fn wait_ticks(&self) -> u8 {
        if self.clocks == Clocks::Arbitrary || self.has(Flaw::NoWait) {
            0
        } else if self.has(Flaw::ShortWait) {
            GATE_TICKS
        } else {
            TAKEOVER_TICKS
        }
    }

    /// Takes a server's next step. Returns `None` if it must wait.
    fn step(&self, state: &mut State, host: usize) -> Option<()> {
        let (key, own) = (state.own_key(host), state.hosts[host]);
        let may_continue = state.confirms(host) || self.has(Flaw::NoConfirmation);
        state.hosts[host].step = match own.step {
            Step::Start if own.queued.is_some() && !self.has(Flaw::RegistersWithQueuedIo) => {
                return None;
            }
            Step::Start if state.has_successor(host) => Step::Vacate,
            Step::Start => Step::Register,
            Step::Register => {
                state.hosts[host].registered = Some(key);
                state.hosts[host].second_path = None;
                Step::Wait { ticks: self.wait_ticks() }
            }
            Step::Wait { ticks } if ticks > 0 && !state.is_vacated(host) => return None,
            Step::Wait { .. } if self.has(Flaw::WaitsForever) && !state.is_vacated(host) => {
                return None;
            }
            Step::Wait { .. } => Step::Confirm,
            Step::Confirm if may_continue && self.has(Flaw::NoPreemption) => Step::Mount,
            Step::Confirm if may_continue => Step::Reserve,
            Step::Reserve | Step::ReadHolder | Step::ReadKeys | Step::Preempt(_) => {
                self.contend(state, host)
            }
            Step::ConfirmAgain if may_continue => Step::Mount,
            Step::Confirm | Step::ConfirmAgain => Step::Vacate,
            Step::Mount => {
                state.latest_mount = state.latest_mount.max(key);
                Step::Ask
            }
            Step::Ask | Step::Check | Step::Open => self.keep_gate_open(state, host)?,
            Step::Vacate => {
                if state.is_registered(host) {
                    state.hosts[host].registered = Some(Key { runs: false, ..key });
                }
                if self.has(Flaw::ReleasesLun) && state.holder == Some(host) {
                    state.holder = None;
                }
                Step::Start
            }
        };
        Some(())
    }

    fn contend(&self, state: &mut State, host: usize) -> Step {
        let own = state.own_key(host);
        match state.hosts[host].step {
            Step::Reserve => {
                if state.reserve(host) {
                    Step::ReadKeys
                } else {
                    Step::ReadHolder
                }
            }
            Step::ReadHolder => match state.holder.and_then(|it| state.hosts[it].registered) {
                None => Step::Reserve,
                Some(holder) if holder > own => Step::ConfirmAgain,
                Some(holder) => Step::Preempt([Some(holder), None, None]),
            },
            Step::Preempt([Some(key), next, last]) => {
                state.preempt(host, key);
                if next.is_some() { Step::Preempt([next, last, None]) } else { Step::Reserve }
            }
            _ => {
                let mut earlier = state.keys().filter(|key| *key < own);
                let keys = [earlier.next(), earlier.next(), earlier.next()];
                if keys[0].is_none() || self.has(Flaw::PreemptsOnlyHolder) {
                    Step::ConfirmAgain
                } else {
                    Step::Preempt(keys)
                }
            }
        }
    }

    fn keep_gate_open(&self, state: &mut State, host: usize) -> Option<Step> {
        if self.clocks == Clocks::Arbitrary {
            return None;
        }
        let is_confirmed = state.confirms(host);
        let own = &mut state.hosts[host];
        match own.step {
            Step::Ask => {
                own.asked_ticks = GATE_TICKS;
                Some(Step::Check)
            }
            Step::Check if is_confirmed => Some(Step::Open),
            Step::Check => None,
            _ => {
                if own.asked_ticks > 0 || self.has(Flaw::OneTimer) {
                    own.open_ticks = GATE_TICKS;
                }
                own.asked_ticks = 0;
                Some(Step::Ask)
            }
        }
    }

    fn tick(&self, state: &mut State) {
        for (index, host) in state.hosts.iter_mut().enumerate() {
            if let Step::Wait { ticks } = &mut host.step {
                *ticks = ticks.saturating_sub(1);
            }
            if index != RETURNING || !self.has(Flaw::TimersStop) {
                host.asked_ticks = host.asked_ticks.saturating_sub(1);
                host.open_ticks = host.open_ticks.saturating_sub(1);
            }
        }
    }
}

impl System for Takeover {
    type State = State;
    type Key = State;
    type Action = Action;

    fn initial(&mut self) -> State {
        let key = Key { epoch: 1, host: RETURNING as u8, runs: true };
        let mut hosts = [Host { epoch: 2, ..Host::default() }; HOSTS];
        hosts[RETURNING] =
            Host { epoch: 1, step: Step::Ask, registered: Some(key), ..Host::default() };
        State { hosts, holder: Some(RETURNING), latest_mount: key, has_late_write: false }
    }

    fn key(&self, state: &State) -> State {
        *state
    }

    fn actions(&self, _: &State) -> Vec<Action> {
        let mut actions = vec![Action::Tick, Action::AppointAgain, Action::VacateOnOnePath];
        for host in 0..HOSTS {
            actions.extend([Action::Step(host), Action::DrainQueue(host)]);
            actions.extend([Action::Stop(host), Action::Kill(host)]);
        }
        actions
    }

    fn next(&mut self, state: &State, action: Action) -> Option<State> {
        let mut next = *state;
        match action {
            Action::Step(host) => self.step(&mut next, host)?,
            Action::Stop(host) if state.hosts[host].step == Step::Start => return None,
            Action::Stop(host) => {
                next.end_server(host, Step::Vacate);
                if !self.has(Flaw::VacatesBeforeSilence) {
                    next.hosts[host].open_ticks = 0;
                }
            }
            Action::Kill(host) => next.end_server(host, Step::Start),
            Action::VacateOnOnePath => {
                let first = &mut next.hosts[RETURNING];
                if first.step != Step::Vacate || first.epoch == LAST_EPOCH || first.queued.is_none()
                {
                    return None;
                }
                first.second_path = first.registered.filter(|it| it.runs).or(first.second_path);
                self.step(&mut next, RETURNING)?;
            }
            Action::DrainQueue(host) => next.drain_queue(host)?,
            Action::AppointAgain if state.hosts[RETURNING].step != Step::Start => return None,
            Action::AppointAgain => next.hosts[RETURNING].epoch = LAST_EPOCH,
            Action::Tick => self.tick(&mut next),
        }
        Some(next)
    }

    fn broken(&self, state: &State) -> Option<&'static str> {
        let mut writable_mounts = 0;
        for (index, host) in state.hosts.iter().enumerate() {
            let key = host.queued.unwrap_or(state.own_key(index));
            let (is_former, can_write) = (key < state.latest_mount, state.accepts_writes(index));
            if host.open_ticks > 0 && (is_former || !can_write) {
                return Some(SILENT);
            }
            if host.is_serving() && can_write {
                writable_mounts += 1;
            }
        }
        if writable_mounts > 1 {
            return Some(ONE_MOUNT);
        }
        state.has_late_write.then_some(NO_LATE_WRITE)
    }

    /// The last server must get the LUN while the other hosts stay frozen.
    fn helps(&self, action: Action) -> bool {
        match action {
            Action::Step(host) | Action::Stop(host) | Action::DrainQueue(host) => host == RETURNING,
            Action::AppointAgain | Action::Tick => true,
            Action::Kill(_) | Action::VacateOnOnePath => false,
        }
    }

    fn is_at_rest(&self, state: &State) -> bool {
        let last = &state.hosts[RETURNING];
        let can_send = last.open_ticks > 0 || self.clocks == Clocks::Arbitrary;
        last.epoch == LAST_EPOCH && last.is_serving() && state.confirms(RETURNING) && can_send
    }

    fn outcome(&self, state: &State) -> Option<&'static str> {
        let is_refused = |host: usize| !state.accepts_writes(host);
        if state.hosts.iter().all(Host::is_serving) {
            Some("three mounts")
        } else if (0..HOSTS).any(|it| state.hosts[it].queued.is_some() && is_refused(it)) {
            Some("queued write refused")
        } else {
            None
        }
    }

    fn describe(&self, state: &State) -> String {
        format!("{state:?}")
    }
}
