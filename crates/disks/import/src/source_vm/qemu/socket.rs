//! Connects to QEMU's Unix sockets, and talks to its monitor there.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use serde_json::{Value, json};
use uuid::Uuid;

/// The most that a monitor or `virsh` may send for one command, with its events.
pub(super) const OUTPUT_BYTES_MAX: u64 = 32 << 20;

/// Connects with a timeout, which also applies to each read and write. A busy monitor has a full backlog.
pub(super) fn connect(path: &Path, timeout: Duration) -> io::Result<UnixStream> {
    let socket = rustix::net::socket_with(
        AddressFamily::UNIX,
        SocketType::STREAM,
        SocketFlags::CLOEXEC,
        None,
    );
    let stream = UnixStream::from(socket?);
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    let address = SocketAddrUnix::new(path)?;
    rustix::io::retry_on_intr(|| rustix::net::connect(&stream, &address))?;
    Ok(stream)
}

/// Whether an error means that nothing listens, or that the peer has closed the connection.
pub(super) fn is_gone(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::NotFound
            | ErrorKind::ConnectionRefused
            | ErrorKind::ConnectionReset
            | ErrorKind::ConnectionAborted
            | ErrorKind::BrokenPipe
            | ErrorKind::UnexpectedEof
    )
}

pub(super) fn is_socket(path: &Path) -> bool {
    path.metadata().is_ok_and(|it| it.file_type().is_socket())
}

/// The process that has created the listening socket.
pub(super) fn peer_pid(stream: &UnixStream) -> Option<i32> {
    Some(rustix::net::sockopt::socket_peercred(stream).ok()?.pid.as_raw_nonzero().get())
}

pub(super) fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut)
}

/// Reads a stream until a deadline.
pub(super) struct Until<'a> {
    pub stream: &'a UnixStream,
    pub deadline: Instant,
}

impl Read for Until<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(ErrorKind::TimedOut.into());
        }
        self.stream.set_read_timeout(Some(left))?;
        self.stream.read(into)
    }
}

type Input<'a> = BufReader<io::Take<Until<'a>>>;

/// Sends one request, and returns its reply. A monitor serves one client at a time, and Proxmox VE needs it too, so each
/// request has its own connection.
pub(super) fn exchange(path: &Path, timeout: Duration, request: Value) -> io::Result<Value> {
    let deadline = Instant::now() + timeout;
    let stream = connect(path, timeout)?;
    let mut input = BufReader::new(Until { stream: &stream, deadline }.take(OUTPUT_BYTES_MAX));
    while receive(&mut input)?.get("QMP").is_none() {}
    call(&stream, &mut input, json!({ "execute": "qmp_capabilities" }))?;
    call(&stream, &mut input, request)
}

fn call(mut stream: &UnixStream, input: &mut Input<'_>, mut request: Value) -> io::Result<Value> {
    let id = Uuid::new_v4().to_string();
    request["id"] = json!(id);
    stream.write_all(format!("{request}\n").as_bytes())?;
    loop {
        // Skip events, and late replies to an earlier client.
        let message = receive(input)?;
        if message["id"] == id.as_str() {
            return Ok(message);
        }
    }
}

fn receive(input: &mut Input<'_>) -> io::Result<Value> {
    let mut line = Vec::new();
    input.read_until(b'\n', &mut line)?;
    if input.get_ref().limit() == 0 {
        return Err(io::Error::other("it sends too much"));
    }
    if line.last() != Some(&b'\n') {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    serde_json::from_slice(&line).map_err(|_| io::Error::other("it does not speak QMP"))
}
