//! Fencing on CephFS: this node's Ceph clients, whether it can evict those of others, and the `HostCeph` service.
//!
//! This module covers the storages in one Ceph cluster: that of the first storage on CephFS, which need not be the
//! default one. An evicted mount reconnects by itself (`recover_session=clean`); the files that were open on it stay
//! unusable.

mod checks;
mod command;
mod evict;
pub mod managed;
mod probe;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bellwether_broker::fs::mount::is_on_ceph_fuse;
use bellwether_claim::{MountError, StorageClass, check_mount};
use bellwether_proto::v1;
use bellwether_proto::v1::host_ceph_server::HostCeph;
use bellwether_types::ceph::BLOCKLIST_S;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use tonic::{Request, Response, Status};

use self::checks::CheckError;
use self::command::CephCommand;
use self::managed::Managed;
use self::probe::Probe;
use crate::config::AgentConfig;
use crate::heartbeat::heartbeat_dir;
use crate::lookups::Lookups;

/// The interval between checks of the mounts.
const INTERVAL: Duration = Duration::from_secs(5);
const STORAGE_TIMEOUT: Duration = Duration::from_secs(4);
/// If this node was found unable to evict Ceph clients, it checks again after this time.
const RECHECK: Duration = Duration::from_secs(30);

#[derive(Clone, PartialEq, Eq, Debug)]
struct Client {
    fsid: String,
    id: u64,
    is_fuse: bool,
}

/// Why a storage's mount cannot be used.
#[derive(Debug, thiserror::Error)]
enum UnusableMount {
    #[error(transparent)]
    Refused(#[from] MountError),
    #[error(
        "cannot read {name} of `{}` ({source}); check the mount, which needs Linux 5.11 or ceph-fuse 16",
        path.display()
    )]
    Attribute { path: PathBuf, name: &'static str, source: rustix::io::Errno },
    #[error("`{}` has the unknown client ID {name:?}", path.display())]
    UnknownClient { path: PathBuf, name: String },
    #[error(
        "`{}` has the stripe count {count}, with which a host's loss damages files; set it to 1, and copy the files",
        path.display()
    )]
    Striped { path: PathBuf, count: u32 },
}

fn attribute(path: &Path, name: &'static str) -> Result<String, UnusableMount> {
    let mut value = [0_u8; 64];
    let length = rustix::fs::getxattr(path, name, &mut value[..])
        .map_err(|source| UnusableMount::Attribute { path: path.to_owned(), name, source })?;
    Ok(String::from_utf8_lossy(&value[..length]).into_owned())
}

/// The Ceph client of the mount at `path`; `None` if it is not on CephFS.
fn client_at(path: &Path) -> Result<Option<Client>, UnusableMount> {
    if check_mount(path)? != StorageClass::CephFs {
        return Ok(None);
    }
    let name = attribute(path, "ceph.client_id")?;
    let Some(Ok(id)) = name.strip_prefix("client").map(str::parse) else {
        return Err(UnusableMount::UnknownClient { path: path.to_owned(), name });
    };
    let is_fuse = File::open(path).is_ok_and(|directory| is_on_ceph_fuse(&directory));
    Ok(Some(Client { fsid: attribute(path, "ceph.cluster_fsid")?, id, is_fuse }))
}

/// Refuses a directory whose new files are striped. When Ceph recovers a small one from a dead client, it extends it.
fn check_layout(path: &Path) -> Result<(), UnusableMount> {
    let count_of = |dir| attribute(dir, "ceph.dir.layout.stripe_count").ok()?.parse::<u32>().ok();
    match path.ancestors().find_map(count_of) {
        Some(count @ 2..) => Err(UnusableMount::Striped { path: path.to_owned(), count }),
        _ => Ok(()),
    }
}

#[derive(Debug, Default)]
struct Known {
    /// The default storage, then the named ones.
    storages: Vec<PathBuf>,
    /// The Ceph client of each storage on CephFS. If a mount stops answering, its last known client is kept.
    clients: Vec<(PathBuf, Client)>,
    /// The last result of [`checks::can_evict`].
    can_evict: Option<(Instant, Result<(), Arc<CheckError>>)>,
}

impl Known {
    /// The first storage on CephFS. This node evicts the clients of its Ceph cluster.
    fn first_on_ceph(&self) -> Option<&(PathBuf, Client)> {
        self.storages.iter().find_map(|storage| self.clients.iter().find(|it| it.0 == *storage))
    }

