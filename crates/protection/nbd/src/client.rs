//! The client's side of one connection.

mod handshake;
mod reply;

use std::io::{self, ErrorKind, Read, Write};
use std::ops::Range;

pub use self::handshake::probe;
use self::reply::Expected;
use crate::REQUEST_BYTES_MAX;
use crate::wire::*;

/// The metadata context whose flags include [`STATE_ZERO`].
pub const ALLOCATION_CONTEXT: &str = "base:allocation";
/// The extent reads as zeros.
pub const STATE_ZERO: u32 = 2;
/// The extent was written, in a [`dirty_bitmap_context`].
pub const STATE_DIRTY: u32 = 1;

/// The metadata context of one of QEMU's dirty bitmaps.
pub fn dirty_bitmap_context(bitmap: &str) -> String {
    format!("qemu:dirty-bitmap:{bitmap}")
}

/// A part of an export, and its status in a metadata context.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Extent {
    pub range: Range<u64>,
    pub flags: u32,
}

/// Uses one export, one request at a time. It is for servers that take requests of any alignment.
///
/// After an error of the kind `Other`, which the server has reported, the connection can still be used.
/// `ConnectionAborted` means that the server is shutting down.
#[derive(Debug)]
pub struct Client<S> {
    stream: S,
    bytes: u64,
    cookie: u64,
    /// The server's ID of the metadata context. With one, replies may be structured.
    context: Option<u32>,
}

impl<S: Read + Write> Client<S> {
    /// Chooses `export`, or the server's default if that is empty. `NotFound` means that there is no such export.
    pub fn connect(mut stream: S, export: &str) -> io::Result<Self> {
        handshake::greet(&mut stream)?;
        let bytes = handshake::go(&mut stream, export)?;
        Ok(Self { stream, bytes, cookie: 0, context: None })
    }

    /// Like [`Self::connect`], and chooses the metadata context of [`Self::block_status`]. `Unsupported` means that the
    /// server does not offer it.
    pub fn with_context(mut stream: S, export: &str, context: &str) -> io::Result<Self> {
        handshake::greet(&mut stream)?;
        let context = handshake::choose_context(&mut stream, export, context)?;
        let bytes = handshake::go(&mut stream, export)?;
        Ok(Self { stream, bytes, cookie: 0, context: Some(context) })
    }

    /// The size of the export.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Fills all of `into`.
    pub fn read(&mut self, mut offset: u64, into: &mut [u8]) -> io::Result<()> {
        for part in into.chunks_mut(REQUEST_BYTES_MAX as usize) {
            let length = part.len() as u32;
            self.request(CMD_READ, offset, length, &[])?;
            self.receive(offset, &mut Expected::Data { into: part, filled: Vec::new() })?;
            offset = offset.saturating_add(length.into());
        }
        Ok(())
    }

    /// Writes all of `data`, without a flush.
    pub fn write(&mut self, mut offset: u64, data: &[u8]) -> io::Result<()> {
        for part in data.chunks(REQUEST_BYTES_MAX as usize) {
            self.request(CMD_WRITE, offset, part.len() as u32, part)?;
            self.receive(offset, &mut Expected::Nothing)?;
            offset = offset.saturating_add(part.len() as u64);
        }
        Ok(())
    }

    /// Returns at least one extent. They begin at `offset`, have no gaps, and cover at most `bytes_max` of the export.
    pub fn block_status(&mut self, offset: u64, bytes_max: u32) -> io::Result<Vec<Extent>> {
        let length = self.bytes.saturating_sub(offset).min(bytes_max.into());
        if self.context.is_none() || length == 0 {
            let text = format!("NBD: there is no block status at offset {offset}");
            return Err(io::Error::new(ErrorKind::InvalidInput, text));
        }
        self.request(CMD_BLOCK_STATUS, offset, length as u32, &[])?;
        let mut extents = Vec::new();
        self.receive(
            offset,
            &mut Expected::Status { end: offset + length, extents: &mut extents },
        )?;
        Ok(extents)
    }

    /// Tells the server that there are no more requests.
    pub fn disconnect(mut self) -> io::Result<()> {
        self.request(CMD_DISC, 0, 0, &[])
    }

    fn request(&mut self, command: u16, offset: u64, length: u32, data: &[u8]) -> io::Result<()> {
        self.cookie += 1;
        let fields: [&[u8]; 7] = [
            &REQUEST_MAGIC.to_be_bytes(),
            &[0, 0],
            &command.to_be_bytes(),
            &self.cookie.to_be_bytes(),
            &offset.to_be_bytes(),
            &length.to_be_bytes(),
            data,
        ];
        send(&mut self.stream, &fields)
    }

    fn receive(&mut self, offset: u64, expected: &mut Expected<'_>) -> io::Result<()> {
        let request = reply::Request { cookie: self.cookie, offset, context: self.context };
        request.receive(&mut self.stream, expected)
    }
}
