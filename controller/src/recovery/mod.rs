//! Recovery from a lost quorum, and backups of the cluster's configuration (ADR 0049).
//!
//! ```text
//!   the survivor's database --- recover --\                  leader: announce, survey, settle
//!                                          +--> a cluster of one ---------------------------------> running
//!   a configuration backup ---- restore --/
//! ```

mod access;
mod backups;
pub mod cli;
mod context;
pub mod disk;
mod file;
mod move_mark;
mod offline;
mod reconcile;
pub mod shut_out;
mod survey;

use std::sync::Arc;

use bellwether_core::State;
use bellwether_proto::v1;
use bellwether_proto::v1::configuration_backups_server::ConfigurationBackupsServer;
use tonic::service::Routes;

use crate::base::controller::Controller;

pub use backups::back_up_changes as run_backups;
pub use move_mark::clear_stale_marks;
pub use reconcile::{finish, survey_late_nodes};

pub fn add_routes(routes: Routes, controller: &Arc<Controller>) -> Routes {
    let api = backups::BackupsApi { controller: Arc::clone(controller) };
    routes.add_service(ConfigurationBackupsServer::new(api))
}

pub fn status(state: &State) -> v1::ClusterRecoveryStatus {
    let recovery = &state.recovery;
    let awaited = recovery.unsurveyed.iter().filter_map(|id| state.nodes.get(id));
    v1::ClusterRecoveryStatus {
        has_key: recovery.key.is_some(),
        backup_at_ms: recovery.backup_at,
        backup_error: recovery.backup_error.clone().unwrap_or_default(),
        recovering: recovery.is_under_way,
        recovered_at_ms: recovery.began_at,
        suspended_access: recovery.suspended.count().try_into().unwrap_or(u32::MAX),
        summary: recovery.summary.clone(),
        awaited_nodes: awaited.map(|node| node.name.clone()).collect(),
    }
}

/// Why the cluster's configuration has no recent backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupWarning {
    #[error("the configuration is not backed up; create a key with `bell cluster recovery-key`")]
    NoKey,
    #[error("the last configuration backup failed: {error}")]
    Failed { error: String },
    #[error("the last configuration backup is {hours} hours old; run `bell cluster backup`")]
    TooOld { hours: u64 },
}

/// Checks the configuration backups for `bell cluster validate`. Returns a success message, or a warning as the error.
pub fn check_backups(state: &State, now_ms: u64) -> Result<String, BackupWarning> {
    let recovery = &state.recovery;
    let age_ms = now_ms.saturating_sub(recovery.backup_at);
    if recovery.key.is_none() {
        Err(BackupWarning::NoKey)
    } else if let Some(error) = &recovery.backup_error {
        Err(BackupWarning::Failed { error: error.clone() })
    } else if recovery.backup_at == 0 {
        Ok("the first backup under the recovery key is about to be written".into())
    } else if age_ms > 2 * backups::INTERVAL_MS_MAX {
        Err(BackupWarning::TooOld { hours: age_ms / 3_600_000 })
    } else {
        Ok("the configuration is backed up to the shared storage".into())
    }
}