    fn fsid(&self) -> Option<&str> {
        self.first_on_ceph().map(|(_, client)| client.fsid.as_str())
    }

    fn is_default_on_ceph(&self) -> bool {
        self.first_on_ceph().is_some_and(|(path, _)| Some(path) == self.storages.first())
    }

    /// The directory on CephFS in which the probe creates its file.
    fn probe_dir(&self) -> Option<PathBuf> {
        let (storage, _) = self.first_on_ceph()?;
        Some(if self.is_default_on_ceph() { heartbeat_dir(storage) } else { storage.clone() })
    }

    fn status(&self) -> Option<v1::CephStatus> {
        let fsid = self.fsid()?;
        let ours = self.clients.iter().filter(|(_, client)| client.fsid == fsid);
        let mut clients: Vec<u64> = ours.map(|(_, client)| client.id).collect();
        clients.sort_unstable();
        clients.dedup();
        let can_evict = matches!(self.can_evict, Some((_, Ok(()))));
        Some(v1::CephStatus { fsid: fsid.to_owned(), clients, can_evict })
    }

    /// Fails if a storage is mounted with ceph-fuse, whose settings cannot be checked in the mount table.
    fn check_client_kinds(&self) -> Result<(), CheckError> {
        let Some((path, _)) = self.clients.iter().find(|(_, client)| client.is_fuse) else {
            return Ok(());
        };
        Err(CheckError::FuseClient { path: path.clone() })
    }

    /// Fails if a storage is in another Ceph cluster than the first, because no check reaches that cluster.
    fn check_one_cluster(&self) -> Result<(), CheckError> {
        for (path, client) in &self.clients {
            if self.fsid() != Some(client.fsid.as_str()) {
                return Err(CheckError::SecondCluster { path: path.clone() });
            }
        }
        Ok(())
    }

    fn fencing(&self, path: &Path, client: &Client) -> v1::StorageFencing {
        let (method, reason) = match &self.can_evict {
            _ if self.fsid() != Some(client.fsid.as_str()) => {
                ("locks", "the first storage on CephFS is in another Ceph cluster".to_owned())
            }
            None => ("locks", "the permission to evict has not been checked yet".to_owned()),
            Some((_, Err(why))) => ("locks", why.to_string()),
            Some((_, Ok(()))) => ("eviction", format!("CephFS, mounted as client {}", client.id)),
        };
        v1::StorageFencing { path: path.display().to_string(), method: method.to_owned(), reason }
    }
}

/// This node's part in fencing on CephFS.
#[derive(Debug)]
pub struct Ceph {
    command: CephCommand,
    managed: Option<Arc<Managed>>,
    known: Mutex<Known>,
    storages_changed: Notify,
    mounts: Lookups<Option<Client>, UnusableMount>,
    layouts: Lookups<(), UnusableMount>,
    contents: Lookups<Vec<u8>, evict::Unreadable>,
    probe: Probe,
}

impl Ceph {
    pub fn new(config: &AgentConfig, managed: Option<Arc<Managed>>) -> Arc<Self> {
        Arc::new(Self {
            managed,
            command: CephCommand::new(config),
            known: Mutex::default(),
            storages_changed: Notify::new(),
            mounts: Lookups::new(client_at),
            layouts: Lookups::new(check_layout),
            contents: Lookups::new(evict::read),
            probe: Probe::default(),
        })
    }

    /// The configuration file of managed Ceph, if the first storage on CephFS is there.
    fn managed_conf(&self) -> Option<PathBuf> {
        self.managed.as_ref()?.conf_for(&self.known.lock().first_on_ceph()?.0)
    }

    /// The `ceph` command for the first storage on CephFS.
    fn command(&self) -> CephCommand {
        self.managed_conf()
            .map_or_else(|| self.command.clone(), |conf| self.command.for_managed(conf))
    }

    /// The memory that the daemons of managed Ceph need on this node.
    pub fn reserved_mib(&self) -> u64 {
        self.managed.as_ref().map_or(0, |it| it.reserved_mib())
    }

    /// Records whether this node was removed from the cluster. If so, its host leaves managed Ceph.
    pub fn note_removal(&self, is_removed: bool) {
        if let Some(managed) = &self.managed {
            managed.is_removed.send_replace(is_removed);
        }
    }

