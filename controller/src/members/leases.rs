//! The `Nodes` service, which agents call to register, report status and renew their leases.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::command::{Change, Registration};
use bellwether_core::fencing::eviction::CephReport;
use bellwether_core::fencing::shut_out::StorageMethod;
use bellwether_core::fencing::storage_access::{AccessReport, Beat, to_watch};
use bellwether_core::fencing::watchdog::Promise;
use bellwether_core::members::contact::{Contact, Next};
use bellwether_core::observe::VmReport;
use bellwether_member::MemberRole;
use bellwether_pki::caller;
use bellwether_proto::v1;
use bellwether_proto::v1::nodes_server::Nodes;
use bellwether_types::{
    Balloon, BootId, Epoch, FencingMethod, NodeId, Processor, VmId, VmState, WatchdogBound,
};
use tonic::Status;
use tonic::{Request, Response};

use super::confirmations::Confirmations;
use crate::base::commit::{commit, confirm};
use crate::base::controller::Controller;
use crate::base::error::{Detail, Error, not_started};
use crate::base::{pace, view};

/// The most incarnations (VMMs) that one report may name.
const REPORT_VMS_MAX: usize = 4_096;
/// The most heartbeats of other nodes that one renewal may report.
const BEATS_MAX: usize = 64;
/// The most storages whose fencing method one renewal may report.
const STORAGES_MAX: usize = 256;
/// The length limit of a node's explanation of why it cannot provide a fence proof.
const PROBLEM_LEN_MAX: usize = 512;
/// The longest description of its jail that a node may report.
const JAIL_CHARS_MAX: usize = 1_024;
/// The most capabilities of a node, and the longest name of one.
const CAPABILITIES_MAX: usize = 64;
const CAPABILITY_LEN_MAX: usize = 64;

pub struct NodesApi {
    controller: Arc<Controller>,
    confirmations: Confirmations,
}

impl NodesApi {
    pub fn new(controller: Arc<Controller>) -> Self {
        Self { controller, confirmations: Confirmations::default() }
    }

    /// Asks a quorum to confirm this leader, and returns the confirmed term. The check may be delayed by up to `gap`,
    /// so that several renewals can share one check.
    async fn confirmed_term(&self, gap: Duration) -> Result<u64, Error> {
        if gap.is_zero() {
            return Ok(confirm(&self.controller).await?.term);
        }
        let raft = self.controller.raft.clone();
        let asking = async move { Ok(raft.confirm_leadership().await?.term) };
        self.confirmations.join(gap, asking).await.map_err(|error| not_started(error.to_string()))
    }

    /// How long a lease renewal may be delayed to share a leadership check with other renewals. There is no delay
    /// unless all of the node's VMs are running or starting, because a migrating guest may stay paused until its lease
    /// is granted.
    fn confirmation_gap(&self, vms: &[VmReport]) -> Duration {
        let can_wait = |vm: &VmReport| matches!(vm.state, VmState::Running | VmState::Starting);
        if !vms.iter().all(can_wait) {
            return Duration::ZERO;
        }
        pace::between_confirmations(&self.controller.state(), self.controller.timing.lease_ms)
    }

    /// Processes an agent's message. [`Contact`] decides each next step, such as a leadership check or a commit, and
    /// this function carries out those steps until there is a reply.
    async fn take(&self, mut contact: Contact, gap: Duration) -> Result<Answer, Error> {
        loop {
            let now = self.controller.clock.now_ms();
            let next = contact.next(&self.controller.state(), &mut self.controller.observed(), now);
            match next {
                // The lease protocol requires that the leadership check begins after the request has arrived. Without
                // such a check, no lease may be granted and no report may be recorded.
                Next::Confirm => contact.confirmed(self.confirmed_term(gap).await?),
                Next::Note { node, report } => self.controller.take_report(node, report),
                Next::Commit(change) => drop(commit(&self.controller, change).await?),
                Next::Unregistered { term } => {
                    return Ok(Answer { term, register: true, ..Answer::default() });
                }
                Next::Known { boot_id } => {
                    return Ok(Answer { known: Some(boot_id), ..Answer::default() });
                }
                Next::Done { term, mut grants } => {
                    crate::dr::link::withhold_grants(&self.controller, term, &mut grants);
                    return Ok(Answer { term, grants, ..Answer::default() });
                }
            }
        }
    }

    /// Commits a node's CPU features if they have changed, which is rare. Every leader needs them.
    async fn note_cpu(
        &self,
        node: NodeId,
        boot_id: BootId,
        processor: Processor,
    ) -> Result<(), Error> {
        let is_known = self
            .controller
            .state()
            .nodes
            .get(&node)
            .is_some_and(|node| node.processor.as_ref() == Some(&processor));
        if !is_known {
            let change = Change::NoteProcessor { node, boot_id, processor };
            commit(&self.controller, change).await?;
        }
        Ok(())
    }
}

