//! The witness's part in automatic failover: it grants leases to owners, and votes for a replica whose owner is silent.
//! The rules are in [`bellwether_core::dr::witness`].

use bellwether_core::dr::witness::{Grants, LEASE_MS, Verdict, is_between};
use bellwether_core::dr::{DrChange, Vote};
use bellwether_proto::v1;
use bellwether_types::ClusterId;
use futures::future::join_all;
use tonic::Status;

use super::{GENERATION_MAX, timers};
use crate::base::controller::Controller;
use crate::dr::change;

/// The most claims in a request, and the most replications of one site that a witness records.
const CLAIMS_MAX: usize = 4_096;
const UUID_LEN: usize = 36;

struct Claim {
    id: String,
    vote: Vote,
    is_takeover: bool,
}

/// Answers `Witness`, after a quorum has confirmed the leadership of `term`.
pub async fn answer_claims(
    controller: &Controller,
    term: u64,
    site: ClusterId,
    request: v1::WitnessRequest,
) -> Result<v1::WitnessReply, Status> {
    if request.claims.len() > CLAIMS_MAX {
        let text = format!("a witness takes at most {CLAIMS_MAX} replications of one site");
        return Err(Status::invalid_argument(text));
    }
    let mut answers = Vec::new();
    for claim in request.claims {
        answers.push(answer(controller, term, read(site, claim)?));
    }
    let answers = join_all(answers).await.into_iter().collect::<Result<_, _>>()?;
    Ok(v1::WitnessReply { answers })
}

fn read(owner: ClusterId, claim: v1::WitnessClaim) -> Result<Claim, Status> {
    let v1::Generation { id, generation } = claim.of.unwrap_or_default();
    let is_id = id.len() == UUID_LEN && uuid::Uuid::try_parse(&id).is_ok();
    match claim.peer.parse::<ClusterId>() {
        Ok(peer) if is_id && peer != owner && generation <= GENERATION_MAX => {
            Ok(Claim { id, vote: Vote { generation, owner, peer }, is_takeover: claim.takeover })
        }
        _ => Err(Status::invalid_argument("a claim is malformed")),
    }
}

async fn answer(
    controller: &Controller,
    term: u64,
    claim: Claim,
) -> Result<v1::WitnessAnswer, Status> {
    let mut verdict = judge(controller, term, &claim)?;
    if verdict == Verdict::Commit {
        let vote = DrChange::Vote { id: claim.id.clone(), vote: claim.vote.clone() };
        // If this fails, only this claim is refused, and the others still get their leases.
        if change(controller, vote).await.is_ok() {
            verdict = judge(controller, term, &claim)?;
        }
    }
    let state = controller.state();
    let vote = state.dr.votes.get(&claim.id);
    let vote = vote.filter(|vote| is_between(vote, claim.vote.owner, claim.vote.peer));
    Ok(v1::WitnessAnswer {
        generation: vote.map_or(0, |vote| vote.generation),
        lease_ms: if verdict == Verdict::Grant { LEASE_MS } else { 0 },
    })
}

fn judge(controller: &Controller, term: u64, claim: &Claim) -> Result<Verdict, Status> {
    let mut timers = timers(controller, term)?;
    let (state, site) = (controller.state(), claim.vote.owner);
    let vote = state.dr.votes.get(&claim.id);
    if vote.is_none() {
        let votes = state.dr.votes.values().filter(|vote| vote.owner == site || vote.peer == site);
        if claim.vote.generation == 0
            || claim.is_takeover
            || !state.dr.sites.contains_key(&claim.vote.peer)
            || votes.count() >= CLAIMS_MAX
        {
            return Ok(Verdict::Refuse);
        }
    }
    let new = Grants::new(timers.since);
    let grants = timers.grants.entry(claim.id.clone()).or_insert(new);
    Ok(grants.judge(vote, &claim.vote, claim.is_takeover, controller.clock.now_ms()))
}
