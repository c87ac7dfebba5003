//! A client of swtpm's control and data channels (`swtpm_ioctls(3)`). Numbers are big-endian.
//!
//! swtpm is not trusted: each exchange has a deadline, and each reply a maximum size.

use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use rustix::io::retry_on_intr;
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};

use super::crb::{BUFFER_BYTES, HEADER_BYTES, size_in};
use super::saved::BlobsV1;
use super::store::STATE_BYTES_MAX;

const INIT: u32 = 2;
const GET_STATE: u32 = 12;
const SET_STATE: u32 = 13;
const STOP: u32 = 14;
const SET_DATA_SOCKET: u32 = 16;
const SET_BUFFER_SIZE: u32 = 17;

const PERMANENT: u32 = 1;
const VOLATILE: u32 = 2;
const INIT_DELETES_VOLATILE: u32 = 1;
const STATE_DECRYPTED: u32 = 1;

/// The longest that one exchange may take. Generating an RSA key on a busy host takes many seconds.
pub const TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout for the control channel, whose requests are all fast.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, thiserror::Error)]
pub enum SwtpmError {
    #[error("swtpm has exited; the VMM's log may have its last message")]
    Exited,
    #[error("swtpm did not answer in time")]
    Timeout,
    #[error("swtpm refused to {what}, with code {code:#x}")]
    Refused { what: &'static str, code: u32 },
    #[error("swtpm sent {0}")]
    Malformed(&'static str),
    #[error("talk to swtpm: {0}")]
    Io(io::Error),
}

impl From<io::Error> for SwtpmError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            ErrorKind::WouldBlock | ErrorKind::TimedOut => Self::Timeout,
            ErrorKind::UnexpectedEof | ErrorKind::BrokenPipe | ErrorKind::ConnectionReset => {
                Self::Exited
            }
            _ => Self::Io(error),
        }
    }
}

pub struct Swtpm {
    control: UnixStream,
    data: UnixStream,
    timeout: Duration,
}

impl Swtpm {
    /// Creates the data channel and passes it to swtpm, which exits when that channel is closed.
    pub fn connect(control: UnixStream, timeout: Duration) -> Result<Self, SwtpmError> {
        let (data, theirs) = UnixStream::pair()?;
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let (mut rights, fds) = (SendAncillaryBuffer::new(&mut space), [theirs.as_fd()]);
        rights.push(SendAncillaryMessage::ScmRights(&fds));
        let request = SET_DATA_SOCKET.to_be_bytes();
        let parts = [IoSlice::new(&request)];
        retry_on_intr(|| sendmsg(&control, &parts, &mut rights, SendFlags::NOSIGNAL))
            .map_err(io::Error::from)?;
        let this = Self::on(control, data, timeout);
        this.control_exchange().result("take its data channel")?;
        Ok(this)
    }

    /// Creates a client from existing connections to swtpm's control and data channels.
    pub fn on(control: UnixStream, data: UnixStream, timeout: Duration) -> Self {
        Self { control, data, timeout }
    }

    /// Powers the TPM on. Without permanent state, swtpm creates a new TPM. Without volatile state, the TPM waits
    /// for `TPM2_Startup`.
    pub fn power_on(
        &self,
        permanent: Option<&[u8]>,
        volatile: Option<&[u8]>,
    ) -> Result<(), SwtpmError> {
        self.call("stop", &[STOP], &[])?;
        let mut sizes =
            self.call("set its buffer", &[SET_BUFFER_SIZE, BUFFER_BYTES as u32], &[])?;
        let [size, _min, _max] = [sizes.number()?, sizes.number()?, sizes.number()?];
        if size as usize != BUFFER_BYTES {
            return Err(SwtpmError::Malformed("another buffer size than was asked for"));
        }
        // Stop at any error here, because swtpm would otherwise start as a new, empty TPM.
        for (kind, blob) in [(PERMANENT, permanent), (VOLATILE, volatile)] {
            if let Some(blob) = blob {
                self.call("load the TPM's state", &[SET_STATE, 0, kind, blob.len() as u32], blob)?;
            }
        }
        self.call("start the TPM", &[INIT, INIT_DELETES_VOLATILE], &[]).map(drop)
    }

    pub fn execute(&self, command: &[u8]) -> Result<Vec<u8>, SwtpmError> {
        let mut exchange = Exchange::new(&self.data, self.timeout);
        exchange.write_all(command)?;
        let mut response = vec![0; HEADER_BYTES];
        exchange.read_exact(&mut response)?;
        let size = size_in(&response).ok_or(SwtpmError::Malformed("a response of invalid size"))?;
        response.resize(size, 0);
        exchange.read_exact(&mut response[HEADER_BYTES..])?;
        Ok(response)
    }

    pub fn blobs(&self) -> Result<BlobsV1, SwtpmError> {
        Ok(BlobsV1 { permanent: self.blob(PERMANENT)?, volatile: self.blob(VOLATILE)? })
    }

    fn blob(&self, kind: u32) -> Result<Vec<u8>, SwtpmError> {
        let request = [GET_STATE, STATE_DECRYPTED, kind, 0];
        let mut reply = self.call("give the TPM's state", &request, &[])?;
        let [_flags, total, length] = [reply.number()?, reply.number()?, reply.number()?];
        if length != total || !(1..=STATE_BYTES_MAX).contains(&(length as usize)) {
            return Err(SwtpmError::Malformed("a state of invalid size"));
        }
        let mut blob = vec![0; length as usize];
        reply.read_exact(&mut blob)?;
        Ok(blob)
    }

    /// Sends a control request and checks its result. The rest of the reply is left to be read.
    fn call(
        &self,
        what: &'static str,
        numbers: &[u32],
        body: &[u8],
    ) -> Result<Exchange<'_>, SwtpmError> {
        let mut request: Vec<u8> = numbers.iter().flat_map(|it| it.to_be_bytes()).collect();
        request.extend(body);
        let mut exchange = self.control_exchange();
        exchange.write_all(&request)?;
        exchange.result(what)?;
        Ok(exchange)
    }

    fn control_exchange(&self) -> Exchange<'_> {
        Exchange::new(&self.control, self.timeout.min(CONTROL_TIMEOUT))
    }
}

/// A socket whose reads and writes share one deadline.
struct Exchange<'a> {
    socket: &'a UnixStream,
    deadline: Instant,
}

impl<'a> Exchange<'a> {
    fn new(socket: &'a UnixStream, timeout: Duration) -> Self {
        Self { socket, deadline: Instant::now() + timeout }
    }

    /// The time until the deadline, but never zero. If this process was stopped past the deadline, a reply that arrived
    /// meanwhile can therefore still be read.
    fn left(&self) -> Option<Duration> {
        Some(self.deadline.saturating_duration_since(Instant::now()).max(Duration::from_micros(1)))
    }

    fn number(&mut self) -> io::Result<u32> {
        let mut bytes = [0; 4];
        self.read_exact(&mut bytes)?;
        Ok(u32::from_be_bytes(bytes))
    }

    fn result(&mut self, what: &'static str) -> Result<(), SwtpmError> {
        match self.number()? {
            0 => Ok(()),
            code => Err(SwtpmError::Refused { what, code }),
        }
    }
}

impl Read for Exchange<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.socket.set_read_timeout(self.left())?;
        self.socket.read(bytes)
    }
}

impl Write for Exchange<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.socket.set_write_timeout(self.left())?;
        self.socket.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
