//! The owner's part in automatic failover: it holds a site lease, and grants VM leases only while that lasts. The
//! rules are in [`bellwether_core::dr::witness`].

use std::sync::Arc;

use bellwether_core::dr::{Automatic, DrChange, Replication, Role};
use bellwether_core::fencing::watchdog;
use bellwether_proto::v1;
use bellwether_types::{Arbiter, ClusterId, Epoch, VmId};
use tonic::{Code, Status};

use super::connection::{answer, client};
use super::{every_second, timers};
use crate::base::commit::refusal;
use crate::base::controller::Controller;
use crate::dr::link::Links;
use crate::dr::{change, find};

const FENCE_MS_MAX: u64 = 3_600_000;

/// Takes a lease for one generation of a replication, from a request that was made at `asked_at`.
pub(super) fn extend(
    controller: &Controller,
    term: u64,
    (id, generation): (&str, u64),
    asked_at: u64,
    lease_ms: u64,
) {
    if let Ok(mut timers) = timers(controller, term) {
        timers.leases.entry(id.to_owned()).or_default().extend(generation, asked_at, lease_ms);
    }
}

fn lasts(controller: &Controller, term: u64, replication: &Replication) -> bool {
    timers(controller, term).is_ok_and(|timers| {
        let lease = timers.leases.get(&replication.id);
        lease.is_some_and(|lease| lease.lasts(replication.generation, controller.clock.now_ms()))
    })
}

/// Removes the grants of VMs whose site lease has ended, so that their VMMs pause them.
pub fn withhold_grants(controller: &Controller, term: u64, grants: &mut Vec<(VmId, Epoch)>) {
    let state = controller.state();
    grants.retain(|(vm, _)| {
        state.replication_of(*vm).is_none_or(|replication| {
            replication.automatic.is_none()
                || replication.role == (Role::Removing { keeps_vms: true })
                || lasts(controller, term, replication)
        })
    });
}

pub(super) fn claim(
    replication: &Replication,
    generation: u64,
    takeover: bool,
) -> v1::WitnessClaim {
    let of = Some(v1::Generation { id: replication.id.clone(), generation });
    v1::WitnessClaim { of, peer: replication.peer.to_string(), takeover }
}

/// Returns one answer for each claim.
pub(super) async fn ask(
    controller: &Arc<Controller>,
    witness: ClusterId,
    claims: Vec<v1::WitnessClaim>,
) -> Result<Vec<v1::WitnessAnswer>, Status> {
    let (mut client, count) = (client(controller, witness).await?, claims.len());
    let reply = answer(controller, witness, client.witness(v1::WitnessRequest { claims })).await?;
    match reply.answers.len() == count {
        true => Ok(reply.answers),
        false => Err(Status::internal("the witness has not answered every claim")),
    }
}

/// The replications that have this witness and fit `test`.
pub(super) fn witnessed(
    controller: &Controller,
    witness: ClusterId,
    test: impl Fn(&Replication) -> bool,
) -> Vec<Replication> {
    let state = controller.state();
    let all = state.dr.replications.values();
    all.filter(|it| it.automatic.is_some_and(|mode| mode.witness == witness) && test(it))
        .cloned()
        .collect()
}

/// Renews the leases from one witness.
pub(super) async fn keep(controller: Arc<Controller>, term: u64, witness: ClusterId) {
    let mut tick = every_second();
    loop {
        tick.tick().await;
        // A surrender may yet be refused.
        let owned = witnessed(&controller, witness, |it| {
            it.owns() || matches!(it.role, Role::Surrendered { .. })
        });
        if owned.is_empty() {
            continue;
        }
        let claims = owned.iter().map(|it| claim(it, it.generation, false)).collect();
        let asked_at = controller.clock.now_ms();
        let Ok(answers) = ask(&controller, witness, claims).await else { continue };
        for (own, answer) in owned.iter().zip(answers) {
            // A higher generation is only a vote. This site keeps the VMs until the other has really taken them.
            if answer.generation != own.generation || answer.lease_ms == 0 {
                continue;
            }
            extend(&controller, term, (&own.id, own.generation), asked_at, answer.lease_ms);
            if own.is_unconfirmed {
                let by = format!("the witness {}", controller.state().site_name(witness));
                let confirm = DrChange::Confirm { id: own.id.clone(), by };
                let _repeated_next_time = change(&controller, confirm).await;
            }
        }
    }
}

/// How long after its last grant a VM under the lease arbiter is certainly stopped, on any node.
fn fence_ms(controller: &Controller) -> Result<u64, Status> {
    let (state, observed) = (controller.state(), controller.observed());
    let mut longest_ms = controller.timing.lease_ms;
    for node in state.nodes.values() {
        let proofs = watchdog::yields(&observed, node, &controller.timing);
        for proof in proofs.iter().filter(|proof| proof.proof == "watchdog") {
            longest_ms = longest_ms.max(proof.after_ms.ok_or_else(|| {
                Status::failed_precondition(format!(
                    "automatic failover needs a watchdog on every node, and {} has none: {}",
                    node.name, proof.text
                ))
            })?);
        }
    }
    Ok(longest_ms)
}

