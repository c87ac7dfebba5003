//! The replica's side of a replication: it receives points, takes the VMs over, and gives them up again.
//!
//! The other site is not trusted. [`described`] checks what it sends, [`files`] chooses the paths, and [`local`] the
//! names, networks and addresses.

mod arrival;
mod described;
mod failover;
mod files;
mod install;
mod local;
mod names;
mod points;
mod preflight;
mod quarantine;
mod receive;
mod reception;
mod rehearsal;
mod replica;
mod reported;
mod stream;
#[cfg(test)]
mod tests;

pub use arrival::{
    await_arrival, cannot_keep_changes, check_arrival, discard_memory, objection, switchover_here,
};
use bellwether_core::dr::Replication;
use bellwether_proto::v1;
use bellwether_proto::v1::replica_frame::Kind;

use super::jobs;
use crate::backup::mover::{Job, Mover, Output};
use crate::base::controller::Controller;
use crate::base::error::Error;
pub use failover::{failover, failover_in_plan};
pub use files::first_paths;
pub use install::{install, promote};
pub use local::{check_creatable, local_vm};
pub use points::{delete_point, is_unreplicated, not_in_point, point, points};
pub use preflight::{Takeover, forgotten_note, preflight};
pub use reception::{Incoming, rpo_ms, status};
pub use rehearsal::{rehearse, untested};
pub use replica::{create, demote, extend, remove_files, seed};
pub use stream::replicate;

/// Starts a job on the replica's files.
async fn start(
    controller: &Controller,
    replication: &Replication,
    job: impl FnOnce(Option<v1::ReplicaRef>) -> Job,
) -> Result<Mover, Error> {
    let replica = jobs::replica_ref(&controller.state(), replication)?;
    let turn = controller.part::<Incoming>().next_turn(&replication.id);
    jobs::anywhere(controller, turn, job(Some(replica))).await
}

/// Runs a data mover's job on the replica's files to its end, and returns the messages (frames) that the data mover has
/// sent.
async fn run(
    controller: &Controller,
    replication: &Replication,
    job: impl FnOnce(Option<v1::ReplicaRef>) -> Job,
) -> Result<Vec<Kind>, Error> {
    let mut frames = Vec::new();
    let mut mover = start(controller, replication, job).await?;
    let ended = mover.drain(|output| {
        if let Output::Frame(frame) = output {
            frames.extend(frame.kind);
        }
    });
    ended.await?;
    Ok(frames)
}
