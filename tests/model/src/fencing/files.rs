//! Models the owners (uids) and locks of one claim file and one disk file. Three runners with rising epochs compete for
//! them.
//!
//! Each call to the server is one step, and any runner can freeze or die between two steps. A file can get a new
//! owner at any time and any number of times, which covers every delayed or repeated attempt to shut a runner out.
//! There is no leader: any runner may take the locks and start, so migrations and false proofs are covered too.

use super::ONE_WRITER;
use crate::sites::search::{Findings, System, search};

const CLAIM: usize = 0;
const DISK: usize = 1;
const RUNNERS: usize = 3;
const LAST: usize = RUNNERS - 1;
/// A uid that no file or runner has, because [`State::renumber`] keeps all uids in use below it.
const FRESH_UID: u8 = u8::MAX;

/// A bug that is injected into the protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Flaw {
    /// A file gets an owner that it had before.
    ReusedOwner,
    NoOwnerCheck,
    /// A runner that took the claim some time ago starts its guest without writing the claim again.
    NoWriteAtStart,
    RootLocksOneByte,
    /// The server frees a client's locks, and still accepts its writes.
    EvictionWithoutBlocklist,
    /// The claim gets its new owner before the disk does.
    ClaimFirst,
}

pub fn explore(flaw: Option<Flaw>) -> Findings {
    search(Files { flaw })
}

struct Files {
    flaw: Option<Flaw>,
}

/// The next step of a runner or its agent.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Next {
    Prepare,
    ChangeOwner(usize),
    Create,
    Open(usize),
    Lock(usize),
    CheckOwner(usize),
    WriteClaim,
    Start,
    Run,
    /// The runner has exited, or the server has dropped its locks and refuses its writes.
    Gone,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Runner {
    next: Next,
    /// Whether the runner opens the files as root, and takes whole-file locks.
    is_root: bool,
    /// For each file, the owner's uid under which this runner opened it.
    opened_as: [Option<u8>; 2],
    locks: [bool; 2],
}