/// The reply to an agent.
#[derive(Default)]
struct Answer {
    term: u64,
    grants: Vec<(VmId, Epoch)>,
    /// Whether the agent has to register before it can renew its lease.
    register: bool,
    /// The node's recorded boot id, which the agent has to name when it registers.
    known: Option<BootId>,
}

#[tonic::async_trait]
impl Nodes for NodesApi {
    async fn leave(
        &self,
        request: Request<v1::LeaveRequest>,
    ) -> Result<Response<v1::LeaveReply>, Status> {
        let node = NodeId(caller(&request)?.id);
        let message = request.into_inner();
        let boot_id = boot_id(&message.boot_id)?;
        let reply = super::leave::leave(&self.controller, node, boot_id, message.timeout_ms);
        Ok(Response::new(reply.await?))
    }

    async fn register(
        &self,
        request: Request<v1::RegisterRequest>,
    ) -> Result<Response<v1::RegisterReply>, Status> {
        let identity = caller(&request)?.clone();
        let message = request.into_inner();
        let node = NodeId(identity.id);
        let boot_id = boot_id(&message.boot_id)?;
        let replaces = if message.replaces.is_empty() {
            None
        } else {
            Some(self::boot_id(&message.replaces)?)
        };
        let vms = reports(message.vms)?;
        if message.address.parse::<std::net::IpAddr>().is_err() {
            return Err(Error::invalid(format!(
                "the address `{}` of the node is not an IP address",
                message.address
            ))
            .into());
        }
        let agent_port = u16::try_from(message.agent_port)
            .map_err(|_| Error::invalid("agent_port is not a valid port number"))?;
        let registration = Registration {
            node,
            name: identity.name,
            boot_id,
            address: message.address,
            agent_port,
            memory_mib: message.memory_mib,
            vcpus: message.vcpus,
            version: message.version,
            replaces,
        };
        let processor = message.processor.map(Processor::try_from).transpose()?;
        // Record the capabilities first, or the planner would refuse migrations to a new node until its first renewal.
        let capabilities = capabilities(message.capabilities);
        let update = self.controller.state().capability_update(node, boot_id, capabilities);
        if let Some(change) = update {
            commit(&self.controller, change).await?;
        }
        let contact = Contact::registration(registration, message.nonce, vms);
        let answer = self.take(contact, Duration::ZERO).await.map_err(|error| {
            if self.controller.was_removed(MemberRole::Agent, node.0) {
                return error.with_detail(Detail::NodeRemoved);
            }
            error
        })?;
        if let Some(processor) = processor
            && answer.known.is_none()
        {
            self.note_cpu(node, boot_id, processor).await?;
        }
        let state = self.controller.state();
        let storage = state.cluster.as_ref().map(|cluster| cluster.storage.display().to_string());
        Ok(Response::new(v1::RegisterReply {
            storage: storage.unwrap_or_default(),
            lease_ms: self.controller.timing.lease_ms,
            known_boot_id: answer.known.map(|boot| boot.to_string()).unwrap_or_default(),
        }))
    }

    async fn renew(
        &self,
        request: Request<v1::RenewRequest>,
    ) -> Result<Response<v1::RenewReply>, Status> {
        let node = NodeId(caller(&request)?.id);
        let message = request.into_inner();
        let boot_id = boot_id(&message.boot_id)?;
        let vm_methods = vm_methods(&message.vms);
        let vms = reports(message.vms)?;
        let gap = self.confirmation_gap(&vms);
        let mut contact = Contact::renewal(node, boot_id, message.nonce, vms);
        if let Some(watchdog) = message.watchdog {
            contact = contact.with_promise(promise(watchdog));
        }
        let answer = self.take(contact, gap).await?;
        // Record the node's storage report only after `take` has returned. A report is valid only once a quorum has
        // confirmed this leader, and `take` waits for that.
        if let Some(storage) = message.storage
            && !answer.register
        {
            let methods = storage.fencing.iter().take(STORAGES_MAX).map(storage_method).collect();
            self.controller.observed().fencing.record_report(node, methods, vm_methods);
            let (own, beats) = access(storage)?;
            let now = self.controller.clock.now_ms();
            self.controller.observed().witness.record_report(node, own, beats, now);
        }
        if !answer.register {
            let report = message.ceph.and_then(|ceph| ceph_report(boot_id, ceph));
            self.controller.observed().evictions.record_report(node, report);
        }
        let capabilities = capabilities(message.capabilities);
        let update = self.controller.state().capability_update(node, boot_id, capabilities);
        if let Some(change) = update
            && !answer.register
        {
            self.controller.note_capability_update(node, change);
        }
        let jail = message.jail.chars().take(JAIL_CHARS_MAX).collect();
        self.controller.inventory.lock().jails.insert(node, jail);
        let grant =
            |(vm, epoch): (VmId, Epoch)| v1::Grant { vm_id: vm.to_string(), epoch: epoch.0 };
        let state = self.controller.state();
        let named = state.catalog.storages.values();
        let hold = state.handover_hold(node, self.controller.clock.now_ms());
        Ok(Response::new(v1::RenewReply {
            nonce: message.nonce,
            lease_ms: self.controller.timing.lease_ms,
            term: answer.term,
            grants: answer.grants.into_iter().map(grant).collect(),
            controllers: state.controllers.values().map(view::member).collect(),
            register: answer.register,
            storage: crate::base::agents::storage(&state),
            named_storages: named.map(|it| it.path.display().to_string()).collect(),
            pulse_ms: self.controller.clock.now_ms(),
            handover_hold_ms: hold.all_ms,
            vm_handover_holds_ms: hold.vms.iter().map(|(vm, ms)| (vm.to_string(), *ms)).collect(),
            watch: to_watch(&state, node).into_iter().map(|node| node.0).collect(),
        }))
    }
}

