//! Copies a point while a receiver is running.
//!
//! The receiver changes the files while they are copied. But the receiver saves a page's undo data before it changes
//! the page. So after the files are copied, applying the undo data of all newer points to the copies gives exactly the
//! wanted point.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bellwether_proto::v1;
use bellwether_volume::{Context, Draft, Progress, Report};

use crate::begin::content_hash;
use crate::disk::{Disk, target};
use crate::error::{Error, Result};
use crate::journal::{Outputs, rewind};
use crate::points::{Points, restored};
use crate::record::{Point, Record, files_of, is_original, key_of, path_of};
use crate::store::{Directory, LOCK_WAIT, READERS, STAGING};

/// A copy of a recovery point must start again if the receiver applies that point meanwhile. So the copy first waits
/// for the point to be applied: up to `APPLY_CHECKS_MAX` times, for `APPLY_WAIT` each.
const APPLY_CHECKS_MAX: usize = 100;
const APPLY_WAIT: Duration = Duration::from_millis(20);

type Targets = BTreeMap<String, v1::FileRef>;

/// Copies a point's files, and returns the point with the paths of the copies.
pub fn copy_point(job: &v1::CopyPointJob, report: Report) -> Result<v1::ReplicaPoint> {
    let choice = v1::PointChoice { number: job.number, ..<_>::default() };
    let points = Points::read(job.replica.as_ref())?;
    let (point, directory) = (points.find(&choice)?, &points.directory);
    let _pin = Disk::lock_as(&directory.target(READERS)?, true, Instant::now() + LOCK_WAIT)?;
    if job.targets.keys().any(|key| files_of(&point.vms).all(|(vm, file)| key_of(vm, file) != *key))
    {
        return Err(Error::Invalid("the recovery point lacks a file that is to be copied".into()));
    }
    let drafts = if point.copies.is_empty() {
        copy_from_journal(directory, &point, &job.targets, report)?
    } else {
        copy_files(&point, &job.targets, report)?.0
    };
    drafts.into_iter().try_for_each(Draft::commit)?;
    let mut copied = restored(directory, &point);
    for vm in &mut copied.vms {
        for file in &mut vm.files {
            if let Some(target) = job.targets.get(&format!("{}/{}", vm.vm_id, file.name)) {
                file.file = Some(target.clone());
            }
        }
    }
    Ok(copied)
}

fn copy_from_journal(
    directory: &Directory,
    point: &Point,
    targets: &Targets,
    report: Report,
) -> Result<Vec<Draft>> {
    let number = point.number;
    for _ in 0..APPLY_CHECKS_MAX {
        let is_unused = || {
            let log = directory.target(STAGING);
            log.and_then(|it| Disk::lock_as(&it, true, Instant::now() + APPLY_WAIT)).is_ok()
        };
        if !directory.read()?.is_pending(number) || is_unused() {
            break;
        }
    }
    // The copy is repeated only if the receiver applies the point while it is being copied. A point is applied only
    // once, so there are at most two attempts.
    loop {
        let before = require_intact(directory, number)?;
        let (drafts, outputs) = copy_files(point, targets, report)?;
        let was_pending = before.is_pending(number);
        let record = if was_pending { before } else { directory.read()? };
        let rewound = rewind(directory, &record, number, &outputs);
        // A pending point's pages are read from the staging log, which is reused as soon as the receiver has applied
        // that point. If that happened in the meantime, repeat the copy.
        if require_intact(directory, number)?.is_pending(number) == was_pending {
            return rewound.map(|()| drafts);
        }
    }
}

fn require_intact(directory: &Directory, number: u64) -> Result<Record> {
    let record = directory.read_checked()?;
    let problem = if record.is_owner || record.newest.is_none() || number < record.oldest {
        "left the journal while it was copied; choose a newer one, or enlarge the journal"
    } else if record.is_in_doubt {
        "has a file that something else has changed; wait for the next point"
    } else {
        return Ok(record);
    };
    Err(Error::Refused(format!("recovery point {number} {problem}")))
}

/// Copies the files as they are now. The returned `Outputs` are the copies that may still need rewinding to the point.
fn copy_files(point: &Point, targets: &Targets, report: Report) -> Result<(Vec<Draft>, Outputs)> {
    let wanted: Vec<_> = files_of(&point.vms)
        .filter_map(|(vm, file)| Some((file, targets.get_key_value(&key_of(vm, file))?)))
        .collect();
    let total_bytes: u64 = wanted.iter().map(|(file, _)| file.bytes).sum();
    let (mut drafts, mut outputs, mut done_bytes) = (Vec::new(), Outputs::new(), 0_u64);
    for (file, (key, to)) in wanted {
        let (from, to) = (target(point.copies.get(key).or(file.file.as_ref()))?, target(Some(to))?);
        let reached = |now: Progress| {
            report(Progress { bytes: done_bytes + now.bytes.min(file.bytes), total_bytes })
        };
        // The disk may have grown since the point, and a copy that was ever large would keep its stripes on Ceph.
        let bytes_max = if is_original(file) {
            None
        } else {
            Some(file.bytes + bellwether_types::encryption::header_bytes(from.path()))
        };
        let draft = Draft::copy_of(&to, from.path(), bytes_max, &reached)?;
        let copy = Disk::new(draft.file().try_clone().context("open", to.path())?, to.path())?;
        if is_original(file) {
            require_original(file, &copy)?;
        } else {
            copy.resize(file.bytes)?;
            outputs.insert(path_of(file).into(), (Arc::new(copy), file.bytes));
        }
        drafts.push(draft);
        done_bytes += file.bytes;
    }
    Ok((drafts, outputs))
}

/// Checks the hash of a copy that was made from this site's own read-only file (an `original`). The journal does not
/// protect such a file against changes.
fn require_original(file: &v1::ReplicaFile, copy: &Disk) -> Result<()> {
    let is_same = copy.bytes()? == file.bytes
        && (file.content_hash.is_empty() || content_hash(copy, file.bytes)? == file.content_hash);
    if is_same {
        return Ok(());
    }
    Err(Error::Refused(format!(
        "`{}` has changed since the recovery point; wait for the next point, which has its own copy",
        file.original
    )))
}
