//! The destination's end: a thread that accepts the source and fills guest memory.

use std::io::{self, Read};
use std::net::{TcpListener, TcpStream};
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use bellwether_broker::tcp::{self, Ports};
use bellwether_memory::{BatchError, BatchReceiver, GuestRam, StopSignal};
use bellwether_statefile::Section;
use bellwether_types::VmId;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustls::{ServerConfig, ServerConnection};

use super::link::{Frame, Link, Message, POLL_INTERVAL, SyncHead, Timeout, WireSection};
use super::sender::PAUSED_STALL_MAX;
use super::{DirectError, PROTOCOL, STREAMS_MAX, SYNC_BYTES_MAX, Ticket, paced};
use crate::machine::Machine;

/// The time limit for a connection's TLS handshake. Other connections wait meanwhile.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// The state of a VM whose memory has all arrived.
pub struct Received {
    pub token: Token,
    pub sections: Vec<Section>,
}

/// The identifier that must match before a received state may be loaded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Token {
    /// The hash in the reference to a sealed state.
    Sealed([u8; 32]),
    /// The claim's record of the standby.
    Standby(NonZeroU64),
}

fn from_wire(wire: WireSection) -> Section {
    Section { kind: wire.kind, version: wire.version, bytes: wire.bytes.into_vec() }
}

/// A VM that is being received. Dropping this ends the thread.
pub struct Incoming {
    pub port: u16,
    pub ticket: Ticket,
    stop: Arc<StopSignal>,
    bytes: Arc<AtomicU64>,
    result: Receiver<Result<Received, DirectError>>,
    thread: Option<JoinHandle<BatchReceiver>>,
}

impl Incoming {
    /// Listens for the source of this VM. The machine's memory must be empty. 0 `streams` chooses by the host's CPUs.
    pub fn listen(
        ports: Ports,
        streams: u32,
        vm_id: VmId,
        machine: &Arc<Machine>,
    ) -> Result<Self, DirectError> {
        let ram = &machine.ram;
        let failed = |source| DirectError::Listen { ports, source };
        let usual =
            thread::available_parallelism().map_or(2, |it| (it.get() as u32 / 2).clamp(2, 8));
        let streams = if streams == 0 { usual } else { streams.min(STREAMS_MAX.into()) } as u8;
        let (ticket, config) = Ticket::issue(PROTOCOL, streams).map_err(failed)?;
        let listener = tcp::listen(ports).map_err(failed)?;
        let port = listener.local_addr().map_err(failed)?.port();
        let (stop, bytes) = (Arc::<StopSignal>::default(), Arc::<AtomicU64>::default());
        let session = Session {
            vm_id,
            machine: Arc::downgrade(machine),
            regions: regions(ram),
            batches: BatchReceiver::new(Arc::clone(ram))?,
            bytes: Arc::clone(&bytes),
            is_first_round: AtomicBool::new(true),
        };
        let ((result_sender, result), signal) = (sync_channel(1), Arc::clone(&stop));
        let work = move || {
            thread::scope(|scope| {
                let Some(mut link) = accept(&listener, &config, &signal) else { return };
                let next = move || accept(&listener, &config, &signal);
                let ended = Arc::<StopSignal>::default();
                let outcome = gather(&mut link, streams, next).map_err(BatchError::from).and_then(
                    |(hello, others)| {
                        for mut other in others {
                            other.set_stop(Arc::clone(&ended));
                            let session = &session;
                            thread::Builder::new()
                                .name("receive".into())
                                .spawn_scoped(scope, move || session.assist(other))?;
                        }
                        session.run(&mut link, &hello)
                    },
                );
                ended.set();
                let reason = outcome.as_ref().err().map(ToString::to_string);
                let _driver_gone = result_sender.send(outcome.map_err(DirectError::from));
                if let Some(reason) = reason {
                    tracing::warn!(reason, "the incoming migration has failed");
                    let _the_source_may_be_gone = link.send(&Message::Failed(reason));
                }
            });
            session.batches
        };
        let thread = thread::Builder::new().name("receive".into()).spawn(work).map_err(failed)?;
        Ok(Self { port, ticket, stop, bytes, result, thread: Some(thread) })
    }

