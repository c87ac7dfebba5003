//! Renews the members' certificates, and updates their certificates and trusted CAs during a CA rotation.
//!
//! A member keeps its private key: the leader reads the member's certificate, and sends a new certificate for the same
//! key. The leader contacts only members that are in the cluster state, so a removed member's certificate is never
//! renewed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use bellwether_core::State;
use bellwether_core::command::Change;
use bellwether_core::members::rotation::{
    MemberId, Rotation, RotationPhase, Stage, confirmation, stage,
};
use bellwether_pki::{CaPin, Role, TrustedCas, identity_of, is_renewal_due};
use bellwether_proto::v1;
use bellwether_proto::v1::member_identity_client::MemberIdentityClient;
use bellwether_types::{ClusterId, MemberRole, NodeId};
use futures::{StreamExt, stream};
use tokio::time::{Instant, timeout};
use tonic::transport::Channel;

use super::{NO_CA_KEY, five_years};
use crate::base::commit::confirm;
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};
use crate::base::leadership::controller_node;
use crate::base::links::Use;
use crate::base::pace::Changes;
use crate::base::view;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const CHECK_INTERVAL: Duration = Duration::from_secs(60 * 60);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const ROTATION_RETRY_INTERVAL: Duration = Duration::from_secs(1);
const MEMBER_TIMEOUT: Duration = Duration::from_secs(10);
/// How many members are queried concurrently.
const CONCURRENT_CALLS_MAX: usize = 32;

pub async fn renew_certificates(controller: Arc<Controller>) {
    let mut schedule = Schedule::default();
    let mut changes = Changes::of(&controller);
    loop {
        changes.wait(schedule.idle_time(), POLL_INTERVAL).await;
        if controller.state().is_recovering() {
            continue;
        }
        let due = schedule.due(&controller.state());
        let (stage, controllers) = (schedule.stage, schedule.controllers.clone());
        let checks = due.into_iter().map(|member| {
            let (controller, controllers) = (Arc::clone(&controller), controllers.clone());
            async move {
                let checked =
                    timeout(MEMBER_TIMEOUT, check(&controller, member, stage, controllers));
                (member, checked.await.unwrap_or_else(|late| Err(late.into())))
            }
        });
        let results: Vec<_> =
            stream::iter(checks).buffer_unordered(CONCURRENT_CALLS_MAX).collect().await;
        let was_asked = !results.is_empty();
        let done = schedule.record(results);
        let change = confirmation(&controller.state(), stage, &done, was_asked);
        if let Some(change) = change
            && let Err(error) = controller.propose(Change::Identity(change)).await
        {
            tracing::debug!(%error, "cannot record the progress of the CA rotation");
        }
    }
}

/// When each member is checked next.
#[derive(Default)]
struct Schedule {
    /// When `stage` or `controllers` changes, all members are checked again at once.
    stage: Stage,
    controllers: Vec<v1::Member>,
    next: BTreeMap<MemberId, Instant>,
    /// The last error of each member, so that it is logged once.
    problems: BTreeMap<MemberId, String>,
}

impl Schedule {
    /// The time until the next check of a member's certificate is due, unless the state changes. Zero during a CA
    /// rotation.
    fn idle_time(&self) -> Duration {
        if self.stage.is_some() {
            return Duration::ZERO;
        }
        let next = self.next.values().min();
        next.map_or(Duration::ZERO, |at| at.saturating_duration_since(Instant::now()))
    }

