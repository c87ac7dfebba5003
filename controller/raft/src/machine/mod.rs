//! The replicated state machine: `bellwether_core::State` in memory, snapshots on disk.
//!
//! After a restart, the last snapshot is loaded here and openraft replays the rest of the log. Readers get
//! immutable states, each consistent as of one log index.

mod replica;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bellwether_core::command::Change;
use bellwether_core::{Command, Outcome, State};
use futures::{Stream, TryStreamExt};
use openraft::storage::{ApplyResponder, EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use tokio::sync::watch;

use self::replica::Replica;
use crate::codec;
use crate::store::{Store, StoreError};
use crate::types::{Applied, Entry, LogId, Snapshot, SnapshotMeta, StoredMembership, TypeConfig};

/// The most entries that are applied between two publications of the state.
const PUBLISH_ENTRIES: usize = 1024;
/// A snapshot is never skipped once this many entries have been applied since the last one. This bounds how many
/// entries a restart replays, and how many are purged at once.
const SNAPSHOT_GAP_MAX: u64 = 50_000;

/// A consistent state, and its position in the log.
#[derive(Clone, Debug, Default)]
pub struct StateView {
    /// The index and the term of the last entry applied; `None` before the first.
    pub last_applied: Option<AppliedAt>,
    pub state: Arc<State>,
    /// How many commands other than audit entries this process has applied.
    pub changes: u64,
}

/// The log position of the last applied entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AppliedAt {
    pub index: u64,
    pub term: u64,
}

impl StateView {
    fn new(last: Option<LogId>, state: Arc<State>, changes: u64) -> Self {
        let last_applied =
            last.map(|id| AppliedAt { index: id.index, term: id.committed_leader_id().term });
        Self { last_applied, state, changes }
    }

    /// Whether this state has applied the entry with this index.
    pub fn includes(&self, index: u64) -> bool {
        self.last_applied.is_some_and(|at| at.index >= index)
    }
}

/// The state machine to which openraft applies entries.
pub struct StateMachine {
    store: Store,
    replica: Replica,
    applied: Option<LogId>,
    membership: StoredMembership,
    changes: u64,
    view: watch::Sender<StateView>,
    /// The index of the last snapshot.
    snapshot_index: u64,
    is_snapshot_requested: Arc<AtomicBool>,
}

/// An entry that is being applied, with the responder of its proposer, if there is one.
enum Step {
    Command(Option<ApplyResponder<TypeConfig>>),
    Internal(Option<ApplyResponder<TypeConfig>>),
}

impl StateMachine {
    /// Loads the last snapshot.
    pub(crate) async fn load(store: Store) -> Result<Self, StoreError> {
        let mut machine = Self {
            replica: Replica::default(),
            applied: None,
            membership: StoredMembership::default(),
            changes: 0,
            view: watch::Sender::new(StateView::default()),
            snapshot_index: 0,
            is_snapshot_requested: Arc::default(),
            store,
        };
        if let Some(snapshot) = machine.store.read_snapshot().await? {
            let (state, _) = decode(snapshot.snapshot).await?;
            machine.replace(&snapshot.meta, state);
        }
        Ok(machine)
    }

    /// Subscribes to the published states.
    pub(crate) fn watch(&self) -> watch::Receiver<StateView> {
        self.view.subscribe()
    }

    /// Returns the flag that requests a snapshot. If it is set, the next snapshot is built even if too few entries have
    /// been applied to make one worthwhile.
    pub(crate) fn snapshot_request(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.is_snapshot_requested)
    }

    fn applied_index(&self) -> u64 {
        self.applied.map_or(0, |id| id.index)
    }

    /// Whether enough entries have been applied since the last snapshot. A snapshot encodes every VM, so this requires
    /// as many new entries as there are VMs. That keeps the snapshot cost per entry independent of the cluster's size.
    fn is_snapshot_worthwhile(&self) -> bool {
        let gap = (self.replica.front().vms.len() as u64).min(SNAPSHOT_GAP_MAX);
        self.applied_index() >= self.snapshot_index + gap
    }

    fn replace(&mut self, meta: &SnapshotMeta, state: State) {
        self.replica = Replica::new(state);
        self.applied = meta.last_log_id;
        self.snapshot_index = self.applied_index();
        self.membership = meta.last_membership.clone();
        self.publish();
    }

    fn publish(&self) {
        let state = self.replica.front();
        self.store.versions().note_cluster(state.version);
        self.view.send_replace(StateView::new(self.applied, state, self.changes));
    }

    /// Applies a batch, publishes the new state, and only then replies to the proposers. A proposer that gets a reply
    /// therefore sees its command's effect in the published state.
    fn apply_batch(&mut self, commands: &mut Vec<Command>, steps: &mut Vec<Step>) {
        if steps.is_empty() {
            return;
        }
        let mut outcomes = self.replica.apply(std::mem::take(commands)).into_iter();
        self.publish();
        for step in steps.drain(..) {
            match step {
                Step::Command(responder) => answer(responder, outcomes.next()),
                Step::Internal(responder) => answer(responder, None),
            }
        }
    }

    fn note(&mut self, entry: Entry, commands: &mut Vec<Command>) -> bool {
        self.applied = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Normal(proposal) => {
                self.changes += u64::from(!matches!(proposal.0.change, Change::Audit(_)));
                commands.push(proposal.0);
                return true;
            }
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
            }
            EntryPayload::Blank => {}
        }
        false
    }
}

