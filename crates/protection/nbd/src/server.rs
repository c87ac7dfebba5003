//! The server's side of one connection.

use std::io::{self, ErrorKind, Read, Write};

use crate::REQUEST_BYTES_MAX;
use crate::wire::*;

/// The most options that are answered, which bounds the handshake of a client that never chooses an export.
const OPTIONS_MAX: usize = 4096;
const FLAG_SEND_FLUSH: u16 = 4;
const CMD_FLUSH: u16 = 3;
const PREFERRED_BLOCK_BYTES: u32 = 4096;
const REPLY_HEADER_BYTES: usize = 16;

/// The disks that a server exports.
pub trait Exports {
    /// The name and the size in bytes of each export. A client that gives no name gets the first.
    fn list(&self) -> Vec<(String, u64)>;

    /// Fills all of `into`. `export` is a name from [`Exports::list`], and the range is within its size and not
    /// empty. An error fails this request alone, and the client learns only that it is an I/O error.
    fn read(&self, export: &str, offset: u64, into: &mut [u8]) -> io::Result<()>;

    /// Whether clients may write and flush. A connection's requests run one at a time, in the order in which they came.
    fn is_writable(&self) -> bool {
        false
    }

    /// Writes all of `data`. The conditions of [`Exports::read`] apply.
    fn write(&self, _export: &str, _offset: u64, _data: &[u8]) -> io::Result<()> {
        Err(ErrorKind::ReadOnlyFilesystem.into())
    }

    /// Makes all earlier writes to the export durable.
    fn flush(&self, _export: &str) -> io::Result<()> {
        Err(ErrorKind::ReadOnlyFilesystem.into())
    }

    /// Called when a client announces the end of its connection, which one that crashes does not.
    fn disconnect(&self) {}
}

/// Serves one connection until the client leaves. Fails if the stream does, or the client breaks the protocol.
pub fn serve(mut stream: impl Read + Write, exports: &dyn Exports) -> io::Result<()> {
    let served = negotiate(&mut stream, exports).and_then(|chosen| match chosen {
        Some((name, bytes)) => transmit(&mut stream, exports, &name, bytes),
        None => Ok(()),
    });
    match served {
        Err(error) if has_left(&error) => Ok(()),
        other => other,
    }
}

/// Whether an error just means that the client has disconnected, as many do without notice.
fn has_left(error: &io::Error) -> bool {
    use ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), UnexpectedEof | BrokenPipe | ConnectionReset)
}

/// Returns the export that the client has chosen, or nothing if it has given up.
fn negotiate(
    stream: &mut (impl Read + Write),
    exports: &dyn Exports,
) -> io::Result<Option<(String, u64)>> {
    let offered = FLAG_FIXED_NEWSTYLE | FLAG_NO_ZEROES;
    send(
        stream,
        &[&INIT_MAGIC.to_be_bytes(), &OPTION_MAGIC.to_be_bytes(), &offered.to_be_bytes()],
    )?;
    let flags = read_u32(stream)?;
    if flags & !u32::from(offered) != 0 {
        return Err(violation("the client has set unknown flags"));
    }
    for _ in 0..OPTIONS_MAX {
        if read_u64(stream)? != OPTION_MAGIC {
            return Err(violation("an option has the wrong magic number"));
        }
        let option = read_u32(stream)?;
        let data = read_counted(stream)?;
        match option {
            OPT_EXPORT_NAME => {
                // The protocol has no error reply for this option, so an unknown export ends the connection.
                let export = find(exports, &data).ok_or_else(|| violation("no such export"))?;
                let is_padded = flags & u32::from(FLAG_NO_ZEROES) == 0;
                let padding: &[u8] = if is_padded { &[0; 124] } else { &[] };
                send(stream, &[&describe(exports, export.1), padding])?;
                return Ok(Some(export));
            }
            OPT_ABORT => return reply(stream, option, REP_ACK, &[]).map(|()| None),
            OPT_LIST if data.is_empty() => {
                for (name, _) in exports.list() {
                    reply(stream, option, REP_SERVER, &counted(name.as_bytes()))?;
                }
                reply(stream, option, REP_ACK, &[])?;
            }
            OPT_LIST => reply(stream, option, REP_ERR_INVALID, b"this option takes no data")?,
            OPT_INFO | OPT_GO => {
                let export = inform(stream, exports, option, &data)?;
                if option == OPT_GO && export.is_some() {
                    return Ok(export);
                }
            }
            _ => reply(stream, option, REP_ERR_UNSUP, &[])?,
        }
    }
    Err(violation("the client has sent too many options"))
}

