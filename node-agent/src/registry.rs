//! All VMs of this node: routes commands to their owner tasks, and adopts the VMMs that an earlier agent left.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bellwether_agent_core::{AgentCommand, Durable, Leftover, Refusal, Stamped};
use bellwether_types::{BootId, ClusterId, Epoch, VmId};
use futures::StreamExt;
use parking_lot::Mutex;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot, watch};
use tonic::Status;

use crate::node::Node;
use crate::owner::{self, Body, Command, Message, Owner, Reply, VmHost, reap};
use crate::runtime_dir::RuntimeError;
use crate::vmm::LastRelease;
use crate::wire;

/// The most commands that can be queued for one VM. The leader's task sends one at a time, so any others are retries.
const INBOX_MAX: usize = 32;
/// How many VMMs are adopted concurrently after a restart of the agent.
const ADOPT_AT_ONCE: usize = 16;

/// Why the agent cannot adopt the VMMs that an earlier one left.
#[derive(Debug, thiserror::Error)]
pub enum AdoptError {
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    #[error("scan /proc for VMMs: {0}")]
    Proc(#[from] std::io::Error),
    #[error("cannot kill a stale VMM: {0}; kill it, then start the agent again")]
    Stuck(String),
}

/// The handles of the *owner tasks*, each of which executes the commands for one VM on this node.
#[derive(Debug)]
pub struct Registry {
    node: Arc<Node>,
    owners: Mutex<HashMap<VmId, Handle>>,
}

#[derive(Clone, Debug)]
struct Handle {
    inbox: mpsc::Sender<Message>,
    /// Updated when a release is queued. The update cancels the command in progress, so that the release does not wait
    /// for it.
    releases: Arc<watch::Sender<Option<LastRelease>>>,
}

impl Registry {
    /// Adopts every incarnation in the runtime directory, and kills those that must not run.
    pub async fn adopt(node: Arc<Node>) -> Result<Arc<Self>, AdoptError> {
        let registry = Arc::new(Self { node, owners: Mutex::new(HashMap::new()) });
        let mut adoptions = Vec::new();
        for (vm, body) in registry.scan().await? {
            adoptions.push(registry.adopt_one(vm, registry.node.runtime.floor(vm)?, body));
        }
        futures::stream::iter(adoptions).buffer_unordered(ADOPT_AT_ONCE).count().await;
        Ok(registry)
    }

    /// Reads all incarnations in the runtime directory, and returns at most one for each VM. Kills those of an earlier
    /// boot, and all but one if a VM has several.
    async fn scan(&self) -> Result<BTreeMap<VmId, Body>, AdoptError> {
        let mut kept: BTreeMap<VmId, Body> = BTreeMap::new();
        for (home, record) in self.node.runtime.incarnations()? {
            let vm = record.vm_id;
            let body = Body::adopt(home, record)?;
            if body.record().boot_id != self.node.boot_id {
                // The cluster takes a new boot ID as proof that no VMM of the old boot runs, so kill any that does.
                self.end(body, "it belongs to another boot").await?;
                continue;
            }
            let Some(other) = kept.remove(&vm) else {
                kept.insert(vm, body);
                continue;
            };
            let (keep, give_up) = choose(body, other, self.node.runtime.floor(vm)?.floor);
            self.end(give_up, "its VM has another incarnation on this node").await?;
            kept.insert(vm, keep);
        }
        Ok(kept)
    }

    async fn end(&self, body: Body, why: &str) -> Result<(), AdoptError> {
        let (vm, epoch) = (body.record().vm_id, body.record().epoch);
        if let Some(process) = body.process() {
            tracing::warn!(vm_id = %vm, %epoch, pid = process.pid(), why, "killing a stale VMM");
            let ended = reap(process, Duration::ZERO).await;
            ended.map_err(|failure| AdoptError::Stuck(failure.status.message))?;
        }
        Ok(body.home().remove()?)
    }

    async fn adopt_one(&self, vm: VmId, durable: Durable, body: Body) {
        let (handle, mut owner, inbox) = self.make(vm, durable);
        owner::adopt(&mut owner, body).await;
        self.owners.lock().insert(vm, handle);
        tokio::spawn(owner::run(owner, inbox));
    }