    /// Waits for the remaining state, which the source sends after it has paused the guest. Times out only if no memory
    /// arrives for `PAUSED_STALL_MAX`.
    pub fn finish(&self, is_cancelled: impl Fn() -> bool) -> Result<Received, DirectError> {
        let (mut bytes, mut progress_at) = (self.bytes.load(Ordering::Relaxed), Instant::now());
        while !is_cancelled() && progress_at.elapsed() < PAUSED_STALL_MAX {
            match self.result.recv_timeout(POLL_INTERVAL) {
                Ok(outcome) => return outcome,
                Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) => {}
            }
            if std::mem::replace(&mut bytes, self.bytes.load(Ordering::Relaxed)) < bytes {
                progress_at = Instant::now();
            }
        }
        Err(DirectError::Receive(
            "the source has stopped sending; check the migration network".into(),
        ))
    }

    /// Stops receiving, and returns the last whole state. Nothing is acknowledged after this returns.
    pub fn hang_up(&self) -> Option<Received> {
        self.stop.set();
        self.result.recv().ok()?.ok()
    }

    /// Stops receiving, and frees the received memory.
    pub fn discard(mut self) -> Result<(), DirectError> {
        self.stop.set();
        let batches = self.thread.take().and_then(|thread| thread.join().ok());
        let batches =
            batches.ok_or_else(|| DirectError::Receive("its thread has failed".into()))?;
        Ok(batches.discard().map_err(BatchError::from)?)
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        self.stop.set();
    }
}

pub(super) fn regions(ram: &GuestRam) -> Vec<(u64, u64)> {
    ram.regions().iter().map(|region| (region.start, region.length)).collect()
}

/// Accepts the source's other connections, and then drops `next` with its listener. Leaves the first stream in `link`, and
/// returns its `Hello` and the other streams.
fn gather(
    link: &mut Link,
    allowed: u8,
    next: impl Fn() -> Option<Link>,
) -> io::Result<(Frame, Vec<Link>)> {
    let (first, mut others) = (link.next()?, Vec::new());
    let Frame::Message(Message::Stream { count, .. }) = first else { return Ok((first, others)) };
    for _ in 1..count.min(allowed) {
        let mut other = next().ok_or_else(|| io::Error::other("aborted"))?;
        if matches!(other.next()?, Frame::Message(Message::Stream { index: 0, .. })) {
            std::mem::swap(link, &mut other);
        }
        others.push(other);
    }
    Ok((link.next()?, others))
}

/// Returns the next connection that authenticates with the ticket's key.
fn accept(
    listener: &TcpListener,
    config: &Arc<ServerConfig>,
    stop: &Arc<StopSignal>,
) -> Option<Link> {
    let authenticate = |stream: TcpStream| {
        let tls = ServerConnection::new(Arc::clone(config)).map_err(io::Error::other)?.into();
        let timeout = Timeout::At(Instant::now() + HANDSHAKE_TIMEOUT);
        let mut link = Link::new(tls, stream, Arc::clone(stop), timeout)?;
        link.handshake()?;
        // No timeout is needed here, because the leader decides when a silent source has failed.
        link.set_timeout(Timeout::Never);
        io::Result::Ok(link)
    };
    let (interval, mut has_warned) = (Timespec::try_from(POLL_INTERVAL).ok()?, false);
    while !stop.is_set() {
        let _accept_tells = poll(&mut [PollFd::new(listener, PollFlags::IN)], Some(&interval));
        let Ok((stream, peer)) = listener.accept() else { continue };
        match authenticate(stream) {
            Ok(link) => return Some(link),
            Err(_) if std::mem::replace(&mut has_warned, true) => {}
            Err(error) => {
                tracing::warn!(%peer, %error, "refused a connection to the migration port")
            }
        }
    }
    None
}

struct Session {
    vm_id: VmId,
    machine: Weak<Machine>,
    regions: Vec<(u64, u64)>,
    batches: BatchReceiver,
    bytes: Arc<AtomicU64>,
    is_first_round: AtomicBool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stream {
    First,
    Further,
}

impl Session {
    fn run(&self, link: &mut Link, hello: &Frame) -> Result<Received, BatchError> {
        let refused = |why: &str| Err(io::Error::other(why).into());
        match hello {
            Frame::Message(Message::Hello { vm_id, regions })
                if *vm_id == self.vm_id && *regions == self.regions => {}
            _ => return refused("the destination was prepared for another VM or memory size"),
        }
        link.send(&Message::Done)?;
        match self.receive_rounds(link, Stream::First)? {
            Message::End { token, sections } => {
                self.batches.finish();
                let sections = sections.into_iter().map(from_wire).collect();
                Ok(Received { token: Token::Sealed(token), sections })
            }
            Message::Sync(first) => self.follow(link, first),
            _ => refused("the source has sent an unexpected message"),
        }
    }

    /// Serves one of the other streams. If it fails, the source misses a reply, and ends the transfer.
    fn assist(&self, mut link: Link) {
        if let Err(error) = self.receive_rounds(&mut link, Stream::Further) {
            if !matches!(error, BatchError::Read(_)) {
                tracing::warn!(%error, "a migration stream has failed");
            }
            let _the_source_may_be_gone = link.send(&Message::Failed(error.to_string()));
        }
    }

