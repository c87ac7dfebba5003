//! Turns a replica into the disks of this site's VMs, for a failover.

use std::path::Path;
use std::time::{Duration, Instant};

use bellwether_luks::key_file;
use bellwether_proto::v1;
use bellwether_types::encryption::is_encrypted;
use bellwether_volume::Context;

use crate::disk::{Disk, pieces, target, unlink};
use crate::error::{Error, Result, pass};
use crate::journal::{Outputs, rewind, sweep};
use crate::points::{Points, restored};
use crate::record::{Point, base_token, files_of, is_original, key_of, path_of};
use crate::store::{Directory, LOCK_WAIT, STAGING, Store};
use crate::wire::is_zero;

/// How long a failover may spend deleting journal files. [`crate::drop_stale_journal`] deletes the rest.
const SWEEP_MAX: Duration = Duration::from_millis(100);

/// Turns the replica into the VMs' disks. Returns the recovery point that was used, and whether one of its files was
/// modified by another program.
pub fn promote(job: &v1::PromoteJob) -> Result<(v1::ReplicaPoint, bool)> {
    let (directory, generation) = Directory::of(job.replica.as_ref())?;
    let mut store = Store::lock(directory, LOCK_WAIT)?;
    let record = &store.record;
    let point = match &record.promoted {
        Some(point) if record.generation == generation => point.clone(),
        _ if record.is_owner || record.generation >= generation => {
            return Err(Error::Refused(format!(
                "this site has recorded generation {} of the replication, and cannot begin generation {generation} \
                 from its replica; `bell replication status` shows which site owns it",
                record.generation
            )));
        }
        _ => {
            let members = job.replica.as_ref().map_or(&[][..], |it| it.vm_ids.as_slice());
            store.decide(generation, job.number, members)?
        }
    };
    store.finish_promotion()?;
    let mut answer = restored(&store.directory, &point);
    // Clear the point's size, so that a repeated call gives the same answer. The size depends on which journal files
    // have been deleted so far.
    answer.summary.iter_mut().for_each(|it| it.bytes = 0);
    Ok((answer, store.record.is_in_doubt))
}

impl Store {
    /// Chooses the recovery point to promote, and records that the replica's files will be reverted to it. No receiver
    /// writes these files afterwards.
    fn decide(&mut self, generation: u64, number: u64, members: &[String]) -> Result<Point> {
        self.lock_disks()?;
        if self.record.is_stale(generation) {
            self.record.drop_points();
        }
        let (directory, record) = (self.directory.clone(), self.record.clone());
        let points = Points { directory, record, is_taken_over: false };
        let mut point = points.find(&v1::PointChoice { number, ..<_>::default() })?;
        // Leave out VMs that are not members of the consistency group yet. A point can contain such a VM, because a new
        // VM's first point becomes durable before the cluster counts the VM as a member.
        point.vms.retain(|vm| members.is_empty() || members.contains(&vm.vm_id));
        if point.copies.is_empty() {
            // Verify the whole journal before changing any file. If damage were found halfway through the revert, the
            // newer points would be destroyed too.
            rewind(&self.directory, &self.record, point.number, &Outputs::new())?;
        }
        // If a VM has run at this site before, the replica reuses its read-only files here instead of storing copies of
        // them. Check that those files are unchanged.
        for (_, file) in files_of(&point.vms).filter(|(_, file)| is_original(file)) {
            let known = self.record.files.get(path_of(file)).and_then(|state| state.version);
            self.record.is_in_doubt |=
                known.is_some() && known != crate::record::Version::at(path_of(file))?;
        }
        let record = &mut self.record;
        (record.generation, record.promoted) = (generation, Some(point.clone()));
        (record.is_owner, record.is_reverting) = (true, true);
        self.save()?;
        Ok(point)
    }

    /// Finishes turning the replica into the VMs' disks, if the record shows that a failover has chosen its point but
    /// not yet reverted the files to it.
    pub(crate) fn finish_promotion(&mut self) -> Result<()> {
        if !self.record.is_reverting {
            return Ok(());
        }
        let Some(point) = self.record.promoted.clone() else { return Ok(()) };
        let mut outputs = Outputs::new();
        for (vm, file) in files_of(&point.vms).filter(|(_, file)| !is_original(file)) {
            let disk = self.disk(file.file.as_ref())?;
            disk.resize(file.bytes)?;
            if let Some(copy) = point.copies.get(&key_of(vm, file)) {
                overwrite(&disk, target(Some(copy))?.path(), file.bytes)?;
            }
            outputs.insert(path_of(file).into(), (disk, file.bytes));
        }
        if point.copies.is_empty() {
            rewind(&self.directory, &self.record, point.number, &outputs)?;
        }
        outputs.values().try_for_each(|(disk, _)| disk.sync())?;
        pass("dr.promote.reverted")?;
        self.begin_tracking(&point.vms, &base_token(self.record.generation))?;
        let is_in_doubt = self.record.is_in_doubt && point.copies.is_empty();
        self.hand_over(&point.vms)?;
        (self.record.is_reverting, self.record.is_in_doubt) = (false, is_in_doubt);
        self.save()?;
        unlink(&self.directory.path.join(STAGING))?;
        sweep(&self.directory, 0..0, Some(Instant::now() + SWEEP_MAX))
    }
}

fn overwrite(disk: &Disk, copy: &Path, bytes: u64) -> Result<()> {
    let copy = Disk::peek(copy)?.ok_or_else(|| Error::Damaged(copy.into()))?;
    if is_encrypted(&copy.path) {
        let wrapped = key_file::read(&copy.path).context("read the key of", &copy.path)?;
        if !wrapped.is_empty() {
            key_file::replace(&disk.path, &wrapped).context("store the key of", &disk.path)?;
        }
        disk.copy_header(&copy)?;
    }
    disk.zero(0..bytes)?;
    for range in copy.data(0..bytes) {
        for piece in pieces(range?) {
            let data = copy.read(&piece)?;
            if !is_zero(&data) {
                disk.write(piece.start, &data)?;
            }
        }
    }
    Ok(())
}
