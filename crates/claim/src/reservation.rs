//! Persistent reservations: how a SAN LUN fences a host.
//!
//! An OFD lock on a block device is visible to only one kernel. The state that all hosts see is in the LUN itself
//! (SPC-4, 5.13): a host *registers* a key on each of its paths and *reserves* the LUN, which then rejects all
//! other hosts' writes. A later runner *preempts* an earlier one, which cannot write from then on, whether its host
//! is running, suspended or isolated.
//!
//! ```text
//!   who holds it? --> register --> reserve -- done --> preempt all other keys --> ours
//!     |                            ^  | conflict: who holds it?
//!     |     an earlier epoch:      |  |
//!     |     preempt that key       +--+-- a later epoch of the VM --> unregister --> superseded
//!     |                               +-- another key -------------> unregister --> another owner's
//!     +-- a later epoch, or another key: refused without registering
//! ```
//!
//! **The key contains the VM and the epoch**, so the LUN itself orders the runners. A host that was granted the
//! claim and then stalled, at any of these steps, finds a higher epoch when it resumes: a preemption names the key
//! to remove, and that key is gone.
//!
//! **On a multipath LUN every registered path may write**, and any host may register. Three rules still guarantee a
//! single writer:
//!
//! 1. A runner registers only while it has no I/O in flight.
//! 2. After its last registration it confirms that it holds the reservation, before it submits any I/O.
//!    A successor that comes after this confirmation sees all of the runner's registrations.
//! 3. A new holder preempts every other key, not only the previous holder's.
//!
//! **A LUN is released only if it was free before.** If another runner had reserved it, that runner's host may have
//! been killed, hung or isolated with writes in flight. Those writes are rejected only while the LUN is reserved
//! for another host. So it stays reserved, and the next runner preempts that reservation too.

mod layout;
mod lun;
mod multipath;
mod scsi;

use std::io;

use bellwether_types::{Epoch, VmId};

pub(crate) use lun::{HeldLun, check_lun};
pub use lun::{LunError, knows_reservations};

/// Each turn needs another runner that comes or goes in between.
const TURNS_MAX: usize = 16;

/// Who reserves a device, as eight bytes: half of them from the VM's id, the others its epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReservationKey(u64);

impl ReservationKey {
    /// Uses the random part of the VM's id. Epochs stay in the thousands.
    pub fn new(vm: VmId, epoch: Epoch) -> Self {
        let (_, random) = vm.uuid().as_u64_pair();
        Self(random << 32 | epoch.0 & u64::from(u32::MAX))
    }

    fn is_of_the_same_vm(self, other: Self) -> bool {
        self.0 >> 32 == other.0 >> 32
    }

    fn is_later_than(self, other: Self) -> bool {
        self.is_of_the_same_vm(other) && self.0 > other.0
    }
}

/// What a host has of a device that it has reserved.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Reservation {
    key: ReservationKey,
    /// Nobody had reserved the device before, so that nobody's writes can still be on their way.
    was_free: bool,
}

/// How an attempt to take a device ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Taken {
    Ours(Reservation),
    /// A later runner of the same VM has it.
    Superseded,
    /// Something else has it.
    OtherOwner,
}

/// What a device says to a command that it has understood.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Answer {
    Done,
    Conflict,
}

/// The commands, as one host gives them: on one path, or on all of them.
pub(crate) trait Device {
    /// Whatever this host had registered before.
    fn register(&self, key: ReservationKey) -> io::Result<Answer>;
    /// The reservation stays as it is.
    fn change_key(&self, old: ReservationKey, new: Option<ReservationKey>) -> io::Result<Answer>;
    /// Also done if this host already holds a reservation of the type that it needs.
    fn reserve(&self, key: ReservationKey) -> io::Result<Answer>;
    fn release(&self, key: ReservationKey) -> io::Result<Answer>;
    /// Takes registration and reservation away from the other paths with the old key, and aborts their commands.
    fn preempt(&self, old: ReservationKey, ours: ReservationKey) -> io::Result<Answer>;
    /// Under which key the device is reserved.
    fn holder(&self) -> io::Result<Option<ReservationKey>>;
    /// The key of every registered path of every host.
    fn keys(&self) -> io::Result<Vec<ReservationKey>>;
}

