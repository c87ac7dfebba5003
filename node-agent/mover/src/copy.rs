//! Copies the backups that a repository lacks from another one.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_backup::{Damage, ErrorKind, Manifest};
use bellwether_proto::v1::{self, mover_output};

use crate::catalog::{Catalog, REPORTED_MAX, damage_view, expired, is_selected};
use crate::failure::{Result, pass};
use crate::link::Link;

pub fn run(target: &Catalog, job: &v1::CopyJob, link: &Link) -> Result<v1::BackupProgress> {
    let (source, _) = Catalog::open(&job.source.clone().unwrap_or_default())?;
    let selection = job.selection.clone().unwrap_or_default();
    let (listing, mut present) = (source.repository.list()?, target.repository.list()?.backups);
    present.retain(|it| !selection.damaged.contains(&it.id));
    let originals = BTreeMap::from_iter(listing.backups.iter().map(|it| (&it.id, it)));
    let missing = missing(&listing.backups, &present, &selection)?;
    let sizes = missing.iter().flat_map(|it| &it.files).map(|it| it.bytes);
    let total_bytes = sizes.fold(0, u64::saturating_add);
    let (mut damaged, first_copy) = (listing.unreadable.clone(), present.len());
    for backup in &missing {
        link.check()?;
        link.meter.begin(format!("copying {} to {}", backup.vm, target.name), total_bytes);
        let of_vm = present.iter().filter(|it| it.vm_id == backup.vm_id);
        let shared = of_vm.filter_map(|it| Some((*originals.get(&it.source_id)?, it)));
        let nearest = shared.min_by_key(|(it, _)| it.order().abs_diff(backup.order()));
        let from = (&source.repository, backup);
        match target.repository.copy(from, nearest, job.bytes_per_s, &link.meter.counted) {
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

/// The backups to copy, the oldest first.
fn missing(
    originals: &[Manifest],
    present: &[Manifest],
    selection: &v1::PruneJob,
) -> Result<Vec<Manifest>> {
    let known =
        BTreeSet::from_iter(present.iter().flat_map(|it| [&*it.id, &it.copy_of, &it.source_id]));
    let mut claims = BTreeMap::<_, usize>::new();
    originals.iter().for_each(|it| *claims.entry(it.origin()).or_default() += 1);
    // Of several backups with one origin, one is damaged or forged, so none stands for the others.
    let is_new = |it: &Manifest| {
        !known.contains(if claims.get(it.origin()) == Some(&1) { it.origin() } else { &it.id })
    };
    let new = originals.iter().filter(|it| is_new(it));
    let mut all =
        Vec::from_iter(new.chain(present).filter(|it| is_selected(it, selection)).cloned());
    // Otherwise each run would copy again what the target's retention has deleted.
    let unwanted = BTreeSet::from_iter(expired(&all, selection)?.into_iter().map(|it| it.id));
    all.retain(|it| is_new(it) && !unwanted.contains(&it.id));
    all.sort_by_key(Manifest::order);
    Ok(all)
}
