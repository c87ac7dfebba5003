//! Raft configuration: identity, data directory, timers and limits.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::error::StartError;
use crate::store::FatalHook;

/// The configuration of one controller's Raft.
#[derive(Clone)]
pub struct RaftConfig {
    /// This controller's ID. The database stores the ID, and cannot be opened with a different one.
    pub node_id: u64,
    /// The name of the cluster, for logs.
    pub cluster_name: String,
    /// The directory of `raft.redb`. It is created if it does not exist.
    pub data_dir: PathBuf,
    /// The highest cluster version that this controller reports to support.
    pub max_cluster_version: u32,
    pub timers: Timers,
    pub limits: Limits,
    /// Called once, on the writer's thread, when a commit failed. What is on disk is then unknown,
    /// so the process is expected to abort: see [`crate::abort_process`].
    pub on_fatal: FatalHook,
}

impl RaftConfig {
    /// The default configuration, with a fatal hook that aborts the process.
    pub fn new(node_id: u64, data_dir: impl Into<PathBuf>) -> Self {
        Self {
            node_id,
            cluster_name: "bellwether".into(),
            data_dir: data_dir.into(),
            max_cluster_version: bellwether_core::version::LATEST,
            timers: Timers::default(),
            limits: Limits::default(),
            on_fatal: Arc::new(crate::store::abort_process),
        }
    }

    pub(crate) fn openraft(&self) -> Result<openraft::Config, StartError> {
        let config = openraft::Config {
            cluster_name: self.cluster_name.clone(),
            heartbeat_interval: millis(self.timers.heartbeat_period()),
            quorum_loss_probe_interval: Some(millis(self.timers.heartbeat_pause())),
            election_timeout_min: millis(self.timers.election_timeout_min),
            election_timeout_max: millis(self.timers.election_timeout_max),
            install_snapshot_timeout: millis(self.timers.snapshot_timeout),
            snapshot_policy: openraft::SnapshotPolicy::LogsSinceLast(self.limits.snapshot_entries),
            max_in_snapshot_log_to_keep: self.limits.kept_entries,
            // A follower that lags by fewer entries than this catches up from the log. The threshold must exceed the
            // number of entries kept after a snapshot, or each snapshot transfer would make another one necessary.
            replication_lag_threshold: self.limits.snapshot_entries + self.limits.kept_entries,
            max_payload_entries: self.limits.append_entries_max,
            purge_batch_size: 64,
            api_channel_size: Some(4096),
            notification_channel_size: Some(4096),
            // Send an entry to the followers while the leader is still writing it to its own disk.
            broadcast_submitted_on_append: Some(true),
            enable_pre_vote: Some(true),
            // A restarted leader has lost its volatile state (granted leases, timers), so it must be elected again. As
            // a result, each term is one uninterrupted leadership.
            enable_leader_restore: Some(false),
            ..openraft::Config::default()
        };
        config.validate().map_err(|error| StartError::Config(error.to_string()))
    }
}

/// Timeouts and intervals. The defaults suit hosts that also run VMs; openraft's own (50 ms, 150-300 ms) do not.
#[derive(Clone, Debug)]
pub struct Timers {
    pub heartbeat_interval: Duration,
    pub election_timeout_min: Duration,
    pub election_timeout_max: Duration,
    /// The timeout for an `AppendEntries` call that is not a heartbeat. It includes the peer's disk write.
    pub append_timeout: Duration,
    /// How long connecting may take. An RPC may time out earlier without cancelling the attempt.
    pub connect_timeout: Duration,
    /// The timeout for transferring a whole snapshot. The next field limits how long the stream may stall.
    pub snapshot_timeout: Duration,
    pub snapshot_idle_timeout: Duration,
    /// How long a proposal waits before its outcome is reported as unknown.
    pub propose_timeout: Duration,
    /// How long a confirmation of leadership waits for a quorum.
    pub confirm_timeout: Duration,
    /// The timeout for a change of membership or a transfer of leadership.
    pub admin_timeout: Duration,
    /// The minimum time from the start of a log transaction with few entries to the start of the next, so that more
    /// entries share one commit. It applies only under a steady load from several proposers.
    pub commit_gap: Duration,
}

