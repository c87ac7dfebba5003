//! Runs the owner's part in automatic failover, and sets the failover mode at both sites.

use std::sync::Arc;

use bellwether_controller_steps::dr::{self as steps, Answer, Claim};
use bellwether_core::dr::{Automatic, DrChange, Replication, Role};
use bellwether_core::fencing::watchdog;
use bellwether_proto::v1;
use bellwether_types::{Arbiter, ClusterId, Epoch, VmId};

use super::connection::{answer, client};
use super::every_second;
use crate::base::commit::{Leading, refusal};
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};
use crate::dr::link::Links;
use crate::dr::{change, find};
use crate::storage::safeguards;

const FENCE_MS_MAX: u64 = 3_600_000;

/// Removes from `grants` (the VM leases to renew) each VM that has automatic failover between sites, and whose site
/// lease this site no longer holds. A site lease is the right to run the VM, which the witness or the replica site
/// grants. The VMMs then pause the removed VMs.
pub fn withhold_grants(controller: &Arc<Controller>, term: u64, grants: &mut Vec<(VmId, Epoch)>) {
    steps::withhold_grants(&Leading::of(controller), term, grants);
}

/// Sends requests for leases or votes to the witness site, and returns one answer for each request.
pub async fn ask_witness(
    controller: &Arc<Controller>,
    witness: ClusterId,
    claims: Vec<Claim>,
) -> Result<Vec<Answer>, Error> {
    let wire = |Claim { id, generation, peer, is_takeover }| v1::WitnessClaim {
        of: Some(v1::Generation { id, generation }),
        peer: peer.to_string(),
        takeover: is_takeover,
    };
    let (mut client, count) = (client(controller, witness).await?, claims.len());
    let request = v1::WitnessRequest { claims: claims.into_iter().map(wire).collect() };
    let reply = answer(controller, witness, client.witness(request)).await?;
    if reply.answers.len() != count {
        return Err(Error::internal("the witness has not answered every claim"));
    }
    let read = |v1::WitnessAnswer { generation, lease_ms }| Answer { generation, lease_ms };
    Ok(reply.answers.into_iter().map(read).collect())
}

/// Renews the leases from one witness.
pub(super) async fn renew_leases(controller: Arc<Controller>, term: u64, witness: ClusterId) {
    let (site, mut tick) = (Leading(controller), every_second());
    loop {
        tick.tick().await;
        steps::renew_leases(&site, term, witness).await;
    }
}

/// The time after its last lease renewal by which a VM with the `lease` arbiter has certainly stopped. It is the
/// longest such time of any node.
fn fence_ms(controller: &Controller) -> Result<u64, Error> {
    let (state, observed) = (controller.state(), controller.observed());
    let mut longest_ms = controller.timing.lease_ms;
    for node in state.compute_nodes() {
        let proofs = watchdog::yields(&observed, node, &controller.timing);
        for proof in proofs.iter().filter(|proof| proof.proof == "watchdog") {
            longest_ms = longest_ms.max(proof.after_ms.ok_or_else(|| {
                Error::refused(format!(
                    "automatic failover needs a watchdog on every node, and {} has none: {}",
                    node.name, proof.text
                ))
            })?);
        }
    }
    Ok(longest_ms)
}

