//! Uploads and downloads: a sparse file as a sequence of frames.

use std::path::Path;

use crate::disk::{lock, require_complete};
use crate::error::{Context, Result, VolumeError};
use crate::part::{Part, Resumed};
use crate::source::Source;
use crate::space::writing_to;
use crate::target::Target;
use crate::tree::version_of;
use crate::writer::nonzero_runs;
use crate::{Progress, Report};

pub const FRAME_BYTES_MAX: u64 = 1 << 20;

/// Part of a sparse file. Frames come in ascending order, and what lies between them is zeros.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Frame {
    pub offset: u64,
    pub data: Vec<u8>,
    /// The size of the whole file. In an upload's frame, 0 means that the frame does not state the size.
    pub total_bytes: u64,
    /// Ends the transfer. This frame has no data.
    pub last: bool,
}

/// Creates or replaces a file of `total_bytes` bytes with the data in `frames`. Stops reading at the frame whose `last`
/// flag is set.
pub fn upload(
    target: &Target,
    total_bytes: u64,
    frames: impl IntoIterator<Item = Frame>,
    report: Report,
) -> Result<()> {
    upload_from(target, total_bytes, None, frames, report)
}

/// Like [`upload`], but resumable if `offset` is given. The first `offset` bytes from earlier attempts are kept.
/// `offset` must not exceed what [`crate::resume_offset`] returned. If the final file already exists, the upload is
/// complete, and the frames are only validated.
pub fn upload_from(
    target: &Target,
    total_bytes: u64,
    offset: Option<u64>,
    frames: impl IntoIterator<Item = Frame>,
    report: Report,
) -> Result<()> {
    let invalid = |problem: InvalidUpload| {
        VolumeError::Invalid(format!("the upload of `{}` {problem}", target.path().display()))
    };
    let reached = |bytes| report(Progress { bytes, total_bytes });
    let mut bytes = offset.unwrap_or(0);
    if bytes > total_bytes {
        return Err(invalid(InvalidUpload::BeginsBehindEnd { offset: bytes, total_bytes }));
    }
    writing_to(target.storage(), || {
        let mut part = match offset {
            None => Some(Part::create(target)?),
            Some(offset) => resume(target, offset, total_bytes, &reached)?,
        };
        let mut writer = part.as_ref().map(Part::writer);
        writer.iter().try_for_each(|writer| writer.set_len(total_bytes))?;
        let mut interruption = None;
        for frame in frames {
            bytes = check_frame(&frame, bytes, total_bytes).map_err(invalid)?;
            writer.iter_mut().try_for_each(|writer| writer.write(frame.offset, &frame.data))?;
            part.iter().try_for_each(|part| part.advance(bytes))?;
            if frame.last {
                return part.map_or(Ok(()), |part| part.commit(|| reached(bytes)));
            }
            match reached(bytes) {
                Err(VolumeError::Cancelled) => {
                    interruption = Some(VolumeError::Cancelled);
                    break;
                }
                reported => reported?,
            }
        }
        part.iter_mut().for_each(Part::interrupt);
        Err(interruption
            .unwrap_or_else(|| invalid(InvalidUpload::Interrupted { bytes, total_bytes })))
    })
}

/// Resumes an upload. Returns `None` if the file is already complete.
fn resume(
    target: &Target,
    offset: u64,
    total_bytes: u64,
    reached: &dyn Fn(u64) -> Result<()>,
) -> Result<Option<Part>> {
    let refused = |why: String| {
        let path = target.path().display();
        VolumeError::Refused(format!(
            "the upload of `{path}` cannot continue at byte {offset}: {why}"
        ))
    };
    let choose = |stored| {
        if offset <= stored {
            Ok(offset)
        } else {
            Err(refused(format!("only {stored} bytes are stored")))
        }
    };
    match Part::resume(target, choose, reached)? {
        Resumed::Part(part) => Ok(Some(part)),
        Resumed::Complete(bytes) if bytes == total_bytes => Ok(None),
        Resumed::Complete(bytes) => {
            Err(refused(format!("the file is complete with {bytes} bytes, not {total_bytes}")))
        }
    }
}

