//! Processes one message from an agent: a registration, or a lease renewal with a report.
//!
//! ```text
//!   unconfirmed --a quorum confirms leadership--> confirmed --> noted --> online --> settled
//!                                                    |            |         (commit: its watchdog)
//!                                                    |            (commit: registered, or online again)
//!                                                    \--> the node has to register first
//! ```
//!
//! A quorum must confirm the receiver's leadership *after the message arrived*. Only then may a lease be granted, and
//! only then does a report count. The report is recorded before the node is committed as online, so that the planner
//! never sees an online node without a report. A renewal that is not confirmed yet only shows that its node is not
//! silent.
//!
//! This module does no I/O: the caller calls [`Contact::next`], does what it returns, and calls it again. The caller
//! keeps the [`Contact`] until it has answered the message. If the leader dies midway, the agent retries with the next
//! leader.

use bellwether_types::{BootId, Epoch, NodeId, VmId};

use crate::command::{Change, Registration};
use crate::fencing::watchdog::{NodeWatchdog, Promise};
use crate::observe::{NodeReport, Observed, VmReport};
use crate::reconcile;
use crate::state::{Liveness, State};

/// The next action for the caller of [`Contact::next`].
// The size does not matter: there is one value at a time, and it lives only as long as the message.
#[allow(clippy::large_enum_variant)]
#[derive(Clone, PartialEq, Debug)]
pub enum Next {
    /// Ask a quorum whether this controller leads, and call [`Contact::confirmed`].
    Confirm,
    /// Record the report in [`Observed`].
    Note {
        node: NodeId,
        report: NodeReport,
    },
    Commit(Change),
    /// Reply with the boot ID on record for the node. A registration can replace that boot only by naming this ID. A
    /// live agent gets the reply, and registers again with the ID. If the message was a delayed one from a boot that
    /// has ended, no agent is left to do that, so the message has no effect.
    Known {
        boot_id: BootId,
    },
    /// Reply that the node must register. Its message is ignored.
    Unregistered {
        term: u64,
    },
    /// Reply with the VMs that the node may run.
    Done {
        term: u64,
        grants: Vec<(VmId, Epoch)>,
    },
}

#[derive(Clone, PartialEq, Debug)]
enum Message {
    Register(Registration),
    Renew { node: NodeId, boot_id: BootId },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Unconfirmed,
    Confirmed { term: u64 },
    Noted { term: u64 },
    Online { term: u64 },
    Settled { term: u64 },
}

/// The progress of processing one message from an agent.
#[derive(Clone, PartialEq, Debug)]
pub struct Contact {
    message: Message,
    /// Increases with every message of one boot, so that a delayed message is recognised as stale.
    nonce: u64,
    vms: Vec<VmReport>,
    promise: Option<Promise>,
    stage: Stage,
}

impl Contact {
    pub fn registration(registration: Registration, nonce: u64, vms: Vec<VmReport>) -> Self {
        Self::new(Message::Register(registration), nonce, vms)
    }

    pub fn renewal(node: NodeId, boot_id: BootId, nonce: u64, vms: Vec<VmReport>) -> Self {
        Self::new(Message::Renew { node, boot_id }, nonce, vms)
    }

    fn new(message: Message, nonce: u64, vms: Vec<VmReport>) -> Self {
        Self { message, nonce, vms, promise: None, stage: Stage::Unconfirmed }
    }

    /// Adds the watchdog promise that the renewal carries.
    pub fn with_promise(self, promise: Promise) -> Self {
        Self { promise: Some(promise), ..self }
    }

    /// Records that a quorum has confirmed this controller as the leader in `term`. The confirmation came after the
    /// agent's message arrived.
    pub fn confirmed(&mut self, term: u64) {
        self.stage = Stage::Confirmed { term };
    }

