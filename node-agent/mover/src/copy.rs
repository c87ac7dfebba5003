//! Copies the backups that a repository lacks from another one.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use bellwether_backup::{Damage, ErrorKind, Manifest};
use bellwether_proto::v1::{self, mover_output};

use crate::catalog::{Catalog, REPORTED_MAX, damage_view, expired, is_selected};
use crate::failure::{Result, pass};
use crate::link::Link;

pub fn run(target: &Catalog, job: &v1::CopyJob, link: &Link) -> Result<v1::BackupProgress> {
    let (source, _) = Catalog::open(&job.source.clone().unwrap_or_default())?;
    let selection = job.selection.clone().unwrap_or_default();
    let listing = source.repository.list()?;
    let mut present = target.repository.list()?.backups;
    present.retain(|it| !selection.damaged.contains(&it.id));
    let originals = BTreeMap::from_iter(listing.backups.iter().map(|it| (&it.id, it)));
    let missing = missing(&listing.backups, &present, &selection)?;
    let mut total_bytes = 0_u64;
    for file in missing.iter().flat_map(|it| &it.files) {
        total_bytes = total_bytes.saturating_add(file.bytes);
    }
    let mut damaged = listing.unreadable.clone();
    let first_copy = present.len();
    for backup in &missing {
        link.check()?;
        link.meter.begin(format!("copying {} to {}", backup.vm, target.name), total_bytes);
        let nearest = nearest_copied(backup, &originals, &present);
        match target.repository.copy(
            &source.repository,
            backup,
            nearest,
            NonZeroU64::new(job.bytes_per_s),
            &link.meter.counted,
        ) {
            Ok((writer, manifest)) => {
                // After a change of leader, another mover may be copying the same backup.
                link.check()?;
                let copy = writer.commit(manifest)?;
                link.send(mover_output::Kind::Listed(target.view(&copy)))?;
                present.push(copy);
                pass("mover-copied")?;
            }
            Err(error) if error.kind() == ErrorKind::Damaged => {
                // A backup that was pruned meanwhile is not damaged.
                let found = source.repository.manifest(&backup.id);
                if !found.is_err_and(|it| it.kind() == ErrorKind::NotFound) {
                    let Manifest { id, vm, at_ms, .. } = backup.clone();
                    damaged.push(Damage {
                        id,
                        vm,
                        at_ms,
                        problem: error.to_string(),
                        is_refused: false,
                    });
                }
            }
            Err(error) => return Err(error.into()),
        }
    }
    let damaged = damaged.into_iter().take(REPORTED_MAX).map(damage_view).collect();
    Ok(v1::BackupProgress { damaged, ..target.result(&present[first_copy..], Vec::new()) })
}

/// Among the VM's backups that both repositories have, the one nearest to `backup`: its original, and its copy.
fn nearest_copied<'a>(
    backup: &Manifest,
    originals: &BTreeMap<&String, &'a Manifest>,
    present: &'a [Manifest],
) -> Option<(&'a Manifest, &'a Manifest)> {
    let mut copied = Vec::new();
    for copy in present {
        if copy.vm_id == backup.vm_id
            && let Some(original) = originals.get(&copy.source_id)
        {
            copied.push((*original, copy));
        }
    }
    copied.into_iter().min_by_key(|(original, _)| original.order().abs_diff(backup.order()))
}

/// The backups to copy, the oldest first.
fn missing(
    originals: &[Manifest],
    present: &[Manifest],
    selection: &v1::PruneJob,
) -> Result<Vec<Manifest>> {
    let mut known = BTreeSet::new();
    for backup in present {
        known.extend([&*backup.id, &backup.copy_of, &backup.source_id]);
    }
    let mut claims = BTreeMap::<_, usize>::new();
    for backup in originals {
        *claims.entry(backup.origin()).or_default() += 1;
    }
    // Of several backups with one origin, one is damaged or forged, so none stands for the others.
    let is_new = |it: &Manifest| {
        !known.contains(if claims.get(it.origin()) == Some(&1) { it.origin() } else { &it.id })
    };
    let mut all = Vec::new();
    for backup in originals.iter().filter(|it| is_new(it)).chain(present) {
        if is_selected(backup, selection) {
            all.push(backup.clone());
        }
    }
    // Otherwise each run would copy again what the target's retention has deleted.
    let unwanted = BTreeSet::from_iter(expired(&all, selection)?.into_iter().map(|it| it.id));
    all.retain(|it| is_new(it) && !unwanted.contains(&it.id));
    all.sort_by_key(Manifest::order);
    Ok(all)
}