    /// Returns the first message that is not part of a round. A further stream yields the CPU after each batch of
    /// the first round. Later rounds are short, and the last one is downtime.
    fn receive_rounds(&self, link: &mut Link, stream: Stream) -> Result<Message, BatchError> {
        loop {
            match link.next()? {
                Frame::Batch => {
                    // Count at least one byte, so that a batch with only all-zero pages also counts as progress.
                    self.bytes.fetch_add(self.batches.receive(link)?.max(1), Ordering::Relaxed);
                    if stream == Stream::Further && self.is_first_round.load(Ordering::Relaxed) {
                        thread::yield_now();
                    }
                }
                Frame::Message(Message::Mark) => {
                    self.is_first_round.store(false, Ordering::Relaxed);
                    link.send(&Message::Done)?;
                }
                Frame::Message(other) => return Ok(other),
            }
        }
    }

    /// Applies syncs until the link ends. Each is applied only when it is whole, so the memory always matches the result.
    fn follow(&self, link: &mut Link, first: SyncHead) -> Result<Received, BatchError> {
        let (token, mut staged) = (Token::Standby(first.token), Staged::default());
        staged.read(first, link)?;
        // The first acknowledgement tells the primary that this standby could take over.
        let machine = self.machine.upgrade().ok_or_else(|| io::Error::other("it is stopping"))?;
        machine
            .check_received(staged.sections.clone())
            .map_err(|it| io::Error::other(it.to_string()))?;
        drop(machine);
        bellwether_schedule::be_prompt();
        let error = loop {
            // A reply that fails here may still have arrived.
            let replied = link.send(&Message::Done);
            let mut batches = &staged.buffer[..staged.batch_bytes];
            paced(batches.len(), || {
                while !batches.is_empty() {
                    self.batches.receive(&mut batches)?;
                }
                Ok::<_, BatchError>(())
            })?;
            let next = replied.and_then(|()| match link.next()? {
                Frame::Message(Message::Sync(next)) => {
                    paced(next.batch_bytes as usize, || staged.read(next, link))
                }
                _ => Err(io::Error::other("the primary has sent an unexpected message")),
            });
            if let Err(error) = next {
                break error;
            }
        };
        tracing::info!(%error, "the syncs from the primary have ended");
        self.batches.finish();
        Ok(Received { token, sections: staged.sections })
    }
}

/// The latest sync.
#[derive(Default)]
struct Staged {
    sections: Vec<Section>,
    /// It never shrinks, because growing it again would clear it each time.
    buffer: Vec<u8>,
    batch_bytes: usize,
}

impl Staged {
    /// Reads the batches of the next sync. After an error, the sections are still those of the last one.
    fn read(&mut self, sync: SyncHead, link: &mut impl Read) -> io::Result<()> {
        // The head of a batch is far smaller than a sixteenth of one page.
        let is_too_large = sync.batch_bytes > SYNC_BYTES_MAX + SYNC_BYTES_MAX / 16;
        if is_too_large || sync.sections.iter().skip(self.sections.len()).any(Option::is_none) {
            return Err(io::Error::other("the primary has sent a malformed sync"));
        }
        self.batch_bytes = sync.batch_bytes as usize;
        self.buffer.resize(self.batch_bytes.max(self.buffer.len()), 0);
        link.read_exact(&mut self.buffer[..self.batch_bytes])?;
        let mut before = std::mem::take(&mut self.sections).into_iter();
        let merged = sync.sections.into_iter().filter_map(|it| it.map(from_wire).or(before.next()));
        self.sections = merged.collect();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sync_keeps_the_sections_that_it_omits_and_a_partial_one_changes_none() {
        let mut staged = Staged::default();
        let mut read = |payloads: &[Option<u8>], mut batches: &[u8]| {
            let section =
                |byte| WireSection { kind: String::new(), version: 1, bytes: vec![byte].into() };
            let sections = payloads.iter().map(|it| it.map(section)).collect();
            let head = SyncHead { token: NonZeroU64::MIN, sections, batch_bytes: 2 };
            let is_whole = staged.read(head, &mut batches).is_ok();
            (is_whole, Vec::from_iter(staged.sections.iter().map(|it| it.bytes[0])))
        };
        assert_eq!(read(&[Some(1), Some(2)], b"ab"), (true, vec![1, 2]));
        assert_eq!(read(&[Some(3), None], b"ab"), (true, vec![3, 2]));
        assert_eq!(read(&[None, Some(4)], b"a"), (false, vec![3, 2]));
        assert_eq!(read(&[Some(5), None, None], b"ab"), (false, vec![3, 2]));
    }

    #[test]
    fn a_section_is_encoded_as_in_earlier_releases() {
        let (kind, payload) = ("vcpu".to_owned(), vec![0x80_u8; 300]);
        let released = postcard::to_vec(&(&kind, 1_u32, &payload)).unwrap();
        let section = WireSection { kind, version: 1, bytes: payload.into() };
        assert_eq!(postcard::to_vec(&section).unwrap(), released);
    }
}