    /// Returns the next action. `now` is the leader's clock in milliseconds.
    pub fn next(&mut self, state: &State, observed: &mut Observed, now: u64) -> Next {
        match self.stage {
            Stage::Unconfirmed => {
                self.note_arrival(state, observed, now);
                Next::Confirm
            }
            Stage::Confirmed { term } if !self.counts(state) => Next::Unregistered { term },
            Stage::Confirmed { term } => match self.unnamed(state) {
                Some(boot_id) => Next::Known { boot_id },
                None => {
                    self.stage = Stage::Noted { term };
                    if self.has_ended(state) {
                        // `apply` will reject the registration with a reason. Do not record its report, which would
                        // count as a sign of life from the node.
                        self.next(state, observed, now)
                    } else {
                        self.note(now)
                    }
                }
            },
            Stage::Noted { term } => {
                self.stage = Stage::Online { term };
                let (node, boot_id) = self.sender();
                let is_old = observed.has_newer(node, boot_id, self.nonce);
                match self.change(state) {
                    Some(change) if !is_old => Next::Commit(change),
                    _ => self.next(state, observed, now),
                }
            }
            Stage::Online { term } => {
                self.stage = Stage::Settled { term };
                match self.watchdog_update(state, observed) {
                    Some(change) => Next::Commit(change),
                    None => self.next(state, observed, now),
                }
            }
            Stage::Settled { term } => Next::Done { term, grants: self.grants(state) },
        }
    }

    fn note_arrival(&self, state: &State, observed: &mut Observed, now: u64) {
        if let Message::Renew { node, boot_id } = self.message
            && self.counts(state)
            && !observed.has_newer(node, boot_id, self.nonce)
        {
            observed.arrivals.insert(node, now);
        }
    }

    /// Whether to process the message. A renewal from another boot, or from a fenced node, is ignored.
    fn counts(&self, state: &State) -> bool {
        match &self.message {
            Message::Register(_) => true,
            Message::Renew { node, boot_id, .. } => {
                let known = state.nodes.get(node).filter(|node| node.boot_id == Some(*boot_id));
                known.is_some_and(|node| !matches!(node.liveness, Liveness::Fenced { .. }))
            }
        }
    }

    /// The boot ID on record for the node, if this registration comes from another boot and does not name that ID in
    /// `replaces`.
    fn unnamed(&self, state: &State) -> Option<BootId> {
        let Message::Register(new) = &self.message else { return None };
        let known = state.nodes.get(&new.node)?.boot_id?;
        if known == new.boot_id || new.replaces == Some(known) {
            return None;
        }
        Some(known)
    }

    /// Whether the registering boot has already been replaced by a later one, which means that two hosts use one
    /// identity.
    fn has_ended(&self, state: &State) -> bool {
        let Message::Register(new) = &self.message else { return false };
        state.nodes.get(&new.node).is_some_and(|node| node.past_boots.contains(&new.boot_id))
    }

    fn sender(&self) -> (NodeId, BootId) {
        match &self.message {
            Message::Register(new) => (new.node, new.boot_id),
            Message::Renew { node, boot_id } => (*node, *boot_id),
        }
    }

    fn note(&mut self, received_at: u64) -> Next {
        let ((node, boot_id), nonce) = (self.sender(), self.nonce);
        let vms = std::mem::take(&mut self.vms);
        Next::Note { node, report: NodeReport { boot_id, received_at, nonce, vms } }
    }

    fn change(&self, state: &State) -> Option<Change> {
        match &self.message {
            Message::Register(registration) => Some(Change::RegisterNode(registration.clone())),
            Message::Renew { node, boot_id, .. } => {
                let liveness = state.nodes.get(node).map(|node| &node.liveness);
                let back = matches!(liveness, Some(Liveness::Unknown { .. }));
                if !back {
                    return None;
                }
                Some(Change::NodeOnline { node: *node, boot_id: *boot_id })
            }
        }
    }

    /// The command that commits a node's changed watchdog promise (the time limits that its fencer and watchdog
    /// enforce). The promise must be committed before a lease that relies on it is granted, so that every later leader
    /// knows it.
    fn watchdog_update(&self, state: &State, observed: &mut Observed) -> Option<Change> {
        let Message::Renew { node, boot_id } = self.message else { return None };
        let said = NodeWatchdog { boot_id, nonce: self.nonce, promise: self.promise.clone()? };
        let is_new = observed.begins_to_commit(state.nodes.get(&node)?, &said);
        if !is_new {
            return None;
        }
        Some(Change::NoteWatchdog { node, said })
    }

