//! The frames of a migration on its TLS connection.
//!
//! A frame is the byte 1 and a batch of pages (`bellwether_memory::BatchSender`), or the byte 2, a little-endian u32
//! length and a [`Message`] in postcard.

use std::io::{self, BufRead, BufReader, ErrorKind, IoSlice, Read, Write};
use std::net::TcpStream;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bellwether_memory::{BatchSink, StopSignal};
use bellwether_types::VmId;
use rustls::Connection;
use serde::{Deserialize, Serialize};

const BATCH: u8 = 1;
const MESSAGE: u8 = 2;
const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// How often a thread that waits for the socket checks whether it is to stop.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum size of one write to rustls, which allocates each TLS record. Larger writes would make the heap grow and
/// shrink each time.
const WRITE_BYTES: usize = 64 << 10;
/// The size of the socket's read buffer. rustls by itself reads only 4 KiB at a time.
const READ_BYTES: usize = 128 << 10;

/// A state section. Postcard encodes a `ByteBuf` like a `Vec<u8>`, but in one copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WireSection {
    pub kind: String,
    pub version: u32,
    pub bytes: serde_bytes::ByteBuf,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Message {
    Hello {
        vm_id: VmId,
        regions: Vec<(u64, u64)>,
    },
    /// The end of a round.
    Mark,
    /// The reply to `Hello`, `Mark` and `Sync`.
    Done,
    /// The final message.
    End {
        token: [u8; 32],
        sections: Vec<WireSection>,
    },
    Failed(String),
    Sync(SyncHead),
    Stream {
        index: u8,
        count: u8,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SyncHead {
    pub token: NonZeroU64,
    /// `None` stands for the section at the same position in the previous sync.
    pub sections: Vec<Option<WireSection>>,
    /// The size of the batches that follow the message. They are not frames.
    pub batch_bytes: u64,
}

pub(super) enum Frame {
    /// A batch of pages, which the caller must read from the link next.
    Batch,
    Message(Message),
}

/// The timeout after which a blocked socket operation fails.
#[derive(Clone, Copy, Debug)]
pub(super) enum Timeout {
    Never,
    /// The operation fails after this long without progress.
    Stall(Duration),
    At(Instant),
}

struct Socket {
    stream: TcpStream,
    stop: Arc<StopSignal>,
    timeout: Timeout,
}

impl Socket {
    fn retry<T>(&self, mut call: impl FnMut(&TcpStream) -> io::Result<T>) -> io::Result<T> {
        let deadline = match self.timeout {
            Timeout::Never => None,
            Timeout::Stall(longest) => Some(Instant::now() + longest),
            Timeout::At(deadline) => Some(deadline),
        };
        while !self.stop.is_set() {
            // If this process was stopped meanwhile, the peer has not stalled, and the last call shows that.
            let is_last = deadline.is_some_and(|deadline| Instant::now() >= deadline);
            let silent = || Err(io::Error::new(ErrorKind::TimedOut, "no response"));
            if is_last && matches!(self.timeout, Timeout::At(_)) {
                return silent();
            }
            match call(&self.stream) {
                Err(it) if it.kind() == ErrorKind::WouldBlock && is_last => return silent(),
                Err(it) if matches!(it.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
                outcome => return outcome,
            }
        }
        Err(io::Error::other("aborted"))
    }
}

impl Read for Socket {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.retry(|mut stream| stream.read(bytes))
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.retry(|mut stream| stream.write(bytes))
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        self.retry(|mut stream| stream.write_vectored(parts))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(super) struct Link {
    tls: Connection,
    socket: BufReader<Socket>,
    /// Bytes that are encrypted and not yet sent.
    queued: usize,
    /// Whether batches were sent since the last `Mark`.
    pub has_batches: bool,
}

impl Link {
    pub(super) fn new(
        mut tls: Connection,
        stream: TcpStream,
        stop: Arc<StopSignal>,
        timeout: Timeout,
    ) -> io::Result<Self> {
        stream.set_nonblocking(false)?;
        stream.set_read_timeout(Some(POLL_INTERVAL))?;
        stream.set_write_timeout(Some(POLL_INTERVAL))?;
        tls.set_buffer_limit(None);
        let socket = BufReader::with_capacity(READ_BYTES, Socket { stream, stop, timeout });
        Ok(Self { tls, socket, queued: 0, has_batches: false })
    }

    pub(super) fn set_timeout(&mut self, timeout: Timeout) {
        self.socket.get_mut().timeout = timeout;
    }

    pub(super) fn set_stop(&mut self, stop: Arc<StopSignal>) {
        self.socket.get_mut().stop = stop;
    }

    pub(super) fn handshake(&mut self) -> io::Result<()> {
        self.flush()?;
        while self.tls.is_handshaking() {
            self.read_records()?;
            self.flush()?;
        }
        Ok(())
    }

    /// Sends a message, and flushes all data that was queued before it.
    pub(super) fn send(&mut self, message: &Message) -> io::Result<()> {
        self.queue(message).and_then(|()| self.flush())
    }

    pub(super) fn queue(&mut self, message: &Message) -> io::Result<()> {
        let bytes = postcard::to_vec(message).map_err(io::Error::other)?;
        let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
        self.write(&[&[MESSAGE][..], &length.to_le_bytes(), &bytes].concat())
    }

    /// Reads the next frame. A `Failed` message from the peer is returned as an error.
    pub(super) fn next(&mut self) -> io::Result<Frame> {
        let invalid =
            || io::Error::new(ErrorKind::InvalidData, "the peer has sent a malformed frame");
        match self.array()? {
            [BATCH] => return Ok(Frame::Batch),
            [MESSAGE] => {}
            _ => return Err(invalid()),
        }
        let length = u32::from_le_bytes(self.array()?) as usize;
        let mut bytes =
            vec![0; Some(length).filter(|it| *it <= MESSAGE_BYTES_MAX).ok_or_else(invalid)?];
        self.read_exact(&mut bytes)?;
        match postcard::from_bytes(&bytes).map_err(|_| invalid())? {
            Message::Failed(reason) => Err(io::Error::other(reason)),
            message => Ok(Frame::Message(message)),
        }
    }

    fn array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.read_exact(&mut bytes).map(|()| bytes)
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        for part in bytes.chunks(WRITE_BYTES) {
            self.tls.writer().write_all(part)?;
            self.queued += part.len();
            if self.queued >= WRITE_BYTES {
                self.flush()?;
            }
        }
        Ok(())
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        while self.tls.wants_write() {
            self.tls.write_tls(self.socket.get_mut())?;
        }
        self.queued = 0;
        Ok(())
    }

    fn read_records(&mut self) -> io::Result<()> {
        if self.tls.read_tls(&mut self.socket)? == 0 {
            return Err(io::Error::new(ErrorKind::UnexpectedEof, "the peer has closed it"));
        }
        let Err(error) = self.tls.process_new_packets() else { return Ok(()) };
        let _the_alert_is_a_courtesy = self.flush();
        Err(io::Error::new(ErrorKind::InvalidData, error))
    }
}

impl Read for Link {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.tls.reader().read(bytes) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.read_records()?,
                outcome => return outcome,
            }
        }
    }
}

impl BufRead for Link {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self
            .tls
            .reader()
            .into_first_chunk()
            .is_err_and(|it| it.kind() == ErrorKind::WouldBlock)
        {
            self.read_records()?;
        }
        self.tls.reader().into_first_chunk()
    }

    fn consume(&mut self, bytes: usize) {
        self.tls.reader().consume(bytes);
    }
}

impl BatchSink for Link {
    fn send_batch(&mut self, head: &[u8], pages: &[u8]) -> io::Result<()> {
        self.has_batches = true;
        self.write(&[&[BATCH], head].concat())?;
        self.write(pages)
    }
}