impl Timers {
    /// The time between periodic heartbeats, which openraft also uses as their timeout. To tolerate distant voters, it is
    /// twice the configured interval, unless that would come close to half of the election timeout. Lease renewals
    /// cause further heartbeats several times a second.
    fn heartbeat_period(&self) -> Duration {
        let has_room = self.heartbeat_interval.saturating_mul(5) <= self.election_timeout_min;
        if has_room { self.heartbeat_interval.saturating_mul(2) } else { self.heartbeat_interval }
    }

    /// The longest supported round trip between voters. A heartbeat is abandoned after three quarters of its period,
    /// and an eighth is left for the peer's work and for jitter.
    pub fn round_trip_max(&self) -> Duration {
        self.heartbeat_period().saturating_mul(5) / 8
    }

    /// How long a leader that has lost its quorum sends no heartbeats, before it tries again for as long.
    ///
    /// A voter that hears a leader neither votes nor stands for election, so a leader that reaches only a minority could
    /// block the majority forever. The pause covers such a voter's lease on the leader and its election timeout, each
    /// at most `election_timeout_max`, and the election itself. openraft allows no pause below the first two, and
    /// lets nothing but answered replication end one early, so a returning quorum can wait for a whole pause.
    fn heartbeat_pause(&self) -> Duration {
        self.election_timeout_max.saturating_mul(2).saturating_add(self.election_timeout_min)
    }
}

impl Default for Timers {
    fn default() -> Self {
        Self {
            heartbeat_interval: Duration::from_millis(200),
            election_timeout_min: Duration::from_millis(1000),
            election_timeout_max: Duration::from_millis(2000),
            append_timeout: Duration::from_millis(2000),
            connect_timeout: Duration::from_secs(5),
            snapshot_timeout: Duration::from_secs(600),
            snapshot_idle_timeout: Duration::from_secs(30),
            propose_timeout: Duration::from_secs(10),
            confirm_timeout: Duration::from_secs(2),
            admin_timeout: Duration::from_secs(60),
            commit_gap: Duration::from_millis(8),
        }
    }
}

/// Size limits.
#[derive(Clone, Debug)]
pub struct Limits {
    /// The number of entries between snapshots. A cluster with more VMs than this takes snapshots less often, because
    /// each one encodes every VM.
    pub snapshot_entries: u64,
    /// How many entries stay in the log although a snapshot covers them. They let a slightly lagging follower catch up
    /// without a snapshot.
    pub kept_entries: u64,
    /// The most entries in one `AppendEntries`. Its size is also bounded by `message_bytes`.
    pub append_entries_max: u64,
    /// The largest RPC message, sent or received.
    pub message_bytes: usize,
    /// The largest snapshot, sent or received.
    pub snapshot_bytes: usize,
    /// The maximum number of jobs in the queue of the database's writer thread.
    pub write_queue: usize,
    /// The size of redb's page cache.
    pub cache_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            snapshot_entries: 5000,
            kept_entries: 1000,
            append_entries_max: 300,
            message_bytes: 16 << 20,
            snapshot_bytes: 1 << 30,
            write_queue: 1024,
            cache_bytes: 64 << 20,
        }
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_pass_openrafts_checks() {
        let config = RaftConfig::new(1, "/nowhere").openraft().unwrap();
        assert_eq!(config.enable_pre_vote, Some(true));
        assert_eq!(config.enable_leader_restore, Some(false));
    }

    #[test]
    fn the_heartbeat_period_is_doubled_only_if_the_election_timeout_is_long_enough() {
        let mut config = RaftConfig::new(1, "/nowhere");
        assert_eq!(config.openraft().unwrap().heartbeat_interval, 400);
        config.timers.heartbeat_interval = Duration::from_millis(600);
        assert_eq!(config.openraft().unwrap().heartbeat_interval, 600);
    }

    #[test]
    fn timers_that_cannot_work_are_refused() {
        let mut config = RaftConfig::new(1, "/nowhere");
        config.timers.election_timeout_min = config.timers.heartbeat_interval;
        assert!(matches!(config.openraft(), Err(StartError::Config(_))));
    }
}
