//! Reads the description of another product's VM, and examines or copies its disks.

pub mod hash;
pub mod update;

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use bellwether_broker::fs::{self, Open};
use bellwether_import::source_vm::{SourceDisks, read_description};
use bellwether_import::{Error, Image, Job, for_each_extent};
use bellwether_proto::v1::{self, mover_output};
use bellwether_types::size::SECTOR_BYTES;
use bellwether_volume::{Context, Restored, Target};
use tonic::Status;

use crate::failure::{Result, pass};
use crate::images::{beside, rename_to, with_remedy, write_extents};
use crate::libguestfs::installed;
use crate::link::Link;
use crate::restore::target;

pub fn run(job: &v1::SourceVmJob, link: &Link) -> Result<v1::BackupProgress> {
    let source = job.source.clone().unwrap_or_default();
    let Some(first) = job.targets.values().next() else {
        let report = examine(job, &source, link)?;
        link.send(mover_output::Kind::SourceReport(report))?;
        return Ok(v1::BackupProgress::default());
    };
    beside(&target(Some(first))?, link, |work| match &job.upload {
        Some(upload) => split(work, job, &source.uploaded_bytes, &target(Some(upload))?),
        None => copy(work, job, &source, link),
    })
}

fn open(
    work: &Job,
    job: &v1::SourceVmJob,
    source: &v1::ImportSource,
    vm: &v1::SourceVm,
) -> std::result::Result<SourceDisks, Error> {
    let directories = Vec::from_iter(source.directories.iter().map(PathBuf::from));
    if source.warm && job.update.is_none() {
        SourceDisks::open_warm(work, vm, &directories)
    } else {
        SourceDisks::open(work, vm, &directories)
    }
}

fn examine(
    job: &v1::SourceVmJob,
    source: &v1::ImportSource,
    link: &Link,
) -> Result<v1::SourceReport> {
    let mut vm = read_description(&source.file_name, &source.description)?;
    let mut report = v1::SourceReport::default();
    if !source.directories.is_empty() {
        let own_link = link.clone();
        // Opening the disks writes no temporary file.
        let work = Job::new(Path::new("/nonexistent"), move |_, _, _| match own_link.check() {
            Ok(()) => ControlFlow::Continue(()),
            Err(_) => ControlFlow::Break(()),
        });
        match examine_disks(&work, job, source, &mut vm) {
            Ok(found) => report = found,
            Err(error @ Error::Cancelled) => return Err(error.into()),
            Err(error @ Error::DiskNotFound { .. }) => report.not_found = with_remedy(&error),
            Err(error) => report.refusal = with_remedy(&error),
        }
    }
    let skipped = &job.skipped_directories;
    let is_missing = source.directories.is_empty() || !report.not_found.is_empty();
    if is_missing && !skipped.is_empty() {
        report.not_found = format!(
            "a node does not look for disks in `{}`, which holds the cluster's own files; give the directory that \
             holds the disks themselves",
            skipped.join("`, `")
        );
    }
    report.has_guestfish = installed().guestfish.is_some();
    report.has_virt_v2v = installed().virt_v2v.is_some();
    Ok(v1::SourceReport { vm: Some(vm), ..report })
}

/// The part of the report that is about the disks. Adds their warnings to `vm`.
fn examine_disks(
    work: &Job,
    job: &v1::SourceVmJob,
    source: &v1::ImportSource,
    vm: &mut v1::SourceVm,
) -> std::result::Result<v1::SourceReport, Error> {
    let disks = open(work, job, source, vm)?;
    let mut report = v1::SourceReport { disks: disks.found(), ..Default::default() };
    if let Some(update) = &job.update {
        report.changes = disks.changes(work, update)?.into_iter().map(|it| it.report).collect();
    } else if source.warm {
        report.marks = disks.marks();
    } else if source.adopt {
        disks.check_no_overlays()?;
    }
    vm.warnings.extend(disks.warnings());
    Ok(report)
}

fn copy(work: &Job, job: &v1::SourceVmJob, source: &v1::ImportSource, link: &Link) -> Result<()> {
    let vm = read_description(&source.file_name, &source.description)?;
    let disks = open(work, job, source, &vm)?;
    let found = disks.found();
    if !found.iter().map(|disk| &disk.version).eq(&job.versions) {
        let text = match &job.update {
            Some(_) => {
                "the source's disks have changed since the cutover began; shut the source down, and try again"
            }
            None if source.warm => {
                "the source's disks have changed since the import began; import it again"
            }
            None => {
                "the source's disks have changed since the import began; shut the source down, and import it again"
            }
        };
        return Err(Status::invalid_argument(text).into());
    }
    if let Some(update) = &job.update {
        return update::from_source(work, job, update, &disks, link);
    }
    for (index, disk) in (0..).zip(&found) {
        if let Some(file) = job.targets.get(&index) {
            write_extents(disk.bytes, target(Some(file))?, |visit| {
                disks.read(work, index as usize, visit)
            })?;
        }
    }
    Ok(())
}

/// One disk within an upload.
struct Part {
    start: u64,
    end: u64,
    file: Restored,
}

/// Writes each target from its range of the uploaded file.
fn split(work: &Job, job: &v1::SourceVmJob, sizes: &[u64], upload: &Target) -> Result<()> {
    pass("mover-importing")?;
    if let [_] = sizes {
        return rename_to(upload, &target(job.targets.get(&0))?);
    }
    let mut parts = Vec::new();
    let mut start: u64 = 0;
    for (index, bytes) in (0..).zip(sizes) {
        let end = start.saturating_add(*bytes);
        if let Some(file) = job.targets.get(&index) {
            let file = Restored::create(target(Some(file))?, bytes.next_multiple_of(SECTOR_BYTES))?;
            parts.push(Part { start, end, file });
        }
        start = end;
    }
    let file = fs::open(upload.path(), Open::read()).context("open", upload.path())?;
    let raw = Image::unnamed(file, "the upload".into()).into_bytes()?;
    let mut written = Ok(());
    let _stopped_by_an_error = for_each_extent(work, "writing the disks", &raw, |offset, data| {
        written = parts.iter().try_for_each(|part| part.write(offset, data));
        if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    written?;
    for part in parts {
        part.file.commit(&[])?;
    }
    Ok(())
}

impl Part {
    /// Writes what belongs to this disk of the data at `offset` in the upload.
    fn write(&self, offset: u64, data: &[u8]) -> bellwether_volume::Result<()> {
        let (from, to) = (offset.max(self.start), (offset + data.len() as u64).min(self.end));
        if from >= to {
            return Ok(());
        }
        self.file.write(from - self.start, &data[(from - offset) as usize..(to - offset) as usize])
    }
}
