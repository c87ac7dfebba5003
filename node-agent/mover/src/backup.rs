//! Backs up one VM.
//!
//! ```text
//! open files --PREPARED--> freeze --FROZEN--> cut --CUT--> read, upload --UPLOADED--> commit
//! ```
//!
//! The mover waits for the leader at each stage. The *cut* is the instant at which the VMM takes its point-in-time view
//! of the disks. A VM that is backed up alone resumes right after the cut; a VM of a group resumes when the leader
//! confirms `CUT`. The backup exists only once it is committed. If the mover ends earlier, the VMM drops the view.

mod at_rest;
mod file;
mod point;

use std::num::NonZeroU64;

use bellwether_backup::{Manifest, Writer};
use bellwether_proto::v1::{self, BackupStage, mover_input, mover_output};
use prost::Message;
use tonic::Status;

use self::at_rest::AtRest;
pub use self::at_rest::{is_unchanged, original_path};
use self::file::{File, Upload, Uploader};
use crate::catalog::Catalog;
use crate::failure::{Result, cancelled, pass};
use crate::link::{Inputs, Link};
use crate::point::Point;

pub fn run(
    catalog: &Catalog,
    job: &v1::BackupJob,
    socket: &str,
    inputs: Inputs,
    link: &Link,
) -> Result<v1::BackupProgress> {
    if job.verify_earlier {
        link.meter.begin(format!("verifying the backups of {}", job.vm_name), 0);
        catalog.verify_earlier(&job.vm_id)?;
    }
    link.meter.begin(format!("preparing {}", job.vm_name), 0);
    // Create the writer before reading the previous backup. While the writer exists, a prune does not delete data that
    // the new backup may reuse.
    let mut writer = catalog.repository.writer(NonZeroU64::new(job.bytes_per_s))?;
    let previous = catalog.repository.list()?.backups.into_iter().rfind(|it| it.vm_id == job.vm_id);
    let previous_order = previous.as_ref().map_or(0, Manifest::order);
    let (mut live, mut at_rest) = (Vec::new(), Vec::new());
    for source in &job.sources {
        let file = File::new(source, previous.as_ref(), &writer, job.compare)?;
        match (&job.runner, source.slot) {
            (Some(_), Some(slot)) => live.push((slot, file)),
            _ => at_rest.push(AtRest::open(job, file, source.slot)?),
        }
    }
    let point = job.runner.as_ref().map(|_| Point::connect(socket, link)).transpose()?;
    let mut run = Run { job, link, inputs, point, manifest: begin_manifest(job) };
    run.reach(BackupStage::Prepared, "mover-prepared")?;
    run.freeze()?;
    let disks = run.cut(catalog.id(), live)?;
    let uploads = run.upload(&writer, disks, at_rest)?;
    writer.finish()?;
    run.reach(BackupStage::Uploaded, "mover-uploaded")?;

    let mut manifest = run.manifest;
    manifest.place_after(job.after_order.max(previous_order));
    let notes = uploads.iter().filter_map(|it| it.missed_changes(&writer, &job.vm_name)).collect();
    manifest.read_bytes = uploads.iter().map(Upload::read_bytes).sum();
    manifest.files = uploads.into_iter().map(|it| it.record).collect();
    manifest.files.sort_by_key(|file| job.sources.iter().position(|it| it.name == file.name));
    manifest.duration_ms = link.started.elapsed().as_millis() as u64;
    let manifest = writer.commit(manifest)?;
    pass("mover-committed")?;
    Ok(catalog.result(&[manifest], notes))
}

fn begin_manifest(job: &v1::BackupJob) -> Manifest {
    Manifest {
        vm: job.vm_name.clone(),
        vm_id: job.vm_id.clone(),
        consistency: "stopped".into(),
        group: job.group.clone(),
        policy: job.policy.clone(),
        specification: job.vm.as_ref().map(Message::encode_to_vec).unwrap_or_default(),
        ..<_>::default()
    }
}

