//! Records on the storage which VMs have automatic failover. A recovery from an older state needs that, or it would run
//! those VMs without a site lease (ADR 0049).

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::{State, version};
use bellwether_proto::v1;
use tokio::time::Instant;
use tonic::Status;

use super::Links;
use crate::base::agents::{SHORT, on_any_node, storage, within};
use crate::base::commit::confirm;
use crate::base::controller::Controller;
use crate::base::pace::Changes;

const PAUSE: Duration = Duration::from_secs(1);
/// The records are checked this often, because a request that has timed out may still overwrite a later one.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// The request that brings the storage up to date. `None` if the storage can have no records.
fn wanted(state: &State) -> Option<v1::RecordWitnessesRequest> {
    let is_alone = state.dr.sites.is_empty() && state.recovery.term == 0;
    if is_alone || state.version < version::SITE_SAFEGUARDS {
        return None;
    }
    let mut witnesses = Vec::new();
    for record in state.witness_records() {
        witnesses.push(v1::RecordedWitness {
            vm_id: record.vm.to_string(),
            replication_id: record.replication,
            witness_id: record.witness.to_string(),
        });
    }
    let keeps_earlier = state.needs_earlier_witness_records();
    Some(v1::RecordWitnessesRequest { storage: storage(state), witnesses, keeps_earlier })
}

/// Writes the records of the current state, and returns the request that did so.
pub(super) async fn write(
    controller: &Controller,
) -> Result<Option<v1::RecordWitnessesRequest>, Status> {
    let _turn = controller.part::<Links>().record_turn.lock().await;
    // A deposed leader must not replace the records with those of its outdated state.
    confirm(controller).await?;
    let request = wanted(&controller.state());
    let Some(request) = request else { return Ok(None) };
    let written = on_any_node(controller, |mut agent| {
        let request = within(SHORT, request.clone());
        async move { agent.record_witnesses(request).await }
    });
    written.await?;
    Ok(Some(request))
}

/// Keeps the records up to date, while this controller leads.
pub(super) async fn keep_current(controller: Arc<Controller>) {
    let mut changes = Changes::of(&controller);
    let (mut written, mut written_at, mut has_failed) = (None, Instant::now(), false);
    loop {
        changes.wait(if has_failed { PAUSE } else { REFRESH_INTERVAL }, PAUSE).await;
        let request = wanted(&controller.state());
        let is_old = request.is_some() && written_at.elapsed() >= REFRESH_INTERVAL;
        if request == written && !is_old && !has_failed {
            continue;
        }
        match write(&controller).await {
            Ok(request) => (written, written_at, has_failed) = (request, Instant::now(), false),
            Err(status) if !has_failed => {
                tracing::warn!(
                    error = status.message(),
                    "cannot record the witnesses on the storage"
                );
                has_failed = true;
            }
            Err(_) => {}
        }
    }
}
