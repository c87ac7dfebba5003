//! This node's session with the controllers. It holds the node's lease and the *grants*: the epoch under which the
//! leader allows each VM to run. Both reach a VMM through its lease page, a shared file.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bellwether_agent_core::{
    AdmissionState, HandoverHold, Lease, LeaseAnswer, LeaseRequest, LeaseState, Pulse, Stamp,
    is_recent,
};
use bellwether_lease::{LeaseError, LeasePage};
use bellwether_proto::v1;
use bellwether_types::{BootId, Epoch, NodeId, VmId};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::clock;

/// The node's session state. The renewal task writes it, and the VMs' owner tasks read it.
#[derive(Debug)]
pub struct NodeSession {
    inner: Mutex<Inner>,
    /// Counts the replies to renewals, so that an owner task can wait for the next.
    answers: watch::Sender<u64>,
}

#[derive(Debug)]
struct Inner {
    lease: Lease,
    last_contact: Option<Stamp>,
    lease_ms: u64,
    /// `asked` is the nonce of the newest request, and `answered` the nonce of the request whose reply set `grants`.
    asked: u64,
    answered: u64,
    /// The latest pulse from a quorum.
    pulse: Option<Pulse>,
    /// The cluster's storage, once a controller has named it.
    storage: Option<PathBuf>,
    /// The result of the last storage heartbeat.
    access: Option<Access>,
    watched: Vec<NodeId>,
    handover_hold: HandoverHold,
    grants: HashMap<VmId, Epoch>,
    pages: HashMap<VmId, LeasePage>,
}

/// The status of this node's access to the storage.
#[derive(Clone, Debug)]
pub struct Access {
    /// When the last successful heartbeat write began.
    pub taken: Stamp,
    /// Why heartbeat writes fail, if they do.
    pub problem: Option<String>,
    /// The heartbeats of the nodes that the leader has asked this node to watch.
    pub beats: Vec<v1::Beat>,
}

impl NodeSession {
    pub fn new(boot_id: BootId) -> Self {
        let lease = Lease::new(boot_id, clock::now().boot_ns);
        let inner = Inner {
            lease,
            last_contact: None,
            lease_ms: 0,
            asked: 0,
            answered: 0,
            pulse: None,
            storage: None,
            access: None,
            watched: Vec::new(),
            handover_hold: HandoverHold::default(),
            grants: HashMap::new(),
            pages: HashMap::new(),
        };
        Self { inner: Mutex::new(inner), answers: watch::Sender::new(0) }
    }

    /// Records a successful registration.
    pub fn registered(&self, lease_ms: u64, storage: &str) {
        let mut inner = self.inner.lock();
        inner.lease_ms = lease_ms;
        inner.storage = if storage.is_empty() { None } else { Some(storage.into()) };
        inner.last_contact = Some(clock::now());
    }

    /// Takes over what an earlier agent of this boot had learned. That is no contact with a controller.
    pub(crate) fn restore(&self, storage: PathBuf, handover_hold: HandoverHold) {
        let mut inner = self.inner.lock();
        inner.storage = Some(storage);
        inner.handover_hold = handover_hold;
    }

    pub(crate) fn handover_hold(&self) -> HandoverHold {
        self.inner.lock().handover_hold.clone()
    }

    /// The cluster's storage; none before the first registration of this boot.
    pub fn storage(&self) -> Option<PathBuf> {
        self.inner.lock().storage.clone()
    }

    /// Records the pulse of a reply that a quorum has confirmed.
    pub fn record_pulse(&self, pulse: Pulse) {
        let mut inner = self.inner.lock();
        inner.pulse = inner.pulse.max(Some(pulse));
    }

    /// The latest pulse from a quorum.
    pub fn pulse(&self) -> Option<Pulse> {
        self.inner.lock().pulse
    }

    /// Records, from the reply to a renewal, how long this node must not hand its VMs over because failover is
    /// suspended.
    pub fn record_handover_hold(&self, reply: &v1::RenewReply) {
        let vms = reply.vm_handover_holds_ms.iter();
        let vms_ms = vms.filter_map(|(vm, ms)| Some((vm.parse().ok()?, *ms))).collect();
        self.inner.lock().handover_hold =
            HandoverHold { received_at: clock::now(), all_ms: reply.handover_hold_ms, vms_ms };
    }

    pub fn is_handover_held(&self, vm: VmId) -> bool {
        self.inner.lock().handover_hold.covers(vm, clock::now())
    }

    /// Sets the nodes whose heartbeats the leader wants this node to read.
    pub fn watch(&self, nodes: Vec<NodeId>) {
        self.inner.lock().watched = nodes;
    }

    pub fn watched(&self) -> Vec<NodeId> {
        self.inner.lock().watched.clone()
    }

    /// Records the result of the last storage heartbeat.
    pub fn note_access(&self, access: Access) {
        self.inner.lock().access = Some(access);
    }

    /// Whether the last storage heartbeat was written.
    pub fn reaches_storage(&self) -> bool {
        self.inner.lock().access.as_ref().is_some_and(|access| access.problem.is_none())
    }

