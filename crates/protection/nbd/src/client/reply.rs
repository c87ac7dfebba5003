//! Reads the reply to one request: a simple one, or the chunks of a structured one.

use std::io::{self, ErrorKind, Read};
use std::ops::Range;

use super::Extent;
use crate::REQUEST_BYTES_MAX;
use crate::wire::*;

/// One chunk for each sector of the longest read, and a final one.
const CHUNKS_MAX: u32 = REQUEST_BYTES_MAX / 512 + 1;
/// The specification's limit for one chunk.
const EXTENTS_MAX: u32 = 1 << 20;
/// An error's number, the longest message with its length, and an offset.
const ERROR_BYTES_MAX: u32 = 4 + 2 + 0xffff + 8;

pub(super) struct Request {
    pub cookie: u64,
    pub offset: u64,
    /// The ID of the metadata context; `None` if replies must be simple.
    pub context: Option<u32>,
}

/// The contents of a successful reply, and their destination.
pub(super) enum Expected<'a> {
    Nothing,
    /// `filled` lists the parts of `into` that have arrived.
    Data {
        into: &'a mut [u8],
        filled: Vec<Range<usize>>,
    },
    /// The extents up to the offset `end`.
    Status {
        end: u64,
        extents: &'a mut Vec<Extent>,
    },
}

struct Chunk {
    flags: u16,
    kind: u16,
    bytes: u32,
}

impl Request {
    pub fn receive(&self, stream: &mut impl Read, expected: &mut Expected<'_>) -> io::Result<()> {
        let mut failure = None;
        for index in 0..CHUNKS_MAX {
            let header: [u8; 16] = read_array(stream)?;
            let fields = &mut header.as_slice();
            let magic = read_u32(fields)?;
            if header[8..] != self.cookie.to_be_bytes() {
                return Err(violation("a reply does not match its request"));
            }
            if magic == SIMPLE_REPLY_MAGIC && index == 0 {
                return self.receive_simple(stream, read_u32(fields)?, expected);
            }
            if magic != STRUCTURED_REPLY_MAGIC || self.context.is_none() {
                return Err(violation("a reply does not match its request"));
            }
            let chunk = Chunk {
                flags: read_u16(fields)?,
                kind: read_u16(fields)?,
                bytes: read_u32(stream)?,
            };
            if chunk.kind >= REPLY_TYPE_ERRORS {
                let error = self.read_error(stream, chunk.bytes)?;
                failure.get_or_insert(error);
            } else {
                self.read_chunk(stream, &chunk, expected)?;
            }
            if chunk.flags & REPLY_FLAG_DONE != 0 {
                return failure.map_or_else(|| expected.check_complete(), Err);
            }
        }
        Err(violation("a reply has too many chunks"))
    }

    fn receive_simple(
        &self,
        stream: &mut impl Read,
        error: u32,
        expected: &mut Expected<'_>,
    ) -> io::Result<()> {
        if error != 0 {
            return Err(self.failure(error, &[]));
        }
        match expected {
            Expected::Data { into, .. } if self.context.is_none() => stream.read_exact(into),
            _ => expected.check_complete(),
        }
    }

    fn read_chunk(
        &self,
        stream: &mut impl Read,
        chunk: &Chunk,
        expected: &mut Expected<'_>,
    ) -> io::Result<()> {
        match (chunk.kind, expected) {
            (REPLY_TYPE_NONE, _) if chunk.bytes == 0 => Ok(()),
            (REPLY_TYPE_OFFSET_DATA, Expected::Data { into, filled }) if chunk.bytes > 8 => {
                let part = self.part(read_u64(stream)?, chunk.bytes - 8, into.len())?;
                filled.push(part.clone());
                stream.read_exact(&mut into[part])
            }
            (REPLY_TYPE_OFFSET_HOLE, Expected::Data { into, filled }) if chunk.bytes == 12 => {
                let part = self.part(read_u64(stream)?, read_u32(stream)?, into.len())?;
                filled.push(part.clone());
                into[part].fill(0);
                Ok(())
            }
            (REPLY_TYPE_BLOCK_STATUS, Expected::Status { end, extents }) if extents.is_empty() => {
                **extents = self.read_extents(stream, chunk.bytes, *end)?;
                Ok(())
            }
            _ => Err(violation("a chunk does not match its request")),
        }
    }