/// Makes failover automatic, with the named site as the witness. An empty name makes failover manual.
///
/// The replica site may fail over by itself only while the owner site needs a lease to run the VMs. So when enabling,
/// the owner commits the mode before the replica does, and when disabling, after it. Both operations can safely be
/// repeated.
pub async fn set_witness(
    controller: &Arc<Controller>,
    replication: &Replication,
    site_name: &str,
) -> Result<(), Error> {
    let _turn = controller.part::<Links>().mode_turn.lock().await;
    let own = find(controller, &replication.id)?;
    if own.role != Role::Owner || !own.is_announced {
        return Err(Error::refused(format!(
            "the witness of {} can be changed only at its owner, while it is replicating",
            own.name
        )));
    }
    if site_name.is_empty() {
        notify_peer(controller, &own, None).await?;
        return commit_mode(controller, &own, None).await;
    }
    let witness = controller.state().find_site(site_name).map_err(refusal)?.id;
    check_vms_and_witness(controller, &own, witness)?;
    let automatic = Some(Automatic { witness, fence_ms: fence_ms(controller)? });
    let answers = ask_witness(controller, witness, vec![Claim::of(&own, 0)]).await?;
    if answers.iter().any(|answer| answer.generation > own.generation) {
        return Err(Error::refused(format!(
            "{site_name} has already voted for a failover of {}; switch it over, or choose another witness",
            own.name
        )));
    }
    // Require a site lease first. Once automatic failover is committed, the VMs are paused unless this site has one.
    if !steps::has_lease(&Leading::of(controller), controller.raft.status().term, &own) {
        let peer = controller.state().site_name(own.peer);
        let text = format!("site {peer} has not answered recently; check the link, and retry");
        return Err(Error::refused(text));
    }
    commit_mode(controller, &own, automatic).await?;
    let notified = match safeguards::record_witnesses(controller).await {
        Ok(()) => notify_peer(controller, &own, automatic).await,
        Err(error) => Err(error),
    };
    let error = match notified {
        // The witness votes for a failover only if the owner has asked it for a lease in this generation. So ask now,
        // instead of at the next renewal.
        Ok(()) => {
            match ask_witness(controller, witness, vec![Claim::of(&own, own.generation)]).await {
                Ok(_) => return Ok(()),
                Err(error) => error,
            }
        }
        Err(error) if error.kind() == ErrorKind::Refused && own.automatic.is_none() => {
            commit_mode(controller, &own, None).await?;
            return Err(error);
        }
        Err(error) => error,
    };
    let text = format!("{}; failover may still be manual, so repeat the command", error.message());
    Err(Error::new(error.kind(), text))
}

fn check_vms_and_witness(
    controller: &Controller,
    own: &Replication,
    witness: ClusterId,
) -> Result<(), Error> {
    if witness == own.peer {
        return Err(Error::invalid(
            "the witness must be a third site, not the one that has the replica",
        ));
    }
    if own.automatic.is_some_and(|mode| mode.witness != witness) {
        let text = format!("{} has another witness; make its failover manual first", own.name);
        return Err(Error::refused(text));
    }
    let state = controller.state();
    let mut vms = own.vms.keys().filter_map(|id| state.vms.get(id));
    match vms.find(|vm| vm.arbiter() != Arbiter::Lease) {
        None => Ok(()),
        Some(vm) => Err(Error::refused(format!(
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
) -> Result<(), Error> {
    let (id, generation) = (own.id.clone(), own.generation);
    change(controller, DrChange::SetAutomatic { id, generation, automatic }).await.map(drop)
}

async fn notify_peer(
    controller: &Arc<Controller>,
    own: &Replication,
    automatic: Option<Automatic>,
) -> Result<(), Error> {
    let request = v1::SetAutomaticRequest {
        of: Some(v1::Generation { id: own.id.clone(), generation: own.generation }),
        witness: automatic.map(|mode| mode.witness.to_string()).unwrap_or_default(),
        fence_ms: automatic.map_or(0, |mode| mode.fence_ms),
    };
    let mut client = client(controller, own.peer).await?;
    answer(controller, own.peer, client.set_automatic(request)).await.map(drop)
}

/// Serves the `SetAutomatic` call at the replica site.
pub async fn accept_witness(
    controller: &Controller,
    own: &Replication,
    request: &v1::SetAutomaticRequest,
) -> Result<(), Error> {
    if own.owns() {
        return Err(Error::refused(format!("it owns {} itself", own.name)));
    }
    let automatic = match request.witness.as_str() {
        "" => None,
        witness => Some(checked_mode(controller, own, witness, request.fence_ms)?),
    };
    let _no_failover_meanwhile = controller.part::<Links>().mode.write().await;
    commit_mode(controller, own, automatic).await
}

/// Validates the automatic failover mode that the owner site requests. `given_ms` is the time that the owner site needs
/// to fence a node. It must be at least the time that this site needs, because a switchover can make this site the
/// owner.
fn checked_mode(
    controller: &Controller,
    own: &Replication,
    witness: &str,
    given_ms: u64,
) -> Result<Automatic, Error> {
    let is_third = |id: &ClusterId| *id != own.peer && controller.state().dr.sites.contains_key(id);
    let witness =
        witness.parse().ok().filter(is_third).ok_or_else(|| {
            Error::refused("it is not paired with the witness; pair the two first")
        })?;
    let needed_ms = fence_ms(controller)?;
    if !(needed_ms..=FENCE_MS_MAX).contains(&given_ms) {
        return Err(Error::refused(format!(
            "it fences a node in {needed_ms} ms, and the owner in {given_ms} ms; set the same \
             `wait_ms` under [watchdog] in controller.toml at both sites"
        )));
    }
    Ok(Automatic { witness, fence_ms: given_ms })
}