/// Reserves the device. Whoever is refused leaves nothing behind; what an error leaves is taken by the next runner.
/// This host must have no I/O in flight, and may submit none unless the result is [`Taken::Ours`].
pub(crate) fn take(device: &impl Device, key: ReservationKey) -> io::Result<Taken> {
    // Asked first: to register allows writes, and replaces the key of a reservation that this host holds.
    let holder = device.holder()?;
    if let Some(refusal) = holder.and_then(|holder| refusal(holder, key)) {
        return Ok(refusal);
    }
    device.register(key)?;
    let taken = contend(device, Reservation { key, was_free: holder.is_none() })?;
    if !matches!(taken, Taken::Ours(_)) {
        // A host that was preempted meanwhile is not registered any more, which is as good.
        device.change_key(key, None)?;
    }
    Ok(taken)
}

/// Why a reservation under this key must not be preempted.
fn refusal(holder: ReservationKey, ours: ReservationKey) -> Option<Taken> {
    if !holder.is_of_the_same_vm(ours) {
        return Some(Taken::OtherOwner);
    }
    holder.is_later_than(ours).then_some(Taken::Superseded)
}

fn contend(device: &impl Device, mut ours: Reservation) -> io::Result<Taken> {
    for _ in 0..TURNS_MAX {
        if device.reserve(ours.key)? == Answer::Done {
            if !preempt_other_keys(device, ours.key)? {
                return Ok(Taken::Ours(ours));
            }
            continue;
        }
        let Some(holder) = device.holder()? else { continue };
        if let Some(refusal) = refusal(holder, ours.key) {
            return Ok(refusal);
        }
        // If the holder has gone or was preempted by somebody else, the next turn shows it.
        let answer = device.preempt(holder, ours.key)?;
        if holder != ours.key {
            ours.was_free = false;
        } else if answer == Answer::Done {
            // Our own key held the LUN with another type, or on a path that is down. Preempting it replaced
            // the reservation without a gap, and unregistered our other paths.
            device.register(ours.key)?;
        }
    }
    Err(io::Error::other("the LUN keeps refusing the reservation; check the array's log"))
}

/// Removes the registrations that could write beside ours; true if there were any. A later epoch stays: that runner
/// is about to preempt us.
fn preempt_other_keys(device: &impl Device, ours: ReservationKey) -> io::Result<bool> {
    let mut others = device.keys()?;
    others.retain(|key| *key != ours && !key.is_later_than(ours));
    for other in &others {
        device.preempt(*other, ours)?;
    }
    Ok(!others.is_empty())
}

/// Registers the paths that have become available since the device was taken; false if somebody else holds it now.
/// This host must have no I/O in flight, and may submit none unless the result is true.
pub(crate) fn register_again(device: &impl Device, ours: Reservation) -> io::Result<bool> {
    if device.holder()?.is_none() {
        // An operator has cleared the reservation, and every path can write.
        return Ok(true);
    }
    Ok(matches!(take(device, ours.key)?, Taken::Ours(_)))
}

/// Takes a device that is ours on to a later epoch; false if it is ours no more.
pub(crate) fn raise(
    device: &impl Device,
    ours: &mut Reservation,
    key: ReservationKey,
) -> io::Result<bool> {
    if ours.key == key {
        return Ok(true);
    }
    // The second command finds the key that an earlier, failed attempt has left.
    if device.change_key(ours.key, Some(key))? == Answer::Conflict
        && device.change_key(key, Some(key))? == Answer::Conflict
    {
        return Ok(false);
    }
    // A path that is down keeps the old key, and may be the one that holds the reservation.
    let is_ours = matches!(contend(device, Reservation { key, ..*ours })?, Taken::Ours(_));
    if is_ours {
        ours.key = key;
    }
    Ok(is_ours)
}

/// Gives the device back, if it is still ours and was free before.
pub(crate) fn give_back(device: &impl Device, ours: Reservation) -> io::Result<()> {
    if !ours.was_free {
        return Ok(());
    }
    device.release(ours.key)?;
    device.change_key(ours.key, None).map(drop)
}

#[cfg(test)]
mod tests;
