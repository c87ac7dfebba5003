//! Decides when a disk request may be submitted. Every request passes here: those of virtio, SATA and the CD drive from
//! a worker (`worker.rs`), and those of the NVRAM disk from the calling thread (`synchronous.rs`).

use std::ops::Range;
use std::time::Duration;

use super::request::RequestKind;
use super::{Disk, Shared};
use crate::base::gate::Hold;

/// The interval between retries of a request that failed with a storage error.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The polling interval for a request that waits for a disk restore or move.
pub(crate) const DELAY_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Shows that the gate has just allowed disk I/O. It is separate from [`Shared::admit`] because a worker needs it
/// before it takes a request from the guest's queue.
pub(super) struct GateChecked(());

/// A request's effect on the disk's content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// A read, a flush, or a request without I/O.
    Unchanged,
    Change,
    /// A discard on a disk that ignores them. It is admitted like a change, but thin checkpoints need no copy.
    IgnoredDiscard,
}

impl Effect {
    pub fn of(kind: RequestKind, disk: &Disk) -> Self {
        match kind {
            RequestKind::Discard { .. } if !disk.unmaps() => Self::IgnoredDiscard,
            _ if kind.is_change() => Self::Change,
            _ => Self::Unchanged,
        }
    }
}

/// The caller's next step for a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Admission {
    /// Check the gate once more, and submit it.
    Granted,
    /// Leave the gate, and ask again after this delay.
    Wait(Duration),
    /// Have the thin checkpoints preserve this range of the file, and ask again.
    Preserve(Range<u64>),
}

impl Shared {
    /// `None` unless disk I/O may be submitted now. `ignored_hold` does not count.
    pub(super) fn check_gate(&self, ignored_hold: Option<Hold>) -> Option<GateChecked> {
        if !self.faults.gate().may_submit(ignored_hold) {
            return None;
        }
        Some(GateChecked(()))
    }

    /// Admits a request for `range` of the disk. Every step can be repeated, so a request that must wait starts again
    /// from the first. The order is:
    ///
    /// 1. **The gate.** Steps 4 to 6 write to the shared storage, which only the VM's runner may do (*one writer*).
    /// 2. **The mirror.** A disk that is about to be switched to its copy takes no request, or a write would reach only
    ///    the old file (*nothing acknowledged is lost*).
    /// 3. **Filling.** A restore must have fetched the range. Otherwise it would later overwrite the guest's data, and
    ///    steps 5 and 6 would preserve a hole in place of the old data.
    /// 4. **Tracking** records the range before it changes, so that the next backup has it even after a crash (*a point
    ///    is whole*). A range that is recorded but not changed costs only a read.
    /// 5. **Thin checkpoints** must have the old data on the storage before it is overwritten. The caller makes that
    ///    copy, because a worker shares one flush among several requests.
    /// 6. **Points and full checkpoints** copy the old data. This comes last because it never refuses: a failed copy
    ///    fails the point, and not the request.
    ///
    /// These steps can take long, so the caller checks the gate again right before it submits. When a change has ended,
    /// even with an error, the caller marks it in the mirror.
    pub(super) fn admit(
        &self,
        _gate: GateChecked,
        effect: Effect,
        range: &Range<u64>,
    ) -> Admission {
        let disk = &self.disk;
        let is_change = effect != Effect::Unchanged;
        if disk.mirror().is_some_and(|mirror| mirror.delays(is_change)) {
            return Admission::Wait(DELAY_POLL_INTERVAL);
        }
        if !disk.filling().has_or_awaits(range) {
            return Admission::Wait(DELAY_POLL_INTERVAL);
        }
        if !is_change {
            return Admission::Granted;
        }
        if !disk.track(range) {
            return Admission::Wait(RETRY_INTERVAL);
        }
        let in_file = disk.codec().to_file(range);
        if effect == Effect::Change && !disk.thin().allows(&in_file) {
            return Admission::Preserve(in_file);
        }
        disk.is_to_change(range);
        Admission::Granted
    }
}
