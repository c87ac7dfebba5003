//! Has the nodes list the files on all storages, for a recovery and for a storage that is added after one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::recovery::{
    Adoption, Contents, Fill, FoundCopy, FoundFile, FoundTestVm, NodeSurvey, RecoveryChange,
    WitnessRecord, adoption_of_added_storage,
};
use bellwether_core::storage::catalog::Storage;
use bellwether_core::version;
use bellwether_proto::v1;
use bellwether_types::NodeId;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::timeout;

use super::keys;
use crate::base::agents::{on_any_node, within};
use crate::base::commit::commit;
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};
use crate::base::files::storage_ref;

/// How long one storage may hold the recovery up.
const LIST_TIMEOUT: Duration = Duration::from_secs(60);

struct Listing {
    files: BTreeMap<String, FoundFile>,
    locked: Vec<String>,
}

/// Lists the files. With `may_skip`, a storage that cannot be listed is only noted. So is one that all agents are too
/// old to list, because waiting would not help.
pub async fn list_files(controller: &Controller, may_skip: bool) -> Result<Contents, Error> {
    let storages = controller.state().storages();
    let calls: Vec<_> = storages.values().map(|storage| list(controller, storage)).collect();
    let listings = join_all(calls).await;
    let mut contents = Contents::default();
    for (name, listing) in storages.keys().zip(listings) {
        match listing {
            Ok(Listing { files, locked }) => {
                contents.files.insert(name.clone(), files);
                contents.locked.extend(locked);
            }
            Err(error) if may_skip || error.kind() == ErrorKind::Unsupported => {
                contents.unlisted.insert(name.clone(), error.message().to_owned());
            }
            Err(error) => {
                return Err(Error::unavailable(format!("storage {name}: {}", error.message())));
            }
        }
    }
    Ok(contents)
}

/// Lists a storage that is about to be added. After a recovery, it may be one that the lost controllers had used.
/// `None` if the cluster has never been recovered.
pub async fn survey_new_storage(
    controller: &Controller,
    name: &str,
    storage: &Storage,
) -> Result<Option<Contents>, Error> {
    let request = {
        let state = controller.state();
        if state.recovery.term == 0 || state.version < version::ADOPTION {
            return Ok(None);
        }
        v1::SurveyRequest { storage: crate::base::agents::storage(&state), disks: Vec::new() }
    };
    let mut contents = Contents::default();
    match list(controller, storage).await {
        Ok(Listing { files, locked }) => {
            contents.files.insert(name.to_owned(), files);
            contents.locked.extend(locked);
        }
        Err(error) if error.kind() == ErrorKind::Unsupported => {
            contents.unlisted.insert(name.to_owned(), error.message().to_owned());
        }
        Err(error) => return Err(error),
    }
    if contents.files.values().any(|files| !files.is_empty()) {
        let read = on_any_node(controller, |mut agent| {
            let request = within(LIST_TIMEOUT, request.clone());
            async move { agent.survey_storage(request).await }
        });
        add_records(&mut contents, &read.await?)?;
    }
    Ok(Some(contents))
}

/// Adopts the files that [`survey_new_storage`] has found, once their storage has been added.
pub async fn adopt_storage(controller: &Controller, contents: &Contents) -> Result<(), Error> {
    let adoption = adoption_of_added_storage(&controller.state(), contents);
    if adoption != Adoption::default() {
        commit(controller, Change::Recovery(RecoveryChange::Adopt(adoption))).await?;
    }
    Ok(())
}

