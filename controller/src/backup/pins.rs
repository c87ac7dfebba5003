//! Keeps the cluster's pins in each repository in step with its instant restores. A pin stops other clusters that share
//! the repository from deleting the backup.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bellwether_proto::v1;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::mover::{Access, Job, Mover, Output};
use super::{Activity, record, repository};
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};
use crate::base::pace::Changes;

const INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(30);
const JOB_MAX: Duration = Duration::from_secs(60);

/// The backups that the cluster has pinned, by the repository's ID. A repository is missing if that is unknown.
#[derive(Default)]
struct Held(Mutex<BTreeMap<String, BTreeSet<String>>>);

/// Pins the backup of a new instant restore. The caller holds an [`Activity::pin`] of it.
///
/// A repository that is read-only or full must not prevent a restore, so then this returns a note instead.
pub async fn pin(
    controller: &Controller,
    access: &Access,
    backup: &str,
) -> Result<Option<String>, Error> {
    match update(controller, access, vec![backup.into()]).await {
        Ok(()) => Ok(None),
        Err(error) if error.kind() == ErrorKind::NotFound => Err(Error::refused(format!(
            "cannot restore backup {backup} instantly: {}; choose another backup, or use --copy-first",
            error.message()
        ))),
        Err(error) => Ok(Some(format!(
            "other clusters must not prune repository {} until the restore is complete, because backup {backup} \
             cannot be pinned: {}",
            access.name,
            error.message()
        ))),
    }
}

/// Removes the pins of restores that have just ended, before the cluster loses the repository.
pub async fn release(controller: &Controller, access: &Access) -> Result<(), Error> {
    let has_pins = held(controller, access).is_some_and(|it| !it.is_empty());
    if has_pins { update(controller, access, Vec::new()).await } else { Ok(()) }
}

pub async fn reconcile_pins(controller: Arc<Controller>) {
    // Other leaders may have changed the pins.
    controller.part::<Held>().0.lock().clear();
    let mut changes = Changes::of(&controller);
    let mut failed_at = BTreeMap::<String, Instant>::new();
    loop {
        failed_at.retain(|_, at| at.elapsed() < RETRY_DELAY);
        let all = controller.state().backups.repositories.clone();
        controller.part::<Held>().0.lock().retain(|id, _| all.values().any(|it| it.id == *id));
        let is_idle = all.is_empty();
        for (name, repository) in all {
            let access = Access { name, repository };
            if !failed_at.contains_key(&access.name)
                && let Err(error) = reconcile(&controller, &access).await
            {
                tracing::warn!(
                    repository = access.name,
                    error = error.message(),
                    "cannot update the pins"
                );
                failed_at.insert(access.name, Instant::now());
            }
        }
        changes.rest(is_idle, INTERVAL).await;
    }
}

async fn reconcile(controller: &Controller, access: &Access) -> Result<(), Error> {
    let mut needed = BTreeSet::new();
    for (_, mark) in controller.state().restoring() {
        if mark.is_from_repository(&access.name) {
            needed.insert(mark.backup.clone());
        }
    }
    let in_use = BTreeSet::from_iter(repository::pinned(controller, &access.name));
    if held(controller, access).is_some_and(|it| needed.is_subset(&it) && it.is_subset(&in_use)) {
        return Ok(());
    }
    update(controller, access, Vec::from_iter(needed)).await
}

fn held(controller: &Controller, access: &Access) -> Option<BTreeSet<String>> {
    controller.part::<Held>().0.lock().get(&access.repository.id).cloned()
}

/// Pins the backups in `add`, and unpins those that the cluster no longer uses.
async fn update(controller: &Controller, access: &Access, add: Vec<String>) -> Result<(), Error> {
    let turn = controller.part::<Activity>().turn(&format!("pins of {}", access.name));
    let _turn = turn.lock().await;
    controller.part::<Held>().0.lock().remove(&access.repository.id);
    let cluster_id = record::cluster_id(&controller.state());
    let job = Job::Pin(v1::PinJob {
        cluster_id,
        add,
        keep: repository::pinned(controller, &access.name),
    });
    let mut pinned = BTreeSet::new();
    let updated = async {
        let note = |output| {
            if let Output::Listed(backup) = output {
                pinned.insert(backup.id);
            }
        };
        Mover::anywhere(controller, access, job).await?.drain(note).await
    };
    let silent = |_| Error::aborted(format!("no answer within {} s", JOB_MAX.as_secs()));
    timeout(JOB_MAX, updated).await.map_err(silent)??;
    controller.part::<Held>().0.lock().insert(access.repository.id.clone(), pinned);
    Ok(())
}
