//! Opens what a cluster of release 0.1 has stored.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bellwether_agent::runtime_dir::RuntimeDir;
use bellwether_claim::{Claim, claim_path};
use bellwether_core::{Place, State, Vm};
use bellwether_lease::LeasePage;
use bellwether_member::MemberConfig;
use bellwether_pki::IdentityFiles;
use bellwether_raft::{RaftConfig, RaftHandle};
use bellwether_statefile::{AlignedBuf, CHUNK_SIZE, Expect, Known, StateFile, StateKey};
use bellwether_types::{MemberRole, StateFileRef};
use serde_json::Value;
use tempfile::TempDir;

use crate::unpack;

/// A copy of the files of the cluster's first node and of the shared storage. `state` is the replicated state with
/// which that node's controller starts.
struct Cluster {
    copy: TempDir,
    state: Arc<State>,
}

impl Cluster {
    async fn open() -> Self {
        let copy = unpack("9f4eb5a/cluster.tar.gz");
        let config = RaftConfig::new(1, copy.path().join("controller"));
        let alone = |_, _| async { Err("no other controller runs".into()) };
        let raft = RaftHandle::start(config, alone).await.unwrap();
        let state = raft.view().state;
        raft.shutdown().await.unwrap();
        Self { copy, state }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.copy.path().join(name)
    }

    fn vm(&self, name: &str) -> &Vm {
        self.state.vms.values().find(|vm| vm.spec.name == name).unwrap()
    }

    /// Loads an identity, and validates its certificates at the time of the cluster's last event. The test therefore
    /// keeps passing after the stored certificates have expired.
    fn identity(&self, directory: &str) -> IdentityFiles {
        let then = UNIX_EPOCH + Duration::from_millis(self.state.events.back().unwrap().at);
        IdentityFiles::load_at(&self.path(directory), then).unwrap()
    }

    /// Decrypts and checks all of a state file. Returns the number of non-zero memory pages in it.
    fn read_state_file(&self, path: &Path, vm: &Vm, file: &StateFileRef) -> u32 {
        let key = StateKey::new(*self.identity("controller").ca().unwrap().state_key());
        let expect = Expect { vm_id: vm.id, epoch: file.epoch, generation: None, hash: file.hash };
        let file = StateFile::open_knowing(path, &expect, Some(&key), Known::default()).unwrap();
        let mut buffer = AlignedBuf::new(CHUNK_SIZE as usize);
        let pages = (0..file.layout().chunk_count()).map(|chunk| {
            file.read_group(chunk, 1, &mut buffer).unwrap();
            file.present(chunk).unwrap().count_ones()
        });
        pages.sum()
    }
}

#[tokio::test]
async fn the_database_holds_the_vms_that_the_released_bell_listed() {
    let cluster = Cluster::open().await;
    assert_eq!(cluster.state.invariants(), Ok(()));
    let listed: Vec<Value> =
        serde_json::from_slice(&fs::read(cluster.path("vms.json")).unwrap()).unwrap();
    assert_eq!((listed.len(), cluster.state.vms.len(), cluster.state.nodes.len()), (5, 5, 3));
    for shown in listed {
        let vm = cluster.vm(shown["spec"]["name"].as_str().unwrap());
        assert_eq!(shown["id"], vm.id.to_string());
        assert_eq!(shown["epoch"], vm.epoch.0);
        assert_eq!(shown["spec"]["cmdline"], vm.spec.cmdline);
        assert_eq!(shown["state"] == "running", vm.place.runner().is_some());
        assert_eq!(shown["checkpoints"].as_array().unwrap().len(), vm.checkpoints.len());
    }
}

#[tokio::test]
async fn members_keep_their_identities() {
    let cluster = Cluster::open().await;
    for (directory, role) in [("controller", MemberRole::Controller), ("agent", MemberRole::Agent)]
    {
        let member = MemberConfig::load(&cluster.path(directory)).unwrap();
        assert_eq!((member.id.0, member.role, &*member.name), (1, role, "node1"));
        assert_eq!(member.cluster_id, cluster.state.cluster.as_ref().unwrap().id);
        assert_eq!(cluster.identity(directory).identity().cluster, member.cluster_id);
    }
}

#[tokio::test]
async fn claims_records_and_lease_pages_name_the_runners() {
    let cluster = Cluster::open().await;
    for name in ["web", "db"] {
        let (vm, runner) = (cluster.vm(name), cluster.vm(name).place.runner().unwrap());
        let claim =
            Claim::peek(&claim_path(&cluster.path("storage"), vm.id)).unwrap().record.unwrap();
        assert_eq!(
            (claim.epoch, claim.node, claim.boot_id),
            (runner.epoch, runner.node, runner.boot_id)
        );
    }
    let runtime = RuntimeDir::open(&cluster.path("run")).unwrap();
    let (web, found) = (cluster.vm("web"), runtime.incarnations().unwrap());
    let (home, record) = found.iter().find(|(_, record)| record.vm_id == web.id).unwrap();
    assert!(record.may_have_run && record.epoch == web.epoch, "{record:?}");
    assert_eq!(LeasePage::open(&home.lease_page()).unwrap().read().unwrap().epoch, web.epoch.0);
    assert!(runtime.term(cluster.state.cluster.as_ref().unwrap().id).unwrap() > 0);
    // The VM `snap` was stopped on this node, so the node's floor for it is the VM's last epoch.
    let snap = cluster.vm("snap");
    assert_eq!(runtime.floor(snap.id).unwrap().released.unwrap().epoch, snap.epoch);
}

#[tokio::test]
async fn a_saved_vm_and_a_checkpoint_are_read_whole() {
    let cluster = Cluster::open().await;
    let (saved, snap, states) =
        (cluster.vm("saved"), cluster.vm("snap"), cluster.path("storage/state"));
    let Place::Sealed { file, .. } = &saved.place else { panic!("{:?}", saved.place) };
    assert!(
        cluster.read_state_file(&states.join(file.path.file_name().unwrap()), saved, file) > 10
    );

    let (task, file) =
        (snap.checkpoints[0].task.0, &snap.checkpoints[0].taken.as_ref().unwrap().file);
    let directory = states.join(format!("{}.checkpoint.{task}", snap.id));
    let path = directory.join(format!("{}.{}.{task}.state", snap.id, file.epoch));
    assert!(cluster.read_state_file(&path, snap, file) > 10);
}
