//! Converts the cluster state and the agents' reports into API messages for administrators.

use std::collections::BTreeMap;

use bellwether_core::access::auth::Grant;
use bellwether_core::fencing::ha::Suspension;
use bellwether_core::fencing::{shut_out, watchdog};
use bellwether_core::observe::VmReport;
use bellwether_core::placement::affinity::Groups;
use bellwether_core::placement::planner;
use bellwether_core::state::{Dirtying, Event};
use bellwether_core::tasks::cluster_task::{AnyTask, ClusterTask};
use bellwether_core::tasks::task::LogLine;
use bellwether_core::tasks::work::Operation;
use bellwether_core::vm::hardware;
use bellwether_core::{
    Checkpoint, Member, Node, Observed, Place, State, Task, TaskKind, Timing, Vm,
};
use bellwether_proto::v1;
use bellwether_types::{FencingMethod, Mac, Strength, VmRules, VmState};
use prost::Message;

pub fn member(member: &Member) -> v1::Member {
    v1::Member {
        id: member.id,
        name: member.name.clone(),
        address: member.address.clone(),
        ports: Some(member.ports.into()),
    }
}

/// The API view of a node. It includes the fence proofs that the node's failure could produce, which depend on
/// `timing`.
pub fn node(
    state: &State,
    observed: &Observed,
    timing: &Timing,
    now: u64,
    node: &Node,
) -> v1::Node {
    let vms: Vec<String> = state.vms_of(node.id).map(|vm| vm.spec.name.clone()).collect();
    let free = planner::free(state, node);
    let report = observed.nodes.get(&node.id);
    let labels = state.topology.of(&node.name);
    let waiting = shut_out::waiting_for_lease(state, observed, node.id);
    let not_returned = state.not_returned(node.id).into_iter();
    v1::Node {
        id: node.id.0,
        name: node.name.clone(),
        address: node.address.clone(),
        phase: state.phase_of(node).to_string(),
        boot_id: node.boot_id.map(|boot| boot.to_string()).unwrap_or_default(),
        memory_mib: node.memory_mib,
        memory_used_mib: node.memory_mib - free.memory_mib,
        vcpus: node.vcpus,
        vcpus_used: node.vcpus - free.vcpus,
        version: node.version.clone(),
        heard_ms_ago: report.map(|report| now.saturating_sub(report.received_at)),
        reason: phase_reason(state, node, &vms),
        vms,
        quarantine_left_s: node
            .quarantined_until
            .map_or(0, |until| until.saturating_sub(now).div_ceil(1_000).max(1)),
        losses: u32::try_from(node.losses.len()).unwrap_or(u32::MAX),
        storage: node.access.as_ref().map(ToString::to_string).unwrap_or_default(),
        processor: node.processor.as_ref().map(v1::Processor::from),
        cpu_level: node.processor.as_ref().map(|it| it.level().to_owned()).unwrap_or_default(),
        capabilities: node.capabilities.iter().cloned().collect(),
        site: labels.site.clone(),
        rack: labels.rack.clone(),
        // Left empty here, because only the leader's inventory has the jail status.
        jail: String::new(),
        proofs: watchdog::yields(observed, node, timing).into_iter().map(proof).collect(),
        fencing: fencing(state, observed, timing, node),
        vms_waiting_for_lease: waiting.into_iter().map(|vm| vm.spec.name.clone()).collect(),
        returning_vms: state
            .returning_to(node.id)
            .into_iter()
            .map(|vm| state.vm_name(vm))
            .collect(),
        standbys: state.standbys_on(node.id).map(|vm| vm.spec.name.clone()).collect(),
        awaits_confirmation: state.awaits_confirmation(node.id),
        not_returned: not_returned.map(|(vm, why)| (state.vm_name(vm), why)).collect(),
    }
}

fn fencing(
    state: &State,
    observed: &Observed,
    timing: &Timing,
    node: &Node,
) -> Vec<v1::FencingOutlook> {
    let outlooks = state.storages().into_iter().filter_map(|(name, storage)| {
        let known = observed.fencing.of_storage(node.id, storage.path.to_str()?)?;
        Some(v1::FencingOutlook {
            storage: name,
            method: known.method.map_or("untested", FencingMethod::as_str).into(),
            after_ms: if known.shuts_out() { Some(shut_out::expected_ms(timing)) } else { None },
            reason: known.reason.clone(),
        })
    });
    outlooks.collect()
}

