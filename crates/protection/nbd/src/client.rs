//! The client's side of one connection.

use std::io::{self, Read, Write};

use crate::REQUEST_BYTES_MAX;
use crate::wire::*;

/// The most option replies that are read, which bounds the handshake with a server that never finishes its answer.
const REPLIES_MAX: usize = 64;

/// Reads one export, one request at a time. It is for servers that take reads of any alignment.
#[derive(Debug)]
pub struct Client<S> {
    stream: S,
    bytes: u64,
    cookie: u64,
}

impl<S: Read + Write> Client<S> {
    /// Chooses `export`, or the server's default if that is empty. `NotFound` means that there is no such export.
    pub fn connect(mut stream: S, export: &str) -> io::Result<Self> {
        if read_u64(&mut stream)? != INIT_MAGIC
            || read_u64(&mut stream)? != OPTION_MAGIC
            || read_u16(&mut stream)? & FLAG_FIXED_NEWSTYLE == 0
        {
            return Err(violation("the server does not offer the fixed newstyle handshake"));
        }
        let flags = u32::from(FLAG_FIXED_NEWSTYLE).to_be_bytes();
        let go = counted(&[counted(export.as_bytes()), vec![0, 0]].concat());
        send(&mut stream, &[&flags, &OPTION_MAGIC.to_be_bytes(), &OPT_GO.to_be_bytes(), &go])?;
        let bytes = read_size(&mut stream, export)?;
        Ok(Self { stream, bytes, cookie: 0 })
    }

    /// The size of the export.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Fills all of `into`. After an error of the kind `Other`, which the server has reported, the connection can
    /// still be used.
    pub fn read(&mut self, mut offset: u64, into: &mut [u8]) -> io::Result<()> {
        for part in into.chunks_mut(REQUEST_BYTES_MAX as usize) {
            self.request(CMD_READ, offset, part.len() as u32)?;
            let header: [u8; 16] = read_array(&mut self.stream)?;
            let fields = &mut header.as_slice();
            let (magic, error, cookie) = (read_u32(fields)?, read_u32(fields)?, read_u64(fields)?);
            if magic != SIMPLE_REPLY_MAGIC || cookie != self.cookie {
                return Err(violation("a reply does not match its request"));
            }
            if error != 0 {
                let text = format!("NBD: the read at offset {offset} failed with error {error}");
                return Err(io::Error::other(text));
            }
            self.stream.read_exact(part)?;
            offset = offset.saturating_add(part.len() as u64);
        }
        Ok(())
    }

    /// Tells the server that there are no more requests.
    pub fn disconnect(mut self) -> io::Result<()> {
        self.request(CMD_DISC, 0, 0)
    }

    fn request(&mut self, command: u16, offset: u64, length: u32) -> io::Result<()> {
        self.cookie += 1;
        let fields: [&[u8]; 6] = [
            &REQUEST_MAGIC.to_be_bytes(),
            &[0, 0],
            &command.to_be_bytes(),
            &self.cookie.to_be_bytes(),
            &offset.to_be_bytes(),
            &length.to_be_bytes(),
        ];
        send(&mut self.stream, &fields)
    }
}

/// Reads the server's replies to the option `GO`, and returns the size of the export.
fn read_size(stream: &mut impl Read, export: &str) -> io::Result<u64> {
    let mut bytes = None;
    for _ in 0..REPLIES_MAX {
        if read_u64(stream)? != OPTION_REPLY_MAGIC || read_u32(stream)? != OPT_GO {
            return Err(violation("a reply does not match its option"));
        }
        let kind = read_u32(stream)?;
        let data = read_counted(stream)?;
        let fields = &mut data.as_slice();
        match kind {
            REP_ACK => return bytes.ok_or_else(|| violation("the server has named no size")),
            REP_INFO if read_u16(fields)? == INFO_EXPORT => bytes = Some(read_u64(fields)?),
            REP_ERR_UNKNOWN => {
                let text = format!("NBD: the server has no export {export:?}");
                return Err(io::Error::new(io::ErrorKind::NotFound, text));
            }
            REP_ERROR.. => {
                let reason = String::from_utf8_lossy(&data);
                return Err(io::Error::other(format!("NBD: {export:?} is refused: {reason:?}")));
            }
            _ => {}
        }
    }
    Err(violation("the server has sent too many replies"))
}
