//! Creates a file, empty or as a copy.

use std::fs::File;
use std::num::NonZeroU64;
use std::path::Path;
use std::time::{Duration, Instant};

use bellwether_claim::identity::LocalId;
use bellwether_luks::key_file;
use bellwether_tracking::restoring;
use bellwether_types::encryption::{KeyId, is_encrypted};

use crate::disk::{require_complete, require_not_smaller};
use crate::error::{Context, Result, VolumeError};
use crate::part::{Part, Resumed, complete_bytes, part_path};
use crate::source::Source;
use crate::space::{require_space, writing_to};
use crate::target::Target;
use crate::writer::Writer;
use crate::{Progress, Report, Restored};

/// How much is copied between two progress reports, at each of which the copy can be cancelled.
const CHUNK_BYTES: u64 = 8 << 20;
const LIMITED_CHUNK_BYTES: u64 = 1 << 20;
/// Less data is copied faster than a VM starts.
const ON_DEMAND_BYTES_MIN: u64 = 32 << 20;

#[derive(Clone, Copy, Debug, Default)]
pub struct CreateOptions {
    /// The size of the new file; 0 for the size of the source.
    pub bytes: u64,
    /// The most that is copied per second; `None` for no limit.
    pub bytes_per_s: Option<NonZeroU64>,
    /// Whether an interrupted copy is resumed. If set, an existing file at the path counts as the finished copy. So the
    /// path must never be used for any other contents.
    pub resumable: bool,
    /// Whether a large source that cannot be cloned is left to be copied while the guest runs, as in an instant restore.
    pub on_demand: bool,
}

/// Creates or replaces a file, and returns its size. With `bytes` 0, it has the size of the source.
///
/// The source is a file or a block device, and is read without a lock.
pub fn create(target: &Target, source: Option<&Path>, bytes: u64, report: Report) -> Result<u64> {
    create_with(target, source, CreateOptions { bytes, ..CreateOptions::default() }, report)
}

/// Like [`create`], with more options.
pub fn create_with(
    target: &Target,
    source: Option<&Path>,
    options: CreateOptions,
    report: Report,
) -> Result<u64> {
    // A file that is already complete needs no source, so check that before opening the source.
    if options.resumable
        && let Some(bytes) = complete_bytes(target)?
    {
        return Ok(bytes);
    }
    let Some(source) = source else { return write(target, None, options, report) };
    let (source, written) = open_source(source, target)?;
    if options.on_demand
        && let Some(bytes) = begin_on_demand(target, &source, options.bytes)?
    {
        return Ok(bytes);
    }
    let header_bytes = target.start() - written.start();
    let bytes = if options.bytes == 0 { 0 } else { options.bytes + header_bytes };
    let bytes = write(&written, Some(source), CreateOptions { bytes, ..options }, report)?;
    Ok(bytes.saturating_sub(header_bytes))
}

/// Writes the first block, which a VMM reads before the guest runs, and the map of the others. Returns the size, or `None`
/// if an ordinary copy is better.
fn begin_on_demand(target: &Target, source: &Source, bytes: u64) -> Result<Option<u64>> {
    let needed_bytes = source.needed_bytes()?;
    let can_clone =
        || Ok(!is_encrypted(target.path()) && Part::create(target)?.writer().reflink(source)?);
    if needed_bytes < ON_DEMAND_BYTES_MIN
        || is_encrypted(&source.path)
        || writing_to(target.storage(), can_clone)?
    {
        return Ok(None);
    }
    let bytes = if bytes == 0 { source.bytes } else { bytes };
    require_not_smaller(&source.path, source.bytes, bytes)?;
    require_space(target.storage(), needed_bytes)?;
    let mut missing = Vec::new();
    source.for_each_chunk(u64::MAX, |it| {
        missing.push(it.start.max(restoring::BLOCK_BYTES)..it.end);
        Ok(())
    })?;
    let file = Restored::create(target.clone(), bytes)?;
    file.write(0, &source.read(0..restoring::BLOCK_BYTES)?)?;
    file.commit(&missing).map(|()| Some(bytes))
}

fn write(
    target: &Target,
    source: Option<Source>,
    CreateOptions { bytes, bytes_per_s, resumable, .. }: CreateOptions,
    report: Report,
) -> Result<u64> {
    let total_bytes = source.as_ref().map_or(0, |source| source.bytes);
    let bytes = if bytes == 0 { total_bytes } else { bytes };
    if let Some(source) = &source {
        require_not_smaller(&source.path, source.bytes, bytes)?;
    }
    let reached = |bytes| report(Progress { bytes, total_bytes });
    writing_to(target.storage(), || {
        // If the partial copy is longer than the source, it came from another source, so start again.
        let choose = |stored| Ok(if stored <= total_bytes { stored } else { 0 });
        let mut part = if resumable {
            match Part::resume(target, choose, &reached)? {
                Resumed::Part(part) => part,
                Resumed::Complete(bytes) => return Ok(bytes),
            }
        } else {
            reached(0).and_then(|()| Part::create(target))?
        };
        if let Some(source) = source {
            let source = Source { bytes_per_s, start: part.offset(), ..source };
            let advance = |offset| part.advance(offset).and_then(|()| reached(offset));
            let copied = copy(&source, part.writer(), target.storage(), &advance);
            part.interrupt_if_cancelled(copied)?;
        }
        part.writer().set_len(bytes)?;
        part.commit(|| reached(total_bytes))?;
        Ok(bytes)
    })
}

/// A new file that the caller writes before it is renamed into place. It is removed if it is dropped before that.
pub struct Draft(Part);

