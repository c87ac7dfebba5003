//! The state of one switchover, which its client, its stream and the executors of its `Save` tasks share.
//!
//! ```text
//!   Beginning --> Copying --> Stopping --> the final point, and the surrender
//!       \------------+-----------+-------> Failed
//! ```
//!
//! It is only in the leader's memory. A leader that finds a switchover in the replicated state without it aborts that.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bellwether_core::tasks::task::FOR_SWITCHOVER;
use bellwether_core::{Place, Vm};
use bellwether_proto::v1;
use bellwether_proto::v1::memory_piece::Piece;
use bellwether_replica::wire::PAGE_BYTES;
use bellwether_types::{StateFileRef, VmId};
use tokio::sync::watch;

use super::switching;
use crate::base::controller::Controller;
use crate::dr::outgoing::Outgoing;

/// A point that took longer has let many new changes collect, which would be sent during the downtime.
const POINT_MS_MAX: u64 = 500;
/// How long VMs that are ready wait for such a point.
const READY_MS_MAX: u64 = 30_000;
/// The receiver flushes and acknowledges once for about this much.
const BATCH_BYTES: u64 = 4 << 20;

pub struct Switch {
    pub attempt: u64,
    pub cold: bool,
    /// For `Task::by`.
    pub by: String,
    shared: watch::Sender<Shared>,
}

#[derive(Default)]
pub struct Shared {
    pub stage: Stage,
    pub members: BTreeMap<VmId, Member>,
    /// Since when all VMs could be stopped, and when that was requested.
    ready_ms: Option<u64>,
    pub stopped_ms: u64,
}

#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub enum Stage {
    #[default]
    Beginning,
    Copying,
    Stopping,
    Failed(String),
}

/// One VM.
#[derive(Default)]
pub struct Member {
    /// Its share of the link, from when its pre-copy is wanted until an executor has started it; 0 if it is unknown.
    pub pre_copy_bytes_per_s: Option<u64>,
    /// The unsealed state file, and its pieces that the mover has not been given yet.
    path: String,
    waiting: VecDeque<v1::MemoryPiece>,
    /// How many pieces the VMM has completed, and how many the receiver has.
    told: u64,
    marked: u64,
    pub memory_bytes: u64,
    pub sent_bytes: u64,
    /// More copying would not shorten its downtime.
    pub is_ready: bool,
    pub is_stopped: bool,
    pub file: Option<StateFileRef>,
    /// All of its memory has been sent, if it has any.
    pub is_sent: bool,
}

impl Switch {
    pub fn new(attempt: u64, cold: bool, by: &str, vms: impl Iterator<Item = VmId>) -> Self {
        let members = vms.map(|id| (id, Member::default())).collect();
        let shared = watch::Sender::new(Shared { members, ..Shared::default() });
        Self { attempt, cold, by: format!("{by}{FOR_SWITCHOVER}"), shared }
    }

    pub fn read<T>(&self, read: impl FnOnce(&Shared) -> T) -> T {
        read(&self.shared.borrow())
    }

    pub async fn until<T>(&self, mut test: impl FnMut(&Shared) -> Option<T>) -> T {
        let mut changes = self.shared.subscribe();
        loop {
            if let Some(found) = self.read(&mut test) {
                return found;
            }
            let _never_closed = changes.changed().await;
        }
    }

    pub fn update(&self, vm: VmId, change: impl FnOnce(&mut Member)) {
        self.shared.send_if_modified(|shared| shared.members.get_mut(&vm).map(change).is_some());
    }

    /// Enters a stage if the present one is among `from`.
    fn enter(&self, from: &[Stage], to: Stage) -> bool {
        self.shared.send_if_modified(|shared| {
            from.contains(&shared.stage).then(|| shared.stage = to).is_some()
        })
    }

    pub fn begin(&self) {
        self.enter(&[Stage::Beginning], Stage::Copying);
    }

    /// Lets the VMs be sealed or shut down. False if the switchover has failed.
    pub fn stop(&self, now_ms: u64) -> bool {
        self.shared.send_modify(|shared| shared.stopped_ms = now_ms);
        self.enter(&[Stage::Copying], Stage::Stopping)
    }

