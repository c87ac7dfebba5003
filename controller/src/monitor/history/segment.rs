//! A segment: one file of frames.
//!
//! Only the process that began a segment adds new frames to it, and the other controllers copy them in order. So of two
//! copies, the shorter is always a prefix of the longer.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;

use super::frame::{Frame, HEADER_BYTES, Header};

/// How much one read returns, unless its first frame is larger.
const READ_BYTES_MAX: u64 = 1 << 20;

pub struct Segment {
    path: PathBuf,
    /// The offset and the header of each whole frame.
    frames: Vec<(u64, Header)>,
}

impl Segment {
    pub const fn new(path: PathBuf) -> Self {
        Self { path, frames: Vec::new() }
    }

    /// Finds the frames of a file, and cuts it off at the first that is incomplete or has a damaged header. The rest is
    /// then copied again from another controller.
    pub fn open(path: PathBuf) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).open(&path)?;
        let (mut segment, file_bytes) = (Self::new(path), file.metadata()?.len());
        let mut bytes = [0; HEADER_BYTES];
        while file.read_exact_at(&mut bytes, segment.bytes()).is_ok()
            && let Some(header) = Header::decode(&bytes)
            && segment.bytes() + header.frame_bytes() <= file_bytes
        {
            segment.frames.push((segment.bytes(), header));
        }
        if segment.bytes() < file_bytes {
            let path = segment.path.display().to_string();
            tracing::warn!(path, offset = segment.bytes(), "cutting off a damaged usage file");
            file.set_len(segment.bytes())?;
        }
        Ok(segment)
    }

    pub fn bytes(&self) -> u64 {
        self.frames.last().map_or(0, |(offset, header)| offset + header.frame_bytes())
    }

    pub fn headers(&self) -> impl Iterator<Item = Header> {
        self.frames.iter().map(|(_, header)| *header)
    }

    /// The time that its frames stand for.
    pub fn span_ms(&self) -> u64 {
        self.headers().map(|header| u64::from(header.span_ms)).sum()
    }

    /// Appends whole frames. They are not flushed, because that would delay Raft's writes to the same disk, and the
    /// other controllers have copies.
    pub fn append(&mut self, frames: &[u8]) -> io::Result<()> {
        let (end, mut added, mut offset) = (self.bytes(), Vec::new(), 0);
        while offset < frames.len() as u64 {
            let header = Header::decode(&frames[offset as usize..]);
            let header = header.filter(|it| offset + it.frame_bytes() <= frames.len() as u64);
            let header = header.ok_or(io::ErrorKind::InvalidData)?;
            added.push((end + offset, header));
            offset += header.frame_bytes();
        }
        let mut options = OpenOptions::new();
        let file = options.write(true).create(end == 0).mode(0o600).open(&self.path)?;
        if file.metadata()?.len() < end {
            return Err(io::Error::other("the file was shortened"));
        }
        file.write_all_at(frames, end)?;
        self.frames.extend(added);
        Ok(())
    }

    /// Returns whole frames from `offset` on; none if no frame begins there.
    pub fn read(&self, offset: u64) -> io::Result<Vec<u8>> {
        let mut bytes = 0;
        for (_, header) in self.frames.iter().skip_while(|(start, _)| *start != offset) {
            if bytes > 0 && bytes + header.frame_bytes() > READ_BYTES_MAX {
                break;
            }
            bytes += header.frame_bytes();
        }
        let mut frames = vec![0; bytes as usize];
        File::open(&self.path)?.read_exact_at(&mut frames, offset)?;
        Ok(frames)
    }

    /// Visits the wanted frames; none if the file cannot be opened.
    pub fn visit(&self, is_wanted: impl Fn(&Header) -> bool, mut visit: impl FnMut(Frame<'_>)) {
        let mut wanted = self.frames.iter().filter(|(_, header)| is_wanted(header)).peekable();
        if wanted.peek().is_none() {
            return;
        }
        let Ok(file) = File::open(&self.path) else { return };
        for &(offset, header) in wanted {
            visit(Frame { header, file: &file, offset });
        }
    }

    pub fn remove(self) {
        if let Err(error) = fs::remove_file(&self.path)
            && error.kind() != io::ErrorKind::NotFound
        {
            let path = self.path.display().to_string();
            tracing::warn!(path, %error, "cannot remove a usage file");
        }
    }
}