    fn grants(&self, state: &State) -> Vec<(VmId, Epoch)> {
        match &self.message {
            Message::Register(_) => Vec::new(),
            Message::Renew { node, boot_id, .. } => reconcile::grants(state, *node, *boot_id),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Outcome;
    use crate::tests::model::Model;

    const NODE: NodeId = NodeId(1);

    #[test]
    fn a_lease_renewal_is_processed_only_after_a_quorum_confirms_the_leader() {
        let mut model = Model::new(1);
        let boot = model.hosts[&NODE].boot;
        let mut contact = Contact::renewal(NODE, boot, 7, vec![]);
        for _ in 0..3 {
            assert_eq!(contact.next(&model.state, &mut model.observed, 5), Next::Confirm);
        }
        contact.confirmed(4);
        let Next::Note { report, .. } = contact.next(&model.state, &mut model.observed, 5) else {
            panic!("the report is not noted")
        };
        assert_eq!(report.nonce, 7);
        assert_eq!(
            contact.next(&model.state, &mut model.observed, 5),
            Next::Done { term: 4, grants: vec![] }
        );
    }

    #[test]
    fn a_node_whose_renewal_is_not_confirmed_yet_is_not_suspected() {
        let mut model = Model::new(1);
        let (boot, timing) = (model.hosts[&NODE].boot, crate::config::Timing::default());
        let is_silent = |model: &Model, now| {
            reconcile::is_silent(&model.state, &model.observed, &timing, 0, now, NODE)
        };
        let late = model.now + timing.suspect_after_ms + 1;
        let other = BootId::from_uuid(uuid::Uuid::from_u128(99));
        Contact::renewal(NODE, other, late, vec![]).next(&model.state, &mut model.observed, late);
        assert!(is_silent(&model, late), "another boot has kept the node online");
        Contact::renewal(NODE, boot, late, vec![]).next(&model.state, &mut model.observed, late);
        assert!(!is_silent(&model, late));
        assert!(is_silent(&model, late + timing.suspect_after_ms + 1));
    }

    #[test]
    fn report_is_recorded_before_the_node_is_committed_as_online() {
        let mut model = Model::new(1);
        let boot_id = model.hosts[&NODE].boot;
        model.apply(Change::NodeUnknown { node: NODE, boot_id, last_contact: None });
        let mut contact = Contact::renewal(NODE, boot_id, model.now + 1, vec![]);
        contact.confirmed(4);
        assert!(matches!(contact.next(&model.state, &mut model.observed, 5), Next::Note { .. }));
        let online = Change::NodeOnline { node: NODE, boot_id };
        assert_eq!(contact.next(&model.state, &mut model.observed, 5), Next::Commit(online));
        assert!(matches!(contact.next(&model.state, &mut model.observed, 5), Next::Done { .. }));
    }

    /// Two hosts use one node's identity, and the state has replaced the first host's boot ID with the second's. The
    /// first host keeps registering, about once a second, and each time asks to replace the second's boot ID.
    #[test]
    fn a_second_host_with_the_identity_of_a_dead_one_does_not_keep_it_online() {
        let mut model = Model::new(1);
        let ended = model.hosts[&NODE].boot;
        model.hosts.get_mut(&NODE).unwrap().boot = BootId::from_uuid(uuid::Uuid::from_u128(99));
        model.register(NODE);
        let registration = Registration { boot_id: ended, ..model.registration(NODE) };
        let mut contact = Contact::registration(registration, 7, vec![]);
        contact.confirmed(4);
        let next = contact.next(&model.state, &mut model.observed, model.now);
        let Next::Commit(change) = next else { panic!("{next:?}") };
        assert!(matches!(model.apply(change), Outcome::Rejected(_)));
    }

    #[test]
    fn renewal_from_another_boot_must_register_first() {
        let mut model = Model::new(1);
        let other = BootId::from_uuid(uuid::Uuid::from_u128(99));
        let mut contact = Contact::renewal(NODE, other, 7, vec![]);
        contact.confirmed(4);
        assert_eq!(
            contact.next(&model.state, &mut model.observed, 5),
            Next::Unregistered { term: 4 }
        );
    }
}