impl Draft {
    pub fn empty(target: &Target) -> Result<Self> {
        writing_to(target.storage(), || Part::create(target).map(Self))
    }

    /// Creates the new file as a copy of `source`, which is a file or a block device. The source is read without a
    /// lock. Data beyond `bytes_max` may be left out.
    pub fn copy_of(
        target: &Target,
        source: &Path,
        bytes_max: Option<u64>,
        report: Report,
    ) -> Result<Self> {
        let (mut source, ref target) = open_source(source, target)?;
        if let Some(bytes_max) = bytes_max {
            source.bytes = source.bytes.min(bytes_max);
        }
        let reached = |bytes| report(Progress { bytes, total_bytes: source.bytes });
        writing_to(target.storage(), || {
            let part = Part::create(target)?;
            copy(&source, part.writer(), target.storage(), &reached)?;
            Ok(Self(part))
        })
    }

    /// Opens a resumable draft of `target`: a partial file that keeps what an interrupted writer has stored. Returns
    /// `None` if `target` is already complete. While this waits for the previous writer's lock, it calls `proceed`,
    /// which can cancel the wait by returning an error.
    pub fn resume(target: &Target, proceed: impl Fn() -> Result<()>) -> Result<Option<Self>> {
        writing_to(target.storage(), || match Part::resume(target, Ok, &|_| proceed())? {
            Resumed::Part(part) => Ok(Some(Self(part))),
            Resumed::Complete(_) => Ok(None),
        })
    }

    pub fn file(&self) -> &File {
        self.0.file()
    }

    /// Returns how many bytes the draft already holds, and the source's version that [`Self::restart`] recorded.
    pub fn stored(&self) -> (u64, &str) {
        (self.0.offset(), self.0.version())
    }

    /// Empties the unfinished file of a resumable write, and records `version` as the version of the source that will
    /// be copied into it.
    pub fn restart(&mut self, version: &str) -> Result<()> {
        self.0.restart(version)
    }

    /// Notes that all bytes before `offset` are written.
    pub fn advance(&self, offset: u64) -> Result<()> {
        self.0.advance(offset)
    }

    /// Stops writing. If the write is resumable, keeps the partial file so that a later write can continue it.
    pub fn interrupt(mut self) {
        self.0.interrupt();
    }

    /// Flushes the file and renames it into place.
    pub fn commit(self) -> Result<()> {
        self.0.commit(|| Ok(()))
    }
}

/// Opens the source of a copy, and says how to write the target. Files with the same key are copied verbatim, so that
/// the storage can do the work.
fn open_source(path: &Path, target: &Target) -> Result<(Source, Target)> {
    require_complete(path)?;
    let mut target = target.clone();
    target.is_verbatim = KeyId::of(path) == KeyId::of(target.path());
    let source = if target.is_verbatim { Source::open_verbatim(path) } else { Source::open(path) }?;
    if is_encrypted(path) && !is_encrypted(target.path()) {
        return Err(VolumeError::Refused(format!(
            "`{}` is encrypted, and its copy would not be; download the disk instead",
            path.display()
        )));
    }
    let part = LocalId::at(&part_path(target.path())).ok();
    if part.is_some() && part == LocalId::at(path).ok() {
        return Err(VolumeError::Invalid(format!(
            "`{}` is the temporary name of `{}`; rename it first",
            path.display(),
            target.path().display()
        )));
    }
    if target.is_verbatim && is_encrypted(path) {
        target.create_directories()?;
        key_file::copy(path, target.path()).context("copy", path)?;
    }
    Ok((source, target))
}

/// Copies by reflink, else by `copy_file_range`, else by reading and writing. `reached` is called with the offset up to
/// which the file has been copied.
///
/// Copying begins at the offset `source.start`, so the destination file must end exactly there.
pub(crate) fn copy(
    source: &Source,
    mut writer: Writer,
    storage: &Path,
    reached: &dyn Fn(u64) -> Result<()>,
) -> Result<()> {
    let is_verbatim = source.codec.key_id().or(writer.codec.key_id()).is_none();
    if is_verbatim && source.start == 0 && writer.reflink(source)? {
        return Ok(());
    }
    // Estimate how much is left to copy by comparing the allocated sizes of the source and the copy. That also works
    // for a source that does not report its holes.
    let left_bytes = source.allocated_bytes().saturating_sub(writer.allocated_bytes()?);
    require_space(storage, source.needed_bytes()?.min(left_bytes))?;
    writer.set_len(source.bytes)?;
    // If the source does not report its holes, `copy_file_range` would fill them in the copy, so do not use it.
    let mut offloads = is_verbatim && !source.hides_holes()?;
    let chunk_bytes = if source.bytes_per_s.is_none() { CHUNK_BYTES } else { LIMITED_CHUNK_BYTES };
    source.for_each_chunk(chunk_bytes, |mut chunk| {
        let duration_us = match source.bytes_per_s {
            Some(limit) => (chunk.end - chunk.start) * 1_000_000 / limit,
            None => 0,
        };
        let paid_at = Instant::now() + Duration::from_micros(duration_us);
        if offloads {
            chunk.start = writer.offload(source, chunk.clone())?;
            offloads = chunk.is_empty();
        }
        writer.write(chunk.start, &source.read(chunk.clone())?)?;
        #[expect(clippy::disallowed_methods, reason = "a bandwidth limit waits for time to pass")]
        std::thread::sleep(paid_at.saturating_duration_since(Instant::now()));
        reached(chunk.end)
    })
}
