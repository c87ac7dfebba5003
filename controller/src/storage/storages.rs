//! Named storages: adding, checking and removing them.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use bellwether_core::Node;
use bellwether_core::command::Change;
use bellwether_core::storage::catalog::{CatalogChange, Storage, is_low};
use bellwether_core::storage::lun::LunChange;
use bellwether_proto::v1;
use bellwether_types::size::is_full;
use futures::future::join_all;

use super::contents::{adopt_storage, survey_new_storage};
use crate::base::agents::within;
use crate::base::commit::{commit, refusal, require_catalog};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::files::{self, CALL_TIMEOUT, Worker};
use crate::scope::Requester;

/// The longest path of a mount point or a device.
pub(super) const PATH_BYTES_MAX: usize = 255;
/// How long a listing waits for a storage that hangs. A client with several endpoints waits only a few seconds for each.
const LISTING_MAX: Duration = Duration::from_millis(2_500);

/// Asks a node for the space on a storage.
pub async fn space(controller: &Controller, storage: &Storage) -> Result<v1::StorageSpace, Error> {
    let space = Worker::find(controller, storage, None).await?.check(storage).await?;
    Ok(super::ceph::limit_space(controller, &storage.path, space))
}

/// The names of the storages that are full. One that does not answer within `limit` is left out.
pub async fn full(controller: &Controller, limit: Duration) -> BTreeSet<String> {
    let storages = controller.state().storages();
    let mut asked = Vec::new();
    for storage in storages.values() {
        asked.push(tokio::time::timeout(limit, space(controller, storage)));
    }
    let answers = join_all(asked).await;
    let mut full = BTreeSet::new();
    for (name, answer) in storages.keys().zip(answers) {
        if let Ok(Ok(space)) = answer
            && is_full(space.free_bytes, space.total_bytes)
        {
            full.insert(name.clone());
        }
    }
    full
}

pub async fn list_storages(
    controller: &Controller,
    _: &Requester,
    v1::ListStoragesRequest { name, only_luns }: v1::ListStoragesRequest,
) -> Result<v1::ListStoragesReply, Error> {
    let mut storages = controller.state().storages();
    if !name.is_empty() {
        storages = [(name.clone(), controller.state().storage(&name).map_err(refusal)?)].into();
    }
    if only_luns {
        storages.retain(|_, it| controller.state().lun_at(&it.path).is_some());
    }
    let limit = LISTING_MAX.max(Duration::from_millis(controller.timing.lease_ms / 2));
    let checked =
        storages.iter().map(|(name, storage)| checked_within(controller, name, storage, limit));
    Ok(v1::ListStoragesReply { storages: join_all(checked).await })
}

/// Checks a storage from every online node.
pub async fn checked_storage(
    controller: &Controller,
    name: &str,
    storage: &Storage,
) -> v1::Storage {
    checked_within(controller, name, storage, CALL_TIMEOUT).await
}

async fn checked_within(
    controller: &Controller,
    name: &str,
    storage: &Storage,
    limit: Duration,
) -> v1::Storage {
    let nodes = files::workers(&controller.state());
    let is_stalled =
        controller.state().lun_at(&storage.path).is_some_and(|it| !it.health.is_served);
    let check = async |node: &Node| {
        if is_stalled {
            return Err(Error::unavailable("its LUN is not served now"));
        }
        let worker = Worker::on(controller, node)?;
        match tokio::time::timeout(limit, worker.check(storage)).await {
            Ok(answer) => answer,
            Err(_) => Err(Error::unavailable(format!(
                "the storage did not answer within {} s; check this node and its mount",
                limit.as_secs_f32()
            ))),
        }
    };
    let answers = join_all(nodes.iter().map(check)).await;
    let space = answers.iter().flatten().next().copied().unwrap_or_default();
    let space = super::ceph::limit_space(controller, &storage.path, space);
    let checks = nodes.iter().zip(answers).map(|(node, answer)| v1::StorageCheck {
        node: node.name.clone(),
        problem: answer.err().map(|error| error.message().into()).unwrap_or_default(),
    });
    let state = controller.state();
    let volumes = state.catalog.volumes.values().filter(|volume| volume.storage == name);
    v1::Storage {
        name: name.into(),
        path: storage.path.display().to_string(),
        total_bytes: space.total_bytes,
        free_bytes: space.free_bytes,
        provisioned_bytes: volumes.map(|volume| volume.bytes).sum(),
        low_on_space: is_low(
            state.catalog.low_on_space.contains(name),
            space.free_bytes,
            space.total_bytes,
        ),
        checks: checks.collect(),
        encrypt: state.catalog.encrypting.contains(name),
        growth_bytes_per_day: None,
        full_in_s: None,
        lun: state.lun_at(&storage.path).map(|it| super::luns::describe(controller, &state, it)),
    }
}

