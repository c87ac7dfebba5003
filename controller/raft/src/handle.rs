//! The controller's handle to its Raft instance.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::{Command, Outcome, version};
use bellwether_encoding::{Convert, Encoding, pb};
use openraft::LinearizerOption;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::error::{InitializeError as OpenraftInitializeError, RaftError};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::config::RaftConfig;
use crate::error::{
    ConfirmError, InitializeError, LeaderHint, ProposeError, SnapshotError, StartError,
    TransferError, fatal_text,
};
use crate::machine::{StateMachine, StateView};
use crate::network::{Connect, NetworkFactory};
use crate::server::RaftService;
use crate::status::{RaftStatus, StatusWatch, Stopped};
use crate::store::{Store, StoreOptions};
use crate::succession::Succession;
use crate::types::{Applied, ControllerNode, Proposal, TypeConfig};
use crate::versions::Release;

/// A generous upper bound on the overhead, in bytes, of the Raft message that carries a command.
const ENTRY_OVERHEAD_BYTES: usize = 64 << 10;

/// Evidence that a quorum confirmed this controller as the leader after the confirmation was requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConfirmedLeadership {
    /// The term identifies the leadership: no other controller ever leads in it.
    pub term: u64,
    /// The local state has applied the log at least up to this index. It therefore includes every write that was
    /// acknowledged before the confirmation was requested.
    pub read_index: u64,
}

/// One controller's Raft. Clones share the same instance.
#[derive(Clone)]
pub struct RaftHandle {
    pub(crate) raft: openraft::Raft<TypeConfig, StateMachine>,
    store: Store,
    view: watch::Receiver<StateView>,
    is_snapshot_requested: Arc<AtomicBool>,
    succession: Arc<Succession>,
    network: NetworkFactory,
    pub(crate) config: Arc<RaftConfig>,
}

impl RaftHandle {
    /// Opens the database, recovers the state, and rejoins the Raft group stored in it. A new database belongs to no
    /// group: it waits for [`Self::initialize_single`], or for a leader that adds it.
    pub async fn start(config: RaftConfig, connector: impl Connect) -> Result<Self, StartError> {
        let options = StoreOptions {
            node_id: config.node_id,
            cache_bytes: config.limits.cache_bytes,
            write_queue: config.limits.write_queue,
            commit_gap: config.timers.commit_gap,
            on_fatal: Arc::clone(&config.on_fatal),
        };
        let data_dir = config.data_dir.clone();
        let store = tokio::task::spawn_blocking(move || Store::open(&data_dir, options))
            .await
            .map_err(|error| StartError::Raft(error.to_string()))??;
        Self::start_on(config, connector, store).await
    }

    /// Like [`Self::start`], on a database that is already open.
    pub(crate) async fn start_on(
        config: RaftConfig,
        connector: impl Connect,
        store: Store,
    ) -> Result<Self, StartError> {
        let openraft = match config.openraft() {
            Ok(openraft) => Arc::new(openraft),
            Err(error) => return Err(give_up(&store, error).await),
        };
        let machine = match StateMachine::load(store.clone()).await {
            Ok(machine) => machine,
            Err(error) => return Err(give_up(&store, error.into()).await),
        };
        let (view, is_snapshot_requested) = (machine.watch(), machine.snapshot_request());
        let (timers, limits) = (config.timers.clone(), config.limits.clone());
        let (id, connector) = (config.node_id, Arc::new(connector));
        let network = NetworkFactory::new(id, connector, timers, limits, store.versions());
        let (directory, succession) = (network.directory(), network.succession());
        let started =
            openraft::Raft::new(config.node_id, openraft, network.clone(), store.clone(), machine)
                .await;
        match started {
            Ok(raft) => {
                directory.get_or_init(|| raft.metrics());
                Ok(Self {
                    raft,
                    store,
                    view,
                    is_snapshot_requested,
                    succession,
                    network,
                    config: Arc::new(config),
                })
            }
            Err(error) => Err(give_up(&store, StartError::Raft(error.to_string())).await),
        }
    }

    /// The service for other controllers.
    pub fn service(&self) -> RaftService {
        let idle = self.config.timers.snapshot_idle_timeout;
        RaftService::new(
            self.raft.clone(),
            self.config.limits.clone(),
            idle,
            self.own_release(),
            Arc::clone(&self.succession),
        )
    }

    fn own_release(&self) -> Release {
        Release::own(self.config.max_cluster_version)
    }

    /// The software release that this controller runs, and that of each peer that has replied to it. With `since`, only
    /// replies to calls sent at or after that time count.
    pub fn releases(&self, since: Option<Instant>) -> BTreeMap<u64, Release> {
        let mut releases = self.store.versions().peers(since);
        releases.insert(self.config.node_id, self.own_release());
        releases
    }

