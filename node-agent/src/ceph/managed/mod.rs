//! This node's part in managed Ceph (ADR 0058): its daemons, its mount, and telling Ceph of lost hosts.
//!
//! The leader sends the configuration, and the node stores it, so Ceph starts without the controllers. Each loop here
//! compares what exists with what should, and so continues after a crash at any point. The daemons outlive the agent.

mod connection;
mod daemons;
mod keys;
mod leave;
pub(crate) mod mount;
mod osds;
mod peers;
mod process;
mod service;
mod settings;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bellwether_agent_core::reach::Reach;
use bellwether_ceph::{CephDir, Context, Disk, Error, Result, host};
use bellwether_proto::v1;
use bellwether_types::NodeId;
use bellwether_types::ceph::{ADMIN_USER, host_user};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{RwLock, watch};
use tokio::time::{Instant, sleep};

use self::connection::Connection;
pub use self::service::ManagedCephService;
use crate::config::AgentConfig;
use crate::node::Node;

const INTERVAL: Duration = Duration::from_secs(2);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
const CONFIG_FILE: &str = "config.pb";

#[derive(Default)]
struct Known {
    address: Option<IpAddr>,
    can_run_monitor: bool,
    /// The number of the installed release.
    release: Option<u32>,
    release_read: Option<Instant>,
    /// Whether the connection uses this host's own key.
    has_own_key: bool,
    /// Whether this host has its own key, and no mount with the shared one.
    has_left_shared_key: bool,
    /// The ID of this node's client, while the file system is mounted.
    client: Option<u64>,
    reserved_mib: u64,
    /// The last failure of each step, by the step's name.
    problems: BTreeMap<&'static str, String>,
    disks: Vec<Disk>,
    /// Why a disk's OSD does not run.
    disk_problems: BTreeMap<uuid::Uuid, String>,
    /// For each daemon that has not run for long, its last start and the number of starts.
    starts: BTreeMap<String, (Instant, u32)>,
    /// Where each daemon was last found in `/proc`.
    processes: BTreeMap<String, PathBuf>,
    reach: Reach,
    /// The address of each client of the file system, by its ID.
    sessions: BTreeMap<u64, String>,
    sessions_read: Option<Instant>,
}

pub struct Managed {
    node: Arc<Node>,
    dir: CephDir,
    settings: AgentConfig,
    config: watch::Sender<v1::CephConfig>,
    ceph: Connection,
    known: Mutex<Known>,
    /// Held while an OSD is created, started or erased.
    osd_turn: tokio::sync::Mutex<()>,
    /// Shared by all blocking work, which continues even if its caller is dropped.
    work: Arc<RwLock<()>>,
    /// Whether the cluster says that this node was removed.
    pub(super) is_removed: watch::Sender<bool>,
}

impl std::fmt::Debug for Managed {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Managed").finish_non_exhaustive()
    }
}

impl Managed {
    pub fn open(node: Arc<Node>, settings: &AgentConfig) -> Arc<Self> {
        let dir = CephDir::beside(&node.own_files.data_dir);
        let path = dir.path().join(CONFIG_FILE);
        let read = || {
            v1::CephConfig::decode(&*std::fs::read(&path).context("read", &path)?)
                .context("read", &path)
        };
        let mut stored = v1::CephConfig::default();
        if path.exists() {
            match read() {
                Ok(config) => stored = config,
                Err(error) => {
                    tracing::warn!(%error, "waiting for the leader to configure Ceph again")
                }
            }
        }
        let managed = Self {
            config: watch::Sender::new(stored),
            ceph: Connection::new(dir.conf(), node.allow(COMMAND_TIMEOUT)),
            settings: settings.clone(),
            known: Mutex::default(),
            osd_turn: <_>::default(),
            work: Arc::default(),
            is_removed: watch::Sender::new(false),
            node,
            dir,
        };
        managed.note("disks", managed.note_disks());
        Arc::new(managed)
    }

