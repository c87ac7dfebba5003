//! Keeps a backup from being deleted while a cluster restores it instantly, whichever cluster prunes.
//!
//! ```text
//!   a restore:   writes pins/BACKUP.CLUSTER --> lists deleting/ --> reads the manifest
//!   a deletion:  writes deleting/ID         --> lists pins/     --> deletes the manifest, and then its mark
//! ```
//!
//! Each writes before it lists, so at least one sees the other and gives way. A pin never expires, because the restore
//! of a stopped VM can wait for any length of time.

use bytes::Bytes;

use crate::keys::random;
use crate::names::{BACKUPS, BackupId, DELETING, PINS};
use crate::{Error, ErrorKind, Repository, Result};

const CLUSTER_BYTES_MAX: usize = 64;

/// A cluster needs a backup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pin {
    pub backup: String,
    pub cluster: String,
}

impl Pin {
    /// The name of the pin's object in the repository.
    pub fn object(&self) -> String {
        format!("{PINS}/{}.{}", self.backup, self.cluster)
    }

    fn is_valid(&self) -> bool {
        BACKUPS.parse(&self.backup).is_some()
            && (1..=CLUSTER_BYTES_MAX).contains(&self.cluster.len())
            && self.cluster.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'-')
    }
}

impl Repository {
    /// The pins of all clusters.
    pub fn pins(&self) -> Result<Vec<Pin>> {
        let mut pins = Vec::new();
        for object in self.store.list(PINS)? {
            let Some((backup, cluster)) = object.name.split_once('.') else { continue };
            let pin = Pin { backup: backup.into(), cluster: cluster.into() };
            if pin.is_valid() {
                pins.push(pin);
            }
        }
        Ok(pins)
    }

    /// Writes a pin. Fails with `NotFound` if the backup is gone or is being deleted; the pin stays even then.
    pub fn pin(&self, pin: &Pin) -> Result<()> {
        if !pin.is_valid() {
            return Err(Error::invalid("a pin needs the IDs of a backup and of a cluster"));
        }
        self.store.put(&pin.object(), Bytes::new())?;
        let id = BACKUPS.parse(&pin.backup);
        if DELETING.list(&*self.store)?.into_iter().any(|mark| Some(backup_of(mark)) == id) {
            let message = format!("the deletion of backup {} has begun", pin.backup);
            return Err(Error::new(ErrorKind::NotFound, message));
        }
        self.manifest(&pin.backup).map(drop)
    }

    pub fn unpin(&self, pin: &Pin) -> Result<()> {
        self.store.delete(&pin.object())
    }

    /// Deletes a backup, unless a cluster other than `own_cluster` has pinned it. In that case, returns the pin.
    pub fn delete_unless_pinned(&self, id: &str, own_cluster: &str) -> Result<Option<Pin>> {
        let backup = BACKUPS.parse(id).ok_or_else(|| self.no_backup(id))?;
        // Each deletion has a mark of its own, so that one which gives way does not uncover another.
        let mark = (u128::from(backup) << 64) | u128::from(u64::from_le_bytes(random()?));
        match DELETING.mark(&*self.store, mark) {
            // A full repository takes no new pin either, and must let backups be deleted.
            Err(error) if error.kind() == ErrorKind::Full => {}
            marked => marked?,
        }
        let pin = self.pins()?.into_iter().find(|it| it.backup == id && it.cluster != own_cluster);
        if pin.is_none() {
            self.delete(id)?;
        }
        DELETING.delete(&*self.store, mark)?;
        Ok(pin)
    }

    /// Removes the marks of interrupted deletions whose backups are gone.
    pub(crate) fn remove_deletion_marks(&self) -> Result<()> {
        let marks = DELETING.list(&*self.store)?;
        if marks.is_empty() {
            return Ok(());
        }
        let existing = self.backup_ids()?;
        for mark in marks {
            if !existing.contains(&backup_of(mark)) {
                DELETING.delete(&*self.store, mark)?;
            }
        }
        Ok(())
    }
}

fn backup_of(mark: u128) -> BackupId {
    (mark >> 64) as u64
}