    /// Creates a cluster whose only controller is this one.
    pub async fn initialize_single(&self, node: ControllerNode) -> Result<(), InitializeError> {
        let members = BTreeMap::from([(self.config.node_id, node)]);
        self.raft.initialize(members).await.map_err(|error| match error {
            RaftError::APIError(OpenraftInitializeError::NotAllowed(_)) => {
                InitializeError::AlreadyInitialized
            }
            RaftError::APIError(error) => InitializeError::Rejected(error.to_string()),
            RaftError::Fatal(fatal) => InitializeError::Fatal(fatal_text(&fatal)),
        })
    }

    /// Whether this controller belongs, or belonged, to a cluster.
    pub async fn is_initialized(&self) -> Result<bool, InitializeError> {
        let known = self.raft.is_initialized().await;
        known.map_err(|fatal| InitializeError::Fatal(fatal_text(&fatal)))
    }

    /// Commits a command and returns the outcome of applying it. When this returns, [`Self::view`] shows the effect.
    /// If the future is dropped, the outcome is unknown.
    pub async fn propose(&self, command: Command) -> Result<Outcome, ProposeError> {
        self.check(&command)?;
        let begun = Instant::now();
        let deadline = begun + self.config.timers.propose_timeout;
        let retry_until = begun + self.config.timers.election_timeout_max;
        loop {
            let write = self.raft.client_write(Proposal(command.clone()));
            let error = match timeout_at(deadline, write).await {
                Ok(Ok(response)) => return outcome(response.data),
                Ok(Err(error)) => ProposeError::from(error),
                Err(_) => {
                    let waited = self.config.timers.propose_timeout;
                    let reason = format!("no commit after {waited:?}");
                    return Err(ProposeError::OutcomeUnknown { reason });
                }
            };
            let settling =
                matches!(&error, ProposeError::NotLeader { leader } if self.may_lead(leader));
            if !settling || Instant::now() >= retry_until.min(deadline) {
                return Err(error);
            }
            self.pause_before_retry().await;
        }
    }

    /// Refuses a command that a follower could not decode, or that is too large for an RPC message. Either would stop
    /// replication permanently.
    fn check(&self, command: &Command) -> Result<(), ProposeError> {
        let cluster_version = self.view.borrow().state.version;
        let wanted = Encoding::of_version(cluster_version);
        let (encoding, body) =
            bellwether_encoding::encode::<pb::Command>(&command.to_wire(), wanted);
        let needed = match command.change {
            // Always allow this command: all controllers have reported that they support the new version.
            Change::RaiseVersion { .. } => version::FIRST,
            _ if encoding != wanted => command.change.min_version().max(version::PROTOBUF),
            _ => command.change.min_version(),
        };
        if needed > cluster_version {
            return Err(ProposeError::NeedsVersion(needed));
        }
        let max = self.config.limits.message_bytes.saturating_sub(ENTRY_OVERHEAD_BYTES);
        match body.len() {
            bytes if bytes > max => Err(ProposeError::TooLarge { bytes, max }),
            _ => Ok(()),
        }
    }

    /// Whether to retry a write that failed with `NotLeader`. That is worthwhile unless another controller is known to
    /// lead: this one may be a new leader that waits for its first quorum, or an election may be in progress.
    pub(crate) fn may_lead(&self, leader: &LeaderHint) -> bool {
        leader.as_ref().is_none_or(|(id, _)| *id == self.config.node_id)
    }

    /// Sleeps before a refused write is retried. Waiting for a change of Raft's metrics would not work, because Raft
    /// publishes them after every request, including the refused one.
    pub(crate) async fn pause_before_retry(&self) {
        sleep(self.config.timers.heartbeat_interval / 4).await;
    }

    /// Confirms with a quorum that this controller is still the leader, and waits until the local state has caught up
    /// with the read index. Only replies to messages sent after this call began count; a clock-based leader lease is
    /// never used.
    pub async fn confirm_leadership(&self) -> Result<ConfirmedLeadership, ConfirmError> {
        let term = self.raft.server_metrics().borrow_watched().vote.leader_id.term;
        self.succession.note_support(term, self.config.node_id);
        let waited = self.config.timers.confirm_timeout;
        let option = LinearizerOption::new(Some(Duration::ZERO), true).with_wait_timeout(waited);
        let confirmed = timeout(waited, self.raft.ensure_linearizable(option)).await;
        let Ok(confirmed) = confirmed else { return Err(ConfirmError::NoQuorum { waited }) };
        let read = confirmed.map_err(|error| ConfirmError::from_read(error, waited))?;
        Ok(ConfirmedLeadership { term: read.committed_leader_id().term, read_index: read.index() })
    }

    /// For how long no leader before this one can have been confirmed. Call it after a confirmation in `term`.
    pub fn leaderless_ms(&self, term: u64) -> u64 {
        let metrics = self.raft.server_metrics();
        let membership = Arc::clone(&metrics.borrow_watched().membership_config);
        match &membership.membership().get_joint_config()[..] {
            [voters] => {
                self.succession.leaderless_ms(term, self.config.node_id, voters.iter().copied())
            }
            _ => 0,
        }
    }

