//! The storages on which this node's VMMs can be shut out by a change of owner ([`bellwether_claim::ownership`]).
//!
//! The leader has two nodes probe each NFS storage. The node that held the probe file keeps the result in its data
//! directory, so that VMs which start right after a boot can rely on it. A result counts only while the storage is
//! mounted from the same source with the same options.

mod mounts;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bellwether_claim::is_cephfs;
use bellwether_claim::ownership::probe::ProbeError;
use bellwether_member::write_atomic;
use bellwether_proto::v1;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use self::mounts::Mount;

const RESULTS_FILE: &str = "owner-fencing.json";
const RESULTS_MAX: usize = 256;

/// Why a storage has failed a probe.
#[derive(Debug, thiserror::Error)]
pub enum ProbeFailure {
    #[error(transparent)]
    Here(ProbeError),
    /// The problem reported by the node that was to change the file's owner.
    #[error("on another node, {0}")]
    OnOtherNode(String),
    #[error("it is not NFS")]
    NotNfs,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Probed {
    /// The storage's path without symbolic links.
    real_path: PathBuf,
    mount: String,
    /// Why the storage failed the probe; `None` if it passed.
    problem: Option<String>,
}

/// The results of this node's probes of whether each storage supports fencing by ownership.
#[derive(Debug)]
pub struct OwnerFencing {
    /// If fencing by ownership is disabled for all storages of this node, the reason.
    off: Option<&'static str>,
    file: PathBuf,
    results: Mutex<BTreeMap<PathBuf, Probed>>,
    /// Locked while the probe results are written to `file`.
    saving: Mutex<()>,
    /// A cache of paths with their symbolic links resolved. An entry is `None` while it is being resolved.
    real_paths: Arc<Mutex<BTreeMap<PathBuf, Option<PathBuf>>>>,
}

impl OwnerFencing {
    /// Loads the stored probe results. A missing or damaged file counts as empty, so the storages are probed again.
    pub fn open(data_dir: &Path, is_enabled: bool, is_jailed: bool) -> Self {
        let off = match (is_enabled, is_jailed) {
            (false, _) => Some("`owner_fencing` is false in agent.toml"),
            (true, false) => Some("ownership needs the jail, which is off on this node"),
            (true, true) => None,
        };
        let file = data_dir.join(RESULTS_FILE);
        let stored =
            std::fs::read(&file).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let results = Mutex::new(stored.unwrap_or_default());
        Self { off, file, results, saving: Mutex::default(), real_paths: Arc::default() }
    }

    /// The storages on which a new VMM can be fenced by ownership. The list is empty for a VMM without a pause promise
    /// (`pause_ms` is 0), because its guest would keep running after the VMM had been shut out.
    pub fn by_owner(&self, pause_ms: u32) -> Vec<PathBuf> {
        if pause_ms == 0 || self.off.is_some() {
            return Vec::new();
        }
        self.passed(&mount_table())
    }

    fn passed(&self, table: &str) -> Vec<PathBuf> {
        let results = self.results.lock();
        let passed = results.iter().filter(|(_, it)| it.problem.is_none() && it.is_current(table));
        passed.map(|(root, _)| root.clone()).collect()
    }

    /// The fencing method of the default storage and of each storage that was probed. Does not block.
    pub fn report(&self, default: Option<PathBuf>) -> Vec<v1::StorageFencing> {
        let table = mount_table();
        let results = self.results.lock().clone();
        let default = default.map(|root| (self.real_path(&root), root));
        let default_root = default.as_ref().map(|(_, root)| root.clone());
        // Report only storages whose mount is unchanged since they were probed. The others may have been removed from
        // the cluster and unmounted.
        let named = results.into_iter().filter(|(root, probed)| {
            Some(root) != default_root.as_ref() && probed.is_current(&table)
        });
        let known = default.into_iter().chain(named.map(|(root, it)| (it.real_path, root)));
        known.map(|(real_path, root)| self.describe(&table, &root, &real_path)).collect()
    }

    /// Resolves a path's symbolic links without blocking. It returns the path unchanged until a background thread has
    /// the result.
    fn real_path(&self, root: &Path) -> PathBuf {
        let mut known = self.real_paths.lock();
        if let Some(real_path) = known.get(root) {
            return real_path.clone().unwrap_or_else(|| root.to_owned());
        }
        known.insert(root.to_owned(), None);
        let (paths, path) = (Arc::clone(&self.real_paths), root.to_owned());
        tokio::task::spawn_blocking(move || match path.canonicalize() {
            Ok(real_path) => paths.lock().insert(path, Some(real_path)),
            Err(_) => paths.lock().remove(&path),
        });
        root.to_owned()
    }

    fn describe(&self, table: &str, root: &Path, real_path: &Path) -> v1::StorageFencing {
        let probed = self.results.lock().get(root).filter(|it| it.is_current(table)).cloned();
        let real_path = probed.as_ref().map_or(real_path, |it| &it.real_path);
        let mount = Mount::of(table, real_path);
        let (method, reason) = match (&mount, self.off, &probed) {
            (Some(mount), ..) if is_cephfs(&mount.fs_type) => ("eviction", "it is CephFS"),
            _ if !mount.as_ref().is_some_and(Mount::is_nfs) => {
                ("locks", "it is neither NFS nor CephFS")
            }
            (_, Some(why), _) => ("locks", why),
            (_, None, None) => {
                ("untested", "no second node has probed it with these mount options")
            }
            (_, None, Some(Probed { problem: Some(problem), .. })) => ("locks", problem.as_str()),
            (_, None, Some(_)) => ("ownership", "the server refused a file's previous owner"),
        };
        let path = root.display().to_string();
        v1::StorageFencing { path, method: method.to_owned(), reason: reason.to_owned() }
    }