/// Answers `INFO` or `GO`, and returns the export if there is one.
fn inform(
    stream: &mut impl Write,
    exports: &dyn Exports,
    option: u32,
    data: &[u8],
) -> io::Result<Option<(String, u64)>> {
    let Some(name) = requested_name(data) else {
        return reply(stream, option, REP_ERR_INVALID, b"the lengths do not add up").map(|()| None);
    };
    let Some(export) = find(exports, &name) else {
        return reply(stream, option, REP_ERR_UNKNOWN, b"no such export").map(|()| None);
    };
    let size = [&INFO_EXPORT.to_be_bytes()[..], &describe(exports, export.1)].concat();
    reply(stream, option, REP_INFO, &size)?;
    // These block size limits are the protocol's defaults, so they may be sent even to a client that has not asked.
    let limits = [1, PREFERRED_BLOCK_BYTES, REQUEST_BYTES_MAX].map(u32::to_be_bytes).concat();
    reply(stream, option, REP_INFO, &[&INFO_BLOCK_SIZE.to_be_bytes()[..], &limits].concat())?;
    reply(stream, option, REP_ACK, &[])?;
    Ok(Some(export))
}

fn requested_name(mut data: &[u8]) -> Option<Vec<u8>> {
    let name = read_counted(&mut data).ok()?;
    let requests = read_u16(&mut data).ok()?;
    (data.len() == 2 * usize::from(requests)).then_some(name)
}

fn find(exports: &dyn Exports, name: &[u8]) -> Option<(String, u64)> {
    exports.list().into_iter().find(|(known, _)| name.is_empty() || known.as_bytes() == name)
}

/// QEMU replaces the commands that are not offered, such as a write with FUA, with writes and flushes.
fn describe(exports: &dyn Exports, bytes: u64) -> Vec<u8> {
    let access = if exports.is_writable() { FLAG_SEND_FLUSH } else { FLAG_READ_ONLY };
    [&bytes.to_be_bytes()[..], &(FLAG_HAS_FLAGS | access).to_be_bytes()].concat()
}

fn reply(stream: &mut impl Write, option: u32, kind: u32, data: &[u8]) -> io::Result<()> {
    let magic = OPTION_REPLY_MAGIC.to_be_bytes();
    send(stream, &[&magic, &option.to_be_bytes(), &kind.to_be_bytes(), &counted(data)])
}

struct Request {
    command: u16,
    cookie: [u8; 8],
    offset: u64,
    length: u32,
}

impl Request {
    fn read(stream: &mut impl Read) -> io::Result<Self> {
        let header: [u8; 28] = read_array(stream)?;
        let fields = &mut header.as_slice();
        if read_u32(fields)? != REQUEST_MAGIC {
            return Err(violation("a request has the wrong magic number"));
        }
        let _flags = read_u16(fields)?;
        Ok(Self {
            command: read_u16(fields)?,
            cookie: read_array(fields)?,
            offset: read_u64(fields)?,
            length: read_u32(fields)?,
        })
    }

    fn is_within(&self, bytes: u64) -> bool {
        let end = self.offset.checked_add(self.length.into());
        (1..=REQUEST_BYTES_MAX).contains(&self.length) && end.is_some_and(|end| end <= bytes)
    }
}

fn transmit(
    stream: &mut (impl Read + Write),
    exports: &dyn Exports,
    name: &str,
    bytes: u64,
) -> io::Result<()> {
    // The buffer for a reply's header and data. It only grows, so that it need not be zeroed for each request.
    let mut buffer = vec![0; REPLY_HEADER_BYTES];
    loop {
        let request = Request::read(stream)?;
        let end = REPLY_HEADER_BYTES + request.length as usize;
        let error = match request.command {
            CMD_READ if request.is_within(bytes) => {
                buffer.resize(end.max(buffer.len()), 0);
                let read = exports.read(name, request.offset, &mut buffer[REPLY_HEADER_BYTES..end]);
                read.map_or(EIO, |()| 0)
            }
            CMD_DISC => {
                exports.disconnect();
                return Ok(());
            }
            CMD_WRITE if request.length > REQUEST_BYTES_MAX => {
                return Err(violation("a write is too long"));
            }
            CMD_WRITE => {
                buffer.resize(end.max(buffer.len()), 0);
                let data = &mut buffer[REPLY_HEADER_BYTES..end];
                stream.read_exact(data)?;
                if !exports.is_writable() {
                    EPERM
                } else if request.is_within(bytes) {
                    exports.write(name, request.offset, data).map_or(EIO, |()| 0)
                } else {
                    EINVAL
                }
            }
            CMD_FLUSH if exports.is_writable() => exports.flush(name).map_or(EIO, |()| 0),
            CMD_TRIM | CMD_WRITE_ZEROES if !exports.is_writable() => EPERM,
            _ => EINVAL,
        };
        buffer[..4].copy_from_slice(&SIMPLE_REPLY_MAGIC.to_be_bytes());
        buffer[4..8].copy_from_slice(&error.to_be_bytes());
        buffer[8..REPLY_HEADER_BYTES].copy_from_slice(&request.cookie);
        let has_data = request.command == CMD_READ && error == 0;
        stream.write_all(&buffer[..if has_data { end } else { REPLY_HEADER_BYTES }])?;
        stream.flush()?;
    }
}
