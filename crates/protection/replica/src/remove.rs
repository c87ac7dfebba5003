//! Deletes a replica, an out-of-date journal, or an `unreplicated` point: a copy of disks with writes that never
//! reached the other site.

use std::path::Path;
use std::time::{Duration, Instant};

use bellwether_broker::fs;
use bellwether_proto::v1;
use bellwether_volume::{Context, if_found};

use crate::disk::{Disk, target, unlink};
use crate::error::{Error, Result};
use crate::journal::{JOURNAL, sweep};
use crate::kept::{self, KEPT};
use crate::record::{files_of, path_of};
use crate::store::{Directory, LOCK_WAIT, READERS, RECORDS, STAGING, Store};

/// Deletes the journal that remains after this site became the owner in `generation`. This does not wait for a lock,
/// and creates no files. `storage` is the default storage.
pub fn drop_stale_journal(storage: &Path, id: &str, generation: u64) -> Result<()> {
    let directory = Directory::new(storage, id)?;
    if directory.read()?.serial == 0 {
        return Ok(());
    }
    let mut store = Store::lock(directory, Duration::ZERO)?;
    if store.record.generation > generation || store.record.is_reverting {
        return Ok(());
    }
    if store.record.generation < generation {
        let vms = store.record.newest.as_ref().map(|it| it.vms.clone()).unwrap_or_default();
        // `vms` is empty if the replica has no recovery point. It is then unknown which files the VMs use, and
        // `hand_over` would delete all recorded files. So clear that list first.
        if vms.is_empty() {
            store.record.files.clear();
        }
        store.hand_over(&vms)?;
        (store.record.generation, store.record.is_owner) = (generation, true);
        store.record.promoted = None;
        store.save()?;
    }
    if store.record.is_owner {
        unlink(&store.directory.path.join(STAGING))?;
        sweep(&store.directory, 0..0, None)?;
    }
    Ok(())
}

pub fn remove(job: &v1::RemoveReplicaJob) -> Result<()> {
    let (directory, generation) = Directory::of(job.replica.as_ref())?;
    if job.number != 0 {
        if kept::delete(&directory, job.number)? {
            return Ok(());
        }
        return Err(Error::NotFound(format!(
            "there is no point {} of the kind `unreplicated`; other points leave the journal by themselves",
            job.number
        )));
    }
    let lock = match Store::lock(directory.clone(), LOCK_WAIT) {
        Ok(store) if store.record.is_taken_over(generation) => return Ok(()),
        Ok(store) => (Some(remove_unlisted(store)?), None),
        // A damaged replica must be removable too.
        Err(Error::Damaged(_)) => {
            (None, Some(Disk::lock(&directory.target(RECORDS[0])?, Instant::now() + LOCK_WAIT)?))
        }
        Err(error) => return Err(error),
    };
    for number in kept::numbers(&directory)? {
        match kept::delete(&directory, number) {
            Ok(_) | Err(Error::Damaged(_)) => {}
            Err(error) => return Err(error),
        }
    }
    let targets: Vec<_> = job.files.iter().map(|it| target(Some(it))).collect::<Result<_>>()?;
    targets.iter().try_for_each(bellwether_volume::remove)?;
    // The replica's directory may also hold disks that this site's VMs still use, so delete only the known names.
    for path in [JOURNAL, KEPT].map(|name| directory.path.join(name)) {
        if_found(fs::remove_dir_all(&path).context("remove", &path))?;
    }
    for name in [STAGING, READERS, RECORDS[1], RECORDS[0]] {
        unlink(&directory.path.join(name))?;
    }
    drop(lock);
    let held = targets.iter().map(|it| it.path()).filter(|it| directory.holds(it));
    for path in held.filter_map(Path::parent).chain([directory.path.as_path()]) {
        let _not_empty = fs::remove_dir(path);
    }
    Ok(())
}

/// Drops all points, and deletes their files from the replica's directory, except files that VMs at this site may use.
/// The removal job also has a list of files to delete, but the leader may not know the paths of older points' files.
fn remove_unlisted(mut store: Store) -> Result<Store> {
    let record = &mut store.record;
    let may_run = record.is_final || record.is_owner;
    let mut used: Vec<String> = Vec::new();
    if may_run {
        for point in [&record.newest, &record.promoted].into_iter().flatten() {
            used.extend(files_of(&point.vms).map(|(_, file)| path_of(file).into()));
        }
    }
    if may_run && used.is_empty() {
        record.files.clear();
    }
    record.files.retain(|path, _| !used.contains(path));
    record.drop_points();
    // Ignore a failed save: on a full storage, the deletion is what frees space.
    let _deleted_anyway = store.save();
    store.forget_files(|_, _| false)?;
    Ok(store)
}
