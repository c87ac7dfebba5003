//! The leader's calls in a CA rotation, modelled on `controller/src/certificates/renewal.rs`.
//!
//! The core decides which certificates each member must have, and what a round commits.

use std::collections::BTreeSet;
use std::rc::Rc;

use bellwether_controller_steps::Leader;
use bellwether_core::command::Change;
use bellwether_core::members::rotation::{
    Authority, IdentityChange, MemberId, RotationPhase, Stage, confirmation, stage,
};
use bellwether_types::{MemberRole, NodeId};

use super::PHASE_MS;
use super::member::{Call, Identity};
use crate::controller::Leadership;
use crate::kernel::{HostId, MS, Nanos, ProcId, SECOND};
use crate::net::Address;
use crate::sync::all;
use crate::wire::{Code, Request, Response, Status};
use crate::world::{Shared, World};

const CALL_MAX: Nanos = 5 * SECOND;

/// Builds the change for `bell cluster rotate-ca`. The new CA inherits this controller's key for state files.
pub fn begin(world: &World, controller: u64, old: &str) -> Result<Change, Status> {
    let own = world.identity_of(MemberId::controller(controller))?;
    let old = own.authority(old).filter(|ca| ca.pin == own.issuer).cloned();
    let old = old.ok_or_else(|| Status::new(Code::FailedPrecondition, "that is another CA"))?;
    let number = world.with_identities(|it| {
        it.created += 1;
        it.created
    });
    let new = Authority { pin: format!("ca-{}", number.unwrap_or(0)), pem: old.pem.clone() };
    Ok(Change::Identity(IdentityChange::BeginRotation { old, new, by: "admin".into() }))
}

/// In a run with CA rotations, keeps the members' certificates up to date for as long as the leadership lasts.
pub fn start(world: &Shared, leader: &Leadership, id: u64, process: ProcId) {
    if world.identities.borrow().is_some() {
        let rounds = Rounds { world: Rc::clone(world), leader: leader.clone(), id };
        world.kernel.spawn(process, rounds.run());
    }
}

struct Rounds {
    world: Shared,
    leader: Leadership,
    id: u64,
}

impl Rounds {
    async fn run(self) {
        let (mut asked_in, mut checked) = (None, BTreeSet::new());
        while self.leader.still_leads() {
            self.world.sleep(HostId(self.id), PHASE_MS * MS).await;
            let now = stage(&self.leader.state());
            if std::mem::replace(&mut asked_in, now) != now {
                checked.clear();
            }
            let due = self.due(&checked);
            let results = all(due.iter().map(|member| self.check(*member, now))).await;
            let done = due.iter().zip(results).filter_map(|(member, it)| it.map(|()| *member));
            let done = Vec::from_iter(done);
            checked.extend(done.iter().copied());
            let change = confirmation(&self.leader.state(), now, &done, !due.is_empty());
            if let Some(change) = change {
                // If the proposal fails, the next round checks the same members again.
                let _repeated = self.leader.propose(Change::Identity(change)).await;
            }
        }
    }

    fn due(&self, checked: &BTreeSet<MemberId>) -> Vec<MemberId> {
        let state = self.leader.state();
        let rotation = state.authorities.rotation.as_ref();
        let controllers = state.controllers.keys().map(|id| MemberId::controller(*id));
        let members = controllers.chain(state.nodes.keys().map(|id| MemberId::agent(id.0)));
        let is_missing =
            |member: MemberId| rotation.is_some_and(|it| !it.has_confirmed(member.role, member.id));
        members.filter(|member| !checked.contains(member) || is_missing(*member)).collect()
    }

    /// Reads a member's identity, and replaces it if needed. `asked_in` is the stage of the rotation that this check is
    /// for. Returns `Some` only if the member certainly has the identity that this stage requires.
    async fn check(&self, member: MemberId, asked_in: Stage) -> Option<()> {
        let replaces = self.call(member, Call::Describe).await?;
        let new = self.wanted(&replaces)?;
        let phase = stage(&self.leader.state()).map(|(_, phase)| phase);
        if new == replaces && phase.is_none_or(|it| it == RotationPhase::Ready) {
            return Some(());
        }
        if !self.leader.confirm().await || stage(&self.leader.state()) != asked_in {
            return None;
        }
        self.call(member, Call::Install { replaces, new }).await.map(drop)
    }

    /// The identity that a member should have. Outside a rotation, members trust the same CAs as the leader.
    fn wanted(&self, in_use: &Identity) -> Option<Identity> {
        let state = self.leader.state();
        let Some(rotation) = &state.authorities.rotation else {
            let own = self.world.identity_of(MemberId::controller(self.id)).ok()?;
            own.authority(&in_use.issuer)?;
            return Some(Identity { trusted: own.trusted, issuer: in_use.issuer.clone() });
        };
        let target = rotation.target();
        let issuer = target.issuer.map_or(&in_use.issuer, |ca| &ca.pin).clone();
        Some(Identity { trusted: target.trusted.into_iter().cloned().collect(), issuer })
    }

    async fn call(&self, member: MemberId, call: Call) -> Option<Identity> {
        let to = match member.role {
            MemberRole::Controller => Address::Controller(member.id),
            MemberRole::Agent => Address::Agent(NodeId(member.id)),
        };
        match self.world.net.call(HostId(self.id), to, Request::Identity(call), CALL_MAX).await {
            Ok(Response::Identity(identity)) => Some(identity),
            _ => None,
        }
    }
}
