//! Changes a cluster's pins in a repository.

use std::collections::BTreeSet;

use bellwether_backup::Pin;
use bellwether_proto::v1::{self, mover_output};
use bellwether_types::text::excerpt;

use crate::catalog::Catalog;
use crate::failure::Result;
use crate::link::Link;

pub fn run(catalog: &Catalog, job: &v1::PinJob, link: &Link) -> Result<v1::BackupProgress> {
    let mut held = BTreeSet::new();
    for pin in catalog.repository.pins()? {
        if pin.cluster != job.cluster_id {
            continue;
        }
        if job.keep.contains(&pin.backup) || job.add.contains(&pin.backup) {
            held.insert(pin.backup);
        } else {
            link.check()?;
            catalog.repository.unpin(&pin)?;
        }
    }
    for backup in &job.add {
        catalog.repository.pin(&Pin { backup: backup.clone(), cluster: job.cluster_id.clone() })?;
        held.insert(backup.clone());
    }
    for id in held {
        link.send(mover_output::Kind::Listed(v1::Backup { id, ..<_>::default() }))?;
    }
    Ok(<_>::default())
}

/// Removes all pins of a cluster that is gone, and returns a note for the operator.
pub fn release(catalog: &Catalog, cluster: &str, link: &Link) -> Result<String> {
    let mut pins = catalog.repository.pins()?;
    pins.retain(|it| it.cluster == cluster);
    for pin in &pins {
        link.check()?;
        catalog.repository.unpin(pin)?;
    }
    Ok(format!("pins of the cluster with the ID {} removed: {}", excerpt(cluster), pins.len()))
}

/// Says why a prune has kept a backup.
pub fn note(pin: &Pin, repository: &str) -> String {
    let Pin { backup, cluster } = pin;
    format!(
        "backup {backup} is kept while it is being restored by the cluster with the ID {cluster} (if that cluster \
         is lost forever, run `bell backup prune --repo {repository} --release-pins-of {cluster}`)"
    )
}
