//! A model of blocklisting a host of managed Ceph without watching its files. It runs the product's [`Reach`].
//!
//! Node 1 probes node 3, and all three have a monitor. Each link and Ceph itself can fail and recover at any time. A host
//! that still has its management network is blocklisted only while a new MDS waits for its client.

use std::collections::BTreeSet;

use bellwether_agent_core::reach::Reach;
use bellwether_types::NodeId;

use super::LIVE_HOST_STAYS;
use crate::sites::search::{Findings, System, search};

const HOST: NodeId = NodeId(3);
const QUIET_ROUNDS: u64 = 3;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Flaw {
    /// The probes go over the management network.
    WrongNetwork,
    /// Ceph's daemons answer the probes, and not the kernel.
    DaemonsAnswer,
    NoMajority,
    UnseenIsSilent,
    /// The silence is not checked again after the wait for Ceph's monitors.
    NoSecondCheck,
    /// Only the leader checks that an MDS waits, and its view can be old.
    NoMdsCheck,
}

pub fn explore(flaw: Option<Flaw>, has_firewall: bool) -> Findings {
    search(LostHost { flaw, has_firewall })
}

struct LostHost {
    flaw: Option<Flaw>,
    /// Whether the host drops all probes.
    has_firewall: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
enum Fault {
    Management,
    Storage,
    /// The storage network of the node that probes, or all of it.
    OwnStorage,
    /// The host's daemons hang.
    Daemons,
    /// All of Ceph is stalled.
    Ceph,
    /// A new MDS waits for its clients to reconnect.
    MdsWaits,
}

#[derive(Clone, Default, PartialEq, Eq, Hash, Debug)]
struct State {
    faults: BTreeSet<Fault>,
    reach: Reach,
    /// In how many of the last rounds only the host was off the storage network.
    absent_rounds: u64,
    /// Whether the host was online when the leader ordered its eviction.
    ordered: Option<bool>,
    is_blocklisted: bool,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Toggle(Fault),
    Round,
    Decide,
    Blocklist,
}

impl LostHost {
    fn round(&self, state: &mut State) {
        let (works, has) = (|it| !state.faults.contains(&it), |it| self.flaw == Some(it));
        let link = if has(Flaw::WrongNetwork) { Fault::Management } else { Fault::Storage };
        let answers = works(link)
            && !self.has_firewall
            && (works(Fault::Daemons) || !has(Flaw::DaemonsAnswer));
        let last = if works(Fault::OwnStorage) { 2 + u64::from(answers) } else { 1 };
        let monitors = if has(Flaw::NoMajority) { 1 } else { 3 };
        state.reach.record(
            &(1..=last).map(NodeId).collect(),
            &(1..=monitors).map(NodeId).collect(),
            1,
        );
        let is_absent = works(Fault::OwnStorage) && !works(Fault::Storage);
        state.absent_rounds = if is_absent { QUIET_ROUNDS.min(state.absent_rounds + 1) } else { 0 };
    }
}

impl System for LostHost {
    type State = State;
    type Key = State;
    type Action = Action;

    fn initial(&mut self) -> State {
        State::default()
    }

    fn key(&self, state: &State) -> State {
        state.clone()
    }

    fn actions(&self, _: &State) -> Vec<Action> {
        let faults = [
            Fault::Management,
            Fault::Storage,
            Fault::OwnStorage,
            Fault::Daemons,
            Fault::Ceph,
            Fault::MdsWaits,
        ];
        faults
            .into_iter()
            .map(Action::Toggle)
            .chain([Action::Round, Action::Decide, Action::Blocklist])
            .collect()
    }

    fn next(&mut self, state: &State, action: Action) -> Option<State> {
        let is_unseen =
            self.flaw == Some(Flaw::UnseenIsSilent) && state.reach.silent_ms(HOST).is_none();
        let (is_gone, mut next) =
            (is_unseen || state.reach.is_gone(HOST, QUIET_ROUNDS), state.clone());
        let mds_waits = state.faults.contains(&Fault::MdsWaits);
        match action {
            _ if state.is_blocklisted => return None,
            Action::Toggle(fault) => next.faults = &state.faults ^ &[fault].into(),
            Action::Round => self.round(&mut next),
            Action::Decide => {
                let is_online = !state.faults.contains(&Fault::Management);
                next.ordered = (is_gone && (!is_online || mds_waits)).then_some(is_online);
            }
            Action::Blocklist
                if state.ordered.is_some() && !state.faults.contains(&Fault::Ceph) =>
            {
                next.is_blocklisted = (is_gone || self.flaw == Some(Flaw::NoSecondCheck))
                    && (state.ordered == Some(false)
                        || mds_waits
                        || self.flaw == Some(Flaw::NoMdsCheck));
            }
            Action::Blocklist => return None,
        }
        Some(next).filter(|it| !it.reach.is_gone(HOST, QUIET_ROUNDS + 1))
    }

    fn broken(&self, state: &State) -> Option<&'static str> {
        let is_needless = state.ordered == Some(true) && !state.faults.contains(&Fault::MdsWaits);
        (state.is_blocklisted && (state.absent_rounds < QUIET_ROUNDS || is_needless))
            .then_some(LIVE_HOST_STAYS)
    }

    fn helps(&self, _: Action) -> bool {
        true
    }

    fn is_at_rest(&self, state: &State) -> bool {
        state.is_blocklisted || self.has_firewall
    }

    fn outcome(&self, state: &State) -> Option<&'static str> {
        state.is_blocklisted.then_some("blocklisted")
    }

    fn describe(&self, state: &State) -> String {
        format!("{state:?}")
    }
}