    /// Measures the round trip to a voter. `None` if it does not answer, or is not a voter.
    pub async fn round_trip(&self, voter: u64) -> Option<Duration> {
        let node = self.status().voters.remove(&voter)?;
        self.network.round_trip(voter, &node).await
    }

    /// The longest round trip between voters that this controller's timers support.
    pub fn round_trip_max(&self) -> Duration {
        self.config.timers.round_trip_max()
    }

    /// The last leader that this controller knew before the present one.
    pub fn predecessor(&self) -> Option<u64> {
        self.succession.predecessor()
    }

    /// The controller that leads, as far as this one knows.
    pub fn leader(&self) -> LeaderHint {
        self.status().leader
    }

    /// This controller's view of the Raft group.
    pub fn status(&self) -> RaftStatus {
        self.watch_status().current()
    }

    /// Subscribes to changes of the status.
    pub fn watch_status(&self) -> StatusWatch {
        StatusWatch::new(self.raft.metrics())
    }

    /// Waits until `condition` is true. Its argument is the term in which this controller leads, or `None` while it
    /// does not lead. Unlike [`Self::watch_status`], this does not wake up for every Raft message.
    pub async fn await_leadership(
        &self,
        condition: impl Fn(Option<u64>) -> bool,
    ) -> Result<(), Stopped> {
        let mut server = self.raft.server_metrics();
        loop {
            let term = {
                let now = server.borrow_watched();
                now.state.is_leader().then_some(now.vote.leader_id.term)
            };
            if condition(term) {
                return Ok(());
            }
            WatchReceiver::changed(&mut server).await.map_err(|_| Stopped)?;
        }
    }

    /// The state as of the last entry applied here. It may be older than the cluster's.
    pub fn view(&self) -> StateView {
        self.view.borrow().clone()
    }

    /// Subscribes to changes of the state. Drop each view promptly, because it keeps a whole state in memory.
    pub fn watch_state(&self) -> watch::Receiver<StateView> {
        self.view.clone()
    }

    /// Hands the leadership to a voter and waits until it leads.
    pub async fn transfer_leadership(&self, to: u64) -> Result<(), TransferError> {
        let status = self.status();
        if !status.is_leader() {
            return Err(TransferError::NotLeader { to, leader: status.leader });
        }
        if to == status.node_id {
            return Ok(());
        }
        if !status.voters.contains_key(&to) {
            return Err(TransferError::NotVoter { to });
        }
        let fatal = |reason: String| TransferError::Fatal { to, reason };
        self.raft.trigger().transfer_leader(to).await.map_err(|e| fatal(fatal_text(&e)))?;
        let waited = 2 * self.config.timers.election_timeout_max;
        let mut watch = self.watch_status();
        let taken =
            watch.wait_for(|now| now.leader.as_ref().is_some_and(|(leader, _)| *leader == to));
        match timeout(waited, taken).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(stopped)) => Err(fatal(stopped.to_string())),
            Err(_) => Err(TransferError::NotTaken { to, waited }),
        }
    }

    /// Takes a snapshot now, without waiting for it.
    pub async fn trigger_snapshot(&self) -> Result<(), SnapshotError> {
        self.is_snapshot_requested.store(true, Ordering::Relaxed);
        self.raft
            .trigger()
            .snapshot()
            .await
            .map_err(|fatal| SnapshotError::Fatal(fatal_text(&fatal)))
    }

    /// Waits until Raft has stopped, and returns the reason. The controller must then exit.
    pub async fn stopped(&self) -> String {
        // Watch the server metrics instead of the full status, which changes with every message. The server metrics
        // seldom change, and their channel closes when Raft stops.
        let mut server = self.raft.server_metrics();
        while WatchReceiver::changed(&mut server).await.is_ok() {}
        match self.watch_status().wait_for(|status| status.stopped.is_some()).await {
            Ok(status) => status.stopped.unwrap_or_default(),
            Err(stopped) => stopped.to_string(),
        }
    }

    /// Stops Raft, flushes pending writes, and closes the database.
    pub async fn shutdown(&self) -> Result<(), StartError> {
        self.raft.shutdown().await.map_err(|error| StartError::Raft(error.to_string()))?;
        match self.store.close().await {
            Ok(()) | Err(crate::StoreError::Closed) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

fn outcome(applied: Applied) -> Result<Outcome, ProposeError> {
    match applied {
        Applied::Outcome(outcome) => Ok(outcome),
        Applied::Internal => Err(ProposeError::OutcomeUnknown {
            reason: "the entry was applied as an internal raft entry".into(),
        }),
    }
}

/// Closes the database, to release its lock, before a failed start is reported.
async fn give_up(store: &Store, error: StartError) -> StartError {
    if let Err(close) = store.close().await {
        tracing::warn!(error = %close, "cannot close the raft database");
    }
    error
}
