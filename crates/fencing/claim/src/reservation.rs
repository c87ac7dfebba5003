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
//! **The key contains the VM and the epoch**, so the LUN itself orders the runners. A host may be granted the claim and
//! then stall at any of these steps. If another runner takes over meanwhile, the stalled host finds a higher epoch when
//! it resumes. It cannot preempt that runner by accident: a preemption names the key to remove, and the key that it saw
//! earlier is gone.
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
mod storage;

use std::io;

use bellwether_types::{Epoch, VmId};

pub(crate) use lun::{HeldLun, check_lun};
pub use lun::{LunError, knows_reservations};
pub use storage::{Holder, Refusal, ServerKey, StorageLun};

/// The most attempts to reserve a LUN. Each further attempt means that another runner intervened.
const TURNS_MAX: usize = 16;

/// The eight-byte key under which a LUN is reserved: four bytes of the VM's ID, then four bytes of the epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReservationKey(u64);

impl ReservationKey {
    /// The key for this VM and epoch. It takes 32 bits from the random part of the VM's ID, and the low 32 bits of the
    /// epoch. Those suffice, because epochs stay in the thousands.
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

/// A reservation that this host holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Reservation {
    key: ReservationKey,
    /// The LUN was not reserved before, so no earlier runner's writes can still be in flight.
    was_free: bool,
}

/// The outcome of an attempt to reserve a LUN.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Taken {
    Ours(Reservation),
    /// A later runner of the same VM holds the reservation.
    Superseded,
    /// The reservation's key does not belong to this VM.
    OtherOwner,
}

/// The status of a command that the LUN understood.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Answer {
    Done,
    Conflict,
}

/// The persistent reservation commands that one host sends, on one path or on all of them.
pub(crate) trait Device {
    /// Registers `key`, replacing any key that this host had registered.
    fn register(&self, key: ReservationKey) -> io::Result<Answer>;
    /// Replaces the registered key `old` with `new`, or unregisters if `new` is `None`. If this host holds the
    /// reservation, it still holds it under the new key.
    fn change_key(&self, old: ReservationKey, new: Option<ReservationKey>) -> io::Result<Answer>;
    /// Also succeeds if this host already holds a reservation of the required type.
    fn reserve(&self, key: ReservationKey) -> io::Result<Answer>;
    fn release(&self, key: ReservationKey) -> io::Result<Answer>;
    /// Removes the registration and reservation of the other paths that use the key `old`, and aborts their commands.
    fn preempt(&self, old: ReservationKey, ours: ReservationKey) -> io::Result<Answer>;
    /// The key under which the LUN is reserved, if any.
    fn holder(&self) -> io::Result<Option<ReservationKey>>;
    /// The key of every registered path of every host.
    fn keys(&self) -> io::Result<Vec<ReservationKey>>;
}

/// Reserves the LUN. A refused attempt leaves no registration behind. An error may leave one, which the next runner
/// preempts. This host must have no I/O in flight, and may submit none unless the result is [`Taken::Ours`].
pub(crate) fn take(device: &impl Device, key: ReservationKey) -> io::Result<Taken> {
    // Check who holds the LUN before registering. Registering would let this host write. If this host holds the
    // reservation, registering would also replace the reservation's key.
    let holder = device.holder()?;
    if let Some(refusal) = holder.and_then(|holder| refusal(holder, key)) {
        return Ok(refusal);
    }
    device.register(key)?;
    let taken = contend(device, Reservation { key, was_free: holder.is_none() })?;
    if !matches!(taken, Taken::Ours(_)) {
        // Unregister our key again. A reservation conflict is fine here: it means that this host was preempted
        // meanwhile, and so is already unregistered.
        device.change_key(key, None)?;
    }
    Ok(taken)
}

/// Returns why the reservation with the key `holder` must not be preempted; `None` if it may be.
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
        // If the holder has released the LUN, or another host has preempted it, the next iteration detects that.
        let answer = device.preempt(holder, ours.key)?;
        if holder != ours.key {
            ours.was_free = false;
        } else if answer == Answer::Done {
            // Our own key already held the LUN, but with another reservation type or on a path that is down. Preempting
            // that key replaced the reservation without a gap. It also unregistered our other paths, so register them
            // again.
            device.register(ours.key)?;
        }
    }
    Err(io::Error::other("the LUN keeps refusing the reservation; check the array's log"))
}

/// Preempts the other registered keys, because their hosts could also write. Returns true if there were any. A key with
/// a later epoch is kept: that runner is about to preempt us.
fn preempt_other_keys(device: &impl Device, ours: ReservationKey) -> io::Result<bool> {
    let mut others = device.keys()?;
    others.retain(|key| *key != ours && !key.is_later_than(ours));
    for other in &others {
        device.preempt(*other, ours)?;
    }
    Ok(!others.is_empty())
}

/// Registers our key on the I/O paths to the LUN that have come up since the LUN was reserved. Returns false if another
/// runner holds the LUN now. This host must have no I/O in flight, and may submit none unless the result is true.
pub(crate) fn register_again(device: &impl Device, ours: Reservation) -> io::Result<bool> {
    if device.holder()?.is_none() {
        // An operator has cleared the reservation, and every path can write.
        return Ok(true);
    }
    Ok(matches!(take(device, ours.key)?, Taken::Ours(_)))
}

/// Changes our reservation to the key of a later epoch. Returns false if we no longer hold it.
pub(crate) fn raise(
    device: &impl Device,
    ours: &mut Reservation,
    key: ReservationKey,
) -> io::Result<bool> {
    if ours.key == key {
        return Ok(true);
    }
    // An earlier, failed attempt may already have changed the key. Changing it from the old key then conflicts, so try
    // again from the new key.
    if device.change_key(ours.key, Some(key))? == Answer::Conflict
        && device.change_key(key, Some(key))? == Answer::Conflict
    {
        return Ok(false);
    }
    // Confirm that the new key holds the reservation. A path that is down keeps the old key, and may be the one that
    // holds the reservation.
    let is_ours = matches!(contend(device, Reservation { key, ..*ours })?, Taken::Ours(_));
    if is_ours {
        ours.key = key;
    }
    Ok(is_ours)
}

/// Releases the LUN if we still hold it and it was free before we reserved it.
pub(crate) fn release_if_taken(device: &impl Device, ours: Reservation) -> io::Result<()> {
    if !ours.was_free {
        return Ok(());
    }
    device.release(ours.key)?;
    device.change_key(ours.key, None).map(drop)
}

#[cfg(test)]
mod tests;
