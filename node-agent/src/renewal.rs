//! The task that registers this node with the controllers and renews its lease.
//!
//! ```text
//!                  ok                       ok, lease/6 later or at a change of state
//!   unregistered -------> registered ------------------------------------------------+
//!        ^                   |   ^                                                   |
//!        |  register = true  |   +---------------------------------------------------+
//!        +-------------------+       on error: try the next controller; back off when all have failed
//! ```
//!
//! The lease's timestamp is taken before the request is sent. A follower forwards the request to the leader, so any
//! controller will do. To spread the connections, each node has a preferred *home* controller ([`Rotation`]). A node
//! that uses another controller sometimes tries its home with an extra renewal, which never delays the next regular
//! renewal.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bellwether_agent_core::{LeaseAnswer, LeaseRequest, PROBE_TIMEOUT_DIVISOR, Pulse, Rotation};
use bellwether_failpoint::hold;
use bellwether_member::{KnownController, MemberConfig, Ports};
use bellwether_pki::{Reloadable, ServerIdentity, connect_channel, refusal_by_peer};
use bellwether_proto::v1;
use bellwether_proto::v1::nodes_client::NodesClient;
use bellwether_types::{Epoch, NodeId, Processor, VmId};
use rustls::ClientConfig;
use tokio::sync::watch;
use tonic::Status;
use tonic::transport::Channel;

use crate::capacity::Capacity;
use crate::ceph::Ceph;
use crate::config::AgentConfig;
use crate::node::Node;
use crate::reply_timeout::{ReplyTimeout, answered};
use crate::saved_session::SavedSession;
use crate::wire;

/// The lower and upper bound of the timeout for a request to one controller. Within them, the timeout is a sixth of the
/// lease.
///
/// The pause before a renewal is another sixth, and a node is marked unknown after half a lease. So after one timeout
/// the next controller still has time to answer, and one dead controller never makes a healthy node look lost.
///
/// The timeout must cover forwarding to the leader, and the leader's quorum check, so [`ReplyTimeout`] doubles it while
/// those are slow; a dead controller can then make the node look lost briefly. The timeout need not cover an election,
/// because the next controller may know the new leader.
const ANSWER_MIN: Duration = Duration::from_millis(500);
const ANSWER_MAX: Duration = Duration::from_secs(2);

/// The most distinct errors that are logged while no controller answers.
const REASONS_MAX: usize = 8;
/// The delay before registering again when a controller asks for that. It prevents a busy loop if the controller keeps
/// asking.
const REGISTER_PAUSE: Duration = Duration::from_millis(50);

/// A channel that connects at its first call.
pub(crate) fn connect(controller: &KnownController, tls: &Arc<ClientConfig>) -> Channel {
    connect_channel(controller.api_addr(), Arc::clone(tls), ServerIdentity::AnyController)
}

/// The task that registers this node and renews its lease.
pub struct Renewal {
    pub node: Arc<Node>,
    pub config: AgentConfig,
    pub member: MemberConfig,
    pub data_dir: PathBuf,
    pub capacity: Capacity,
    /// The CPU features that this host can offer to guests, according to the VMM.
    pub processor: Option<Processor>,
    pub capabilities: watch::Receiver<Vec<String>>,
    ceph: Arc<Ceph>,
    /// The memory that the last registration offered.
    registered_mib: u64,
    tls: Reloadable<Arc<ClientConfig>>,
    rotation: Rotation<KnownController>,
    /// The list of controllers that a leader has sent to this agent's port.
    reported: watch::Receiver<Vec<KnownController>>,
    /// The client, with the TLS configuration that was current when it was created.
    client: Option<(Channel, Arc<ClientConfig>)>,
    reply_timeout: ReplyTimeout,
    saved_session: SavedSession,
    lease_ms: u64,
    /// The boot ID that the cluster has recorded for this node. A registration must name it.
    replaces: String,
    in_touch: bool,
    /// The errors that have been logged since a controller last answered.
    reasons: BTreeSet<String>,
    /// The Raft term of the last cluster recovery that was handled, by adding its controllers to those that this agent
    /// tries.
    recovery_term: u64,
}

impl Renewal {
    pub fn new(
        node: Arc<Node>,
        config: AgentConfig,
        member: MemberConfig,
        data_dir: PathBuf,
        capacity: Capacity,
        tls: Reloadable<Arc<ClientConfig>>,
    ) -> Self {
        let rotation = Rotation::new(member.controllers.clone(), node.id);
        let saved_session = SavedSession::new(node.runtime.root(), node.cluster, node.boot_id);
        saved_session.restore(&node.session);
        Self {
            saved_session,
            ceph: Ceph::new(&config, None),
            registered_mib: 0,
            node,
            config,
            member,
            data_dir,
            capacity,
            processor: None,
            capabilities: watch::channel(Vec::new()).1,
            tls,
            rotation,
            reported: watch::channel(Vec::new()).1,
            client: None,
            reply_timeout: ReplyTimeout::default(),
            lease_ms: 0,
            replaces: String::new(),
            in_touch: false,
            reasons: BTreeSet::new(),
            recovery_term: 0,
        }
    }

