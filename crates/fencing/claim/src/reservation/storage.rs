//! The reservation of a LUN that is a storage, and that one host at a time serves to the others (ADR 0071).
//!
//! A preempted server would fail its clients' writes. So a successor registers its key first, and preempts only when its
//! predecessor has seen that key or can no longer send:
//!
//! ```text
//!   predecessor   confirm   confirm   confirm: superseded --> falls silent, unmounts, marks its key as stopped
//!   successor                 announce ---- waits for that mark, or for the gate to close ----> take, mount
//! ```
//!
//! The LUN is never released, because a former server may still have writes queued.

use std::fs::File;
use std::io;
use std::path::PathBuf;

use bellwether_types::lun::EPOCH_MAX;
use bellwether_types::{ClusterId, NodeId};

use super::lun::open_path;
use super::multipath::Paths;
use super::scsi::{self, Kind, ScsiPath};
use super::{Device, Reservation, ReservationKey, Taken, contend};

const NODE_BITS: u32 = 11;
const RUNS: u64 = 1;
const NODE_MASK: u64 = ((1 << NODE_BITS) - 1) << 1;

/// A server's key: 32 bits of the cluster's ID, 20 of the epoch, 11 of the node, and whether the server may be running.
///
/// The node orders two servers of one epoch, which a recovery from an old backup can appoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ServerKey(ReservationKey);

impl ServerKey {
    pub fn new(cluster: ClusterId, epoch: u32, node: NodeId) -> Self {
        let (_, random) = cluster.uuid().as_u64_pair();
        let epoch = u64::from(epoch.min(EPOCH_MAX)) << (NODE_BITS + 1);
        Self(ReservationKey(random << 32 | epoch | (node.0 << 1) & NODE_MASK | RUNS))
    }

    fn stopped(self) -> ReservationKey {
        ReservationKey(self.0.0 & !RUNS)
    }
}

fn epoch_of(key: ReservationKey) -> u32 {
    (key.0 as u32) >> (NODE_BITS + 1)
}

/// The holder of a LUN's reservation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Holder {
    Nobody,
    /// A server of this cluster.
    Server {
        epoch: u32,
    },
    Other,
}

/// Why a server may not have the LUN.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Refusal {
    #[error("a server of epoch {epoch} has taken the LUN over")]
    Superseded { epoch: u32 },
    #[error("a VM or a host outside this cluster has reserved the LUN")]
    OtherOwner,
    #[error("this host's registration is gone from the LUN")]
    Unregistered,
}

/// Some of this host's paths to a LUN.
pub struct StorageLun(Paths<ScsiPath>);

impl StorageLun {
    /// Opens the paths that have these directories in sysfs. One that has just failed is left out.
    pub fn open(paths: &[PathBuf], is_multipath: bool) -> Self {
        let kind = if is_multipath { Kind::RegistrantsOnly } else { Kind::WriteExclusive };
        let files = paths.iter().filter_map(|path| open_path(path));
        Self(Paths(files.map(|file| ScsiPath { file, kind }).collect()))
    }

    pub fn holder(&self, cluster: ClusterId) -> io::Result<Holder> {
        let ours = ServerKey::new(cluster, 0, NodeId(0)).0;
        Ok(match self.0.holder()? {
            None => Holder::Nobody,
            Some(key) if key.is_of_the_same_vm(ours) => Holder::Server { epoch: epoch_of(key) },
            Some(_) => Holder::Other,
        })
    }

    /// Registers the key, which tells the predecessor to stop. This host must have no I/O in flight.
    pub fn announce(&self, key: ServerKey) -> io::Result<Result<(), Refusal>> {
        announce(&self.0, key)
    }

    /// Whether every earlier server has stopped, so that its successor need not wait.
    pub fn is_vacated(&self, key: ServerKey) -> io::Result<bool> {
        is_vacated(&self.0, key)
    }

    /// Preempts all earlier servers. This host may submit I/O only if that succeeds.
    pub fn take(&self, key: ServerKey) -> io::Result<Result<(), Refusal>> {
        take(&self.0, key)
    }

    /// Checks with one command that the server is still registered, and has no successor.
    pub fn confirm(&self, key: ServerKey) -> io::Result<Result<(), Refusal>> {
        confirm(&self.0, key)
    }

    /// Whether a write on these paths would be accepted, unless the key is preempted. It registers nothing.
    pub fn is_registered(&self, key: ServerKey) -> bool {
        self.0.change_key(key.0, Some(key.0)).is_ok_and(|it| it == super::Answer::Done)
    }

    /// Marks the server as stopped. It keeps the reservation, and does nothing after a preemption.
    pub fn vacate(&self, key: ServerKey) -> io::Result<()> {
        vacate(&self.0, key)
    }

    /// Drops the host's cache of a device, which another host may have written.
    pub fn drop_cache(device: &File) -> io::Result<()> {
        scsi::drop_cache(device)
    }
}

fn successor(keys: &[ReservationKey], ours: ServerKey) -> Result<(), Refusal> {
    match keys.iter().filter(|key| key.is_later_than(ours.0)).max_by_key(|key| key.0) {
        Some(key) => Err(Refusal::Superseded { epoch: epoch_of(*key) }),
        None => Ok(()),
    }
}

pub(super) fn announce(device: &impl Device, key: ServerKey) -> io::Result<Result<(), Refusal>> {
    if device.holder()?.is_some_and(|holder| !holder.is_of_the_same_vm(key.0)) {
        return Ok(Err(Refusal::OtherOwner));
    }
    if let Err(refusal) = successor(&device.keys()?, key) {
        return Ok(Err(refusal));
    }
    device.register(key.0)?;
    Ok(Ok(()))
}

pub(super) fn is_vacated(device: &impl Device, key: ServerKey) -> io::Result<bool> {
    // A server can run for a moment after its key is gone, as when the array has restarted and lost all keys.
    if device.holder()?.is_none() {
        return Ok(false);
    }
    let is_on_this_host = |other: &ReservationKey| (other.0 ^ key.0.0) & NODE_MASK == 0;
    Ok(device.keys()?.iter().all(|other| other.0 & RUNS == 0 || is_on_this_host(other)))
}

pub(super) fn take(device: &impl Device, key: ServerKey) -> io::Result<Result<(), Refusal>> {
    if let Err(refusal) = confirm(device, key)? {
        return Ok(Err(refusal));
    }
    if contend(device, Reservation { key: key.0, was_free: false })? == Taken::OtherOwner {
        device.change_key(key.0, None)?;
        return Ok(Err(Refusal::OtherOwner));
    }
    confirm(device, key)
}

pub(super) fn confirm(device: &impl Device, key: ServerKey) -> io::Result<Result<(), Refusal>> {
    let keys = device.keys()?;
    Ok(successor(&keys, key).and(if keys.contains(&key.0) {
        Ok(())
    } else {
        Err(Refusal::Unregistered)
    }))
}

pub(super) fn vacate(device: &impl Device, key: ServerKey) -> io::Result<()> {
    device.change_key(key.0, Some(key.stopped())).map(drop)
}