fn promise(reported: v1::Watchdog) -> Promise {
    let v1::Watchdog { problem, watchdog_ms, pet_ms, stop_ms } = reported;
    if problem.is_empty() {
        Ok(WatchdogBound { watchdog_ms, pet_ms, stop_ms })
    } else {
        // Truncate the text, because it is stored in the replicated state.
        Err(problem.chars().take(PROBLEM_LEN_MAX).collect())
    }
}

fn access(reported: v1::StorageAccess) -> Result<(AccessReport, Vec<Beat>), Error> {
    let beat = |beat: v1::Beat| {
        let v1::Beat { node, boot_id, count, leased_running } = beat;
        let (node, boot_id) = (NodeId(node), self::boot_id(&boot_id)?);
        Ok(Beat { node, boot_id, count, leased_running })
    };
    let beats = reported.beats.into_iter().take(BEATS_MAX).map(beat);
    let beats = beats.collect::<Result<_, Error>>()?;
    let problem = reported.problem.chars().take(PROBLEM_LEN_MAX).collect();
    Ok((AccessReport { silent_ms: reported.silent_ms, problem }, beats))
}

fn storage_method(reported: &v1::StorageFencing) -> StorageMethod {
    let reason = reported.reason.chars().take(PROBLEM_LEN_MAX).collect();
    StorageMethod {
        path: reported.path.clone(),
        method: FencingMethod::from_word(&reported.method),
        reason,
    }
}

fn vm_methods(vms: &[v1::VmObservation]) -> BTreeMap<VmId, FencingMethod> {
    let method = |seen: &v1::VmObservation| {
        let method = FencingMethod::from_word(&seen.fencing)?;
        Some((seen.vm_id.parse().ok()?, method))
    };
    vms.iter().take(REPORT_VMS_MAX).filter_map(method).collect()
}

fn ceph_report(boot_id: BootId, reported: v1::CephStatus) -> Option<CephReport> {
    let v1::CephStatus { fsid, clients, can_evict } = reported;
    if uuid::Uuid::try_parse(&fsid).is_err() {
        return None;
    }
    Some(CephReport { boot_id, fsid, clients, can_evict })
}

fn capabilities(names: Vec<String>) -> BTreeSet<String> {
    names
        .into_iter()
        .filter(|name| name.len() <= CAPABILITY_LEN_MAX)
        .take(CAPABILITIES_MAX)
        .collect()
}

fn boot_id(text: &str) -> Result<BootId, Error> {
    text.parse().map_err(|_| Error::invalid(format!("boot_id `{text}` is not a UUID")))
}

fn reports(vms: Vec<v1::VmObservation>) -> Result<Vec<VmReport>, Error> {
    if vms.len() > REPORT_VMS_MAX {
        return Err(Error::invalid(format!("a report of {} VMs is too long", vms.len())));
    }
    vms.into_iter().map(report).collect()
}

fn report(seen: v1::VmObservation) -> Result<VmReport, Error> {
    let vm = seen
        .vm_id
        .parse()
        .map_err(|_| Error::invalid(format!("vm_id `{}` of a report is not a UUID", seen.vm_id)))?;
    // Accept an unknown state, which a newer agent may report. Refusing the renewal would cause a failover of all the
    // agent's VMs.
    let state = VmState::from_word(&seen.state).unwrap_or(VmState::Unknown);
    Ok(VmReport {
        vm,
        epoch: Epoch(seen.epoch),
        state,
        reason: seen.reason,
        memory_loaded_bytes: seen.memory_loaded_bytes,
        memory_total_bytes: seen.memory_total_bytes,
        guest_agent: seen.guest_agent,
        balloon: seen.balloon.map(Balloon::from),
        standby: seen.standby.as_ref().map(Into::into),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vm_state_of_a_later_release_is_read_as_unknown() {
        let seen = |state: &str| v1::VmObservation {
            vm_id: VmId::MIN.to_string(),
            state: state.into(),
            ..Default::default()
        };
        let read = reports(vec![seen("replicating"), seen("running")]).unwrap();
        assert_eq!([read[0].state, read[1].state], [VmState::Unknown, VmState::Running]);
    }
}