pub(super) fn first_worker(controller: &Controller) -> Result<Worker, Error> {
    let nodes = files::workers(&controller.state());
    Worker::on(controller, nodes.first().ok_or_else(files::no_worker)?)
}

pub async fn add_storage(
    controller: &Controller,
    _: &Requester,
    v1::AddStorageRequest { name, path }: v1::AddStorageRequest,
) -> Result<v1::Storage, Error> {
    require_catalog(controller)?;
    let mut storage = Storage { path: normalised(&path), marker: String::new() };
    controller.state().check_new_storage(&name, &storage.path).map_err(refusal)?;
    let worker = first_worker(controller)?;
    let request = within(CALL_TIMEOUT, files::storage_ref(&storage));
    let marked = worker.client.clone().mark_storage(request).await;
    storage.marker = marked.map_err(|status| worker.failed(&status.into()))?.into_inner().marker;
    let checked = checked_storage(controller, &name, &storage).await;
    if let Some(check) = checked.checks.iter().find(|check| !check.problem.is_empty()) {
        return Err(Error::refused(format!(
            "{} does not see the same directory as {}: {}",
            check.node, worker.node, check.problem
        )));
    }
    // List it first, while no task can write there.
    let found = survey_new_storage(controller, &name, &storage).await?;
    files::change(controller, CatalogChange::AddStorage { name, storage }).await?;
    if let Some(contents) = found {
        adopt_storage(controller, &contents).await.map_err(|error| {
            let text = format!(
                "the storage was added, but its files may not be adopted: {}; if `bell disk list` lacks them, \
                 remove the storage and add it again",
                error.message()
            );
            Error::new(error.kind(), text)
        })?;
    }
    Ok(checked)
}

pub async fn remove_storage(
    controller: &Controller,
    _: &Requester,
    v1::StorageRequest { name }: v1::StorageRequest,
) -> Result<v1::Done, Error> {
    // A LUN can be mounted without a storage.
    if controller.state().storage(&name).is_err() && controller.state().lun(&name).is_some() {
        commit(controller, Change::Lun(LunChange::Remove { wwid: name })).await?;
    } else {
        files::change(controller, CatalogChange::RemoveStorage { name }).await?;
    }
    Ok(v1::Done {})
}

/// Removes doubled and trailing slashes from a path.
pub(super) fn normalised(path: &str) -> PathBuf {
    PathBuf::from(path).components().collect()
}

/// Checks a directory at which the agents are to mount a storage. An empty text means the default.
pub(super) fn mount_point(path: &str) -> Result<Option<PathBuf>, Error> {
    if path.is_empty() {
        return Ok(None);
    }
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "/._-".contains(it);
    if path.len() > PATH_BYTES_MAX
        || !path.chars().all(is_plain)
        || path.contains("..")
        || !path.starts_with('/')
    {
        return Err(Error::invalid(format!(
            "the mount point must be an absolute path of at most {PATH_BYTES_MAX} letters, digits and `/._-`"
        )));
    }
    Ok(Some(normalised(path)))
}