    fn due(&mut self, state: &State) -> Vec<MemberId> {
        let controllers: Vec<_> = state.controllers.values().map(view::member).collect();
        if (stage(state), &controllers) != (self.stage, &self.controllers) {
            *self = Self { stage: stage(state), controllers, ..Self::default() };
        }
        let (rotation, now) = (state.authorities.rotation.as_ref(), Instant::now());
        let controllers = state.controllers.keys().map(|id| MemberId::controller(*id));
        let members = controllers.chain(state.nodes.keys().map(|id| MemberId::agent(id.0)));
        let members = BTreeSet::from_iter(members);
        self.next.retain(|member, _| members.contains(member));
        let is_due = |member: &MemberId| {
            // Check a member again soon if the state does not show that it has confirmed the rotation's phase. The
            // commit of that confirmation may have failed.
            let is_missing = rotation.is_some_and(|it| !it.has_confirmed(member.role, member.id));
            let is_far = |at: Instant| is_missing && at > now + RETRY_INTERVAL;
            self.next.get(member).is_none_or(|at| *at <= now || is_far(*at))
        };
        // A phase of a CA rotation can last a long time, so members that have already confirmed the phase still get
        // their regular certificate checks.
        members.into_iter().filter(is_due).collect()
    }

    /// Schedules each member's next certificate check according to the result of this one. Returns the members that are
    /// up to date.
    fn record(&mut self, results: Vec<(MemberId, anyhow::Result<()>)>) -> Vec<MemberId> {
        let is_rotating = self.stage.is_some_and(|(_, phase)| phase != RotationPhase::Ready);
        let mut done = Vec::new();
        for (member, result) in results {
            let code = result.as_ref().err().and_then(kind_of);
            let pause = match &result {
                Err(_) if is_rotating => ROTATION_RETRY_INTERVAL,
                // A member that runs the first release lacks this RPC, so an operator has to renew its certificate.
                Err(_) if code != Some(ErrorKind::Unsupported) => RETRY_INTERVAL,
                _ => CHECK_INTERVAL,
            };
            self.next.insert(member, Instant::now() + pause);
            match result {
                Ok(()) => done.push(member),
                Err(error) if code == Some(ErrorKind::Refused) => {
                    let error = format!("{error:#}");
                    if self.problems.insert(member, error.clone()).as_ref() != Some(&error) {
                        tracing::warn!(role = %member.role, node_id = member.id, error, "cannot replace a certificate");
                    }
                }
                Err(error) => {
                    tracing::debug!(role = %member.role, node_id = member.id, %error, "cannot check a certificate");
                }
            }
        }
        done
    }
}

/// The kind of a member's or this controller's error, if it has one.
fn kind_of(error: &anyhow::Error) -> Option<ErrorKind> {
    match error.downcast_ref::<tonic::Status>() {
        Some(status) => Some(status.code().into()),
        None => error.downcast_ref().map(Error::kind),
    }
}

/// Reads a member's certificate and trusted CAs, and replaces them if they are out of date. `asked_in` is the stage of
/// the CA rotation when the check began. Nothing is replaced if the stage has changed since.
async fn check(
    controller: &Controller,
    member: MemberId,
    asked_in: Stage,
    controllers: Vec<v1::Member>,
) -> anyhow::Result<()> {
    let mut client = client(controller, member)?;
    let in_use = match &mut client {
        Some(client) => client
            .describe_identity(v1::DescribeIdentityRequest { controllers })
            .await?
            .into_inner(),
        None => controller.identity.in_use(),
    };
    require_own(member, controller.member.cluster_id, &in_use.certificate)?;
    let Some(request) = replacement(controller, member.role, in_use)? else { return Ok(()) };
    // Confirm the leadership first, because a deposed leader could undo a later phase of the rotation. This leader may
    // still be deposed after the check, so the member accepts the request only if its identity is still the one that
    // was read above.
    confirm(controller).await?;
    anyhow::ensure!(stage(&controller.state()) == asked_in, "the rotation has moved on");
    let is_new = request.replaces.as_ref().is_some_and(|it| it.certificate != request.certificate);
    match &mut client {
        Some(client) => drop(client.install_identity(request).await?),
        None => controller.identity.install(request).await?,
    }
    if is_new {
        tracing::info!(role = %member.role, node_id = member.id, "renewed a certificate");
    }
    Ok(())
}

