//! The leader's part in disaster recovery (ADR 0043).
//!
//! | module | job |
//! |---|---|
//! | [`link`] | pairing, calls to other sites, and the witness's leases |
//! | [`outgoing`] | sends points, and switches over |
//! | [`incoming`] | receives points, and takes over or gives up the VMs |
//! | [`plans`] | tests, recovery plans and drills |
//! | `readiness` | whether the VMs would start at the other site |

mod duties;
pub mod incoming;
pub mod jobs;
pub mod link;
pub mod outgoing;
pub mod plans;
mod readiness;
pub mod service;

use bellwether_core::Outcome;
use bellwether_core::command::Change;
use bellwether_core::dr::{DrChange, Replication};
use bellwether_proto::v1;
use tokio::sync::watch;
use tonic::Status;

use crate::base::commit::{commit, refusal};
use crate::base::controller::Controller;
pub use duties::{Problems, keep};
pub use readiness::{failover_readiness, refresh_readiness};

/// Where long work says how far it has come.
pub type Progress = watch::Sender<v1::RecoveryProgress>;

pub fn report(progress: &Progress, step: impl Into<String>, bytes: u64, total_bytes: u64) {
    let step = step.into();
    progress.send_modify(|it| (it.step, it.bytes, it.total_bytes) = (step, bytes, total_bytes));
}

/// Adds warnings that the client has not had yet.
pub fn warn(progress: &Progress, mut warnings: Vec<String>) {
    progress.send_if_modified(|it| {
        warnings.retain(|new| !it.warnings.contains(new));
        it.warnings.extend_from_slice(&warnings);
        !warnings.is_empty()
    });
}

pub async fn change(controller: &Controller, change: DrChange) -> Result<Outcome, Status> {
    commit(controller, Change::Dr(change)).await
}

/// Records that a committed point has the VMs that were joining when its stream was `opened`.
pub async fn note_joined(controller: &Controller, opened: &Replication) -> Result<(), Status> {
    let has_joined =
        |now: &Replication| opened.joining.iter().all(|vm| now.joined().any(|it| it == *vm));
    if opened.joining.is_empty() || has_joined(&find(controller, &opened.id)?) {
        return Ok(());
    }
    let (id, generation, vms) = (opened.id.clone(), opened.generation, opened.joining.clone());
    change(controller, DrChange::Joined { id, generation, vms }).await.map(drop)
}

/// A replication by its ID, or by a name as in `ReplicationRequest`.
pub fn find(controller: &Controller, name: &str) -> Result<Replication, Status> {
    controller.state().find_replication(name).cloned().map_err(refusal)
}
