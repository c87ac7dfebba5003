//! Adds VMs to a consistency group. The steps at both sites are drawn in `bellwether_core`'s `dr/apply/groups.rs`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::State;
use bellwether_core::dr::{DrChange, Replication};
use bellwether_proto::v1;
use bellwether_types::VmId;
use tokio::time::timeout;

use super::enable::{describe_files, is_refusal, records};
use super::sender::Subject;
use super::{CALL_TIMEOUT, describe, generation, settings};
use crate::base::agents::within;
use crate::base::commit::until_true;
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};
use crate::dr::outgoing::Outgoing;
use crate::dr::{change, find, link};

/// How long a request waits for the other site's answer.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(15);

/// Whether the other site has accepted the VMs that are being added to a consistency group; `None` before its first
/// answer.
pub type Answer = Option<Result<(), Error>>;

/// Commits the group's new VMs, and waits until the other site has accepted or refused them; see [`offer_members`].
pub async fn add_vms(
    controller: &Arc<Controller>,
    group: &Replication,
    request: &v1::EnableReplicationRequest,
    subjects: &[Subject],
) -> Result<v1::Replication, Error> {
    let Replication { id, name, generation, .. } = group;
    let has_settings = settings(group.settings, request.settings.as_ref())? != group.settings;
    if has_settings || !request.seed_repository.is_empty() {
        return Err(Error::invalid(format!(
            "{name} already exists, so its new VMs get its settings and no seed; leave those out, and change the \
             group with `bell replication set {name}`"
        )));
    }
    let (vms, flow) = (records(subjects), controller.part::<Outgoing>().flow(group));
    let added: BTreeSet<VmId> = vms.keys().copied().collect();
    // Check that the new VMs' files can be read, because one unreadable VM would block the recovery points of the whole
    // group.
    describe_files(controller, group, &added).await?;
    let mut answers = flow.extension.subscribe();
    change(controller, DrChange::AddVms { id: id.clone(), generation: *generation, vms }).await?;
    let is_answered = timeout(ANSWER_WAIT_MAX, answers.changed()).await.is_ok();
    let answer = if is_answered { flow.extension.borrow().clone() } else { None };
    let mut notes = Vec::new();
    match answer {
        Some(Ok(())) => {}
        Some(Err(refusal)) => {
            let are_gone =
                |state: &State| added.iter().all(|vm| state.replication_of(*vm).is_none());
            let _withdrawn_later = timeout(ANSWER_WAIT_MAX, until_true(controller, are_gone)).await;
            return Err(refusal);
        }
        None => {
            notes.push("the other site has not accepted the new VMs yet, and is asked again".into())
        }
    }
    let mut reply = describe(controller, &find(controller, id)?);
    reply.notes.extend(notes);
    Ok(reply)
}

/// Asks the replica site to accept the VMs that are joining the group. Returns the reason if it refuses.
pub async fn offer_members(
    controller: &Arc<Controller>,
    group: &Replication,
) -> Result<Option<String>, Error> {
    let flow = controller.part::<Outgoing>().flow(group);
    let mut client = link::client(controller, group.peer).await?;
    let vms = describe_files(controller, group, &group.joining).await?;
    let request = v1::ExtendReplicaRequest { of: Some(generation(group)), vms };
    let Err(error) =
        client.extend_replica(within(CALL_TIMEOUT, request)).await.map_err(Error::from)
    else {
        flow.extension.send_replace(Some(Ok(())));
        return Ok(None);
    };
    let failure = link::failed(controller, group.peer, &error);
    if !is_refusal(&error) && error.kind() != ErrorKind::Unsupported {
        return Err(failure);
    }
    let why = failure.message().to_owned();
    flow.extension.send_replace(Some(Err(Error::refused(why.clone()))));
    Ok(Some(why))
}