struct Run<'a> {
    job: &'a v1::BackupJob,
    link: &'a Link,
    inputs: Inputs,
    /// The VMM's point-in-time view of the disks; `None` for a VM that is not running.
    point: Option<Point<'a>>,
    manifest: Manifest,
}

impl Run<'_> {
    /// Reports a stage to the leader, and waits for permission to continue.
    fn reach(&mut self, stage: BackupStage, failpoint: &str) -> Result<()> {
        pass(failpoint)?;
        self.link.send(mover_output::Kind::Waiting(stage.into()))?;
        let input = self.link.wait(async { self.inputs.recv().await.ok_or_else(cancelled) })?;
        match input.kind {
            Some(mover_input::Kind::Proceed(passed)) if passed == i32::from(stage) => Ok(()),
            _ => Err(Status::invalid_argument(format!("the backup waits at {stage:?}")).into()),
        }
    }

    fn freeze(&mut self) -> Result<()> {
        if let (Some(point), false) = (&mut self.point, self.job.no_freeze) {
            self.link.meter.begin(format!("freezing {}", self.job.vm_name), 0);
            let consistency = point.freeze()?;
            require_frozen(self.job, &consistency)?;
        }
        self.reach(BackupStage::Frozen, "mover-frozen")
    }

    /// Takes the point-in-time view of the running VM's disks, and returns the planned upload of each disk.
    fn cut(&mut self, consumer: &str, live: Vec<(u32, File)>) -> Result<Vec<(u32, Upload)>> {
        let elapsed_ms = self.link.started.elapsed().as_millis() as u64;
        self.manifest.at_ms = self.job.begun_ms.saturating_add(elapsed_ms);
        let request = point::request(self.job, consumer, &live);
        let everything = request.everything;
        self.point.as_mut().map(|point| point.cut(request)).transpose()?;
        self.reach(BackupStage::Cut, "mover-cut")?;
        let Some(point) = &mut self.point else { return Ok(Vec::new()) };
        let ready = point.resume()?;
        let consistency = ready.consistency.unwrap_or_default();
        require_frozen(self.job, &consistency)?;
        self.manifest.consistency = consistency.level;
        self.manifest.consistency_note = consistency.note;
        self.manifest.pause_us = ready.pause_us;
        point::plan(live, ready.disks, everything)
    }

    /// Uploads all files. The running VM's disks go first, because the VMM has to preserve overwritten data until they
    /// have been read.
    fn upload(
        &mut self,
        writer: &Writer,
        disks: Vec<(u32, Upload)>,
        at_rest: Vec<(AtRest, Upload)>,
    ) -> Result<Vec<Upload>> {
        let of_disks: u64 = disks.iter().map(|(_, upload)| upload.read_bytes()).sum();
        let of_files: u64 = at_rest.iter().map(|(_, upload)| upload.read_bytes()).sum();
        self.link.meter.begin(format!("backing up {}", self.job.vm_name), of_disks + of_files);
        let (mut uploader, mut uploads) = (Uploader::new(writer, self.link), Vec::new());
        if let Some(mut point) = self.point.take() {
            for (slot, mut upload) in disks {
                let mut export = point.open(slot)?;
                uploader.send(&mut upload, |at, into| point.read(&mut export, at, into))?;
                uploads.push(upload);
            }
            point.end()?;
        }
        for (file, mut upload) in at_rest {
            uploader.send(&mut upload, |at, into| file.read(at, into))?;
            file.require_unchanged()?;
            uploads.push(upload);
        }
        uploader.end().map(|()| uploads)
    }
}

fn require_frozen(job: &v1::BackupJob, consistency: &v1::Consistency) -> Result<()> {
    if !job.require_freeze || consistency.level != "crash" {
        return Ok(());
    }
    let (vm, why) = (&job.vm_name, &consistency.note);
    let text = format!("the file systems of VM {vm} must be frozen, but were not: {why}");
    Err(Status::failed_precondition(text).into())
}