/// Makes failover automatic, or manual for an empty name.
///
/// The replica may fail over by itself only while the owner depends on a lease. So the owner commits first when
/// enabling, and last when disabling. Either can be repeated.
pub async fn set_witness(
    controller: &Arc<Controller>,
    replication: &Replication,
    site_name: &str,
) -> Result<(), Status> {
    let _turn = controller.part::<Links>().mode_turn.lock().await;
    let own = find(controller, &replication.id)?;
    if own.role != Role::Owner || !own.is_announced {
        return Err(Status::failed_precondition(format!(
            "the witness of {} can be changed only at its owner, while it is replicating",
            own.name
        )));
    }
    if site_name.is_empty() {
        tell_peer(controller, &own, None).await?;
        return commit_mode(controller, &own, None).await;
    }
    let witness = controller.state().find_site(site_name).map_err(refusal)?.id;
    check_vms_and_witness(controller, &own, witness)?;
    let automatic = Some(Automatic { witness, fence_ms: fence_ms(controller)? });
    let answers = ask(controller, witness, vec![claim(&own, 0, false)]).await?;
    if answers.iter().any(|answer| answer.generation > own.generation) {
        return Err(Status::failed_precondition(format!(
            "{site_name} has already voted for a failover of {}; switch it over, or choose another witness",
            own.name
        )));
    }
    // Without a lease, the commit would pause the VMs.
    if !lasts(controller, controller.raft.status().term, &own) {
        let peer = controller.state().site_name(own.peer);
        let text = format!("site {peer} has not answered recently; check the link, and retry");
        return Err(Status::failed_precondition(text));
    }
    commit_mode(controller, &own, automatic).await?;
    let status = match tell_peer(controller, &own, automatic).await {
        // The witness votes only against an owner that has claimed its generation, so that cannot wait for a renewal.
        Ok(()) => match ask(controller, witness, vec![claim(&own, own.generation, false)]).await {
            Ok(_) => return Ok(()),
            Err(status) => status,
        },
        Err(status) if status.code() == Code::FailedPrecondition && own.automatic.is_none() => {
            commit_mode(controller, &own, None).await?;
            return Err(status);
        }
        Err(status) => status,
    };
    let text = format!("{}; failover may still be manual, so repeat the command", status.message());
    Err(Status::new(status.code(), text))
}

fn check_vms_and_witness(
    controller: &Controller,
    own: &Replication,
    witness: ClusterId,
) -> Result<(), Status> {
    if witness == own.peer {
        return Err(Status::invalid_argument(
            "the witness must be a third site, not the one that has the replica",
        ));
    }
    if own.automatic.is_some_and(|mode| mode.witness != witness) {
        let text = format!("{} has another witness; make its failover manual first", own.name);
        return Err(Status::failed_precondition(text));
    }
    let state = controller.state();
    let mut vms = own.vms.keys().filter_map(|id| state.vms.get(id));
    match vms.find(|vm| vm.arbiter() != Arbiter::Lease) {
        None => Ok(()),
        Some(vm) => Err(Status::failed_precondition(format!(
            "automatic failover needs the lease arbiter, or {0} would keep running in a site that is \
             cut off; run `bell vm set {0} --arbiter lease`",
            vm.spec.name
        ))),
    }
}

async fn commit_mode(
    controller: &Controller,
    own: &Replication,
    automatic: Option<Automatic>,
) -> Result<(), Status> {
    let (id, generation) = (own.id.clone(), own.generation);
    change(controller, DrChange::SetAutomatic { id, generation, automatic }).await.map(drop)
}

async fn tell_peer(
    controller: &Arc<Controller>,
    own: &Replication,
    automatic: Option<Automatic>,
) -> Result<(), Status> {
    let request = v1::SetAutomaticRequest {
        of: Some(v1::Generation { id: own.id.clone(), generation: own.generation }),
        witness: automatic.map(|mode| mode.witness.to_string()).unwrap_or_default(),
        fence_ms: automatic.map_or(0, |mode| mode.fence_ms),
    };
    let mut client = client(controller, own.peer).await?;
    answer(controller, own.peer, client.set_automatic(request)).await.map(drop)
}

/// Answers `SetAutomatic` at the replica.
pub async fn accept_witness(
    controller: &Controller,
    own: &Replication,
    request: &v1::SetAutomaticRequest,
) -> Result<(), Status> {
    if own.owns() {
        return Err(Status::failed_precondition(format!("it owns {} itself", own.name)));
    }
    let automatic = match request.witness.as_str() {
        "" => None,
        witness => Some(checked_mode(controller, own, witness, request.fence_ms)?),
    };
    let _no_failover_meanwhile = controller.part::<Links>().mode.write().await;
    commit_mode(controller, own, automatic).await
}

/// A switchover reverses the roles, so the owner's `fence_ms` must also hold for the nodes of this site.
fn checked_mode(
    controller: &Controller,
    own: &Replication,
    witness: &str,
    given_ms: u64,
) -> Result<Automatic, Status> {
    let is_third = |id: &ClusterId| *id != own.peer && controller.state().dr.sites.contains_key(id);
    let witness = witness.parse().ok().filter(is_third).ok_or_else(|| {
        Status::failed_precondition("it is not paired with the witness; pair the two first")
    })?;
    let needed_ms = fence_ms(controller)?;
    if !(needed_ms..=FENCE_MS_MAX).contains(&given_ms) {
        return Err(Status::failed_precondition(format!(
            "it fences a node in {needed_ms} ms, and the owner in {given_ms} ms; set the same \
             `wait_ms` under [watchdog] in controller.toml at both sites"
        )));
    }
    Ok(Automatic { witness, fence_ms: given_ms })
}
