//! Tests of a VM's owner task, which executes the VM's commands, for cases that occur only when the kernel is slow.

use std::process::{Command as Spawn, Stdio};
use std::sync::Arc;
use std::time::Duration;

use bellwether_agent_core::{Action, Answer, Durable, Outcome, Stamped};
use bellwether_types::{Arbiter, BootId, ClusterId, Epoch, NodeId, VmId, VmState};
use tokio::sync::watch;

use super::*;
use crate::guests_group::GuestsGroup;
use crate::jail::Jail;
use crate::keys::Keys;
use crate::launch::Launcher;
use crate::node::Node;
use crate::own_files::OwnFiles;
use crate::process::Process;
use crate::runtime_dir::RuntimeDir;
use crate::session::NodeSession;
use crate::status_cache::StatusCache;
use crate::terms::Terms;

fn node(dir: &std::path::Path) -> Arc<Node> {
    let boot_id = BootId::from_uuid(uuid::Uuid::from_u128(1));
    let runtime = Arc::new(RuntimeDir::open(dir).unwrap());
    let cluster = ClusterId::from_uuid(uuid::Uuid::from_u128(2));
    Arc::new(Node {
        numa: <_>::default(),
        id: NodeId(7),
        name: "n7".into(),
        cluster,
        boot_id,
        terms: Terms::open(Arc::clone(&runtime), cluster).unwrap(),
        runtime,
        launcher: Launcher::new("/nowhere".into()),
        jail: Jail::Off("a test".into()),
        can_promise: true,
        keys: Arc::new(Keys::new(tokio::runtime::Handle::current())),
        own_files: OwnFiles { data_dir: dir.into(), runtime_dir: dir.into() },
        guests: GuestsGroup::default(),
        session: NodeSession::new(boot_id),
        fencing: crate::fencing::Fencing::new(dir),
        owner_fencing: crate::owner_fencing::OwnerFencing::open(dir, true, false),
        status_cache: StatusCache::default(),
        status_interval: Duration::from_secs(1),
        kill_hung_after: None,
        timeout_multiplier: 1,
        address: std::net::Ipv4Addr::LOCALHOST.into(),
        migration_ports: [7420, 7483],
        migration_streams: 0,
    })
}

/// An owner task whose release has timed out while its VMM's process is still alive.
fn releasing(node: &Arc<Node>) -> (Owner, std::process::Child) {
    let vm = VmId::from_uuid(uuid::Uuid::from_u128(3));
    let host = VmHost::new(Arc::clone(node), vm, watch::channel(None).1);
    let mut owner = Owner::new(host, vm, Durable::default());
    let admission_state =
        bellwether_agent_core::AdmissionState { lease_live: true, contact_recent: true, term: 0 };
    let arbiter = Arbiter::Storage;
    let stamped =
        |order| Stamped { term: 1, task: None, epoch: Epoch(4), boot: node.boot_id, order };
    let prepare = stamped(AgentCommand::Prepare { arbiter });
    owner.machine.admit(&prepare, admission_state).unwrap();
    owner.machine.complete(&prepare, &Outcome::Done(Answer::Prepared { prepare_us: 1 }));
    owner.machine.admit(&stamped(AgentCommand::Activate { hash: None }), admission_state).unwrap();
    let release = stamped(AgentCommand::Release);
    assert_eq!(owner.machine.admit(&release, admission_state), Ok(Action::Release));
    owner.machine.complete(&release, &Outcome::Unknown);

    let home = node.runtime.home(vm, Epoch(4));
    let mut body = Body::create(home, vm, node.boot_id, Epoch(4), arbiter).unwrap();
    let child = Spawn::new("cat").stdin(Stdio::piped()).spawn().unwrap();
    body.started(Process::open(child.id()).unwrap()).unwrap();
    owner.host.body = Some(body);
    (owner, child)
}

#[tokio::test]
async fn an_owner_without_a_vmm_does_not_poll() {
    let dir = tempfile::tempdir().unwrap();
    let (mut owner, _child) = releasing(&node(dir.path()));
    let (_orders, mut inbox) = mpsc::channel(1);
    let mut tick = interval(Duration::from_millis(1));
    assert!(matches!(super::next(&owner.host, &mut inbox, &mut tick).await, Event::Tick));
    owner.host.body = None;
    let next = super::next(&owner.host, &mut inbox, &mut tick);
    assert!(tokio::time::timeout(Duration::from_millis(50), next).await.is_err());
}

async fn ends(owner: &mut Owner) {
    let process = owner.host.body.as_ref().and_then(Body::process).unwrap();
    process.kill().unwrap();
    process.exited().await.unwrap();
    owner.exited().await;
    owner.publish();
}

#[tokio::test]
async fn an_exit_after_a_release_that_timed_out_completes_it() {
    let dir = tempfile::tempdir().unwrap();
    let node = node(dir.path());
    let (mut owner, _child) = releasing(&node);
    owner.publish();
    assert_eq!(node.status_cache.all().len(), 1);
    ends(&mut owner).await;
    assert!(node.status_cache.all().is_empty(), "{:?}", node.status_cache.all());
    let known = node.runtime.floor(owner.host.vm).unwrap();
    assert_eq!(known.floor, Epoch(4), "the floor is durable");
    assert_eq!(known.released.unwrap().reason, "killed");
    assert!(node.runtime.incarnations().unwrap().is_empty());
}

#[tokio::test]
async fn an_exit_does_not_complete_a_release_if_the_floor_cannot_be_written() {
    let dir = tempfile::tempdir().unwrap();
    let node = node(dir.path());
    let (mut owner, _child) = releasing(&node);
    std::fs::remove_dir(dir.path().join("floors")).unwrap();
    ends(&mut owner).await;
    assert_eq!(node.status_cache.all()[0].1.state, VmState::Failed);
    assert_eq!(node.runtime.incarnations().unwrap().len(), 1, "a later agent finds it");
}