fn proof(outlook: watchdog::ProofAvailability) -> v1::ProofOutlook {
    let watchdog::ProofAvailability { proof, arbiter, after_ms, text } = outlook;
    v1::ProofOutlook { proof: proof.into(), arbiter: arbiter.to_string(), after_ms, text }
}

/// Why a node is in its phase, and what holds up a drain.
fn phase_reason(state: &State, node: &Node, vms: &[String]) -> String {
    use bellwether_core::Liveness;
    match &node.liveness {
        Liveness::Joining => "the node has joined, but its agent has not registered yet".into(),
        Liveness::Unknown { .. } => "its agent is unreachable; its VMs may still be running".into(),
        Liveness::Fenced { proof } => proof.to_string(),
        Liveness::Online if node.cordoned && !vms.is_empty() => held_up(state, node),
        Liveness::Online if node.quarantined_until.is_some() => format!(
            "quarantined: the node was lost {} times; lift the quarantine with `bell node unquarantine {}`",
            node.losses.len(),
            node.name
        ),
        Liveness::Online => String::new(),
    }
}

fn held_up(state: &State, node: &Node) -> String {
    let tried = Default::default();
    let stuck = state.vms_of(node.id).filter(|vm| vm.task.is_none()).find_map(|vm| {
        if state.is_pinned_by_pause(vm) {
            return Some(format!(
                "VM {} is paused; resume it so that it can migrate",
                vm.spec.name
            ));
        }
        let leaving = Some(node.id);
        let request =
            planner::PlacementRequest { vm, wanted: None, tried: &tried, leaving, task: None };
        planner::choose(state, &request).err().map(|none| none.to_string())
    });
    stuck.unwrap_or_else(|| "its VMs are migrating to other nodes".into())
}

/// The API view of a VM, without its profile (such as tags and guest settings). `describe_vm` adds the profile.
pub fn vm(state: &State, vm: &Vm, report: Option<&VmReport>) -> v1::Vm {
    let (seen, reason) = state_by_report(state, vm, report.map(state_and_reason));
    let is_up = matches!(seen, VmState::Running | VmState::Paused);
    let waiting = &vm.changes;
    let next = if waiting.is_empty() { None } else { Some(hardware::changed(vm, waiting)) };
    let barred = if is_up { None } else { state.barred(vm.id) };
    let (node, file) = match &vm.place {
        Place::Runner(runner) => (state.node_name(runner.node), None),
        Place::Sealed { file, .. } => (String::new(), Some(file.into())),
        Place::Stopped | Place::Revoked(_) => (String::new(), None),
    };
    v1::Vm {
        id: vm.id.to_string(),
        spec: Some((&vm.spec).into()),
        desired: vm.desired.as_str().into(),
        state: seen.to_string(),
        reason,
        epoch: vm.epoch.0,
        node,
        task: vm.task.map_or(0, |task| task.0),
        state_file: file,
        arbiter: vm.arbiter().to_string(),
        fence_proof: vm.last_proof.as_ref().map(|proof| proof.kind().into()).unwrap_or_default(),
        pending: barred.or_else(|| vm.pending.clone()).unwrap_or_default(),
        rules: Some(rules(state, &vm.rules, &vm.profile.affinity)),
        failover_suspension: state.ha.covering(vm.id).map(|it| {
            let is_own = state.ha.vms.get(&vm.id) == Some(it);
            suspension(if is_own { vm.spec.name.clone() } else { String::new() }, it)
        }),
        guest_agent: seen == VmState::Running && report.is_some_and(|report| report.guest_agent),
        balloon: match report {
            Some(report) if is_up => report.balloon.map(Into::into),
            _ => None,
        },
        next_spec: next.as_ref().map(|next| (&next.spec).into()),
        next_arbiter: next.map(|next| next.arbiter().to_string()).unwrap_or_default(),
        next_changes: waiting.iter().map(ToString::to_string).collect(),
        checkpoints: vm.checkpoints.iter().map(|it| checkpoint(state, vm, it)).collect(),
        ..Default::default()
    }
}

pub fn suspensions(state: &State) -> Vec<v1::FailoverSuspension> {
    let all = state.ha.all();
    all.map(|(vm, it)| suspension(vm.map(|vm| state.vm_name(vm)).unwrap_or_default(), it)).collect()
}

