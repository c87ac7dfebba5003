//! Writes the files of a backup to storages.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use bellwether_backup::{CHUNK_BYTES, Reader};
use bellwether_proto::v1;
use bellwether_volume::{Restored, Target, VolumeError, require_space, resume_offset};
use tonic::Status;

use crate::catalog::Catalog;
use crate::failure::{Result, pass};
use crate::link::Link;

const CHUNK: u64 = CHUNK_BYTES as u64;
/// The time limit for finding the all-zero parts of a job's disks in an instant restore. Any part not scanned by then
/// is treated as data that is still to be restored. The limit lets a large VM start as quickly as a small one.
const SURVEY_MAX: Duration = Duration::from_millis(500);

/// One file to write.
struct Planned {
    target: Target,
    reader: Reader,
    on_demand: bool,
    is_resumable: bool,
    /// The ranges that have data and are not stored yet, within the first `surveyed_bytes` of the file.
    data: Vec<Range<u64>>,
    surveyed_bytes: u64,
}

pub fn run(catalog: &Catalog, job: &v1::RestoreJob, link: &Link) -> Result<v1::BackupProgress> {
    let backup = catalog.repository.manifest(&job.backup_id)?;
    let deadline = Instant::now() + SURVEY_MAX;
    let mut files = Vec::new();
    for wanted in &job.targets {
        let reader = catalog.repository.reader(backup.file(&wanted.name)?)?;
        let target = target(wanted.file.as_ref())?;
        let on_demand = wanted.on_demand;
        let is_resumable = wanted.resumable && !on_demand;
        // The data that an earlier attempt has stored needs no more space.
        let surveyed_bytes = if is_resumable { resume_offset(&target)? } else { 0 };
        let mut file =
            Planned { target, reader, on_demand, is_resumable, data: Vec::new(), surveyed_bytes };
        file.survey(deadline, link)?;
        files.push(file);
    }
    check_space(&files)?;
    let total_bytes = files.iter().filter(|it| !it.on_demand).map(|it| it.reader.bytes()).sum();
    link.meter.begin(format!("restoring {}", backup.vm), total_bytes);
    let passed = OnceLock::new();
    let proceed = || {
        let passed = passed.get_or_init(|| pass("mover-restoring").map_err(Status::from));
        passed.clone()?;
        link.check()
    };
    for file in files {
        file.write(link, proceed)?;
    }
    Ok(catalog.result(&[backup], Vec::new()))
}

/// Parses and validates a `FileRef`. The agent has already checked its storage.
pub fn target(file: Option<&v1::FileRef>) -> Result<Target> {
    let file = file.ok_or_else(|| Status::invalid_argument("the job names no file"))?;
    let storage = file.storage.as_ref().map(|storage| Path::new(&storage.path));
    Ok(Target::new(storage, Path::new(&file.path))?)
}

fn check_space(files: &[Planned]) -> Result<()> {
    let mut needed = BTreeMap::<&Path, u64>::new();
    for file in files {
        let bytes: u64 = file.data.iter().map(|range| range.end - range.start).sum();
        *needed.entry(file.target.storage()).or_default() += bytes;
    }
    for (storage, bytes) in needed {
        require_space(storage, bytes)?;
    }
    Ok(())
}

impl Planned {
    fn survey(&mut self, deadline: Instant, link: &Link) -> Result<()> {
        let bytes = self.reader.bytes();
        while self.surveyed_bytes < bytes && (!self.on_demand || Instant::now() < deadline) {
            link.check()?;
            let start = self.reader.zero_until(self.surveyed_bytes)?.min(bytes);
            let end = (start + CHUNK).min(bytes);
            match self.data.last_mut() {
                Some(last) if last.end == start => last.end = end,
                _ => self.data.push(start..end),
            }
            self.surveyed_bytes = end;
        }
        Ok(())
    }

    fn write(self, link: &Link, proceed: impl Fn() -> Result<()> + Sync) -> Result<()> {
        if self.on_demand {
            return self.write_first_chunk(proceed);
        }
        let bytes = self.reader.bytes();
        let file = if self.is_resumable {
            Restored::resume(&self.target, bytes, || {
                link.check().map_err(|_| VolumeError::Cancelled)
            })?
        } else {
            Some(Restored::create(self.target, bytes)?)
        };
        let Some(file) = file else {
            link.meter.advance(bytes);
            return Ok(());
        };
        let store = |offset: u64, data: &[u8]| -> Result<()> {
            file.write(offset, data)?;
            proceed()
        };
        let copied = self
            .reader
            .read_from(file.offset(), &link.meter.counted, store, |offset| file.advance(offset));
        if let Err(failure) = copied.and_then(|()| proceed()) {
            // The job may have been cancelled only because the leader changed. If the task itself was cancelled, the
            // leader removes the partial file.
            if link.check().is_err() {
                file.interrupt();
            }
            return Err(failure);
        }
        Ok(file.commit(&[])?)
    }

    /// Writes the map of an instant restore, and the first chunk. A VMM reads the first block before the guest runs, to
    /// check that the image is raw.
    fn write_first_chunk(self, proceed: impl Fn() -> Result<()>) -> Result<()> {
        let bytes = self.reader.bytes();
        let file = Restored::create(self.target, bytes)?;
        file.write(0, &self.reader.read_at(0, CHUNK_BYTES)?)?;
        let mut missing = self.data;
        missing.push(self.surveyed_bytes..bytes);
        for range in &mut missing {
            range.start = range.start.max(CHUNK);
        }
        missing.retain(|range| !range.is_empty());
        proceed()?;
        Ok(file.commit(&missing)?)
    }
}
