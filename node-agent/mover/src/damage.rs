//! Tells the leader which backups a read has found damaged, or was refused.

use bellwether_backup::ErrorKind;
use bellwether_proto::v1::{self, mover_output};
use tonic::Code;

use crate::catalog::Catalog;
use crate::failure::{Failure, Result};
use crate::link::Link;

/// Passes on the result of reading the backup `id`. Damage is first reported in a progress message.
pub fn report<T>(catalog: &Catalog, id: &str, link: &Link, result: Result<T>) -> Result<T> {
    let problem = match &result {
        Err(Failure(status)) if status.code() == Code::DataLoss && !id.is_empty() => {
            status.message().to_owned()
        }
        _ => return result,
    };
    let mut damage = v1::BackupDamage { id: id.into(), problem, ..<_>::default() };
    match catalog.repository.manifest(id) {
        Ok(backup) => (damage.vm, damage.at_ms) = (backup.vm, backup.at_ms),
        Err(error) if error.kind() == ErrorKind::Damaged => {}
        // A backup that was pruned meanwhile is not damaged.
        Err(error) => return Err(error.into()),
    }
    send(vec![damage], link)?;
    result
}

pub fn send(damaged: Vec<v1::BackupDamage>, link: &Link) -> Result<()> {
    let progress = v1::BackupProgress { damaged, ..link.meter.read() };
    link.send(mover_output::Kind::Progress(progress))
}
