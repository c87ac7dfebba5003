//! Renames managed disks. A disk's identity is its path, which never changes, so VMs and checkpoints are not affected.

use super::catalog::{NAME_LEN_MAX, Volume, VolumeKind, VolumeState, check_name};
use crate::apply::Applied;
use crate::backup::Predecessors;
use crate::command::{Outcome, Rejection, in_field};
use crate::state::State;

impl State {
    fn ready_disk(&self, path: &str) -> Option<&Volume> {
        let is_one = |it: &&Volume| (it.kind, it.state) == (VolumeKind::Disk, VolumeState::Ready);
        self.catalog.volumes.get(path).filter(is_one)
    }

    pub(crate) fn rename_disk(&mut self, at: u64, path: &str, name: String) -> Applied {
        check_name("disk", &name).map_err(in_field("name"))?;
        let gone = || Rejection::not_found("the disk was deleted; see `bell disk list`");
        let Volume { name: old, pool, .. } = self.ready_disk(path).ok_or_else(gone)?.clone();
        if old == name {
            return Ok(Outcome::Unchanged);
        }
        if self.find_volume(VolumeKind::Disk, &name).is_some() {
            let text = format!("the disk {name} already exists; choose another name");
            return Err(Rejection::name_taken(text));
        }
        let text = format!("disk {old} was renamed to {name}");
        self.edit_volume(path, |disk| disk.name = name);
        self.done_in(at, &pool, text)
    }

    /// Gives each restored disk the name of the disk that it replaces. The old disk is renamed to `NAME-replaced` or,
    /// if that is taken, to `NAME-replaced-2` and so on.
    pub(crate) fn pass_disk_names(&mut self, at: u64, predecessors: &Predecessors) {
        for (new, old) in predecessors {
            let (Some(_), Some(disk)) = (self.ready_disk(new), self.ready_disk(old)) else {
                continue;
            };
            let name = disk.name.clone();
            let mut spare_names = (1..u32::MAX).map(|number| {
                let suffix =
                    if number == 1 { "-replaced".into() } else { format!("-replaced-{number}") };
                String::from_iter(name.chars().take(NAME_LEN_MAX - suffix.len())) + &suffix
            });
            let spare = spare_names.find(|it| self.find_volume(VolumeKind::Disk, it).is_none());
            if self.rename_disk(at, old, spare.unwrap_or_default()).is_ok() {
                self.edit_volume(new, |disk| disk.name = name);
            }
        }
    }
}
