//! The leader's work on backup repositories, which requests and policies share. A controller has no access to a
//! repository, so each job runs in a data mover on a node.

mod activity;
pub mod choice;
pub mod create;
pub mod health;
pub mod mover;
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
use tonic::Status;

use crate::base::commit::commit;
use crate::base::controller::Controller;

/// Commits a change to the backup part of the replicated state.
pub async fn change(controller: &Controller, change: BackupChange) -> Result<Outcome, Status> {
    commit(controller, Change::Backup(change)).await
}