    /// Sets the CPU features that this host can offer to guests; `None` if the VMM could not report them.
    pub fn with_host_cpu(self, processor: Option<Processor>) -> Self {
        Self { processor, ..self }
    }

    pub fn with_reported_controllers(
        self,
        reported: watch::Receiver<Vec<KnownController>>,
    ) -> Self {
        Self { reported, ..self }
    }

    pub fn with_ceph(self, ceph: Arc<Ceph>) -> Self {
        Self { ceph, ..self }
    }

    pub fn with_capabilities(self, capabilities: watch::Receiver<Vec<String>>) -> Self {
        Self { capabilities, ..self }
    }

    fn capabilities(&self) -> Vec<String> {
        self.capabilities.borrow().clone()
    }

    /// Registers the node and renews its lease, for as long as the agent runs.
    pub async fn run(mut self) {
        let (node, mut registered) = (Arc::clone(&self.node), false);
        loop {
            // A test cuts this node off from the controllers by holding this failpoint.
            hold(&format!("agent.renew.{}", self.node.name)).await;
            self.follow_recovery();
            let answer = if registered {
                self.renew().await.map(|register_again| !register_again)
            } else {
                self.register().await
            };
            let has_renewed = registered && matches!(answer, Ok(true));
            let pause = match answer {
                Ok(still) => {
                    self.succeeded();
                    let before = std::mem::replace(&mut registered, still);
                    self.pause_after(before, still)
                }
                Err(status) => self.failed(&status),
            };
            let probe = async {
                if has_renewed && let Err(status) = self.try_home().await {
                    let reason = status.message();
                    tracing::debug!(node_id = %node.id, reason, "cannot move to the home controller");
                }
                std::future::pending().await
            };
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = node.status_cache.changed() => {}
                () = probe => {}
            }
        }
    }

    /// If it is time to probe this node's preferred (home) controller, renews the lease through that controller, and
    /// switches to it on success.
    ///
    /// Cancel-safe: nothing that the next renewal depends on changes before the reply arrives.
    async fn try_home(&mut self) -> Result<(), Status> {
        let Some(home) = self.rotation.begin_home_probe() else { return Ok(()) };
        let (address, tls) = (home.api_addr(), self.tls.current());
        let client = connect(home, &tls);
        let at_most = self.answer_max() / PROBE_TIMEOUT_DIVISOR;
        let (stamped, request) = self.renewal_request();
        let reply = answered(at_most, NodesClient::new(client.clone()).renew(request)).await?;
        self.refuse_replaced_cluster(&reply)?;
        if reply.register {
            return Err(Status::failed_precondition("it asks for a registration"));
        }
        self.rotation.pass_home_probe();
        self.client = Some((client, tls));
        tracing::info!(node_id = %self.node.id, controller = %address, "moved to the home controller");
        // Ignore the result, which says whether the node must register again. If it must, the next renewal says so too.
        self.accept_renewal(stamped, reply).map(drop)
    }

    /// After a cluster recovery, adds the recovered controllers to the list. Their addresses may be new to this node.
    fn follow_recovery(&mut self) {
        let notice = self.node.terms.recovery();
        if notice.term > std::mem::replace(&mut self.recovery_term, notice.term) {
            let mut all = self.rotation.controllers().to_vec();
            all.retain(|known| !notice.controllers.contains(known));
            self.rotation = Rotation::new([notice.controllers.clone(), all].concat(), self.node.id);
            self.client = None;
        }
    }

    /// The delay before the next request. A registration is followed at once by a renewal, which gets the first lease.
    fn pause_after(&self, was_registered: bool, is_registered: bool) -> Duration {
        match (was_registered, is_registered) {
            (false, true) => Duration::ZERO,
            (_, false) => REGISTER_PAUSE,
            (true, true) => self.config.renew_interval(self.lease_ms),
        }
    }

    fn succeeded(&mut self) {
        self.rotation.succeeded();
        if let Some((channel, _)) = &self.client {
            self.node.keys.note_controller(channel.clone());
        }
        self.reasons.clear();
        if !std::mem::replace(&mut self.in_touch, true) {
            let controller = self.rotation.current().map(|controller| controller.api_addr());
            tracing::info!(node_id = %self.node.id, ?controller, "connected to a controller");
        }
    }

    fn failed(&mut self, status: &Status) -> Duration {
        if status.metadata().contains_key(bellwether_proto::REMOVED_KEY) {
            self.ceph.note_removal(true);
        }
        let controller = self.rotation.current().map(|controller| controller.api_addr());
        let reason = refusal_by_peer(status).unwrap_or_else(|| status.message().to_owned());
        let was_in_touch = std::mem::replace(&mut self.in_touch, false);
        // The controllers are tried in turn, and may fail differently. Log each error once.
        let is_new = self.reasons.len() < REASONS_MAX && self.reasons.insert(reason.clone());
        match (was_in_touch, is_new) {
            (true, _) => {
                tracing::warn!(node_id = %self.node.id, ?controller, reason, "lost contact with the controller")
            }
            (_, true) => {
                tracing::warn!(node_id = %self.node.id, ?controller, reason, "controller request failed")
            }
            _ => {
                tracing::debug!(node_id = %self.node.id, ?controller, reason, "controller request failed")
            }
        }
        self.client = None;
        self.add_reported_controllers();
        self.rotation.failed()
    }

    /// Adds the controllers that a leader has reported to this agent, so that the node finds them even if all their
    /// addresses have changed. No controller is removed, because the reporting leader may have been deposed.
    fn add_reported_controllers(&mut self) {
        if !self.reported.has_changed().unwrap_or(false) {
            return;
        }
        let mut all = self.member.controllers.clone();
        let reported = self.reported.borrow_and_update().clone();
        all.extend(reported.into_iter().filter(|it| !self.member.controllers.contains(it)));
        self.rotation.learn(all);
    }

    fn client(&mut self) -> Result<Channel, Status> {
        // Reconnect after the certificate has changed: a connection with the old one would be closed when the old CA is
        // retired.
        let current = self.tls.current();
        if self.client.as_ref().is_none_or(|(_, tls)| !Arc::ptr_eq(tls, &current)) {
            let controller = self.rotation.current().ok_or_else(|| {
                Status::failed_precondition("member.toml lists no controllers; join again")
            })?;
            self.client = Some((connect(controller, &current), current));
        }
        let client = self.client.as_ref().map(|(client, _)| client.clone());
        client.ok_or_else(|| Status::internal("no connection to a controller"))
    }

    fn answer_max(&self) -> Duration {
        match self.lease_ms {
            0 => self.node.allow(ANSWER_MAX),
            lease_ms => {
                Duration::from_millis(lease_ms / 6).clamp(ANSWER_MIN, self.node.allow(ANSWER_MAX))
            }
        }
    }

    fn observations(&self) -> Vec<v1::VmObservation> {
        let all = self.node.status_cache.all();
        all.iter().map(|(vm, observation)| wire::observation(*vm, observation)).collect()
    }

    /// Registers this node. Returns false if the cluster knows the node under another boot ID. The registration must
    /// then be repeated, and names that ID as the boot that it replaces.
    async fn register(&mut self) -> Result<bool, Status> {
        let mut client = NodesClient::new(self.client()?);
        self.registered_mib = self.offered_mib();
        let request = v1::RegisterRequest {
            boot_id: self.node.boot_id.to_string(),
            address: self.member.address.to_string(),
            agent_port: self.member.ports.agent.into(),
            memory_mib: self.registered_mib,
            vcpus: self.capacity.vcpus,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            vms: self.observations(),
            replaces: self.replaces.clone(),
            processor: self.processor.as_ref().map(v1::Processor::from),
            // This takes a nonce as a renewal does, but the reply to a registration grants no lease. A VM that is
            // waiting for a lease gets it from the next renewal.
            nonce: self.node.session.request().nonce,
            capabilities: self.capabilities(),
        };
        let call = async move { client.register(request).await };
        let reply = self.reply_timeout.wait(self.answer_max(), call).await?;
        if !reply.known_boot_id.is_empty() {
            self.replaces = reply.known_boot_id;
            return Ok(false);
        }
        self.lease_ms = reply.lease_ms;
        self.node.session.registered(reply.lease_ms, &reply.storage);
        self.ceph.note_removal(false);
        tracing::info!(
            node_id = %self.node.id,
            boot_id = %self.node.boot_id,
            lease_ms = reply.lease_ms,
            storage = reply.storage,
            "registered"
        );
        Ok(true)
    }

    /// Renews the lease; true when the controller wants a registration.
    async fn renew(&mut self) -> Result<bool, Status> {
        let mut client = NodesClient::new(self.client()?);
        let (stamped, request) = self.renewal_request();
        let call = async move { client.renew(request).await };
        let reply = self.reply_timeout.wait(self.answer_max(), call).await?;
        self.refuse_replaced_cluster(&reply)?;
        self.accept_renewal(stamped, reply)
    }

    fn renewal_request(&self) -> (LeaseRequest, v1::RenewRequest) {
        let vms = self.observations();
        let stamped = self.node.session.request();
        let mut request = v1::RenewRequest {
            ceph: None,
            boot_id: stamped.boot_id.to_string(),
            nonce: stamped.nonce,
            vms,
            watchdog: Some(self.node.fencing.promise()),
            jail: self.node.jail.to_string(),
            storage: self
                .node
                .session
                .access(self.node.owner_fencing.report(self.node.session.storage())),
            capabilities: self.capabilities(),
        };
        self.ceph.report(&mut request);
        (stamped, request)
    }

    fn refuse_replaced_cluster(&self, reply: &v1::RenewReply) -> Result<(), Status> {
        if reply.term < self.node.terms.recovery_term() {
            return Err(Status::failed_precondition(crate::recovery::notice::REPLACED));
        }
        Ok(())
    }

    /// Applies the reply to a renewal. Returns true if the node must register again.
    fn accept_renewal(
        &mut self,
        stamped: LeaseRequest,
        reply: v1::RenewReply,
    ) -> Result<bool, Status> {
        if let Err(error) = self.node.terms.record_term(reply.term) {
            tracing::error!(node_id = %self.node.id, %error, "cannot persist the leader's term");
        }
        if reply.register {
            return Ok(true);
        }
        self.lease_ms = reply.lease_ms;
        let storage = self.node.session.storage();
        if !reply.storage.is_empty()
            && storage.is_some_and(|known| known.as_os_str() != reply.storage.as_str())
        {
            // The default storage has moved. The node must register again, which switches it to the new path.
            return Ok(true);
        }
        let answer = self.node.session.answer(reply.nonce, reply.lease_ms, grants(&reply.grants));
        if answer == LeaseAnswer::NotAsked {
            return Err(Status::internal(
                "the controller's reply does not match the renewal request",
            ));
        }
        if matches!(answer, LeaseAnswer::Granted { .. }) {
            self.node.fencing.granted(reply.term, stamped.stamp);
        }
        self.ceph.update_storages(&reply);
        self.node.session.record_handover_hold(&reply);
        self.saved_session.save(&self.node.session);
        self.node.session.record_pulse(Pulse { term: reply.term, ms: reply.pulse_ms });
        self.node.session.watch(reply.watch.into_iter().map(NodeId).collect());
        self.learn(&reply.controllers);
        Ok(self.offered_mib() != self.registered_mib)
    }

    /// The memory for VMs. Ceph's daemons reduce it, unless the settings give the amount.
    fn offered_mib(&self) -> u64 {
        let reserved = if self.config.memory_mib.is_some() { 0 } else { self.ceph.reserved_mib() };
        self.capacity.memory_mib.saturating_sub(reserved)
    }

    /// Remembers the controllers, also for the next start of this agent.
    fn learn(&mut self, members: &[v1::Member]) {
        let controllers: Vec<_> = members.iter().filter_map(known_controller).collect();
        // Ignore a list that is empty or cannot be parsed completely.
        if controllers.len() != members.len() || controllers.is_empty() {
            return;
        }
        let before = self.rotation.current().cloned();
        // Keep the address that has just answered, even if it is not listed: the cluster may not have recorded that
        // controller's new address yet.
        let is_listed = |it: &KnownController| {
            controllers.iter().any(|other| other.api_addr() == it.api_addr())
        };
        let unlisted = before.clone().filter(|it| !is_listed(it));
        let controllers: Vec<_> = controllers.into_iter().chain(unlisted).collect();
        if controllers == self.member.controllers && controllers == self.rotation.controllers() {
            return;
        }
        self.rotation.learn(controllers.clone());
        if before.as_ref() != self.rotation.current() {
            self.client = None;
        }
        self.member.controllers.clone_from(&controllers);
        // Reload the file instead of using the copy in memory. The file may have been given a new address for this
        // host, which takes effect at the next start.
        let on_disk = MemberConfig::load(&self.data_dir).unwrap_or_else(|_| self.member.clone());
        let saved = MemberConfig { controllers, ..on_disk }.save(&self.data_dir);
        if let Err(error) = saved {
            tracing::warn!(node_id = %self.node.id, %error, "cannot save the list of controllers");
        }
    }
}

fn grants(grants: &[v1::Grant]) -> HashMap<VmId, Epoch> {
    let read = |grant: &v1::Grant| Some((wire::vm_id(&grant.vm_id).ok()?, Epoch(grant.epoch)));
    grants.iter().filter_map(read).collect()
}

pub(crate) fn known_controller(member: &v1::Member) -> Option<KnownController> {
    let ports = member.ports?;
    let port = |port: u32| u16::try_from(port).ok();
    Some(KnownController {
        id: NodeId(member.id),
        name: member.name.clone(),
        address: member.address.parse::<IpAddr>().ok()?,
        ports: Ports {
            api: port(ports.api)?,
            raft: port(ports.raft)?,
            join: port(ports.join)?,
            agent: port(ports.agent)?,
        },
    })
}
