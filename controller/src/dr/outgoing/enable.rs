//! Creates a replication, and announces it to the other site.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::backup::GROUP_MAX;
use bellwether_core::dr::{DrChange, ReplicaVm, Replication, Settings};
use bellwether_core::storage::catalog::DEFAULT_STORAGE;
use bellwether_core::{State, Vm};
use bellwether_proto::v1;
use bellwether_types::VmId;
use bellwether_types::capability::REPLICATION;
use futures::future::try_join_all;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use super::extend::add_vms;
use super::figures::{Demand, per_s};
use super::sender::{Sender, Subject, subjects};
use super::status::problem;
use super::{CALL_TIMEOUT, check_owner_current, describe, remove, settings, wire_settings};
use crate::base::agents::within;
use crate::base::commit::{refusal, until_true};
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};
use crate::base::files::storage_ref;
use crate::dr::outgoing::Outgoing;
use crate::dr::{change, find, jobs, link};

/// For how long the guests' write rate is measured.
const MEASURING_TIME: Duration = Duration::from_secs(1);
const REMOVAL_WAIT_MAX: Duration = Duration::from_secs(20);
const OUTDATED_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Creates a replication, unless the other site refuses it. If that site does not answer, the replication is created
/// anyway, and the site is notified later.
pub async fn enable(
    controller: &Arc<Controller>,
    request: v1::EnableReplicationRequest,
) -> Result<v1::Replication, Error> {
    let settings = settings(Settings::default(), request.settings.as_ref())?;
    let peer = controller.state().find_site(&request.site).map_err(refusal)?.id;
    let is_it = |it: &&Replication| it.peer == peer && it.name == request.group && it.owns();
    let group = controller.state().dr.replications.values().find(is_it).cloned();
    let (name, subjects) = members(&controller.state(), &request, group.as_ref())?;
    if let Some(group) = group {
        return add_vms(controller, &group, &request, &subjects).await;
    }
    let storage = controller.state().storage(DEFAULT_STORAGE).map_err(refusal)?;
    let id = Uuid::now_v7().to_string();
    let replica = v1::ReplicaRef {
        id: id.clone(),
        storage: Some(storage_ref(&storage)),
        generation: 1,
        ..<_>::default()
    };
    let (described, written_bytes_per_s) = measure(controller, &replica, &subjects).await?;

    let (vms, seed_repository) = (records(&subjects), request.seed_repository);
    let create = DrChange::Create {
        id: id.clone(),
        name,
        peer,
        is_home: true,
        vms,
        settings,
        seed_repository,
    };
    change(controller, create).await?;
    let replication = find(controller, &id)?;
    {
        let flow = controller.part::<Outgoing>().flow(&replication);
        let mut figures = flow.figures();
        figures.has_point.get_or_insert(false);
        figures.demand = Demand { written_bytes_per_s, link_bytes_per_s: written_bytes_per_s };
    }
    let mut notes = Vec::from_iter(outdated_nodes(&controller.state()));
    let announced = match create_replica(controller, &replication, described).await {
        Ok(Ok(())) => {
            change(controller, DrChange::Announced { id: id.clone() }).await.map(|_| Ok(()))
        }
        other => other,
    };
    match announced {
        Ok(Ok(())) => {}
        Ok(Err(refused)) => {
            remove(controller, &replication).await?;
            let _ends_by_itself = await_removal(controller, &replication).await;
            return Err(refused);
        }
        Err(error) => notes.push(format!(
            "the other site has not accepted the replication yet, and is asked again: {}",
            error.message()
        )),
    }
    let mut reply = describe(controller, &find(controller, &id)?);
    reply.notes.extend(notes);
    Ok(reply)
}

pub fn records(subjects: &[Subject]) -> BTreeMap<VmId, ReplicaVm> {
    let record = |vm: &Vm| (vm.id, ReplicaVm { name: vm.spec.name.clone(), ..<_>::default() });
    subjects.iter().map(|subject| record(&subject.vm)).collect()
}