    fn config(&self) -> v1::CephConfig {
        self.config.borrow().clone()
    }

    fn is_monitor(&self) -> bool {
        self.config.borrow().hosts.iter().any(|it| it.is_monitor && NodeId(it.node) == self.node.id)
    }

    pub fn is_witness(&self) -> bool {
        self.dir.is_witness()
    }

    /// The memory that this node's daemons need.
    pub fn reserved_mib(&self) -> u64 {
        self.known.lock().reserved_mib
    }

    /// Ceph's configuration file, if a path lies on managed Ceph.
    pub fn conf_for(&self, path: &Path) -> Option<PathBuf> {
        let config = self.config.borrow();
        if config.path.is_empty() || !path.starts_with(&config.path) {
            return None;
        }
        Some(self.dir.conf())
    }

    fn address(&self, network: &str) -> Result<IpAddr> {
        let network = Some(network).filter(|it| !it.is_empty()).map(str::parse).transpose();
        host::address(network.map_err(Error::InvalidNetwork)?, self.node.address)
    }

    /// Records the outcome of a step for the next report.
    fn note<T>(&self, step: &'static str, outcome: Result<T>) -> Option<T> {
        let before = self.known.lock().problems.remove(step);
        let note = |error: Error| {
            let problem = error.to_string();
            if before.as_ref() != Some(&problem) {
                tracing::warn!(step, problem, "a step of managed Ceph has failed");
            }
            self.known.lock().problems.insert(step, problem);
        };
        outcome.map_err(note).ok()
    }

    /// Runs work that can wait for a disk or another program.
    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (this, running) = (Arc::clone(self), Arc::clone(&self.work).read_owned().await);
        tokio::task::spawn_blocking(move || {
            let _running = running;
            work(&this)
        })
        .await
        .map_err(|it| Error::WorkAborted(it.into()))?
    }

    /// Runs for as long as the agent does.
    pub async fn run(self: &Arc<Self>) {
        loop {
            let _never_closed =
                self.config.subscribe().wait_for(|it| !it.fsid.is_empty()).await.is_ok();
            tokio::select! {
                () = self.serve() => {}
                () = self.await_removal() => {}
            }
            while self.note("removal", self.leave().await).is_none() {
                sleep(INTERVAL).await;
            }
        }
    }

    async fn serve(self: &Arc<Self>) {
        let write_settings =
            async || self.note("settings", self.blocking(Self::write_settings).await);
        while write_settings().await.is_none() {
            sleep(INTERVAL).await;
        }
        tokio::join!(
            self.repeat(write_settings),
            self.repeat(async || self.connect().await),
            self.repeat(async || self.note("monitor", self.ensure_monitor().await)),
            self.repeat(async || self.note("manager", self.ensure_service("mgr").await)),
            self.repeat(async || self.note("metadata server", self.ensure_service("mds").await)),
            self.repeat(async || self.note("disks", self.ensure_osds().await)),
            self.repeat(async || self.note("mount", self.ensure_mount().await)),
            self.repeat(async || self.refresh_sessions().await),
            self.watch_peers(),
        );
    }

    /// Keeps the connection to Ceph until it ends, or its key may no longer be the right one.
    async fn connect(&self) {
        let key = self.own_key();
        let was_removed = *self.is_removed.borrow();
        let user = if key.is_some() { host_user(self.node.id) } else { ADMIN_USER.to_owned() };
        self.known.lock().has_own_key = key.is_some();
        let is_current = || self.own_key() == key && *self.is_removed.borrow() == was_removed;
        let outdated = async {
            while is_current() {
                sleep(INTERVAL).await;
            }
        };
        tokio::select! {
            outcome = self.ceph.serve(&user) => tracing::warn!(?outcome, "the connection to Ceph has ended"),
            () = outdated => {}
        }
    }

    async fn repeat<T>(&self, step: impl AsyncFn() -> T) {
        loop {
            step().await;
            sleep(self.node.allow(INTERVAL)).await;
        }
    }
}