impl Runner {
    fn idle(next: Next, is_root: bool) -> Self {
        Self { next, is_root, opened_as: [None; 2], locks: [false; 2] }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct State {
    owners: [u8; 2],
    runners: [Runner; RUNNERS],
    /// The runner that the claim names.
    claimed: usize,
    /// The last runner that has held both the claim lock and the disk lock. Holding both is the fence proof.
    proven: usize,
    /// Whether the last runner had competition: an earlier runner, or a delayed call, has changed the owner of a file.
    /// A runner can then lose its claim but keep its disk lock. If that runner dies, the disk stays locked until the
    /// server's lease expires, so the model does not require recovery after such a race.
    has_raced: bool,
}

impl State {
    fn can_write(&self, runner: usize, file: usize) -> bool {
        let Runner { is_root, opened_as, .. } = self.runners[runner];
        opened_as[file].is_some_and(|uid| is_root || uid == self.owners[file])
    }

    fn is_claim_locked_by_owner(&self) -> bool {
        let is_owner = |it: &Runner| !it.is_root && it.opened_as[CLAIM] == Some(self.owners[CLAIM]);
        self.runners.iter().any(|it| it.locks[CLAIM] && is_owner(it))
    }

    /// Renumbers each file's uids in order of appearance. Only the equality of uids matters, and renumbering keeps the
    /// state space finite.
    fn renumber(&mut self) {
        for file in [CLAIM, DISK] {
            let mut seen = vec![self.owners[file]];
            self.owners[file] = 0;
            for uid in self.runners.iter_mut().filter_map(|it| it.opened_as[file].as_mut()) {
                let known = seen.iter().position(|it| *it == *uid).unwrap_or(seen.len());
                seen.push(*uid);
                *uid = known as u8;
            }
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Step(usize),
    /// The runner opens the files as root, because its software release or its mount does not support fencing by
    /// ownership.
    PrepareAsRoot(usize),
    /// The runner exits, hands over or is evicted, or its lease at the server expires.
    Leave(usize),
    DelayedChown(usize),
}

impl Files {
    fn has(&self, flaw: Flaw) -> bool {
        self.flaw == Some(flaw)
    }

    fn change_owner(&self, state: &mut State, file: usize) {
        let earlier = state.runners[0].opened_as[file].filter(|_| self.has(Flaw::ReusedOwner));
        state.owners[file] = earlier.filter(|uid| *uid != state.owners[file]).unwrap_or(FRESH_UID);
    }

    fn is_busy(&self, state: &State, ours: &Runner, file: usize) -> bool {
        let locks_all = |it: &Runner| it.is_root && !self.has(Flaw::RootLocksOneByte);
        let conflicts = |it: &Runner| {
            locks_all(it) || locks_all(ours) || it.opened_as[file] == ours.opened_as[file]
        };
        state.runners.iter().any(|it| it.locks[file] && conflicts(it))
    }

    fn step(&self, state: &mut State, index: usize) -> Option<()> {
        let mut ours = state.runners[index];
        let can_write = [CLAIM, DISK].map(|file| state.can_write(index, file));
        let [first, second] =
            if self.has(Flaw::ClaimFirst) { [CLAIM, DISK] } else { [DISK, CLAIM] };
        ours.next = match ours.next {
            Next::Prepare if state.is_claim_locked_by_owner() => Next::ChangeOwner(first),
            Next::Prepare => Next::Create,
            Next::ChangeOwner(file) => {
                self.change_owner(state, file);
                if file == first { Next::ChangeOwner(second) } else { Next::Create }
            }
            Next::Create => {
                state.has_raced |= index != LAST;
                ours.opened_as[DISK] = Some(state.owners[DISK]);
                Next::Open(CLAIM)
            }
            Next::Open(file) => {
                ours.opened_as[file] = Some(state.owners[file]);
                Next::Lock(file)
            }
            Next::Lock(file) if self.is_busy(state, &ours, file) => Next::Prepare,
            Next::Lock(file) => {
                ours.locks[file] = true;
                Next::CheckOwner(file)
            }
            Next::CheckOwner(file) if !can_write[file] && !self.has(Flaw::NoOwnerCheck) => {
                (ours.locks[file], ours.opened_as[file]) = (false, None);
                Next::Open(file)
            }
            Next::CheckOwner(CLAIM) => Next::WriteClaim,
            Next::CheckOwner(_) => {
                state.proven = state.proven.max(index);
                Next::Start
            }
            Next::WriteClaim if state.claimed > index => Next::Gone,
            Next::WriteClaim if can_write[CLAIM] => {
                state.claimed = index;
                Next::Lock(DISK)
            }
            Next::Start if can_write[CLAIM] || self.has(Flaw::NoWriteAtStart) => Next::Run,
            Next::WriteClaim | Next::Start => Next::Prepare,
            Next::Run | Next::Gone => return None,
        };
        let has_given_up = matches!(ours.next, Next::Prepare | Next::Gone);
        state.runners[index] = if has_given_up { Runner::idle(ours.next, false) } else { ours };
        Some(())
    }
}

impl System for Files {
    type State = State;
    type Key = State;
    type Action = Action;

    fn initial(&mut self) -> State {
        let mut runners = [Runner::idle(Next::Prepare, false); RUNNERS];
        runners[0] =
            Runner { next: Next::Run, is_root: false, opened_as: [Some(0); 2], locks: [true; 2] };
        State { owners: [0; 2], runners, claimed: 0, proven: 0, has_raced: false }
    }

    fn key(&self, state: &State) -> State {
        *state
    }

    fn actions(&self, _: &State) -> Vec<Action> {
        let of_runner = |it| [Action::Step(it), Action::PrepareAsRoot(it), Action::Leave(it)];
        (0..RUNNERS).flat_map(of_runner).chain([CLAIM, DISK].map(Action::DelayedChown)).collect()
    }

    fn next(&mut self, state: &State, action: Action) -> Option<State> {
        let mut state = *state;
        match action {
            Action::Step(index) => self.step(&mut state, index)?,
            Action::PrepareAsRoot(index) if state.runners[index].next == Next::Prepare => {
                state.runners[index] = Runner::idle(Next::Create, true);
            }
            Action::PrepareAsRoot(_) => return None,
            Action::Leave(index) if self.has(Flaw::EvictionWithoutBlocklist) => {
                state.runners[index].locks = [false; 2];
            }
            Action::Leave(index) => state.runners[index] = Runner::idle(Next::Gone, false),
            Action::DelayedChown(file) => {
                self.change_owner(&mut state, file);
                state.has_raced |= file == CLAIM;
            }
        }
        state.renumber();
        Some(state)
    }

    fn broken(&self, state: &State) -> Option<&'static str> {
        let writes = |it: usize| state.runners[it].next == Next::Run && state.can_write(it, DISK);
        (0..state.proven).any(writes).then_some(ONE_WRITER)
    }

    /// Only the steps of the third and last runner count, because it must be able to make progress alone. The first
    /// runner stays frozen with its locks, and the second may have died while it was changing the files' owners.
    fn helps(&self, action: Action) -> bool {
        matches!(action, Action::Step(LAST))
    }

    fn is_at_rest(&self, state: &State) -> bool {
        state.has_raced || matches!(state.runners[LAST].next, Next::Run | Next::Gone)
    }

    fn outcome(&self, state: &State) -> Option<&'static str> {
        let runs = state.runners.map(|it| it.next == Next::Run);
        match runs {
            [true, true, true] => Some("shut out twice"),
            [_, true, _] if state.runners[1].is_root => Some("root runs"),
            [true, false, false] if !state.can_write(0, DISK) => Some("shut out without successor"),
            _ => None,
        }
    }

    fn describe(&self, state: &State) -> String {
        let runners = state.runners.map(|Runner { next, is_root, opened_as, locks }| {
            let root = if is_root { " as root" } else { "" };
            format!("{next:?}{root}, opened {opened_as:?}, locks {locks:?}")
        });
        format!("claimed by {} | {}", state.claimed, runners.join(" | "))
    }
}