    /// Takes the cluster's storages from a renewal's reply.
    pub fn update_storages(&self, reply: &v1::RenewReply) {
        let all = std::iter::once(&reply.storage).chain(&reply.named_storages);
        let storages: Vec<PathBuf> = all.map(PathBuf::from).collect();
        let mut known = self.known.lock();
        if !reply.storage.is_empty() && known.storages != storages {
            let fsid = known.fsid().map(str::to_owned);
            known.storages = storages;
            if known.fsid() != fsid.as_deref() {
                known.can_evict = None;
            }
            self.storages_changed.notify_one();
        }
    }

    /// Adds to a renewal request this node's Ceph clients and the fencing method of each storage on CephFS.
    pub fn report(&self, request: &mut v1::RenewRequest) {
        let known = self.known.lock();
        request.ceph = known.status();
        let Some(access) = &mut request.storage else { return };
        // At this point, a storage has the method `eviction` merely because the mount table shows CephFS. But an
        // eviction also needs the Ceph client's ID. So downgrade all these storages to `locks`; the loop below then
        // replaces the entry of each storage whose client is known.
        for unknown in access.fencing.iter_mut().filter(|it| it.method == "eviction") {
            unknown.method = "locks".to_owned();
            unknown.reason = "the mount does not give its Ceph client ID".to_owned();
        }
        for (path, client) in &known.clients {
            let fencing = known.fencing(path, client);
            access.fencing.retain(|other| other.path != fencing.path);
            access.fencing.push(fencing);
        }
    }

    /// Monitors the storages' mounts for as long as the agent runs.
    pub async fn run(&self) {
        loop {
            self.refresh_clients().await;
            if let Some((probe_dir, fsid)) = self.probe_dir_and_fsid() {
                // Create the probe file in advance, because a dead client can block changes to its directory. Before
                // this node evicts a lost node, it writes to the file to test that Ceph works.
                let _tried_again = timeout(STORAGE_TIMEOUT, self.probe.touch(&probe_dir)).await;
                let last = self.known.lock().can_evict.clone();
                if self.managed_conf().is_some() {
                    // This node is the administrator of managed Ceph.
                    self.known.lock().can_evict = Some((Instant::now(), Ok(())));
                } else if last.is_none_or(|(at, result)| result.is_err() && at.elapsed() >= RECHECK)
                    && let Err(error) = self.check_eviction(&fsid).await
                {
                    let reason = error.to_string();
                    tracing::warn!(reason, "this node cannot evict Ceph clients");
                }
            } else {
                // The open file would keep a removed storage from being unmounted.
                let _tried_again = timeout(STORAGE_TIMEOUT, self.probe.close()).await;
            }
            let _or_time = timeout(INTERVAL, self.storages_changed.notified()).await;
        }
    }

    fn probe_dir_and_fsid(&self) -> Option<(PathBuf, String)> {
        let known = self.known.lock();
        Some((known.probe_dir()?, known.fsid()?.to_owned()))
    }

    /// Refreshes the Ceph client of each storage. Returns the reasons why storages are unusable.
    async fn refresh_clients(&self) -> Vec<String> {
        let storages = self.known.lock().storages.clone();
        let mounts = self.mounts.all(&storages, STORAGE_TIMEOUT).await;
        let mut known = self.known.lock();
        let mut problems = Vec::new();
        let fsid = known.fsid().map(str::to_owned);
        known.clients.retain(|(path, _)| storages.contains(path));
        for (path, mount) in storages.into_iter().zip(mounts) {
            match mount {
                None => problems.push(format!("storage `{}` does not answer", path.display())),
                Some(Err(why)) => problems.push(why.to_string()),
                Some(Ok(client)) => {
                    known.clients.retain(|(other, _)| *other != path);
                    known.clients.extend(client.map(|client| (path, client)));
                }
            }
        }
        if known.fsid() != fsid.as_deref() {
            known.can_evict = None;
        }
        problems
    }

    async fn check_eviction(&self, fsid: &str) -> Result<(), Arc<CheckError>> {
        let result = checks::can_evict(&self.command(), fsid).await.map_err(Arc::new);
        self.known.lock().can_evict = Some((Instant::now(), result.clone()));
        result
    }

