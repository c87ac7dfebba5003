//! The state and handles that all parts of the controller share.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::marker::PhantomData;
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;

use bellwether_core::command::Change;
use bellwether_core::observe::NodeReport;
use bellwether_core::tasks::task::Measures;
use bellwether_core::version::Support;
use bellwether_core::{Command, Observed, Outcome, State, Timing};
use bellwether_member::{LiveIdentity, MemberConfig};
use bellwether_pki::{CaPin, IdentityFiles};
use bellwether_proxy::ProxySettings;
use bellwether_raft::{ProposeError, RaftHandle};
use bellwether_types::{MemberRole, NodeId, TaskId, WatchdogTiming};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::Instant;

use super::clock::Clock;
use super::inventory::Inventory;
use super::links::Links;
use super::parts::Parts;

/// The operator's settings for one controller.
pub struct Settings {
    pub timing: Timing,
    pub watchdog: Option<WatchdogTiming>,
    pub data_dir: PathBuf,
    pub proxy: ProxySettings,
}

/// One controller of the cluster.
pub struct Controller {
    pub member: MemberConfig,
    pub identity: Arc<LiveIdentity>,
    pub timing: Timing,
    /// The timing of the `watchdog` fence proof, if it is enabled.
    pub watchdog: Option<WatchdogTiming>,
    /// The data directory, which also holds the settings of the nodes' fence agents.
    pub data_dir: PathBuf,
    /// The outbound proxy for webhooks and OpenID Connect.
    pub proxy: ProxySettings,
    pub raft: RaftHandle,
    pub links: Links,
    pub clock: Clock,
    pub inventory: Inventory,
    /// A lock that keeps a member's join and an increase of the cluster version from overlapping. Each of the two holds
    /// the lock from its check until its commit.
    pub version_turn: tokio::sync::Mutex<()>,
    parts: Parts,
    /// Counts changes to data that exists only in the leader's memory, other than the agents' reports.
    volatile_changes: watch::Sender<u64>,
    observed: Mutex<Observed>,
    /// Changes of the nodes' capabilities that the leader still has to commit. They are queued so that lease renewals
    /// do not wait for the commit.
    capability_update: watch::Sender<BTreeMap<NodeId, Change>>,
    /// The progress of the pre-copies that this leader monitors.
    progress: watch::Sender<BTreeMap<TaskId, Measures>>,
    /// Counts reports, to wake the tasks that wait for one.
    reports: watch::Sender<u64>,
}

/// A short-lived view of the cluster state. While anyone holds a view, a commit has to copy the whole state before
/// changing it. That is costly in a large cluster, which has many commands in flight at any time. So code that holds a
/// view across an await does not compile.
pub struct StateGuard {
    state: Arc<State>,
    /// Makes the guard `!Send`, so that it cannot be held across an await.
    _not_send: PhantomData<*const ()>,
}

impl Deref for StateGuard {
    type Target = State;

    fn deref(&self) -> &State {
        &self.state
    }
}

impl Controller {
    pub fn new(
        member: MemberConfig,
        identity: Arc<LiveIdentity>,
        settings: Settings,
        raft: RaftHandle,
        links: Links,
    ) -> Self {
        let Settings { timing, watchdog, data_dir, proxy } = settings;
        Self {
            member,
            identity,
            timing,
            watchdog,
            data_dir,
            proxy,
            raft,
            links,
            clock: Clock::start(),
            inventory: Inventory::default(),
            parts: Parts::default(),
            volatile_changes: watch::Sender::new(0),
            version_turn: tokio::sync::Mutex::default(),
            observed: Mutex::default(),
            capability_update: watch::Sender::default(),
            progress: watch::Sender::default(),
            reports: watch::Sender::new(0),
        }
    }