    /// Only the first reason is kept.
    pub fn fail(&self, why: &str) {
        self.enter(&[Stage::Beginning, Stage::Copying, Stage::Stopping], Stage::Failed(why.into()));
    }

    /// Does nothing, and returns false, once the VMs are being stopped.
    pub fn cancel(&self) -> bool {
        let why = "it was cancelled by its client";
        self.enter(&[Stage::Beginning, Stage::Copying], Stage::Failed(why.into()))
    }

    pub fn is_copying(&self) -> bool {
        self.read(|shared| shared.stage == Stage::Copying)
    }

    pub async fn reached(&self, stage: Stage) {
        self.until(|shared| (shared.stage == stage).then_some(())).await;
    }

    pub async fn failure(&self) -> String {
        self.until(Shared::failure).await
    }

    /// Whether this is the moment to stop the VMs, after a point that took `point_ms`.
    pub fn may_stop(&self, now_ms: u64, point_ms: u64) -> bool {
        let mut may_stop = false;
        self.shared.send_if_modified(|shared| {
            if shared.members.values().all(|member| member.is_ready) {
                let waited_ms = now_ms - *shared.ready_ms.get_or_insert(now_ms);
                may_stop = point_ms <= POINT_MS_MAX || waited_ms >= READY_MS_MAX;
            }
            false
        });
        may_stop
    }

    pub async fn all_stopped(&self) {
        self.until(|shared| shared.members.values().all(|it| it.is_stopped).then_some(())).await;
    }

    pub async fn all_sent(&self) {
        self.until(|shared| shared.members.values().all(|it| it.is_sent).then_some(())).await;
    }

    /// Whether a VM is as this switchover has left it: sealed in the file that is sent, or stopped if none is.
    pub fn has_stopped(&self, vm: &Vm) -> bool {
        let sent = self.read(|shared| shared.members.get(&vm.id)?.file.clone());
        match &vm.place {
            Place::Stopped => sent.is_none(),
            Place::Sealed { file, .. } => sent.as_ref() == Some(file),
            Place::Runner(_) | Place::Revoked(_) => false,
        }
    }

    /// The receiver has the first `count` pieces of a VM.
    pub fn mark(&self, vm: VmId, count: u64) {
        self.update(vm, |member| member.marked = count.clamp(member.marked, member.told));
    }

    /// Waits for pieces that the VM's mover has to send. `None` once the file is sealed and it has had them all.
    pub async fn next_pieces(&self, vm: VmId) -> Option<v1::MirrorPieces> {
        let has_news = |member: &Member| !member.waiting.is_empty() || member.file.is_some();
        self.until(|shared| shared.members.get(&vm).is_none_or(has_news).then_some(())).await;
        let mut batch = None;
        self.update(vm, |member| batch = member.next_batch());
        batch
    }
}

impl Shared {
    pub fn failure(&self) -> Option<String> {
        match &self.stage {
            Stage::Failed(why) => Some(why.clone()),
            _ => None,
        }
    }
}

impl Member {
    fn next_batch(&mut self) -> Option<v1::MirrorPieces> {
        let (mut pieces, mut bytes) = (Vec::new(), 0);
        while bytes < BATCH_BYTES
            && let Some(piece) = self.waiting.pop_front()
        {
            bytes += PAGE_BYTES * pages(&piece).max(1);
            pieces.push(piece);
        }
        let (path, count) = (self.path.clone(), self.told - self.waiting.len() as u64);
        (bytes > 0).then_some(v1::MirrorPieces { path, pieces, count })
    }
}

fn pages(piece: &v1::MemoryPiece) -> u64 {
    match &piece.piece {
        Some(Piece::Chunks(it)) => it.present.iter().map(|bits| u64::from(bits.count_ones())).sum(),
        Some(Piece::Segment(segment)) => segment.pages.into(),
        None => 0,
    }
}

/// The switchover of one VM, as the executor of its `Save` task sees it.
pub struct Mirror {
    switch: Arc<Switch>,
    vm: VmId,
    /// The VM's share of the link; 0 if it is unknown.
    pub bytes_per_s: u64,
}