fn suspension(vm: String, it: &Suspension) -> v1::FailoverSuspension {
    let requested_by = it.by.clone();
    v1::FailoverSuspension { vm, since_ms: it.since, until_ms: it.until, requested_by }
}

fn checkpoint(state: &State, vm: &Vm, checkpoint: &Checkpoint) -> v1::Checkpoint {
    let restore_changes = checkpoint.taken.as_ref().map(|taken| state.revert_changes(vm, taken));
    let state = match (&checkpoint.taken, checkpoint.is_coming_back) {
        (None, _) => "taking",
        (Some(_), true) => "restoring",
        (Some(_), false) => "taken",
    };
    v1::Checkpoint {
        name: checkpoint.name.clone(),
        state: state.into(),
        at_ms: checkpoint.taken.as_ref().map_or(0, |taken| taken.at),
        bytes: checkpoint.taken.as_ref().map_or(0, |taken| taken.bytes),
        requested_by: checkpoint.by.to_string(),
        task: checkpoint.task.0,
        restore_changes: restore_changes.unwrap_or_default(),
        thin: checkpoint.is_thin,
        ..Default::default()
    }
}

/// The network and firewall of one NIC.
pub fn nic_network(vm: &Vm, mac: Mac) -> v1::NicNetwork {
    let attachment = vm.profile.attachment(mac);
    v1::NicNetwork {
        mac: mac.to_string(),
        network: attachment.map(|it| it.network.clone()).unwrap_or_default(),
        address: attachment.and_then(|it| it.address).map(|it| it.to_string()).unwrap_or_default(),
        firewall: vm.profile.firewall(mac).iter().map(ToString::to_string).collect(),
    }
}

pub fn rules(state: &State, rules: &VmRules, affinity: &Groups) -> v1::VmRules {
    #[rustfmt::skip]
    let VmRules {
        preferred_owners, failback, anti_affinity, start_after, restart_limit: limit, pre_copy, downtime_ms,
    } = rules;
    let strength =
        |(group, strength): (&String, &Strength)| (group.clone(), strength.as_str().to_owned());
    v1::VmRules {
        preferred_owners: preferred_owners.iter().map(|node| node.0).collect(),
        failback: failback.to_string(),
        anti_affinity: anti_affinity.iter().map(strength).collect(),
        affinity: affinity.iter().map(strength).collect(),
        start_after: start_after.iter().map(|vm| state.vm_name(*vm)).collect(),
        restarts_max: limit.map_or(0, |limit| limit.times),
        restarts_period_s: limit.map_or(0, |limit| limit.period_s),
        pre_copy: pre_copy.as_str().to_owned(),
        downtime_ms: *downtime_ms,
    }
}

/// The latest report on a VM from its runner.
pub fn report<'a>(observed: &'a Observed, vm: &Vm) -> Option<&'a VmReport> {
    vm.place.runner().and_then(|runner| observed.report(runner.node, vm.id, runner.epoch))
}

fn state_and_reason(report: &VmReport) -> (VmState, &str) {
    (report.state, &report.reason)
}

/// The VM's last reported state. If no runner can report, the state is derived from the VM's place and task.
pub fn seen_state(state: &State, observed: &Observed, vm: &Vm) -> (VmState, String) {
    state_by_report(state, vm, report(observed, vm).map(state_and_reason))
}

/// The VM's state and the reason for it, from what the runner has reported. Unlike [`seen_state`], it does not look the
/// report up itself.
pub fn state_by_report(
    state: &State,
    vm: &Vm,
    reported: Option<(VmState, &str)>,
) -> (VmState, String) {
    let kind = vm.task.and_then(|id| state.tasks.get(&id)).map(|task| task.kind);
    match (&vm.place, kind) {
        (Place::Runner(runner), _) => {
            let online = state.nodes.get(&runner.node).is_some_and(Node::is_online);
            match reported {
                Some((seen, reason)) if online => (seen, reason.to_owned()),
                None if online && kind.is_some() => (VmState::Starting, String::new()),
                None if online => {
                    (VmState::Unknown, "its node has not reported to this leader yet".into())
                }
                _ => (VmState::Unknown, "its node is unreachable".into()),
            }
        }
        (Place::Revoked(runner), _) => {
            let text = format!(
                "waiting for proof that {} has released the VM",
                state.node_name(runner.node)
            );
            (VmState::Unknown, text)
        }
        (Place::Sealed { .. }, Some(TaskKind::Restore | TaskKind::Migrate)) => {
            (VmState::Restoring, String::new())
        }
        (Place::Sealed { .. }, _) => (VmState::Saved, String::new()),
        (Place::Stopped, Some(TaskKind::Start | TaskKind::Failover)) => {
            (VmState::Starting, String::new())
        }
        (Place::Stopped, _) => match &vm.halted {
            Some(reason) => (VmState::Failed, reason.clone()),
            None => (VmState::Stopped, String::new()),
        },
    }
}

