//! Messages on a Unix stream socket: a length of four bytes, then a value in postcard. Descriptors travel with the
//! length.

use std::io::{self, ErrorKind, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;

use rustix::io::retry_on_intr;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The most that a jailer reads as one request.
pub const REQUEST_BYTES_MAX: usize = 128 << 10;
const DESCRIPTORS_MAX: usize = 64;

type Space = [MaybeUninit<u8>; rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];

/// Sends a value with up to 64 descriptors.
pub fn send(socket: &UnixStream, value: &impl Serialize, fds: &[BorrowedFd]) -> io::Result<()> {
    send_bytes(socket, &encode(value)?, fds)
}

/// Receives a value from a peer that is trusted.
pub fn receive<T: DeserializeOwned>(socket: &UnixStream) -> io::Result<(T, Vec<OwnedFd>)> {
    let (bytes, fds) = receive_bytes(socket, usize::MAX)?;
    Ok((decode(&bytes)?, fds))
}

pub(crate) fn encode(value: &impl Serialize) -> io::Result<Vec<u8>> {
    postcard::to_vec(value).map_err(|error| io::Error::new(ErrorKind::InvalidInput, error))
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    postcard::from_bytes(bytes).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
}

pub(crate) fn send_bytes(
    mut socket: &UnixStream,
    body: &[u8],
    fds: &[BorrowedFd],
) -> io::Result<()> {
    let length = u32::try_from(body.len()).map_err(io::Error::other)?;
    let message = [&length.to_le_bytes(), body].concat();
    let mut space: Space = [MaybeUninit::uninit(); _];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !fds.is_empty() && !control.push(SendAncillaryMessage::ScmRights(fds)) {
        return Err(io::Error::other("too many descriptors for one message"));
    }
    let parts = [IoSlice::new(&message)];
    let sent = retry_on_intr(|| sendmsg(socket, &parts, &mut control, SendFlags::NOSIGNAL))?;
    socket.write_all(&message[sent..])
}

pub(crate) fn receive_bytes(
    mut socket: &UnixStream,
    bytes_max: usize,
) -> io::Result<(Vec<u8>, Vec<OwnedFd>)> {
    let mut length = [0; 4];
    let mut space: Space = [MaybeUninit::uninit(); _];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received = retry_on_intr(|| {
        recvmsg(socket, &mut [IoSliceMut::new(&mut length)], &mut control, RecvFlags::CMSG_CLOEXEC)
    })?;
    let mut fds = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(rights) = message {
            fds.extend(rights);
        }
    }
    socket.read_exact(&mut length[received.bytes..])?;
    let length = u32::from_le_bytes(length) as usize;
    if length > bytes_max {
        return Err(io::Error::new(ErrorKind::InvalidData, "the message is too long"));
    }
    let mut body = vec![0; length];
    socket.read_exact(&mut body)?;
    Ok((body, fds))
}

/// An I/O error that can be sent over the socket. An OS error keeps its error number. Any other error keeps its text,
/// and its kind if that is a common one.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum WireError {
    Os(i32),
    Other { kind: Option<u8>, text: String },
}

const KINDS: [ErrorKind; 9] = [
    ErrorKind::PermissionDenied,
    ErrorKind::NotFound,
    ErrorKind::AlreadyExists,
    ErrorKind::InvalidInput,
    ErrorKind::InvalidData,
    ErrorKind::Unsupported,
    ErrorKind::WouldBlock,
    ErrorKind::TimedOut,
    ErrorKind::UnexpectedEof,
];

impl From<io::Error> for WireError {
    fn from(error: io::Error) -> Self {
        let kind = (0..).zip(KINDS).find(|(_, kind)| *kind == error.kind()).map(|(at, _)| at);
        error.raw_os_error().map_or_else(|| Self::Other { kind, text: error.to_string() }, Self::Os)
    }
}

impl From<WireError> for io::Error {
    fn from(error: WireError) -> Self {
        match error {
            WireError::Os(number) => Self::from_raw_os_error(number),
            WireError::Other { kind, text } => {
                let kind = kind.and_then(|at| KINDS.get(usize::from(at)).copied());
                Self::new(kind.unwrap_or(ErrorKind::Other), text)
            }
        }
    }
}