impl Mirror {
    /// It succeeds once, because pieces of two pre-copies must never be mixed.
    pub fn join(controller: &Controller, vm: VmId) -> Option<Self> {
        let state = controller.state();
        let replication = state.replication_of(vm)?;
        let attempt = switching(&state, &replication.id)?;
        Self::of(controller.part::<Outgoing>().flow(replication).switch(attempt)?, vm)
    }

    fn of(switch: Arc<Switch>, vm: VmId) -> Option<Self> {
        let mut rate = None;
        switch.update(vm, |member| rate = member.pre_copy_bytes_per_s.take());
        Some(Self { switch, vm, bytes_per_s: rate? })
    }

    /// Passes on the pieces that came with a message of the VMM.
    pub fn tell(&self, about: &v1::PreCopyProgress, pieces: Vec<v1::MemoryPiece>) {
        self.switch.update(self.vm, |member| {
            member.path.clone_from(&about.path);
            member.told += pieces.len() as u64;
            member.waiting.extend(pieces);
            member.is_ready |= about.phase == "ready";
        });
    }

    /// Waits until the receiver has more than `count` pieces, and returns how many.
    pub async fn marked_beyond(&self, count: u64) -> u64 {
        let marked = |shared: &Shared| Some(shared.members.get(&self.vm)?.marked);
        self.switch.until(|shared| marked(shared).filter(|marked| *marked > count)).await
    }

    /// Waits until the VM may be sealed, or returns why the switchover has failed.
    pub async fn released(&self) -> Result<(), String> {
        let verdict = |shared: &Shared| match &shared.stage {
            Stage::Beginning | Stage::Copying => None,
            Stage::Stopping => Some(Ok(())),
            Stage::Failed(why) => Some(Err(why.clone())),
        };
        self.switch.until(verdict).await
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use uuid::Uuid;

    use super::*;

    /// A switchover that copies two VMs.
    fn copying() -> (Arc<Switch>, [Mirror; 2]) {
        let ids = [1, 2].map(|number| VmId::from_uuid(Uuid::from_u128(number)));
        let switch = Arc::new(Switch::new(1, false, "admin", ids.into_iter()));
        switch.begin();
        let mirrors = ids.map(|id| {
            switch.update(id, |member| member.pre_copy_bytes_per_s = Some(0));
            Mirror::of(Arc::clone(&switch), id).unwrap()
        });
        (switch, mirrors)
    }

    /// Tells of pieces of 2 MiB.
    fn tell(mirror: &Mirror, phase: &str, count: usize) {
        let piece = Some(Piece::Segment(v1::SegmentPiece { pages: 512, ..<_>::default() }));
        let about = v1::PreCopyProgress { phase: phase.into(), ..<_>::default() };
        mirror.tell(&about, vec![v1::MemoryPiece { piece }; count]);
    }

    #[test]
    fn a_group_stops_when_all_are_ready_after_a_short_point() {
        let (switch, [first, second]) = copying();
        tell(&first, "ready", 0);
        tell(&second, "copying", 0);
        assert!(!switch.may_stop(0, 1));
        tell(&second, "ready", 3);
        switch.mark(second.vm, u64::MAX);
        assert_eq!(second.marked_beyond(2).now_or_never(), Some(3));
        assert!(switch.may_stop(1, 1) && !switch.may_stop(1, 900));
        assert!(switch.may_stop(READY_MS_MAX + 1, 900));
        assert_eq!(first.released().now_or_never(), None);
    }

    #[test]
    fn all_pieces_are_sent_before_the_rest_of_the_file() {
        let (switch, [mirror, _]) = copying();
        assert!(Mirror::of(Arc::clone(&switch), mirror.vm).is_none());
        assert!(switch.next_pieces(mirror.vm).now_or_never().is_none());
        tell(&mirror, "ready", 3);
        let epoch = bellwether_types::Epoch(1);
        let file = StateFileRef { path: "/s".into(), hash: [0; 32], epoch, bytes: 1 };
        switch.update(mirror.vm, |member| member.file = Some(file));
        let batches = std::iter::from_fn(|| switch.next_pieces(mirror.vm).now_or_never().unwrap());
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