/// A mistake in an upload. Each text continues "the upload of FILE".
#[derive(Debug, thiserror::Error)]
enum InvalidUpload {
    #[error("begins at offset {offset}, behind its {total_bytes} bytes")]
    BeginsBehindEnd { offset: u64, total_bytes: u64 },
    #[error("changes its size from {from} to {to} bytes")]
    Resized { from: u64, to: u64 },
    #[error("has data in its last frame")]
    DataInLastFrame,
    #[error("has a frame of {bytes} bytes; the limit is {FRAME_BYTES_MAX}")]
    LargeFrame { bytes: u64 },
    #[error("is out of order: a frame at offset {offset} follows byte {reached}")]
    OutOfOrder { offset: u64, reached: u64 },
    #[error("has a frame at offset {offset} that exceeds its {total_bytes} bytes")]
    FrameBehindEnd { offset: u64, total_bytes: u64 },
    #[error("was interrupted after {bytes} of {total_bytes} bytes; start it again")]
    Interrupted { bytes: u64, total_bytes: u64 },
}

/// Validates a frame, and returns the offset at which it ends.
fn check_frame(
    frame: &Frame,
    reached: u64,
    total_bytes: u64,
) -> std::result::Result<u64, InvalidUpload> {
    let (offset, bytes) = (frame.offset, frame.data.len() as u64);
    if ![0, total_bytes].contains(&frame.total_bytes) {
        return Err(InvalidUpload::Resized { from: total_bytes, to: frame.total_bytes });
    }
    if frame.last {
        return if bytes == 0 { Ok(total_bytes) } else { Err(InvalidUpload::DataInLastFrame) };
    }
    if bytes > FRAME_BYTES_MAX {
        return Err(InvalidUpload::LargeFrame { bytes });
    }
    if offset < reached {
        return Err(InvalidUpload::OutOfOrder { offset, reached });
    }
    match offset.checked_add(bytes) {
        Some(end) if end <= total_bytes => Ok(end),
        _ => Err(InvalidUpload::FrameBehindEnd { offset, total_bytes }),
    }
}

/// Reads a file or block device under a lock that keeps VMs from writing it. Zeros are left out.
pub fn download(
    path: &Path,
    mut send: impl FnMut(Frame) -> Result<()>,
    report: Report,
) -> Result<()> {
    download_from(path, 0, "", |frame, _| send(frame), report)
}

/// Like [`download`], but skips the first `offset` bytes if the file still has `earlier_version`. `send` gets the
/// file's version with each frame. That of a block device is empty, because its metadata does not show a change.
pub fn download_from(
    path: &Path,
    offset: u64,
    earlier_version: &str,
    mut send: impl FnMut(Frame, &str) -> Result<()>,
    report: Report,
) -> Result<()> {
    require_complete(path)?;
    let mut source = Source::open(path)?;
    let total_bytes = source.bytes;
    let lock = lock(&source.file, path, true)?;
    // Read the metadata again, because a VM could write to the file until it was locked.
    let metadata = source.file.metadata().context("read the metadata of", path)?;
    let version = if metadata.is_file() { version_of(&metadata) } else { String::new() };
    if !version.is_empty() && version == earlier_version {
        source.start = offset.min(total_bytes);
    }
    source.for_each_chunk(FRAME_BYTES_MAX, |chunk| {
        let data = source.read(chunk.clone())?;
        for run in nonzero_runs(&data) {
            let offset = chunk.start + run.start as u64;
            send(Frame { offset, data: data[run].to_vec(), total_bytes, last: false }, &version)?;
        }
        report(Progress { bytes: chunk.end, total_bytes })
    })?;
    // Release the lock first, because the receiver may start the VM as soon as it has the last frame.
    drop(lock);
    send(Frame { offset: total_bytes, data: Vec::new(), total_bytes, last: true }, &version)
}