    /// The result of the last storage heartbeat, in the form that a renewal reports.
    pub fn access(&self, fencing: Vec<v1::StorageFencing>) -> Option<v1::StorageAccess> {
        let Access { taken, problem, beats } = self.inner.lock().access.clone()?;
        let silent_ms = clock::now().since(&taken) / 1_000_000;
        Some(v1::StorageAccess { silent_ms, problem: problem.unwrap_or_default(), beats, fencing })
    }

    /// When a controller last answered, and the length of the lease in milliseconds.
    pub fn contact(&self) -> (Option<Stamp>, u64) {
        let inner = self.inner.lock();
        (inner.last_contact, inner.lease_ms)
    }

    /// Whether a controller has answered within the length of the lease.
    pub fn is_in_touch(&self) -> bool {
        let inner = self.inner.lock();
        let lease_ns = inner.lease_ms.saturating_mul(1_000_000);
        inner.last_contact.is_some_and(|at| clock::now().since(&at) < lease_ns)
    }

    /// Creates a lease request with the current time as its timestamp. Call this before sending the request.
    pub fn request(&self) -> LeaseRequest {
        let mut inner = self.inner.lock();
        let request = inner.lease.request(clock::now());
        inner.asked = request.nonce;
        request
    }

    /// The nonce of the newest request.
    pub fn newest_request(&self) -> u64 {
        self.inner.lock().asked
    }

    /// Applies the reply to a renewal: extends the lease, and writes the new deadline to the lease page of each VM in
    /// `grants`. The pages of other VMs are left unchanged, so their deadlines expire.
    pub fn answer(&self, nonce: u64, lease_ms: u64, grants: HashMap<VmId, Epoch>) -> LeaseAnswer {
        let mut inner = self.inner.lock();
        let answer = inner.lease.answer(nonce, lease_ms);
        if answer == LeaseAnswer::NotAsked {
            return answer;
        }
        inner.last_contact = Some(clock::now());
        inner.lease_ms = lease_ms;
        inner.grants = grants;
        inner.answered = nonce;
        if inner.lease.is_live(clock::now()) {
            inner.write_pages();
        }
        drop(inner);
        self.answers.send_modify(|count| *count += 1);
        answer
    }

    /// The node's lease and contact state for admitting a command, given the highest known term.
    pub fn admission_state(&self, term: u64) -> AdmissionState {
        let inner = self.inner.lock();
        let now = clock::now();
        AdmissionState {
            term,
            lease_live: inner.lease.is_live(now),
            contact_recent: is_recent(inner.last_contact, now, inner.lease_ms),
        }
    }

    /// Creates the lease page of a VMM, or opens the one that an earlier agent left.
    pub fn add_page(&self, vm: VmId, path: &Path) -> Result<(), LeaseError> {
        let page =
            if path.exists() { LeasePage::open_for_grants(path) } else { LeasePage::create(path) };
        self.inner.lock().pages.insert(vm, page?);
        Ok(())
    }

    pub fn drop_page(&self, vm: VmId) {
        self.inner.lock().pages.remove(&vm);
    }

    /// Writes a VMM's epoch to its lease page, before the guest starts. The deadline in the page is set to the end of
    /// the node's lease, or to a time long past if the node has no lease. Under the storage arbiter, the VMM reads only
    /// the epoch.
    pub fn show_epoch(&self, vm: VmId, epoch: Epoch) {
        let inner = self.inner.lock();
        let deadline_ns = inner.deadline_ns();
        inner.write_page(vm, epoch, deadline_ns);
    }

    /// Waits until the VM's lease page has an unexpired lease for `epoch`. The lease counts only if the leader granted
    /// it in reply to a lease request whose nonce is higher than `after`. Returns false on a timeout.
    pub async fn granted(&self, vm: VmId, epoch: Epoch, after: u64, at_most: Duration) -> bool {
        let mut answers = self.answers.subscribe();
        let granted = async {
            loop {
                if self.is_granted(vm, epoch, after) {
                    return;
                }
                if answers.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        tokio::time::timeout(at_most, granted).await.is_ok()
    }

    fn is_granted(&self, vm: VmId, epoch: Epoch, after: u64) -> bool {
        let inner = self.inner.lock();
        inner.answered > after
            && inner.grants.get(&vm) == Some(&epoch)
            && inner.lease.is_live(clock::now())
    }
}

impl Inner {
    fn deadline_ns(&self) -> u64 {
        match self.lease.state(clock::now()) {
            LeaseState::GrantedUntil { deadline_ns } => deadline_ns,
            LeaseState::NeverGranted | LeaseState::Expired { .. } => 0,
        }
    }

    fn write_pages(&self) {
        let deadline_ns = self.deadline_ns();
        for (vm, epoch) in &self.grants {
            self.write_page(*vm, *epoch, deadline_ns);
        }
    }

    fn write_page(&self, vm: VmId, epoch: Epoch, deadline_ns: u64) {
        let Some(page) = self.pages.get(&vm) else { return };
        match page.grant(epoch.0, deadline_ns) {
            // A grant for an older epoch belongs to an earlier incarnation, and is ignored.
            Ok(_) | Err(LeaseError::OlderEpoch { .. }) => {}
            Err(error) => {
                tracing::error!(vm_id = %vm, %epoch, %error, "cannot write the grant to the lease page")
            }
        }
    }
}