fn answer(responder: Option<ApplyResponder<TypeConfig>>, outcome: Option<Outcome>) {
    if let Some(responder) = responder {
        responder.send(outcome.map_or(Applied::Internal, Applied::Outcome));
    }
}

/// Decodes a snapshot on a blocking thread.
async fn decode(image: Vec<u8>) -> Result<(State, Vec<u8>), StoreError> {
    let decoded =
        tokio::task::spawn_blocking(move || codec::decode_snapshot(&image).map(|s| (s, image)));
    decoded
        .await
        .map_err(|_| StoreError::Closed)?
        .map_err(|source| StoreError::Corrupt { subject: "the snapshot".into(), source })
}

/// The state, membership and log position from which a snapshot is built.
pub struct SnapshotBuilder {
    store: Store,
    state: Arc<State>,
    meta: SnapshotMeta,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let state = Arc::clone(&self.state);
        let encoded = tokio::task::spawn_blocking(move || codec::encode_snapshot(&state)).await;
        let image = encoded.map_err(|_| StoreError::Closed)?;
        self.store.write_snapshot(&self.meta, &image).await?;
        Ok(Snapshot { meta: self.meta.clone(), snapshot: image })
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let (mut commands, mut steps) = (Vec::new(), Vec::new());
        while let Some((entry, responder)) = entries.try_next().await? {
            let is_command = self.note(entry, &mut commands);
            steps.push(if is_command {
                Step::Command(responder)
            } else {
                Step::Internal(responder)
            });
            if steps.len() >= PUBLISH_ENTRIES {
                self.apply_batch(&mut commands, &mut steps);
            }
        }
        self.apply_batch(&mut commands, &mut steps);
        Ok(())
    }

    /// Returns `None` to skip a snapshot. openraft then asks again after another `snapshot_entries` are committed.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder> {
        let is_requested = self.is_snapshot_requested.swap(false, Ordering::Relaxed);
        if force || is_requested || self.is_snapshot_worthwhile() {
            Some(self.get_snapshot_builder().await)
        } else {
            None
        }
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        self.snapshot_index = self.applied_index();
        let last_membership = self.membership.clone();
        SnapshotBuilder {
            store: self.store.clone(),
            state: self.replica.front(),
            meta: SnapshotMeta { last_log_id: self.applied, last_membership },
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Vec<u8>,
    ) -> Result<(), io::Error> {
        // Decode the image before storing it, so that an unreadable image never replaces a good one. Store the image
        // before installing it in memory, so that a crash before the image is stored leaves the old state and its log.
        let (state, image) = decode(snapshot).await?;
        self.store.write_snapshot(meta, &image).await?;
        self.replace(meta, state);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        Ok(self.store.read_snapshot().await?)
    }
}

#[cfg(test)]
mod tests {
    use bellwether_core::Vm;
    use bellwether_proto::v1;
    use bellwether_types::{VmId, VmRules};

    use super::*;
    use crate::testing::{log_id, open_store};

    fn state_with(vms: u64) -> State {
        let (name, kernel) = ("web".into(), "/k".into());
        let spec = v1::VmSpec { name, vcpus: 1, memory_mib: 64, kernel, ..Default::default() };
        let vm = Vm::new(VmId::MIN, spec.try_into().unwrap(), VmRules::default(), 0);
        let id = |number: u64| format!("00000000-0000-0000-0000-{number:012}").parse().unwrap();
        State { vms: (0..vms).map(|number| (id(number), vm.clone())).collect(), ..State::default() }
    }

    #[tokio::test]
    async fn the_snapshot_interval_grows_with_the_vm_count_unless_a_snapshot_is_requested() {
        let dir = tempfile::tempdir().unwrap();
        let mut machine = StateMachine::load(open_store(dir.path())).await.unwrap();
        machine.replica = Replica::new(state_with(250));
        let mut taken = Vec::new();
        for index in (100..=1_000).step_by(100) {
            machine.applied = Some(log_id(1, index));
            machine.snapshot_request().store(index == 700, Ordering::Relaxed);
            taken.extend(machine.try_create_snapshot_builder(false).await.map(|_| index));
        }
        assert_eq!(taken, [300, 600, 700, 1_000]);
    }
}
