//! The leader's part in disaster recovery (ADR 0043). The order of its decisions and commits is in
//! [`bellwether_controller_steps::dr`], which the simulator runs too.
//!
//! | module | job |
//! |---|---|
//! | [`link`] | pairing, calls to other sites, and the witness's leases |
//! | [`outgoing`] | sends points, and switches over |
//! | [`incoming`] | receives points, and takes over or gives up the VMs |
//! | [`plans`] | tests, recovery plans and drills |
//! | `readiness` | whether the VMs would start at the other site |
//! | `site` | implements the I/O that `bellwether_controller_steps::dr` calls |

mod duties;
pub mod incoming;
pub mod jobs;
pub mod link;
pub mod outgoing;
pub mod plans;
mod readiness;
pub mod service;
mod site;

pub use bellwether_controller_steps::dr::Problems;
use bellwether_core::Outcome;
use bellwether_core::command::Change;
use bellwether_core::dr::{DrChange, Replication};
use bellwether_proto::v1;

use crate::base::commit::{commit, refusal};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::tasks::Task;
pub use duties::run_loops;
pub use readiness::{failover_readiness, refresh_readiness};

pub async fn change(controller: &Controller, change: DrChange) -> Result<Outcome, Error> {
    commit(controller, Change::Dr(change)).await
}

/// Finds a replication by its ID, or by any name that `ReplicationRequest` accepts.
pub fn find(controller: &Controller, name: &str) -> Result<Replication, Error> {
    controller.state().find_replication(name).cloned().map_err(refusal)
}

/// Builds the report of a switchover that the previous leader carried out. The report has no measurements, because this
/// leader took none.
fn unmeasured_switchover(task: &Task, replication: &Replication) -> v1::RecoveryReport {
    let ended_ms = task.controller.clock.now_ms();
    let begun_ms = task.in_state(&task.controller.state()).map_or(ended_ms, |it| it.created_at);
    let rto_ms = ended_ms.saturating_sub(begun_ms);
    let vms = replication.vms.values().map(|vm| v1::RecoveredVm {
        vm: vm.name.clone(),
        rto_ms,
        ..Default::default()
    });
    let notes =
        vec!["the leader changed during the switchover, so its downtime was not measured".into()];
    v1::RecoveryReport {
        mode: "switchover".into(),
        begun_ms,
        ended_ms,
        vms: vms.collect(),
        notes,
        ..Default::default()
    }
}