/// Returns the name and the VMs of a new replication. For an existing `group`, it returns only the VMs that are being
/// added.
fn members(
    state: &State,
    request: &v1::EnableReplicationRequest,
    group: Option<&Replication>,
) -> Result<(String, Vec<Subject>), Error> {
    if !(1..=GROUP_MAX).contains(&request.vms.len()) {
        return Err(Error::invalid(format!("give 1 to {GROUP_MAX} VMs")));
    }
    let is_member = |name: &&String| {
        state.find_vm(name).zip(group).is_some_and(|(vm, group)| group.vms.contains_key(&vm.id))
    };
    let has_new = !request.vms.iter().all(|name| is_member(&name));
    let mut ids = BTreeSet::<VmId>::new();
    for name in request.vms.iter().filter(|name| !has_new || !is_member(name)) {
        let unknown = || Error::not_found(format!("there is no VM `{name}`; see `bell vm list`"));
        let vm = state.find_vm(name).ok_or_else(unknown)?;
        if let Some(other) = state.replication_of(vm.id) {
            return Err(Error::already_exists(format!(
                "VM {name} is already replicated; see `bell replication status {}`",
                other.name
            )));
        }
        ids.insert(vm.id);
    }
    let subjects =
        subjects(state, &ids).map_err(|obstacle| Error::refused(obstacle.to_string()))?;
    let name = match (request.group.as_str(), subjects.as_slice()) {
        ("", [only]) => only.vm.spec.name.clone(),
        ("", _) => {
            let text = "several VMs form a consistency group; give it a name with --group";
            return Err(Error::invalid(text));
        }
        (group, _) => group.to_owned(),
    };
    Ok((name, subjects))
}

fn outdated_nodes(state: &State) -> Option<String> {
    let registered = state.compute_nodes().filter(|node| node.boot_id.is_some());
    let outdated = registered.filter(|node| !node.capabilities.contains(REPLICATION));
    let names = Vec::from_iter(outdated.map(|node| node.name.as_str())).join(", ");
    if names.is_empty() {
        None
    } else {
        Some(format!("replication stops while a VM runs on {names}; upgrade the agents there"))
    }
}

/// The VMs with the sizes of their files, and how many bytes their guests write in a second.
async fn measure(
    controller: &Controller,
    replica: &v1::ReplicaRef,
    subjects: &[Subject],
) -> Result<(Vec<v1::ReplicaVm>, u64), Error> {
    let mut senders = start(controller, replica, subjects).await?;
    let (vms, before) = survey(&mut senders, subjects).await?;
    if !subjects.iter().any(Subject::is_running) {
        return Ok((vms, 0));
    }
    let begun_ms = controller.clock.now_ms();
    sleep(MEASURING_TIME).await;
    let (vms, after) = survey(&mut senders, subjects).await?;
    Ok((vms, per_s(after.saturating_sub(before), controller.clock.now_ms() - begun_ms)))
}

async fn start(
    controller: &Controller,
    replica: &v1::ReplicaRef,
    subjects: &[Subject],
) -> Result<Vec<Sender>, Error> {
    let starts =
        try_join_all(subjects.iter().map(|it| Sender::start(controller, replica, it, None)));
    starts.await
}

/// The VMs with their files, and how many bytes their guests have written so far.
async fn survey(
    senders: &mut [Sender],
    subjects: &[Subject],
) -> Result<(Vec<v1::ReplicaVm>, u64), Error> {
    let mut answers = Vec::new();
    for (sender, subject) in senders.iter_mut().zip(subjects) {
        sender.cut(subject, v1::CutRequest { survey: true, ..<_>::default() }).await;
        answers.push(sender.files(subject));
    }
    let (mut vms, written): (Vec<v1::ReplicaVm>, Vec<u64>) =
        try_join_all(answers).await?.into_iter().unzip();
    vms.iter_mut().flat_map(|vm| &mut vm.files).for_each(|file| file.candidates.clear());
    Ok((vms, written.into_iter().sum()))
}

