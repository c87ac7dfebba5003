//! Changes a cluster's pins in a repository.

use std::collections::BTreeSet;

use bellwether_backup::Pin;
use bellwether_proto::v1::{self, mover_output};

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

/// Says why a prune has kept a backup.
pub fn note(pin: &Pin) -> String {
    format!(
        "backup {} is kept while it is being restored by the cluster with the ID {} (if that cluster is gone, \
         remove `{}` from the repository)",
        pin.backup,
        pin.cluster,
        pin.object()
    )
}
