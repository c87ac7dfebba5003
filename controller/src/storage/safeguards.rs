//! Records on the storage which VMs have automatic failover, and which are being reverted. A recovery from an older
//! state would otherwise run the former without a site lease, and the latter on partly reverted disks (ADR 0049).

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::State;
use bellwether_core::version::SITE_SAFEGUARDS;
use bellwether_proto::v1;
use bellwether_types::VmId;
use bellwether_types::capability::SAFEGUARDS;
use tokio::time::Instant;

use crate::base::agents::{SHORT, on_any_node, storage, within};
use crate::base::commit::confirm;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::pace::Changes;

/// Short, because a recovery takes a revert that is still recorded for unfinished.
const PAUSE: Duration = Duration::from_millis(100);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The records are checked this often, because a request that has timed out may still overwrite a later one.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// The last request, if it succeeded. It is locked while the records are written, so that an older state does not
/// overwrite a newer one.
#[derive(Default)]
struct LastWrite(tokio::sync::Mutex<Option<v1::RecordSafeguardsRequest>>);

/// Whether an online node can write the records. Those of release 0.3 cannot.
fn is_supported(state: &State) -> bool {
    state.nodes.values().any(|node| node.is_online() && node.capabilities.contains(SAFEGUARDS))
}

/// The request that brings the storage up to date. `beginning` is a VM whose revert is about to be committed.
fn wanted(state: &State, beginning: Option<VmId>) -> v1::RecordSafeguardsRequest {
    let mut records = v1::RecordedSafeguards::default();
    for record in state.witness_records() {
        records.witnesses.push(v1::RecordedWitness {
            vm_id: record.vm.to_string(),
            replication_id: record.replication,
            witness_id: record.witness.to_string(),
        });
    }
    for (vm, disks) in state.revert_records(beginning) {
        records.reverts.push(v1::RecordedRevert { vm_id: vm.to_string(), disks });
    }
    v1::RecordSafeguardsRequest {
        storage: storage(state),
        records: Some(records),
        keeps_earlier_witnesses: state.needs_earlier_witness_records(),
    }
}

/// Writes the records of the current state.
async fn write(controller: &Controller, beginning: Option<VmId>) -> Result<(), Error> {
    let mut last = controller.part::<LastWrite>().0.lock().await;
    *last = None;
    // A deposed leader must not replace the records with those of its outdated state.
    confirm(controller).await?;
    let request = wanted(&controller.state(), beginning);
    let written = on_any_node(controller, |mut agent| {
        let request = within(SHORT, request.clone());
        async move { agent.record_safeguards(request).await }
    });
    written.await?;
    *last = Some(request);
    Ok(())
}

/// Must succeed before the other site can fail over by itself.
pub async fn record_witnesses(controller: &Controller) -> Result<(), Error> {
    // During an upgrade from release 0.3, the records are written as soon as an agent can do that.
    if controller.state().version < SITE_SAFEGUARDS && !is_supported(&controller.state()) {
        return Ok(());
    }
    let Err(error) = write(controller, None).await else { return Ok(()) };
    let text = format!("cannot record the witness on the storage: {}", error.message());
    Err(Error::new(error.kind(), text))
}

/// Must succeed after the VM's revert is committed, and before it changes a disk.
pub async fn record_revert(controller: &Controller, vm: VmId) -> Result<(), Error> {
    if !is_supported(&controller.state()) {
        return Ok(());
    }
    let Err(error) = write(controller, Some(vm)).await else { return Ok(()) };
    let text = format!("cannot record the revert on the default storage: {}", error.message());
    Err(Error::new(error.kind(), text))
}

/// Keeps the records up to date, while this controller leads.
pub async fn keep_current(controller: Arc<Controller>) {
    let mut changes = Changes::of(&controller);
    let (mut refresh_at, mut has_failed) = (Instant::now(), false);
    loop {
        let last = controller.part::<LastWrite>().0.lock().await.clone();
        let is_current = last == Some(wanted(&controller.state(), None));
        if (!is_current || Instant::now() >= refresh_at) && is_supported(&controller.state()) {
            let written = write(&controller, None).await;
            if let Err(error) = &written
                && !has_failed
            {
                let error = error.message();
                tracing::warn!(error, "cannot record the witnesses and reverts on the storage");
            }
            has_failed = written.is_err();
            refresh_at = Instant::now() + REFRESH_INTERVAL;
        }
        if has_failed {
            changes.wait(Duration::ZERO, RETRY_PAUSE).await;
        } else {
            changes.wait(REFRESH_INTERVAL, PAUSE).await;
        }
    }
}