pub fn any_task(state: &State, any: AnyTask<'_>) -> v1::Task {
    match any {
        AnyTask::Vm(it) => task(state, it),
        AnyTask::Cluster(it) => cluster_task(state, it),
    }
}

fn cluster_task(state: &State, task: &ClusterTask) -> v1::Task {
    let (outcome, error) = outcome(task.outcome.as_ref());
    let mut vms = task.work.iter().flat_map(|work| work.vms());
    let first_vm = vms.next();
    let only_vm = if vms.next().is_none() { first_vm } else { None };
    // If the VM has moved to another pool, the users of the task's pool must not learn the VM's current name.
    let is_seen = |vm: &&Vm| task.pool.is_empty() || task.pool == vm.profile.pool;
    let vm = only_vm.and_then(|id| state.vms.get(&id)).filter(is_seen);
    let warm_copy = match &task.work {
        Some(work) if work.awaits_cutover() => "waiting",
        Some(work) if work.is_warm_import() => "copying",
        _ => "",
    };
    v1::Task {
        id: task.id.0,
        vm_id: only_vm.map(|id| id.to_string()).unwrap_or_default(),
        vm_name: vm.map(|vm| vm.spec.name.clone()).unwrap_or_default(),
        kind: task.kind_name().into(),
        operation: task.work.as_ref().map(|it| it.operation.as_str().into()).unwrap_or_default(),
        cancelled: task.was_cancelled(),
        subject: task.subject.clone(),
        step: task.step.clone(),
        outcome: outcome.into(),
        error,
        created_at_ms: task.created_at,
        ended_at_ms: task.ended_at,
        requested_by: task.by.clone(),
        warning: work_warning(task).unwrap_or_default(),
        warm_copy: warm_copy.into(),
        log: task_log(state.version, &task.log),
        ..Default::default()
    }
}

/// A check is done when it has run, whatever it has found.
fn work_warning(task: &ClusterTask) -> Option<String> {
    let work = task.work.as_ref()?;
    if task.outcome != Some(Ok(())) {
        return None;
    }
    if !matches!(work.operation, Operation::Verify | Operation::CopyBackups | Operation::Validate) {
        return None;
    }
    let result = v1::TaskProgress::decode(work.result.as_slice()).ok()?;
    let damaged = result.backup.map_or(0, |it| it.damaged.len());
    let failed =
        result.work.map_or(0, |it| it.checks.iter().filter(|it| it.verdict == "failed").count());
    match (damaged, failed) {
        (0, 0) => None,
        (0, _) => Some(format!("failed checks: {failed}")),
        _ => Some(format!("damaged backups: {damaged}")),
    }
}

fn outcome(outcome: Option<&Result<(), String>>) -> (&'static str, String) {
    match outcome {
        None => ("running", String::new()),
        Some(Ok(())) => ("done", String::new()),
        Some(Err(error)) => ("failed", error.clone()),
    }
}

fn task_log(cluster_version: u32, log: &[LogLine]) -> Vec<v1::TaskLine> {
    let line = |line: &LogLine| v1::TaskLine {
        at_ms: line.at,
        text: line.text.clone(),
        is_proof: line.records_proof(cluster_version),
    };
    log.iter().map(line).collect()
}

