//! A member's certificate and trusted CAs, modelled on `crates/cluster/member/src/live.rs` and `crates/pki/src/trust.rs`.

use std::rc::Rc;

use bellwether_core::members::rotation::{Authority, MemberId};
use bellwether_types::MemberRole;

use super::GROUP;
use crate::faults;
use crate::kernel::{HostId, MS, ProcId};
use crate::net::Responder;
use crate::scenario::Fault;
use crate::wire::{Code, Response, Status};
use crate::world::{Shared, World};

/// The identity files on a member's disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Identity {
    pub trusted: Vec<Authority>,
    /// The pin (fingerprint) of the CA that issued the member's certificate.
    pub issuer: String,
}

impl Identity {
    pub fn authority(&self, pin: &str) -> Option<&Authority> {
        self.trusted.iter().find(|ca| ca.pin == pin)
    }
}

pub struct Member {
    pub identity: Identity,
    /// The process that is replacing the files. It holds a lock on them, which is released if the process exits.
    writer: Option<ProcId>,
}

impl Member {
    pub fn new(identity: Identity) -> Self {
        Self { identity, writer: None }
    }
}

/// The calls of the `MemberIdentity` service. Both return the member's identity.
#[derive(Clone, Debug)]
pub enum Call {
    Describe,
    Install { replaces: Identity, new: Identity },
}

impl World {
    fn with_member<T>(&self, member: MemberId, change: impl FnOnce(&mut Member) -> T) -> Option<T> {
        self.with_identities(|it| it.members.get_mut(&member).map(change)).flatten()
    }

    pub(super) fn identity_of(&self, member: MemberId) -> Result<Identity, Status> {
        let identity = self.with_member(member, |it| it.identity.clone());
        identity.ok_or_else(|| Status::new(Code::FailedPrecondition, "it has no identity"))
    }
}

pub fn serve(world: &Shared, member: MemberId, process: ProcId, call: Call, responder: Responder) {
    let there = Rc::clone(world);
    world.kernel.spawn(process, async move {
        let done = match call {
            Call::Describe => Ok(()),
            Call::Install { replaces, new } => {
                install(&there, member, process, &replaces, new).await
            }
        };
        responder.answer(done.and_then(|()| there.identity_of(member)).map(Response::Identity));
    });
}

/// Writes the trusted CAs, and then the certificate.
async fn install(
    world: &Shared,
    member: MemberId,
    process: ProcId,
    replaces: &Identity,
    new: Identity,
) -> Result<(), Status> {
    let refusal = world.with_member(member, |it| match it.writer == Some(process) {
        true => Some("another request is being written"),
        false if it.identity != *replaces => Some("outdated request refused"),
        false => {
            (it.writer, it.identity.trusted) = (Some(process), new.trusted);
            None
        }
    });
    if let Some(why) = refusal.flatten() {
        world.hit(GROUP, why);
        return Err(Status::new(Code::Aborted, why));
    }
    world.check_identities();
    if new.issuer != replaces.issuer {
        sometimes_crash(world, member);
    }
    world.sleep(HostId(member.id), 5 * MS).await;
    world.with_member(member, |it| (it.writer, it.identity.issuer) = (None, new.issuer));
    world.check_identities();
    Ok(())
}

fn sometimes_crash(world: &Shared, member: MemberId) {
    if world.healed.get() || world.with_identities(|it| it.rng.permille(40)) != Some(true) {
        return;
    }
    let fault = match member.role {
        MemberRole::Controller => Fault::KillController { id: member.id, for_ms: 1_000 },
        MemberRole::Agent => Fault::KillAgent { node: member.id, for_ms: 1_000 },
    };
    world.hit(GROUP, "crash between two writes");
    let there = Rc::clone(world);
    world.kernel.after(MS, move |_| faults::inject(&there, &fault));
}