    async fn validate(&self) -> Vec<v1::SelftestCheck> {
        let mut problems = self.refresh_clients().await;
        let on_ceph = Vec::from_iter(self.known.lock().clients.iter().map(|it| it.0.clone()));
        let layouts = self.layouts.all(&on_ceph, STORAGE_TIMEOUT).await;

        let Some((_, fsid)) = self.probe_dir_and_fsid() else { return Vec::new() };
        let is_default = self.known.lock().is_default_on_ceph();
        if !is_default {
            // Other checks report a named storage that does not answer.
            problems.clear();
        }
        for error in layouts.into_iter().flatten().filter_map(Result::err) {
            problems.push(error.to_string());
        }
        let mounts = if problems.is_empty() {
            // The agent itself chooses the settings of a managed mount.
            let checked = if self.managed_conf().is_some() {
                Ok(())
            } else {
                self.known.lock().check_client_kinds()
            };
            checked.map_err(|why| ("warning", why.to_string()))
        } else {
            Err(("failed", problems.join("; ")))
        };
        let eviction = self.check_eviction(&fsid).await;
        // A named storage works without access to the `ceph` command. Only the failover of its VMs is slower.
        let verdict = if is_default || eviction.is_ok() { "failed" } else { "warning" };
        let blocklist = match checks::blocklists(&self.command()).await {
            Ok(()) => {
                let lasts = checks::blocklist_lasts(&self.command()).await;
                let checked = lasts.and(self.known.lock().check_one_cluster());
                checked.map_err(|why| ("warning", why.to_string()))
            }
            Err(why) => Err((verdict, why.to_string())),
        };
        let sizes = checks::allows_large_files(&self.command())
            .await
            .map_err(|why| ("warning", why.to_string()));
        let eviction = eviction.map_err(|why| (verdict, why.to_string()));
        vec![
            finding("ceph-mount", mounts, "the mount options are safe"),
            finding("eviction", eviction, "this node may evict Ceph clients"),
            finding("blocklist", blocklist, "Ceph blocklists every client that it evicts"),
            finding("file-size", sizes, "files can be larger than 1 TiB"),
        ]
    }
}

fn finding(check: &str, result: Result<(), (&str, String)>, good: &str) -> v1::SelftestCheck {
    let (verdict, text) = result.err().unwrap_or_else(|| ("ok", good.to_owned()));
    v1::SelftestCheck { check: check.to_owned(), verdict: verdict.to_owned(), text }
}

pub struct CephService(pub Arc<Ceph>);

#[tonic::async_trait]
impl HostCeph for CephService {
    async fn evict(
        &self,
        request: Request<v1::EvictRequest>,
    ) -> Result<Response<v1::EvictReply>, Status> {
        self.0.evict(request.into_inner()).await.map(Response::new)
    }

    async fn check_ceph(
        &self,
        _: Request<v1::CheckCephRequest>,
    ) -> Result<Response<v1::CheckCephReply>, Status> {
        Ok(Response::new(v1::CheckCephReply { checks: self.0.validate().await }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_named_storage_on_ceph_is_fenced_by_eviction_whatever_the_default_storage_is() {
        let client = |fsid: &str, id| Client { fsid: fsid.to_owned(), id, is_fuse: false };
        let mut known = Known {
            storages: ["/default", "/a", "/b"].map(PathBuf::from).into(),
            clients: vec![("/b".into(), client("b", 2)), ("/a".into(), client("a", 1))],
            can_evict: Some((Instant::now(), Ok(()))),
        };
        let status = v1::CephStatus { fsid: "a".to_owned(), clients: vec![1], can_evict: true };
        assert_eq!(known.status(), Some(status));
        assert_eq!(known.fencing(Path::new("/a"), &client("a", 1)).method, "eviction");
        assert_eq!(known.fencing(Path::new("/b"), &client("b", 2)).method, "locks");
        assert_eq!(known.probe_dir(), Some(PathBuf::from("/a")));
        assert!(!known.is_default_on_ceph());

        known.clients.push(("/default".into(), client("b", 3)));
        assert_eq!(known.fsid(), Some("b"));
        assert_eq!(known.probe_dir(), Some(PathBuf::from("/default/heartbeats")));
    }

    #[test]
    fn the_blocklist_of_a_second_ceph_cluster_does_not_pass_as_checked() {
        let client = |fsid: &str| Client { fsid: fsid.to_owned(), id: 1, is_fuse: false };
        let mut known = Known {
            storages: ["/a", "/b"].map(PathBuf::from).into(),
            clients: vec![("/a".into(), client("a")), ("/b".into(), client("a"))],
            can_evict: None,
        };
        known.check_one_cluster().unwrap();
        known.clients[1].1 = client("b");
        let warning = known.check_one_cluster().unwrap_err().to_string();
        assert!(warning.starts_with("`/b` is in a second Ceph cluster"), "{warning}");
    }
}