/// Checks that a certificate is the member's own. Otherwise an agent could have any certificate of the old CA reissued
/// by the new one.
fn require_own(member: MemberId, cluster: ClusterId, certificate: &str) -> Result<(), Error> {
    match identity_of(certificate, cluster) {
        Ok(named) if named.role == Role::from(member.role) && named.id == member.id => Ok(()),
        _ => Err(Error::refused("it has shown a certificate that is not its own")),
    }
}

/// A client for a member; `None` if the member is this controller.
fn client(
    controller: &Controller,
    member: MemberId,
) -> anyhow::Result<Option<MemberIdentityClient<Channel>>> {
    let MemberId { role, id } = member;
    let (state, links) = (controller.state(), &controller.links);
    let channel = match role {
        MemberRole::Controller if id == controller.member.id.0 => return Ok(None),
        MemberRole::Controller => {
            links.peer(id, &controller_node(state.controllers.get(&id).context("it was removed")?))
        }
        MemberRole::Agent => {
            links.host(state.nodes.get(&NodeId(id)).context("it was removed")?, Use::Commands)
        }
    };
    Ok(Some(MemberIdentityClient::new(channel?)))
}

fn replacement(
    controller: &Controller,
    role: MemberRole,
    in_use: v1::IdentityInUse,
) -> anyhow::Result<Option<v1::InstallIdentityRequest>> {
    let (state, files) = (controller.state(), controller.files());
    let rotation = state.authorities.rotation.as_ref();
    let (trusted, issuer) = match rotation.map(Rotation::target) {
        Some(target) => {
            let pem: String = target.trusted.iter().map(|it| it.pem.value.as_str()).collect();
            let issuer = target.issuer.map(|it| it.pin.parse::<CaPin>()).transpose()?;
            (TrustedCas::from_pem(&pem)?, issuer)
        }
        None => (files.trusted().clone(), None),
    };
    let old = &in_use.certificate;
    let present = trusted.signer_of(old).or_else(|| files.trusted().signer_of(old));
    let present = present.ok_or_else(|| Error::refused(NO_CA_KEY))?;
    let wanted = issuer.and_then(|pin| trusted.signer(pin));
    let signer = wanted.as_ref().unwrap_or(&present);
    let is_due = signer.pin() != present.pin()
        || is_renewal_due(old, signer.certificate_pem(), SystemTime::now());
    let has_trust =
        trusted.pins().iter().map(ToString::to_string).eq(in_use.ca_pins.iter().cloned());
    // During a phase of a CA rotation, send the update even if nothing seems to differ. That completes any writes that
    // a crash interrupted.
    if !is_due && has_trust && rotation.is_none_or(|it| it.phase == RotationPhase::Ready) {
        return Ok(None);
    }
    let certificate = if is_due {
        signer.renew_from(&present, old, five_years())?.pem().to_owned()
    } else {
        old.clone()
    };
    let trusted_cas = trusted.to_pem(role.into()).to_string();
    Ok(Some(v1::InstallIdentityRequest { replaces: Some(in_use), certificate, trusted_cas }))
}

#[cfg(test)]
mod tests {
    use bellwether_pki::{Ca, Identity, KeyAndCsr, VerifiedCsr};

    use super::*;

    #[test]
    fn a_member_gets_only_its_own_certificate_renewed() {
        let cluster = ClusterId::from_uuid(uuid::Uuid::from_u128(1));
        let ca = Ca::create(cluster, "lab").unwrap();
        let request = VerifiedCsr::parse(KeyAndCsr::generate("n2").unwrap().csr_pem()).unwrap();
        let is_accepted = |role, id| {
            let identity = Identity { cluster, role, id, name: "n2".into() };
            let shown = ca.issue(&identity, &request, five_years()).unwrap();
            require_own(MemberId::agent(2), cluster, shown.pem()).is_ok()
        };
        assert!(is_accepted(Role::Agent, 2));
        assert!(!is_accepted(Role::Agent, 3));
        assert!(!is_accepted(Role::Controller, 2));
        assert!(!is_accepted(Role::Admin, 0));
    }
}
