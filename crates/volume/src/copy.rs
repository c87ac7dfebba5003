//! Creates a file, empty or as a copy.

use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

use bellwether_claim::identity::LocalId;

use crate::disk::{require_complete, require_not_smaller};
use crate::error::{Result, VolumeError};
use crate::part::{Part, part_path};
use crate::source::Source;
use crate::space::{require_space, writing_to};
use crate::target::Target;
use crate::writer::Writer;
use crate::{Progress, Report};

/// How much is copied between two reports, and so between two chances to cancel.
const CHUNK_BYTES: u64 = 8 << 20;
const LIMITED_CHUNK_BYTES: u64 = 1 << 20;

/// Creates or replaces a file, and returns its size. With `bytes` 0, it has the size of the source.
///
/// The source is a file or a block device, and is not locked.
pub fn create(target: &Target, source: Option<&Path>, bytes: u64, report: Report) -> Result<u64> {
    create_limited(target, source, (bytes, 0), report)
}

/// [`create`] with a limit on what is copied per second; 0 for none.
pub fn create_limited(
    target: &Target,
    source: Option<&Path>,
    (bytes, bytes_per_s): (u64, u64),
    report: Report,
) -> Result<u64> {
    let source = source.map(|path| open_source(path, target)).transpose()?;
    let source = source.map(|source| Source { bytes_per_s, ..source });
    let total_bytes = source.as_ref().map_or(0, |source| source.bytes);
    let bytes = if bytes == 0 { total_bytes } else { bytes };
    if let Some(source) = &source {
        require_not_smaller(&source.path, source.bytes, bytes)?;
    }
    let reached = |bytes| report(Progress { bytes, total_bytes });
    reached(0)?;
    writing_to(target.storage(), || {
        let part = Part::create(target)?;
        if let Some(source) = &source {
            copy(source, part.writer(), target.storage(), &reached)?;
        }
        part.writer().set_len(bytes)?;
        part.commit(|| reached(total_bytes))?;
        Ok(bytes)
    })
}

/// A copy that the caller changes before it gets its name. It is removed if it is dropped before that.
pub struct Draft(Part);

impl Draft {
    /// The source is a file or a block device, and is not locked.
    pub fn copy_of(target: &Target, source: &Path, report: Report) -> Result<Self> {
        let source = open_source(source, target)?;
        let reached = |bytes| report(Progress { bytes, total_bytes: source.bytes });
        writing_to(target.storage(), || {
            let part = Part::create(target)?;
            copy(&source, part.writer(), target.storage(), &reached)?;
            Ok(Self(part))
        })
    }

    pub fn file(&self) -> &File {
        self.0.file()
    }

    /// Flushes the file and gives it its name.
    pub fn commit(self) -> Result<()> {
        self.0.commit(|| Ok(()))
    }
}

fn open_source(path: &Path, target: &Target) -> Result<Source> {
    require_complete(path)?;
    let source = Source::open(path)?;
    let part = LocalId::at(&part_path(target.path())).ok();
    if part.is_some() && part == LocalId::at(path).ok() {
        return Err(VolumeError::Invalid(format!(
            "`{}` is the temporary name of `{}`; rename it first",
            path.display(),
            target.path().display()
        )));
    }
    Ok(source)
}

/// Copies by reflink, else by `copy_file_range`, else by reading and writing. `reached` gets the offset.
pub(crate) fn copy(
    source: &Source,
    mut writer: Writer,
    storage: &Path,
    reached: &dyn Fn(u64) -> Result<()>,
) -> Result<()> {
    if writer.reflink(source)? {
        return Ok(());
    }
    require_space(storage, source.needed_bytes()?)?;
    writer.set_len(source.bytes)?;
    // `copy_file_range` would fill the holes that the source does not report.
    let mut offloads = !source.hides_holes()?;
    let chunk_bytes = if source.bytes_per_s == 0 { CHUNK_BYTES } else { LIMITED_CHUNK_BYTES };
    source.for_each_chunk(chunk_bytes, |mut chunk| {
        let price_us = ((chunk.end - chunk.start) * 1_000_000).checked_div(source.bytes_per_s);
        let paid_at = Instant::now() + Duration::from_micros(price_us.unwrap_or(0));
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