/// Announces a new replication to the other site, which creates the replica.
pub async fn announce(
    controller: &Arc<Controller>,
    replication: &Replication,
) -> Result<(), Error> {
    // Connect to the other site first, so that `describe_files` starts no data movers if that site does not answer.
    link::client(controller, replication.peer).await?;
    let vms =
        describe_files(controller, replication, &replication.vms.keys().copied().collect()).await?;
    create_replica(controller, replication, vms).await?
}

/// Describes the given VMs of a replication, with the sizes of their files.
pub async fn describe_files(
    controller: &Controller,
    replication: &Replication,
    vms: &BTreeSet<VmId>,
) -> Result<Vec<v1::ReplicaVm>, Error> {
    let replica = jobs::replica_ref(&controller.state(), replication)?;
    let subjects = subjects(&controller.state(), vms)
        .map_err(|obstacle| Error::aborted(obstacle.to_string()))?;
    let mut senders = start(controller, &replica, &subjects).await?;
    Ok(survey(&mut senders, &subjects).await?.0)
}

/// Whether an error is a refusal by the other site, which means that nothing has changed there.
pub fn is_refusal(error: &Error) -> bool {
    use ErrorKind::{AlreadyExists, Invalid, NotFound, Refused};
    matches!(error.kind(), AlreadyExists | Refused | Invalid | NotFound)
        || matches!(error.kind(), ErrorKind::Denied | ErrorKind::Exhausted)
}

/// Asks the other site to create the replica. `Ok(Err(_))` means that the site refused. `Err(_)` means that it is
/// unknown whether the replica was created.
async fn create_replica(
    controller: &Arc<Controller>,
    replication: &Replication,
    vms: Vec<v1::ReplicaVm>,
) -> Result<Result<(), Error>, Error> {
    let request = v1::CreateReplicaRequest {
        id: replication.id.clone(),
        name: replication.name.clone(),
        settings: Some(wire_settings(&replication.settings)),
        vms,
        seed_repository: replication.seed_repository.clone(),
    };
    let mut client = link::client(controller, replication.peer).await?;
    if let Err(error) =
        client.create_replica(within(CALL_TIMEOUT, request)).await.map_err(Error::from)
    {
        let failure = link::failed(controller, replication.peer, &error);
        return if is_refusal(&error) { Ok(Err(failure)) } else { Err(failure) };
    }
    Ok(Ok(()))
}

/// Waits, with a timeout, until a replication that is being disabled or removed is gone.
pub async fn await_removal(
    controller: &Arc<Controller>,
    replication: &Replication,
) -> Result<(), Error> {
    let is_gone = |state: &State| !state.dr.replications.contains_key(&replication.id);
    let outcome = async {
        tokio::select! {
            gone = until_true(controller, is_gone) => gone,
            refusal = until_outdated(controller, &replication.id) => Err(refusal),
        }
    };
    timeout(REMOVAL_WAIT_MAX, outcome).await.unwrap_or_else(|_| {
        let why = problem(controller, replication).unwrap_or_else(|| "its files are large".into());
        Err(Error::timed_out(format!(
            "the replication of {} is still being disabled: {why}. That continues by itself; with --force it does \
             not wait for the other site",
            replication.name
        )))
    })
}

/// Returns once the other site reports a generation that this site has lost in a recovery. That site then refuses to
/// drop its replica. The report is not in the replicated state, so it is polled.
async fn until_outdated(controller: &Controller, id: &str) -> Error {
    loop {
        if let Ok(replication) = find(controller, id)
            && let Err(outdated) = check_owner_current(controller, &replication)
        {
            return outdated;
        }
        sleep(OUTDATED_CHECK_INTERVAL).await;
    }
}
