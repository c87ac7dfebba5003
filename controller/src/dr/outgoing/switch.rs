//! Passes the memory of a switchover's VMs from their VMMs to the data movers.

use std::collections::VecDeque;
use std::sync::Arc;

use bellwether_controller_steps::dr as steps;
use bellwether_proto::v1;
use bellwether_proto::v1::memory_piece::Piece;
use bellwether_replica::wire::PAGE_BYTES;
use bellwether_types::VmId;

use crate::base::commit::Leading;
use crate::base::controller::Controller;

/// A VM's memory is sent in batches of about this size. The receiver flushes and acknowledges once per batch.
const BATCH_BYTES: u64 = 4 << 20;

pub type Switch = steps::Switch<Pieces>;
pub type Shared = steps::Shared<Pieces>;

/// The progress of sending one VM's memory to the other site during a switchover.
#[derive(Default)]
pub struct Pieces {
    /// The VM's share of the link's bandwidth; `None` if it is unknown.
    pub bytes_per_s: Option<u64>,
    /// The path of the state file that is being written, and the pieces that the mover has not been given yet.
    path: String,
    waiting: VecDeque<v1::MemoryPiece>,
    /// How many pieces the VMM has completed, and how many the receiver has acknowledged (`marked`).
    completed: u64,
    marked: u64,
    pub total_bytes: u64,
    pub sent_bytes: u64,
}

/// Records that the other site has acknowledged the first `count` pieces of a VM's pre-copy.
pub fn mark(switch: &Switch, vm: VmId, count: u64) {
    switch.update(vm, |it| it.memory.marked = count.clamp(it.memory.marked, it.memory.completed));
}

/// Waits for the next batch of pieces that the VM's data mover must send to the other site. Returns `None` once the
/// state file is sealed and all its pieces have been handed to the mover.
pub async fn next_pieces(switch: &Switch, vm: VmId) -> Option<v1::MirrorPieces> {
    let has_update =
        |it: &steps::Member<Pieces>| !it.memory.waiting.is_empty() || it.file.is_some();
    switch.until_true(|shared| shared.members.get(&vm).is_none_or(has_update)).await;
    switch.update(vm, |member| member.memory.next_batch()).flatten()
}

impl Pieces {
    fn next_batch(&mut self) -> Option<v1::MirrorPieces> {
        let mut pieces = Vec::new();
        let mut bytes = 0;
        while bytes < BATCH_BYTES
            && let Some(piece) = self.waiting.pop_front()
        {
            bytes += PAGE_BYTES * pages(&piece).max(1);
            pieces.push(piece);
        }
        if pieces.is_empty() {
            return None;
        }
        let count = self.completed - self.waiting.len() as u64;
        Some(v1::MirrorPieces { path: self.path.clone(), pieces, count })
    }
}

fn pages(piece: &v1::MemoryPiece) -> u64 {
    match &piece.piece {
        Some(Piece::Chunks(it)) => it.present.iter().map(|bits| u64::from(bits.count_ones())).sum(),
        Some(Piece::Segment(segment)) => segment.pages.into(),
        None => 0,
    }
}

/// A handle for the executor of a VM's `Save` task. Through it, the executor reports each piece that the pre-copy has
/// written, so that the switchover can send the piece to the other site.
pub struct Mirror {
    switch: Arc<Switch>,
    vm: VmId,
    /// The VM's share of the link's bandwidth; `None` if it is unknown.
    pub bytes_per_s: Option<u64>,
}

impl Mirror {
    /// Connects a VM's pre-copy to the switchover that is moving the VM. This succeeds only once per VM and switchover,
    /// because pieces of two pre-copies must never be mixed.
    pub fn join(controller: &Arc<Controller>, vm: VmId) -> Option<Self> {
        let switch = steps::join_pre_copy(&Leading::of(controller), vm)?;
        let bytes_per_s = switch.read(|it| Some(it.members.get(&vm)?.memory.bytes_per_s))?;
        Some(Self { switch, vm, bytes_per_s })
    }

