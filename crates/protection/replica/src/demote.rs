//! Turns the disks of this site's stopped VMs into a replica.

use std::collections::BTreeMap;
use std::path::Path;

use bellwether_proto::v1;
use bellwether_tracking::{changes_at_rest, remove_files};
use bellwether_volume::{Context, Report, if_found};

use crate::begin::stored;
use crate::disk::{Disk, target, unlink};
use crate::error::{Error, Result};
use crate::journal::sweep;
use crate::kept;
use crate::record::{
    CONSISTENCIES, FileState, Point, Version, base_token, files_of, key_of, path_of,
};
use crate::store::{Directory, LOCK_WAIT, STAGING, Store, parse_vm};
use crate::wire::pack_blocks;

/// The limit on the total size of the changed-block bitmaps in a `ReplicaBase`, which must fit into one message. A disk
/// whose bitmap does not fit is compared by hash instead.
const ALSO_BYTES_MAX: usize = 2 << 20;

/// Turns the disks into a replica. Returns the paths of the disks that were missing. The next recovery point transfers
/// those disks in full.
pub fn demote(job: &v1::DemoteJob, report: Report) -> Result<Vec<String>> {
    let (directory, generation) = Directory::of(job.replica.as_ref())?;
    let vms = job.point.as_ref().map_or(&[][..], |it| it.vms.as_slice());
    let mut store = Store::lock(directory, LOCK_WAIT)?;
    let (recorded, mut missing) = (store.record.generation, Vec::new());
    if recorded >= generation && store.record.is_owner {
        return Err(Error::Refused(format!(
            "this site owns generation {recorded} of the replication, so the request for generation \
             {generation} is out of date"
        )));
    }
    if recorded < generation {
        store.finish_promotion()?;
        let record = &store.record;
        // The files may still be a replica: a newer generation can supersede a failover before that failover has turned
        // the replica into VM disks.
        let was_replica = recorded > 0 && !record.is_owner && (!record.is_final || vms.is_empty());
        if !was_replica || store.lock_disks()? {
            missing = store.convert(job, vms, generation, report)?;
        }
        store.record.generation = generation;
        store.save()?;
    }
    // Remove the changed-block tracking files, unless the final point of a switchover to this site has arrived. In that
    // case the files already track the next generation, in which this site is the owner.
    if !store.record.is_final {
        let storage = &store.directory.storage;
        for vm in vms {
            let removed = remove_files(storage, parse_vm(&vm.vm_id)?);
            if_found(removed.context("remove the tracking files in", storage))?;
        }
    }
    Ok(missing)
}

impl Store {
    /// Updates the record so that the VMs' disks become the replica's files. The caller saves the record.
    fn convert(
        &mut self,
        job: &v1::DemoteJob,
        vms: &[v1::ReplicaVm],
        generation: u64,
        report: Report,
    ) -> Result<Vec<String>> {
        let (mut vms, missing) = self.survey(vms)?;
        // If this site took the VMs over in a switchover, treat every file of that switchover's last recovery point as
        // belonging to this site's VMs. That includes disks that were detached since.
        let arrived = match &self.record.newest {
            Some(newest) if self.record.is_final => newest.vms.as_slice(),
            _ => &[],
        };
        let own = [arrived, vms.as_slice()].concat();
        self.hand_over(&own)?;
        let (number, token) = (self.record.last_number + 1, base_token(generation));
        let point = |vms| Point {
            number,
            at_ms: job.now_ms,
            until_ms: job.now_ms,
            vms,
            copies: BTreeMap::new(),
        };
        let is_point = !job.unreplicated && missing.is_empty() && !vms.is_empty();
        if job.unreplicated && files_of(&vms).any(|(_, file)| file.slot.is_some()) {
            kept::create(&self.directory, point(vms.clone()), report)?;
        }
        let mut also_bytes = 0;
        for (vm, file) in files_of(&vms) {
            let (key, version) = (key_of(vm, file), Version::at(path_of(file))?);
            let also = match file.slot {
                None => None,
                Some(_) if job.unreplicated => self.changes(vm, file, job.base_tokens.get(&key)),
                Some(_) => Some(Vec::new()),
            };
            let also = also.filter(|it| also_bytes + it.len() <= ALSO_BYTES_MAX);
            also_bytes += also.as_ref().map_or(0, Vec::len);
            let state = FileState {
                file: file.file.clone(),
                key,
                token: if also.is_some() { token.clone() } else { String::new() },
                has_base: also.is_some(),
                also: also.unwrap_or_default(),
                version,
                last_point: if is_point { number } else { 0 },
                is_original: file.slot.is_none(),
                ..FileState::default()
            };
            self.record.files.insert(path_of(file).into(), state);
        }
        let disks = vms.iter_mut().flat_map(|vm| &mut vm.files).filter(|it| it.slot.is_some());
        disks.for_each(|file| file.token.clone_from(&token));
        let record = &mut self.record;
        (record.last_number, record.oldest) = (number, number);
        record.newest = if is_point { Some(point(vms)) } else { None };
        record.is_owner = false;
        record.promoted = None;
        unlink(&self.directory.path.join(STAGING))?;
        sweep(&self.directory, 0..0, None)?;
        Ok(missing)
    }

    /// Locks the disks and records the size of each file. Missing disks are left out, and their paths are returned
    /// separately.
    fn survey(&mut self, vms: &[v1::ReplicaVm]) -> Result<(Vec<v1::ReplicaVm>, Vec<String>)> {
        let (mut vms, mut missing): (Vec<_>, _) = (vms.iter().map(stored).collect(), Vec::new());
        for vm in &mut vms {
            parse_vm(&vm.vm_id)?;
            vm.consistency = CONSISTENCIES[0].into();
            for mut file in std::mem::take(&mut vm.files) {
                file.token.clear();
                if file.slot.is_none() {
                    make_original(&mut file);
                }
                let found = Disk::peek(target(file.file.as_ref())?.path())?;
                file.bytes = found.as_ref().map(Disk::bytes).transpose()?.unwrap_or(0);
                if file.slot.is_some() {
                    if found.is_none() {
                        missing.push(path_of(&file).to_owned());
                        continue;
                    }
                    let disk = self.disk(file.file.as_ref())?;
                    disk.sync()?;
                    file.bytes = disk.bytes()?;
                }
                vm.files.push(file);
            }
        }
        Ok((vms, missing))
    }

    /// The blocks of `file` that this site has changed since the point that `token` identifies; `None` if the
    /// changed-block tracking cannot be trusted.
    fn changes(
        &self,
        vm: &v1::ReplicaVm,
        file: &v1::ReplicaFile,
        token: Option<&String>,
    ) -> Option<Vec<u8>> {
        let path = path_of(file);
        let vm_id = vm.vm_id.parse().ok()?;
        let slot = file.slot? as usize;
        let disk = &self.disks.get(path)?.file;
        let changed =
            changes_at_rest(&self.directory.storage, vm_id, slot, Path::new(path), disk, token?)
                .ok()?;
        pack_blocks(&changed, file.bytes).ok()
    }
}

/// Makes the replica use this site's own copy of a read-only file, at the path that the file had when the VM ran here.
/// The field `original` records that path.
fn make_original(file: &mut v1::ReplicaFile) {
    if file.original.is_empty() {
        file.original = path_of(file).to_owned();
    } else if path_of(file) != file.original {
        file.file = Some(v1::FileRef { storage: None, path: file.original.clone() });
    }
}
