//! The witness site's handler for the `Witness` call.

use std::sync::Arc;

use bellwether_controller_steps::dr::{self as steps, Answer, CLAIMS_MAX, Claim, Timers};
use bellwether_proto::v1;
use bellwether_types::ClusterId;
use futures::future::join_all;

use super::GENERATION_MAX;
use crate::base::commit::Leading;
use crate::base::controller::Controller;
use crate::base::error::Error;

const UUID_LEN: usize = 36;

/// Serves the `Witness` call, in which another site asks for leases or failover votes. A quorum must already have
/// confirmed this controller's leadership in `term`.
pub async fn answer_claims(
    controller: &Arc<Controller>,
    term: u64,
    site: ClusterId,
    request: v1::WitnessRequest,
) -> Result<v1::WitnessReply, Error> {
    if request.claims.len() > CLAIMS_MAX {
        let text = format!("a witness takes at most {CLAIMS_MAX} replications of one site");
        return Err(Error::invalid(text));
    }
    let (log, timers) = (Leading::of(controller), controller.part::<Timers>());
    let mut answers = Vec::new();
    for claim in request.claims {
        answers.push(steps::answer_claim(&log, timers, term, site, read(site, claim)?));
    }
    let wire = |Answer { generation, lease_ms }| v1::WitnessAnswer { generation, lease_ms };
    let answers = join_all(answers).await.into_iter().map(|it| it.map(wire));
    let answers = answers.collect::<Result<_, _>>()?;
    Ok(v1::WitnessReply { answers })
}

fn read(owner: ClusterId, claim: v1::WitnessClaim) -> Result<Claim, Error> {
    let v1::Generation { id, generation } = claim.of.unwrap_or_default();
    let is_id = id.len() == UUID_LEN && uuid::Uuid::try_parse(&id).is_ok();
    match claim.peer.parse::<ClusterId>() {
        Ok(peer) if is_id && peer != owner && generation <= GENERATION_MAX => {
            Ok(Claim { id, generation, peer, is_takeover: claim.takeover })
        }
        _ => Err(Error::invalid("a claim is malformed")),
    }
}
