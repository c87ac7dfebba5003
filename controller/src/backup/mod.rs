//! The leader's work on backup repositories, which requests and policies share. A controller has no access to a
//! repository, so each job runs in a data mover on a node.

mod activity;
pub mod choice;
pub mod copy;
pub mod create;
pub mod damage;
mod dates;
pub mod doubts;
pub mod health;
pub mod mover;
pub mod pins;
pub mod policies;
pub mod record;
pub mod repository;
pub mod restore;
pub mod schedule;
pub mod service;

pub use activity::Activity;
use bellwether_core::Outcome;
use bellwether_core::backup::BackupChange;
use bellwether_core::command::Change;
use bellwether_core::version;
use bellwether_types::capability::BACKUP_RECOVERY;

use crate::base::commit::{commit, refusal};
use crate::base::controller::Controller;
use crate::base::error::Error;

/// Commits a change to the backup part of the replicated state.
pub async fn change(controller: &Controller, change: BackupChange) -> Result<Outcome, Error> {
    commit(controller, Change::Backup(change)).await
}

/// Refuses locks and the operations of `BackupRecovery` while a member has an earlier release. Any node may get a job.
pub fn require_recovery(controller: &Controller) -> Result<(), Error> {
    let (support, state) = (controller.support(None), controller.state());
    version::require(&state, &support, version::BACKUP_RECOVERY).map_err(refusal)?;
    let is_old = |it: &&bellwether_core::Node| {
        mover::can_run(it) && !it.capabilities.contains(BACKUP_RECOVERY)
    };
    state.nodes.values().find(is_old).map_or(Ok(()), |node| {
        Err(Error::refused(format!("node {} has an earlier release; upgrade it first", node.name)))
    })
}