    /// Returns a feature's in-memory state, which is created on first use.
    pub fn part<T: Default + Send + Sync + 'static>(&self) -> &T {
        self.parts.get()
    }

    /// Tells the clients of `WatchCluster` that something in the leader's memory has changed.
    pub fn note_volatile_change(&self) {
        self.volatile_changes.send_modify(|count| *count += 1);
    }

    /// A number that changes whenever anything that the API shows may have changed. Audit entries and lease renewals do
    /// not change it, because a client that reloads after each change could otherwise cause the next change itself.
    pub fn revision(&self) -> u64 {
        let view = self.raft.view();
        let term = view.last_applied.map(|at| at.term);
        let (reports, volatile) = (*self.reports.borrow(), *self.volatile_changes.borrow());
        let mut hasher = DefaultHasher::new();
        (term, view.changes, reports, volatile).hash(&mut hasher);
        hasher.finish()
    }

    /// The state as of the last entry applied here.
    pub fn state(&self) -> StateGuard {
        StateGuard { state: self.raft.view().state, _not_send: PhantomData }
    }

    /// The current state, for long work on a separate thread. See [`StateGuard`] for the cost of holding it.
    pub fn state_to_keep(&self) -> Arc<State> {
        self.raft.view().state
    }

    /// The certificate and the CAs in use.
    pub fn files(&self) -> Arc<IdentityFiles> {
        self.identity.files()
    }

    /// The CA pin to put into join tokens and to send to paired sites. It identifies the newest CA with which every
    /// controller's certificate can be verified.
    pub fn ca_pin(&self) -> CaPin {
        let files = self.files();
        let (pins, rotated) = (files.trusted().pins(), self.state().authorities.pin.parse().ok());
        rotated.filter(|pin| pins.contains(pin)).or(pins.first().copied()).unwrap_or(files.ca_pin())
    }

    /// The cluster's key for state files, or why this controller does not have it.
    pub fn state_key(&self) -> Result<Vec<u8>, &'static str> {
        let missing = "the leader lacks the CA key, from which the state file key is derived; \
            copy `ca-key.pem` from another controller's data directory";
        Ok(self.files().ca().ok_or(missing)?.state_key().to_vec())
    }

    /// Whether a member was removed from the cluster. Its certificate may still be valid.
    pub fn was_removed(&self, role: MemberRole, id: u64) -> bool {
        self.state().removed.contains(&(role, id))
    }

    /// The agents' latest reports to this controller. The lock is never held across an await.
    pub fn observed(&self) -> MutexGuard<'_, Observed> {
        self.observed.lock()
    }

    /// Updates the observations and wakes the waiters.
    pub fn note(&self, change: impl FnOnce(&mut Observed)) {
        change(&mut self.observed());
        self.reports.send_modify(|count| *count += 1);
    }

    /// Records a task's progress within its step. It is not replicated, because it goes stale quickly.
    pub fn note_progress(&self, task: TaskId, measures: Measures) {
        self.progress.send_modify(|all| drop(all.insert(task, measures)));
    }

    pub fn forget_progress(&self, task: TaskId) {
        self.progress.send_if_modified(|all| all.remove(&task).is_some());
    }

    pub fn watch_progress(&self) -> watch::Receiver<BTreeMap<TaskId, Measures>> {
        self.progress.subscribe()
    }

    /// Records an agent's report. Waiters are woken only if something changed, not on every heartbeat.
    pub fn take_report(&self, node: NodeId, report: NodeReport) {
        let state = self.state();
        if self.observed().take(node, report, &state) {
            self.reports.send_modify(|count| *count += 1);
        }
    }

    pub fn watch_reports(&self) -> watch::Receiver<u64> {
        self.reports.subscribe()
    }

    pub fn note_capability_update(&self, node: NodeId, change: Change) {
        self.capability_update.send_modify(|queued| drop(queued.insert(node, change)));
    }

    pub fn take_capability_updates(&self) -> Vec<Change> {
        self.capability_update.send_replace(BTreeMap::new()).into_values().collect()
    }

    pub async fn await_capability_updates(&self) {
        let mut updates = self.capability_update.subscribe();
        let _never_closed = updates.wait_for(|updates| !updates.is_empty()).await.map(drop);
    }

    /// The highest cluster version that each controller supports, from its latest reply. With `since`, older replies
    /// are ignored.
    pub fn support(&self, since: Option<Instant>) -> Support {
        let releases = self.raft.releases(since).into_iter();
        releases.map(|(id, release)| (id, release.max_cluster_version)).collect()
    }

    /// Commits a change, stamped with this leader's clock.
    pub async fn propose(&self, change: Change) -> Result<Outcome, ProposeError> {
        self.raft.propose(Command { at: self.clock.now_ms(), change }).await
    }
}