    /// Whether the storage is on NFS, and so needs a probe for fencing by ownership. This call may block.
    pub fn needs_probe(root: &Path) -> bool {
        let mount = root.canonicalize().ok().and_then(|path| Mount::of(&mount_table(), &path));
        mount.is_some_and(|mount| mount.is_nfs())
    }

    /// Stores a probe's outcome, if there is one, and returns the fencing method that now applies to the storage.
    /// Blocks.
    pub fn record(
        &self,
        root: &Path,
        outcome: Option<Result<(), ProbeFailure>>,
    ) -> v1::StorageFencing {
        let real_path = root.canonicalize().unwrap_or_else(|_| root.to_owned());
        self.record_in(&mount_table(), root, &real_path, outcome)
    }

    fn record_in(
        &self,
        table: &str,
        root: &Path,
        real_path: &Path,
        outcome: Option<Result<(), ProbeFailure>>,
    ) -> v1::StorageFencing {
        if let (Some(outcome), Some(mount)) = (outcome, Mount::of(table, real_path)) {
            let _saving = self.saving.lock();
            let mut results = self.results.lock();
            if results.len() >= RESULTS_MAX {
                results.retain(|_, probed| probed.is_current(table));
            }
            let real_path = real_path.to_owned();
            let problem = outcome.err().map(|failure| failure.to_string());
            if results.len() < RESULTS_MAX || results.contains_key(root) {
                results.insert(root.to_owned(), Probed { real_path, mount: mount.key, problem });
            }
            let bytes = serde_json::to_vec(&*results).unwrap_or_default();
            drop(results);
            if let Err(error) = write_atomic(&self.file, &bytes, 0o600) {
                tracing::warn!(%error, "cannot store the result of a storage probe");
            }
        }
        self.describe(table, root, real_path)
    }
}

impl Probed {
    fn is_current(&self, table: &str) -> bool {
        Mount::of(table, &self.real_path).is_some_and(|mount| mount.key == self.mount)
    }
}

fn mount_table() -> String {
    bellwether_broker::fs::mount::mount_table().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &str = "36 1 254:0 / / rw - ext4 /dev/vda rw\n\
        40 36 0:50 / /srv/my\\040vms rw - autofs systemd-1 rw\n\
        41 40 0:52 / /srv/my\\040vms rw shared:3 - nfs4 server:/export rw,vers=4.2,sec=sys\n\
        42 36 0:53 / /srv/ceph rw - ceph mon:/ rw\n";

    fn method(fencing: &OwnerFencing, table: &str, root: &str) -> String {
        fencing.describe(table, root.as_ref(), root.as_ref()).method
    }

    #[test]
    fn probe_result_survives_a_restart_but_not_a_mount_change() {
        let (data, root) = (tempfile::tempdir().unwrap(), "/srv/my vms/cluster");
        let path = Path::new(root);
        let fencing = OwnerFencing::open(data.path(), true, true);
        assert_eq!(fencing.record_in(TABLE, path, path, None).method, "untested");
        assert_eq!(fencing.record_in(TABLE, path, path, Some(Ok(()))).method, "ownership");

        let fencing = OwnerFencing::open(data.path(), true, true);
        assert_eq!(fencing.passed(TABLE), [PathBuf::from(root)]);
        let kerberos = TABLE.replace("sec=sys", "sec=krb5");
        assert_eq!(method(&fencing, &kerberos, root), "untested");
        assert!(fencing.passed(&kerberos).is_empty());

        let failure = ProbeFailure::OnOtherNode("it was refused".into());
        let failed = fencing.record_in(TABLE, path, path, Some(Err(failure)));
        assert_eq!(
            (&*failed.method, &*failed.reason),
            ("locks", "on another node, it was refused")
        );
        assert!(fencing.passed(TABLE).is_empty());
    }

    #[test]
    fn ownership_fencing_needs_the_setting_the_jail_and_a_pause_promise() {
        let data = tempfile::tempdir().unwrap();
        let fencing = OwnerFencing::open(data.path(), true, true);
        fencing.record(data.path(), Some(Ok(())));
        assert_eq!(fencing.by_owner(2000), [data.path().to_owned()]);
        assert!(fencing.by_owner(0).is_empty());
        for (is_enabled, is_jailed) in [(false, true), (true, false)] {
            let fencing = OwnerFencing::open(data.path(), is_enabled, is_jailed);
            assert!(fencing.by_owner(2000).is_empty());
            assert_eq!(method(&fencing, TABLE, "/srv/my vms"), "locks");
        }
    }

    #[test]
    fn non_nfs_storage_needs_no_probe_and_a_corrupt_results_file_is_ignored() {
        let data = tempfile::tempdir().unwrap();
        std::fs::write(data.path().join(RESULTS_FILE), b"{\"torn").unwrap();
        let fencing = OwnerFencing::open(data.path(), true, true);
        assert_eq!(method(&fencing, TABLE, "/srv/ceph/vms"), "eviction");
        assert_eq!(method(&fencing, TABLE, "/srv/cephalopod"), "locks");
    }
}
