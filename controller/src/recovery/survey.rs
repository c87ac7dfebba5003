//! Asks the agents for the evidence that a recovery needs.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use bellwether_core::recovery::{
    ClaimSeen, Claimed, Contents, Incarnation, Moved, NodeSurvey, StorageSurvey, Survey,
    nodes_to_survey,
};
use bellwether_core::storage::disk_move::{MoveVerb, Relocation};
use bellwether_core::{Node, Runner};
use bellwether_proto::v1;
use bellwether_proto::v1::mirror_disk_request::Verb;
use bellwether_types::{Arbiter, Epoch, NodeId, TaskId, VmId, VmState};
use futures::{StreamExt, stream};

use crate::base::agents::{storage, within};
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};
use crate::storage::contents::{add_records, disk_paths, list_files, parse};

const NODE_TIMEOUT: Duration = Duration::from_secs(10);
const STORAGE_TIMEOUT: Duration = Duration::from_secs(600);
const NODES_AT_ONCE: usize = 32;

/// Asks each node what it knows about the VMs. With `may_skip`, a node that fails is left for later, unless all nodes
/// fail.
pub async fn collect(controller: &Controller, may_skip: bool) -> Result<Survey, Error> {
    let (nodes, storage): (Vec<Node>, _) = {
        let state = controller.state();
        if state.nodes.is_empty() && state.vms.is_empty() {
            return Ok(Survey::default());
        }
        let ids = nodes_to_survey(&state);
        (ids.iter().filter_map(|id| state.nodes.get(id).cloned()).collect(), storage(&state))
    };
    let calls: Vec<_> = nodes.iter().map(|node| of_node(controller, node)).collect();
    let answers: Vec<_> = stream::iter(calls).buffered(NODES_AT_ONCE).collect().await;
    let may_skip = may_skip && answers.iter().any(Result::is_ok);
    let mut surveys = BTreeMap::new();
    for (node, answer) in nodes.iter().zip(answers) {
        match answer {
            Ok(survey) => drop(surveys.insert(node.id, survey)),
            Err(_) if may_skip => {}
            Err(it) => return Err(Error::unavailable(format!("{}: {}", node.name, it.message()))),
        }
    }
    let contents = list_files(controller, may_skip).await?;
    let disks = disk_paths(controller, &surveys, &contents);
    let request = v1::SurveyRequest { storage: storage.clone(), disks };
    let read = crate::base::agents::on_any_node(controller, |mut agent| {
        let request = within(STORAGE_TIMEOUT, request.clone());
        async move { agent.survey_storage(request).await }
    });
    let read = read.await?;
    Ok(Survey { nodes: surveys, storage: of_storage(Path::new(&storage), read, contents)? })
}

async fn of_node(controller: &Controller, node: &Node) -> Result<NodeSurvey, Error> {
    let request = within(NODE_TIMEOUT, v1::SurveyRequest::default());
    let survey = match crate::base::agents::recovery_client(controller, node)?
        .survey_node(request)
        .await
        .map_err(Error::from)
    {
        Err(error) if error.kind() == ErrorKind::Unsupported => {
            controller.observed().nodes.get(&node.id).map(NodeSurvey::of_report).ok_or(error)?
        }
        reply => {
            let v1::NodeSurvey { boot_id, vmms, floors, last_task } = reply?.into_inner();
            let floor = |(vm, floor): (String, u64)| Ok((parse(&vm)?, Epoch(floor)));
            NodeSurvey {
                boot_id: parse(&boot_id)?,
                incarnations: vmms.into_iter().map(incarnation).collect::<Result<_, Error>>()?,
                floors: floors.into_iter().map(floor).collect::<Result<_, Error>>()?,
                last_task,
            }
        }
    };
    if node.boot_id == Some(survey.boot_id) {
        Ok(survey)
    } else {
        Err(Error::unavailable("it has rebooted, and not registered yet"))
    }
}

fn incarnation(vmm: v1::SurveyedVmm) -> Result<(VmId, Incarnation), Error> {
    let incarnation = Incarnation {
        epoch: Epoch(vmm.epoch),
        state: VmState::from_word(&vmm.state).unwrap_or(VmState::Unknown),
        reason: vmm.reason,
        may_have_run: vmm.may_have_run,
        sealed: vmm.sealed.map(TryInto::try_into).transpose()?,
        arbiter: Some(if vmm.is_leased { Arbiter::Lease } else { Arbiter::Storage }),
        spec: vmm.spec.and_then(|spec| spec.try_into().ok()),
        moving: vmm.moving.map(moving),
    };
    Ok((parse(&vmm.vm_id)?, incarnation))
}

fn moving(request: v1::MirrorDiskRequest) -> (Relocation, MoveVerb) {
    let verb = match request.verb() {
        Verb::Copy => MoveVerb::Copy { bytes_per_s: request.bytes_per_s },
        Verb::Switch => MoveVerb::Switch,
        Verb::Abort => MoveVerb::Abort,
    };
    (Relocation { from: request.from, to: request.to }, verb)
}

fn of_storage(
    storage: &Path,
    read: v1::StorageSurvey,
    mut contents: Contents,
) -> Result<StorageSurvey, Error> {
    add_records(&mut contents, &read)?;
    let checkpoint = |name: &String| {
        let (vm, task) = name.split_once(".checkpoint.")?;
        Some((vm.parse().ok()?, TaskId(task.parse().ok()?)))
    };
    let mut moves: BTreeMap<VmId, Vec<Moved>> = BTreeMap::new();
    for v1::RecordedDiskMove { vm_id, epoch, from, to } in read.moves {
        let moved = Moved { epoch: Epoch(epoch), disk: Relocation { from, to } };
        moves.entry(parse(&vm_id)?).or_default().push(moved);
    }
    let mut arrived_states = BTreeMap::new();
    for (vm_id, file) in read.arrived_states {
        arrived_states.insert(parse(&vm_id)?, file.try_into()?);
    }
    Ok(StorageSurvey {
        moves,
        arrived_states,
        contents,
        claims: read.claims.into_iter().map(claim).collect::<Result<_, _>>()?,
        state_files: read.state_names.iter().map(|name| storage.join("state").join(name)).collect(),
        checkpoints: read.state_names.iter().filter_map(checkpoint).collect(),
    })
}

fn claim(read: v1::SurveyedClaim) -> Result<(VmId, ClaimSeen), Error> {
    let seen = match (read.is_damaged, Epoch(read.epoch)) {
        (true, _) => ClaimSeen::Damaged,
        (false, Epoch(0)) => ClaimSeen::Unclaimed,
        (false, epoch) => ClaimSeen::Claimed(Claimed {
            by: Runner { node: NodeId(read.node), epoch, boot_id: parse(&read.boot_id)? },
            is_locked: read.is_locked,
            has_shut_down: read.shut_down_epoch == Some(epoch.0),
            handover: read.handover.map(TryInto::try_into).transpose()?,
        }),
    };
    Ok((parse(&read.vm_id)?, seen))
}