    /// Where `bytes` bytes at `offset` of the export belong in a buffer of `buffer_bytes`.
    fn part(&self, offset: u64, bytes: u32, buffer_bytes: usize) -> io::Result<Range<usize>> {
        match offset.checked_sub(self.offset) {
            Some(start) if start.saturating_add(bytes.into()) <= buffer_bytes as u64 => {
                Ok(start as usize..start as usize + bytes as usize)
            }
            _ => Err(violation("a chunk is outside of its read")),
        }
    }

    fn read_extents(
        &self,
        stream: &mut impl Read,
        bytes: u32,
        end: u64,
    ) -> io::Result<Vec<Extent>> {
        if bytes % 8 != 4 || !(1..=EXTENTS_MAX).contains(&(bytes / 8)) {
            return Err(violation("a block status has a wrong length"));
        }
        let mut payload = vec![0; bytes as usize];
        stream.read_exact(&mut payload)?;
        let fields = &mut payload.as_slice();
        if Some(read_u32(fields)?) != self.context {
            return Err(violation("a block status is for another context"));
        }
        let (mut extents, mut start) = (Vec::new(), self.offset);
        while !fields.is_empty() {
            let (length, flags) = (read_u32(fields)?, read_u32(fields)?);
            if length == 0 || start == end {
                return Err(violation("an extent is empty, or outside of its request"));
            }
            // The last extent may reach beyond the request.
            let range = start..start.saturating_add(length.into()).min(end);
            start = range.end;
            extents.push(Extent { range, flags });
        }
        Ok(extents)
    }

    /// Returns the error that a chunk reports.
    fn read_error(&self, stream: &mut impl Read, bytes: u32) -> io::Result<io::Error> {
        if !(6..=ERROR_BYTES_MAX).contains(&bytes) {
            return Err(violation("an error has a wrong length"));
        }
        let mut payload = vec![0; bytes as usize];
        stream.read_exact(&mut payload)?;
        let fields = &mut payload.as_slice();
        let (error, message_bytes) = (read_u32(fields)?, read_u16(fields)?);
        match fields.get(..message_bytes.into()) {
            Some(message) => Ok(self.failure(error, message)),
            None => Err(violation("an error has a wrong length")),
        }
    }

    fn failure(&self, error: u32, message: &[u8]) -> io::Error {
        let mut text =
            format!("NBD: the request at offset {} failed with error {error}", self.offset);
        if !message.is_empty() {
            text = format!("{text}: {:?}", String::from_utf8_lossy(message));
        }
        let kind = if error == ESHUTDOWN { ErrorKind::ConnectionAborted } else { ErrorKind::Other };
        io::Error::new(kind, text)
    }
}

impl Expected<'_> {
    fn check_complete(&mut self) -> io::Result<()> {
        let is_complete = match self {
            Self::Nothing => true,
            Self::Data { into, filled } => covers_once(filled, into.len()),
            Self::Status { extents, .. } => !extents.is_empty(),
        };
        if is_complete { Ok(()) } else { Err(violation("a reply has gaps or overlaps")) }
    }
}

/// Whether each of `bytes` bytes is in exactly one of the parts, which may come in any order.
fn covers_once(parts: &mut [Range<usize>], bytes: usize) -> bool {
    parts.sort_by_key(|part| part.start);
    let mut reached = 0;
    for part in parts {
        if part.start != reached {
            return false;
        }
        reached = part.end;
    }
    reached == bytes
}