    /// Queues pre-copy pieces, which the data mover will send to the other site. `about` is the VMM's progress message
    /// that reported them.
    pub fn tell(&self, about: &v1::PreCopyProgress, pieces: Vec<v1::MemoryPiece>) {
        self.switch.update(self.vm, |member| {
            member.memory.path.clone_from(&about.path);
            member.memory.completed += pieces.len() as u64;
            member.memory.waiting.extend(pieces);
            member.is_ready |= about.phase == "ready";
        });
    }

    /// Waits until the other site has acknowledged more than `count` pieces of the pre-copy, and returns how many.
    pub async fn marked_beyond(&self, count: u64) -> u64 {
        let marked = |shared: &Shared| Some(shared.members.get(&self.vm)?.memory.marked);
        self.switch.until(|shared| marked(shared).filter(|marked| *marked > count)).await
    }

    /// Waits until the VM may be sealed, or returns why the switchover has failed.
    pub async fn released(&self) -> Result<(), String> {
        self.switch.released().await
    }
}

#[cfg(test)]
mod tests {
    use bellwether_types::StateFileRef;
    use futures::FutureExt;
    use uuid::Uuid;

    use super::*;

    /// Returns a switchover of two VMs in its pre-copy phase, and each VM's handle to it.
    fn copying() -> (Arc<Switch>, [Mirror; 2]) {
        let ids = [1, 2].map(|number| VmId::from_uuid(Uuid::from_u128(number)));
        let switch = Arc::new(Switch::new(1, false, "admin", ids.into_iter()));
        switch.begin();
        let mirrors = ids.map(|id| {
            switch.update(id, |member| member.wants_pre_copy = true);
            assert!(switch.take_pre_copy(id));
            Mirror { switch: Arc::clone(&switch), vm: id, bytes_per_s: None }
        });
        (switch, mirrors)
    }

    /// Reports to the switchover that a VM's pre-copy is in `phase`, and has written `count` more pieces of 2 MiB each.
    fn tell(mirror: &Mirror, phase: &str, count: usize) {
        let piece = Some(Piece::Segment(v1::SegmentPiece { pages: 512, ..<_>::default() }));
        let about = v1::PreCopyProgress { phase: phase.into(), ..<_>::default() };
        mirror.tell(&about, vec![v1::MemoryPiece { piece }; count]);
    }

    #[test]
    fn a_group_stops_for_switchover_once_all_vms_are_ready_and_the_last_point_was_quick() {
        let (switch, [first, second]) = copying();
        tell(&first, "ready", 0);
        tell(&second, "copying", 0);
        assert!(!switch.may_stop(0, 1));
        tell(&second, "ready", 3);
        mark(&switch, second.vm, u64::MAX);
        assert_eq!(second.marked_beyond(2).now_or_never(), Some(3));
        assert!(switch.may_stop(1, 1) && !switch.may_stop(1, 900));
        assert!(switch.may_stop(steps::READY_MS_MAX + 1, 900));
        assert_eq!(first.released().now_or_never(), None);
    }

    #[test]
    fn all_pieces_are_sent_before_the_rest_of_the_file() {
        let (switch, [mirror, _]) = copying();
        assert!(!switch.take_pre_copy(mirror.vm));
        assert!(next_pieces(&switch, mirror.vm).now_or_never().is_none());
        tell(&mirror, "ready", 3);
        let epoch = bellwether_types::Epoch(1);
        let file = StateFileRef { path: "/s".into(), hash: [0; 32], epoch, bytes: 1 };
        switch.update(mirror.vm, |member| member.file = Some(file));
        let batches =
            std::iter::from_fn(|| next_pieces(&switch, mirror.vm).now_or_never().unwrap());
        assert!(batches.map(|batch| (batch.pieces.len(), batch.count)).eq([(2, 2), (1, 3)]));
    }

    #[test]
    fn a_client_cancels_only_a_switchover_that_is_still_copying() {
        let (switch, [mirror, _]) = copying();
        switch.cancel();
        assert!(!switch.stop(0) && mirror.released().now_or_never().unwrap().is_err());
        let (switch, [mirror, _]) = copying();
        assert!(switch.stop(0));
        switch.cancel();
        assert_eq!(mirror.released().now_or_never(), Some(Ok(())));
    }
}
