//! The destination's end: a thread that accepts the source and fills guest memory.

use std::io::{self, Read};
use std::net::{TcpListener, TcpStream};
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicU64, Ordering};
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

use super::link::{Frame, Link, Message, POLL_INTERVAL, SyncHead, Timeout};
use super::sender::PAUSED_STALL_MAX;
use super::{DirectError, SYNC_BYTES_MAX, Ticket};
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

impl Received {
    fn new(token: Token, sections: Vec<(String, u32, Vec<u8>)>) -> Self {
        let section = |(kind, version, bytes)| Section { kind, version, bytes };
        Self { token, sections: sections.into_iter().map(section).collect() }
    }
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
    /// Listens for the source of this VM. The machine's memory must be empty.
    pub fn listen(ports: Ports, vm_id: VmId, machine: &Arc<Machine>) -> Result<Self, DirectError> {
        let ram = &machine.ram;
        let failed = |source| DirectError::Listen { ports, source };
        let (ticket, config) = Ticket::issue().map_err(failed)?;
        let listener = tcp::listen(ports).map_err(failed)?;
        let port = listener.local_addr().map_err(failed)?.port();
        let (stop, bytes) = (Arc::<StopSignal>::default(), Arc::<AtomicU64>::default());
        let mut session = Session {
            vm_id,
            machine: Arc::downgrade(machine),
            regions: regions(ram),
            batches: BatchReceiver::new(Arc::clone(ram))?,
            bytes: Arc::clone(&bytes),
        };
        let ((result_sender, result), signal) = (sync_channel(1), Arc::clone(&stop));
        let work = move || {
            if let Some(mut link) = accept(listener, &config, &signal) {
                let outcome = session.run(&mut link);
                let reason = outcome.as_ref().err().map(ToString::to_string);
                let _driver_gone = result_sender.send(outcome.map_err(DirectError::from));
                if let Some(reason) = reason {
                    tracing::warn!(reason, "the incoming migration has failed");
                    let _the_source_may_be_gone = link.send(&Message::Failed(reason));
                }
            }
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

/// Returns the first connection that authenticates with the ticket's key, and closes the listener.
fn accept(
    listener: TcpListener,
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
        let _accept_tells = poll(&mut [PollFd::new(&listener, PollFlags::IN)], Some(&interval));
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
}

impl Session {
    fn run(&mut self, link: &mut Link) -> Result<Received, BatchError> {
        let refused = |why: &str| Err(io::Error::other(why).into());
        match link.next()? {
            Frame::Message(Message::Hello { vm_id, regions })
                if vm_id == self.vm_id && regions == self.regions => {}
            _ => return refused("the destination was prepared for another VM or memory size"),
        }
        link.send(&Message::Done)?;
        loop {
            match link.next()? {
                Frame::Batch => {
                    // Count at least one byte, so that a batch with only all-zero pages also counts as progress.
                    self.bytes.fetch_add(self.batches.receive(link)?.max(1), Ordering::Relaxed);
                }
                Frame::Message(Message::Mark) => link.send(&Message::Done)?,
                Frame::Message(Message::End { token, sections }) => {
                    self.batches.finish();
                    return Ok(Received::new(Token::Sealed(token), sections));
                }
                Frame::Message(Message::Sync(first)) => return self.follow(link, first),
                Frame::Message(_) => return refused("the source has sent an unexpected message"),
            }
        }
    }

    /// Applies syncs until the link ends. Each is applied only when it is whole, so the memory always matches the result.
    fn follow(&mut self, link: &mut Link, mut sync: SyncHead) -> Result<Received, BatchError> {
        let mut staged = Vec::new();
        stage(link, &sync, &mut staged)?;
        // The first acknowledgement tells the primary that this standby could take over.
        let first = Received::new(Token::Standby(sync.token), sync.sections.clone());
        let machine = self.machine.upgrade().ok_or_else(|| io::Error::other("it is stopping"))?;
        machine.check_received(first.sections).map_err(|it| io::Error::other(it.to_string()))?;
        drop(machine);
        let error = loop {
            // A reply that fails here may still have arrived.
            let replied = link.send(&Message::Done);
            let mut batches = &staged[..];
            while !batches.is_empty() {
                self.batches.receive(&mut batches)?;
            }
            let next = replied.and_then(|()| match link.next()? {
                Frame::Message(Message::Sync(next)) => {
                    stage(link, &next, &mut staged).map(|()| next)
                }
                _ => Err(io::Error::other("the primary has sent an unexpected message")),
            });
            match next {
                Ok(next) => sync = next,
                Err(error) => break error,
            }
        };
        tracing::info!(%error, "the syncs from the primary have ended");
        self.batches.finish();
        Ok(Received::new(Token::Standby(sync.token), sync.sections))
    }
}

/// Reads the batches of a sync.
fn stage(link: &mut Link, sync: &SyncHead, into: &mut Vec<u8>) -> io::Result<()> {
    // The head of a batch is far smaller than a sixteenth of one page.
    if sync.batch_bytes > SYNC_BYTES_MAX + SYNC_BYTES_MAX / 16 {
        return Err(io::Error::other("the primary has sent too large a sync"));
    }
    into.resize(sync.batch_bytes as usize, 0);
    link.read_exact(into)
}