async fn list(controller: &Controller, storage: &Storage) -> Result<Listing, Error> {
    let failures = &Mutex::new(Vec::<ErrorKind>::new());
    let listed = on_any_node(controller, |mut agent| {
        let request = within(LIST_TIMEOUT, storage_ref(storage));
        async move {
            let reply = agent.survey_files(request).await;
            if let Err(status) = &reply {
                failures.lock().push(status.code().into());
            }
            reply
        }
    });
    let listed = timeout(LIST_TIMEOUT, listed).await;
    let listed = listed.map_err(|_| Error::unavailable("it does not answer"))?;
    let listed = listed.map_err(|error| explain(error, &failures.lock()))?;
    let mut files = BTreeMap::new();
    for v1::SurveyedFile { path, bytes, is_incomplete } in listed.files {
        files.insert(path, FoundFile { bytes, is_incomplete });
    }
    let mut locked = Vec::new();
    if files.keys().any(bellwether_types::encryption::is_encrypted) {
        locked = keys::under_unknown_key(controller, storage).await?;
    }
    Ok(Listing { files, locked })
}

/// Turns the error into UNIMPLEMENTED if that was the answer of every agent.
fn explain(error: Error, failures: &[ErrorKind]) -> Error {
    if !failures.is_empty() && failures.iter().all(|code| *code == ErrorKind::Unsupported) {
        return Error::unsupported(error.message());
    }
    error
}

/// Every path that a checkpoint may have been taken of.
pub fn disk_paths(
    controller: &Controller,
    nodes: &BTreeMap<NodeId, NodeSurvey>,
    contents: &Contents,
) -> Vec<String> {
    let state = controller.state();
    let mut paths = BTreeSet::from_iter(state.catalog.volumes.keys().cloned());
    paths.extend(contents.files.values().flat_map(|files| files.keys().cloned()));
    let vmms = nodes.values().flat_map(|node| node.incarnations.values());
    let specs = vmms.filter_map(|it| it.spec.as_ref()).chain(state.vms.values().map(|it| &it.spec));
    paths.extend(specs.flat_map(|spec| &spec.disks).map(|disk| disk.path.display().to_string()));
    Vec::from_iter(paths)
}

/// Adds what the default storage records: checkpoints, the sources of incomplete disks, test VMs, replicas and
/// witnesses.
pub fn add_records(contents: &mut Contents, read: &v1::StorageSurvey) -> Result<(), Error> {
    for copy in &read.copies {
        contents.copies.push(FoundCopy {
            vm: parse(&copy.vm_id)?,
            checkpoint: copy.checkpoint.clone(),
            path: copy.path.clone(),
            disks: Vec::from_iter(copy.disk.clone()),
            slot: copy.slot,
            bytes: copy.bytes,
            at: copy.created_at_ms,
            may_be_unfinished: copy.may_be_unfinished,
        });
    }
    for v1::RecordedFill { disk, repository_id, backup, file } in read.fills.iter().cloned() {
        contents.fills.insert(disk, Fill { repository_id, backup, file });
    }
    contents.replica_files.extend(read.replica_files.iter().cloned());
    contents.unreadable_replicas.extend(read.unreadable_replicas.iter().cloned());
    contents.owned_generations.extend(read.owned_generations.clone());
    let safeguards = read.safeguards.clone().unwrap_or_default();
    for record in safeguards.reverts {
        contents.reverts.insert(parse(&record.vm_id)?, record.disks);
    }
    for record in &safeguards.witnesses {
        contents.witnesses.push(WitnessRecord {
            vm: parse(&record.vm_id)?,
            replication: record.replication_id.clone(),
            witness: parse(&record.witness_id)?,
        });
    }
    for test in &read.test_vms {
        contents
            .test_vms
            .push(FoundTestVm { vm: parse(&test.vm_id)?, task_suffix: test.task_suffix.clone() });
    }
    Ok(())
}

pub fn parse<T: std::str::FromStr>(id: &str) -> Result<T, Error> {
    id.parse().map_err(|_| Error::internal("an agent's survey has an ID that is not a UUID"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_is_given_up_only_if_all_agents_are_too_old() {
        let code = |failures: &[ErrorKind]| explain(Error::refused("no"), failures).kind();
        assert_eq!(code(&[ErrorKind::Unsupported, ErrorKind::Unsupported]), ErrorKind::Unsupported);
        assert_eq!(code(&[ErrorKind::Unavailable, ErrorKind::Unsupported]), ErrorKind::Refused);
        assert_eq!(code(&[]), ErrorKind::Refused);
    }
}