    fn make(&self, vm: VmId, durable: Durable) -> (Handle, Owner, mpsc::Receiver<Message>) {
        let (sender, inbox) = mpsc::channel(INBOX_MAX);
        let (releases, recall) = watch::channel(None);
        let owner = Owner::new(VmHost::new(Arc::clone(&self.node), vm, recall), vm, durable);
        (Handle { inbox: sender, releases: Arc::new(releases) }, owner, inbox)
    }

    /// Returns the handle of the async task that executes a VM's commands. The task is created, and the VM's floor is
    /// read, only on first use, because a node may have floors for very many past VMs.
    fn handle(&self, vm: VmId) -> Result<Handle, RuntimeError> {
        let mut owners = self.owners.lock();
        if let Some(handle) = owners.get(&vm) {
            return Ok(handle.clone());
        }
        let (handle, owner, inbox) = self.make(vm, self.node.runtime.floor(vm)?);
        owners.insert(vm, handle.clone());
        drop(owners);
        tokio::spawn(owner::run(owner, inbox));
        Ok(handle)
    }

    pub fn cluster(&self) -> ClusterId {
        self.node.cluster
    }

    pub fn node(&self) -> &Node {
        &self.node
    }

    pub fn boot_id(&self) -> BootId {
        self.node.boot_id
    }

    /// Sends a command to the task that executes this VM's commands, and waits for the reply.
    pub async fn order(&self, vm: VmId, command: Command) -> Result<Reply, Status> {
        self.ask(vm, command).await.map_err(|status| {
            let text = format!("node {}: {}", self.node.name, status.message());
            Status::new(status.code(), text)
        })
    }

    async fn ask(&self, vm: VmId, command: Command) -> Result<Reply, Status> {
        command.stamped.check_boot(vm, self.boot_id()).map_err(refuse)?;
        self.check_term(vm, &command.stamped)?;
        let Stamped { term, epoch, .. } = command.stamped;
        let is_release = command.stamped.order == AgentCommand::Release;
        let handle = self.handle(vm).map_err(|error| {
            tracing::error!(vm_id = %vm, %error, "cannot read the VM's released epochs");
            Status::unavailable(format!("{error}; nothing was done, retry"))
        })?;
        let (reply, answer) = oneshot::channel();
        handle.inbox.try_send(Message { command, reply }).map_err(|error| match error {
            TrySendError::Full(_) => Status::unavailable(format!(
                "VM {vm}: {INBOX_MAX} commands are already queued; retry"
            )),
            TrySendError::Closed(_) => lost(vm),
        })?;
        // Signalling a release cancels the VM's command in progress. So signal it only after it is queued: a release
        // that was refused must not cancel anything.
        if is_release {
            let release = Some(LastRelease { term, epoch });
            handle.releases.send_if_modified(|last| {
                let newer = release > *last;
                *last = release.max(*last);
                newer
            });
        }
        answer.await.map_err(|_| lost(vm))?
    }

    /// Refuses a deposed leader before its command has any effect. The async task that executes the VM's commands
    /// checks the term again before it executes this one.
    fn check_term(&self, vm: VmId, stamped: &Stamped) -> Result<(), Status> {
        let (term, order) = (stamped.term, stamped.order.word());
        let seen = self.node.terms.record_term(term).map_err(|error| {
            tracing::error!(vm_id = %vm, term, %error, "cannot persist the leader's term");
            Status::unavailable(format!("{error}; nothing was done, retry"))
        })?;
        if term < seen { Err(refuse(Refusal::OldTerm { vm, order, term, seen })) } else { Ok(()) }
    }
}

fn refuse(refusal: Refusal) -> Status {
    wire::status_out(refusal.into())
}

fn lost(vm: VmId) -> Status {
    Status::unavailable(format!(
        "VM {vm}: its task in the agent has failed; outcome unknown. Restart the agent; its VMs keep running"
    ))
}

/// Chooses between two incarnations of one VM. Returns the one to keep first, and the one to discard second.
fn choose(one: Body, other: Body, floor: Epoch) -> (Body, Body) {
    let rank = |body: &Body| {
        let (record, lives) = (body.record(), body.process().is_some());
        Leftover { epoch: record.epoch, lives, may_have_run: record.may_have_run }.rank(floor)
    };
    if rank(&one) >= rank(&other) { (one, other) } else { (other, one) }
}
