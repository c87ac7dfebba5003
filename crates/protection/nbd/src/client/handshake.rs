//! The client's side of the fixed newstyle handshake.

use std::io::{self, ErrorKind, Read, Write};

use crate::wire::*;

/// The most replies to one option, which bounds the handshake with a server that never finishes its answer.
const REPLIES_MAX: usize = 64;

/// Checks that an NBD server is at the other end, and ends the handshake.
pub fn probe(mut stream: impl Read + Write) -> io::Result<()> {
    greet(&mut stream)?;
    send_option(&mut stream, OPT_ABORT, &[])
}

pub(super) fn greet(stream: &mut (impl Read + Write)) -> io::Result<()> {
    if read_u64(stream)? != INIT_MAGIC
        || read_u64(stream)? != OPTION_MAGIC
        || read_u16(stream)? & FLAG_FIXED_NEWSTYLE == 0
    {
        return Err(violation("the server does not offer the fixed newstyle handshake"));
    }
    send(stream, &[&u32::from(FLAG_FIXED_NEWSTYLE).to_be_bytes()])
}

/// Turns structured replies on, and returns the server's ID of the metadata context.
pub(super) fn choose_context(
    stream: &mut (impl Read + Write),
    export: &str,
    context: &str,
) -> io::Result<u32> {
    negotiate(stream, export, OPT_STRUCTURED_REPLY, &[])?;
    let queries = [1_u32.to_be_bytes().to_vec(), counted(context.as_bytes())].concat();
    let data = [counted(export.as_bytes()), queries].concat();
    for reply in negotiate(stream, export, OPT_SET_META_CONTEXT, &data)? {
        if reply.kind == REP_META_CONTEXT && reply.data.get(4..) == Some(context.as_bytes()) {
            return read_u32(&mut reply.data.as_slice());
        }
    }
    let text = format!("NBD: the server has no metadata context {context:?}");
    Err(io::Error::new(ErrorKind::Unsupported, text))
}

/// Ends the handshake, and returns the size of the export.
pub(super) fn go(stream: &mut (impl Read + Write), export: &str) -> io::Result<u64> {
    let data = [counted(export.as_bytes()), vec![0, 0]].concat();
    for reply in negotiate(stream, export, OPT_GO, &data)? {
        let fields = &mut reply.data.as_slice();
        if reply.kind == REP_INFO && read_u16(fields)? == INFO_EXPORT {
            return read_u64(fields);
        }
    }
    Err(violation("the server has named no size"))
}

struct Reply {
    kind: u32,
    data: Vec<u8>,
}

/// Sends an option, and returns the replies before its acknowledgement.
fn negotiate(
    stream: &mut (impl Read + Write),
    export: &str,
    option: u32,
    data: &[u8],
) -> io::Result<Vec<Reply>> {
    send_option(stream, option, data)?;
    let mut replies = Vec::new();
    while replies.len() < REPLIES_MAX {
        if read_u64(stream)? != OPTION_REPLY_MAGIC || read_u32(stream)? != option {
            return Err(violation("a reply does not match its option"));
        }
        let reply = Reply { kind: read_u32(stream)?, data: read_counted(stream)? };
        match reply.kind {
            REP_ACK => return Ok(replies),
            REP_ERR_UNKNOWN => {
                let text = format!("NBD: the server has no export {export:?}");
                return Err(io::Error::new(ErrorKind::NotFound, text));
            }
            REP_ERR_UNSUP => {
                let text = format!("NBD: the server does not support option {option}");
                return Err(io::Error::new(ErrorKind::Unsupported, text));
            }
            REP_ERROR.. => {
                let reason = String::from_utf8_lossy(&reply.data);
                return Err(io::Error::other(format!("NBD: {export:?} is refused: {reason:?}")));
            }
            _ => replies.push(reply),
        }
    }
    Err(violation("the server has sent too many replies"))
}

fn send_option(stream: &mut impl Write, option: u32, data: &[u8]) -> io::Result<()> {
    send(stream, &[&OPTION_MAGIC.to_be_bytes(), &option.to_be_bytes(), &counted(data)])
}