pub fn task(state: &State, task: &Task) -> v1::Task {
    let (outcome, error) = outcome(task.outcome.as_ref());
    let name = |node: Option<_>| node.map(|id| state.node_name(id)).unwrap_or_default();
    v1::Task {
        id: task.id.0,
        operation: String::new(),
        activity: String::new(),
        cancelled: task.is_cancelled && matches!(task.outcome, Some(Err(_))),
        kind: task.kind.as_str().into(),
        vm_id: task.vm.to_string(),
        vm_name: task.vm_name.clone(),
        step: task.step.name().into(),
        outcome: outcome.into(),
        error,
        created_at_ms: task.created_at,
        ended_at_ms: task.ended_at,
        source: name(task.source),
        destination: name(task.destination),
        requested_by: task.by.to_string(),
        results: task.results.clone(),
        warning: if outcome == "done" { task.warning.clone() } else { String::new() },
        wait_reason: wait_reason(state, task).unwrap_or_default(),
        warm_copy: String::new(),
        measures: measures(task),
        fence_proof: task.proof.as_ref().map(|proof| proof.kind().into()).unwrap_or_default(),
        log: task_log(state.version, &task.log),
        subject: String::new(),
        via: if task.kind == TaskKind::Migrate { task.via.as_str() } else { "" }.into(),
    }
}

/// Why a task is waiting to try its step again.
fn wait_reason(state: &State, task: &Task) -> Option<String> {
    if task.outcome.is_some() || task.retry_at == 0 {
        return None;
    }
    state.vms.get(&task.vm)?.pending.clone()
}

/// A task's measurements, without the leader's internal timestamps.
fn measures(task: &Task) -> BTreeMap<String, u64> {
    let shown = |(name, _): &(&String, &u64)| !name.contains("_at_");
    let measures = task.measures.iter().filter(shown);
    measures.map(|(name, value)| (name.clone(), *value)).collect()
}

pub fn dirtying(known: &Dirtying) -> v1::Dirtying {
    v1::Dirtying {
        bytes_per_s: known.bytes_per_s,
        bandwidth_bytes_per_s: known.bandwidth_bytes_per_s,
        at_ms: known.at,
    }
}

pub fn event(event: &Event) -> v1::Event {
    v1::Event {
        seq: event.seq,
        at_ms: event.at,
        level: event.level.as_str().into(),
        vm: event.vm.clone().unwrap_or_default(),
        node: event.node.clone().unwrap_or_default(),
        task: event.task.map_or(0, |task| task.0),
        text: event.text.clone(),
        incident: event.incident.unwrap_or(0),
    }
}

/// The grants to a user and to their groups.
pub fn grants_of(state: &State, user: &str, groups: &[String]) -> Vec<v1::RoleGrant> {
    state.auth.grants_of(user, groups).into_iter().map(grant_view).collect()
}

pub fn grant_view(grant: &Grant) -> v1::RoleGrant {
    let (user, group) = if grant.is_group {
        (String::new(), grant.subject.clone())
    } else {
        (grant.subject.clone(), String::new())
    };
    v1::RoleGrant {
        user,
        group,
        role: grant.role.clone(),
        pool: grant.pool.clone().unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use bellwether_core::HardwareChange;
    use bellwether_types::{Arbiter, VmId};
    use uuid::Uuid;

    use super::*;

    #[test]
    fn a_pending_arbiter_change_is_shown_as_next_arbiter() {
        let (name, kernel) = ("web".into(), "/boot/kernel".into());
        let spec = v1::VmSpec { name, vcpus: 1, memory_mib: 64, kernel, ..Default::default() };
        let id = VmId::from_uuid(Uuid::from_u128(1));
        let mut web = Vm::new(id, spec.try_into().unwrap(), VmRules::default(), 0);
        assert_eq!(vm(&State::default(), &web, None).next_arbiter, "");
        web.changes.push(HardwareChange::Arbiter(Arbiter::Lease));
        let shown = vm(&State::default(), &web, None);
        assert_eq!((shown.arbiter.as_str(), shown.next_arbiter.as_str()), ("storage", "lease"));
    }

    #[test]
    fn a_line_with_a_fence_proof_is_marked() {
        let lines =
            [("no fence proof: n1 is silent", false), ("proof: power", false), ("n1 is off", true)];
        let lines = lines.map(|(text, is_proof)| LogLine { at: 1, text: text.into(), is_proof });
        let marks =
            |version| Vec::from_iter(task_log(version, &lines).iter().map(|it| it.is_proof));
        assert_eq!(marks(2), [false, true, false]);
        assert_eq!(marks(3), [false, false, true]);
    }
}
