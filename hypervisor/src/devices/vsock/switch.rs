//! The vsock device thread, which forwards packets between the guest's queues and the host's sockets.
//!
//! All resources are bounded. New connections are refused at the connection limit, and a guest that accepts no replies
//! gets no more of its packets processed. Sockets are edge-triggered (`EPOLLET`), so one that cannot be served yet does
//! not keep waking the thread.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Bound::{Excluded, Unbounded};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustix::event::Timespec;
use rustix::event::epoll::{self, Event, EventData, EventFlags};

use super::connection::Connection;
use super::listener::{Listener, asked_port};
use super::packet::{GUEST_CID, HEADER_BYTES, HOST_CID, Header, STREAM, op};
use super::{EVENT, RECEIVE, Shared, TRANSMIT};
use crate::base::clock;
use crate::devices::virtio::engine::{Backend, Broken, Queues};

/// The connection limit. It includes clients that have not sent their `CONNECT` line yet.
const CONNECTIONS_MAX: usize = 256;
/// The maximum number of RST packets queued for the guest.
const REFUSALS_MAX: usize = 64;
/// The maximum payload of a packet, the same as in Linux.
const DATA_BYTES_MAX: usize = 64 << 10;
/// The maximum number of packets per batch in one direction.
const BURST: usize = 64;
/// The timeout for a client's `CONNECT` line, and for a reply from the guest.
const RESPONSE_TIMEOUT_NS: u64 = 10_000_000_000;
/// The clock for timeouts advances by at most this much at a time, so that a pause or a migration causes no timeouts.
const STEP_NS: u64 = 1_000_000_000;
/// The first host-side port number for connections that clients initiate.
const FIRST_PORT: u32 = 1 << 30;
/// A reserved port number that no connection can use.
const NO_PORT: u32 = u32::MAX;

/// The key of a connection: (host port, guest port). A client that has not sent its `CONNECT` line yet is keyed by
/// `NO_PORT` and a number that we assign.
type Key = (u32, u32);
const LISTENER_KEY: Key = (NO_PORT, NO_PORT);

pub struct Switch {
    listener: Option<Listener>,
    events: OwnedFd,
    /// Clients that have not sent their `CONNECT` line yet, with the time at which they connected.
    undecided: BTreeMap<u32, (UnixStream, u64)>,
    connections: BTreeMap<Key, Connection>,
    refusals: VecDeque<Header>,
    packet: Box<[u8]>,
    /// The connection that last sent a packet to the guest, for round-robin scheduling.
    last: Key,
    next_port: u32,
    /// Whether a client may still be waiting to be accepted, because we stopped accepting at the connection limit.
    has_callers: bool,
    now: u64,
    looked_ns: u64,
    shared: Arc<Shared>,
}

fn data(key: Key) -> EventData {
    EventData::new_u64(u64::from(key.0) << 32 | u64::from(key.1))
}

fn watched() -> EventFlags {
    EventFlags::IN | EventFlags::OUT | EventFlags::RDHUP | EventFlags::ET
}

impl Switch {
    pub fn new(listener: Option<Listener>, shared: Arc<Shared>) -> io::Result<Self> {
        let events = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        if let Some(listener) = &listener {
            listener.socket.set_nonblocking(true)?;
            epoll::add(
                &events,
                &listener.socket,
                data(LISTENER_KEY),
                EventFlags::IN | EventFlags::ET,
            )?;
        }
        Ok(Self {
            listener,
            events,
            undecided: BTreeMap::new(),
            connections: BTreeMap::new(),
            refusals: VecDeque::new(),
            packet: vec![0; HEADER_BYTES + DATA_BYTES_MAX].into_boxed_slice(),
            last: LISTENER_KEY,
            next_port: FIRST_PORT,
            has_callers: false,
            now: 0,
            looked_ns: clock::boottime_ns(),
            shared,
        })
    }

    fn look_at_clock(&mut self) {
        let now = clock::boottime_ns();
        self.now += now.saturating_sub(self.looked_ns).min(STEP_NS);
        self.looked_ns = now;
    }

    fn is_full(&self) -> bool {
        self.undecided.len() + self.connections.len() >= CONNECTIONS_MAX
    }

    /// Processes the pending socket events. Returns true if there may be more.
    fn process_host_events(&mut self) -> bool {
        let mut events = [Event { flags: EventFlags::empty(), data: EventData::new_u64(0) }; BURST];
        let at_once = Timespec { tv_sec: 0, tv_nsec: 0 };
        let Ok(count) = epoll::wait(&self.events, &mut events[..], Some(&at_once)) else {
            return false;
        };
        for event in &events[..count] {
            let (key, flags) = (event.data.u64(), event.flags);
            let key = ((key >> 32) as u32, key as u32);
            match key {
                LISTENER_KEY => self.has_callers = true,
                (NO_PORT, number) => {
                    self.decide(number);
                    // A client that has closed its end will never finish its `CONNECT` line.
                    if flags.contains(EventFlags::RDHUP) {
                        self.undecided.remove(&number);
                    }
                }
                key => {
                    if let Some(connection) = self.connections.get_mut(&key) {
                        let gone = EventFlags::HUP | EventFlags::ERR;
                        connection.wake(flags.intersects(gone), self.now);
                    }
                }
            }
        }
        while self.has_callers && !self.is_full() {
            self.let_in();
        }
        count == BURST
    }

    /// Accepts the next client, which must then send its `CONNECT` line.
    fn let_in(&mut self) {
        let Some(Ok(client)) = self.listener.as_ref().map(Listener::accept) else {
            self.has_callers = false;
            return;
        };
        let number = self.free_port(|switch, port| switch.undecided.contains_key(&port));
        if epoll::add(&self.events, &client, data((NO_PORT, number)), watched()).is_ok() {
            self.undecided.insert(number, (client, self.now));
        }
    }

    /// Finds an unused port number. There are far more numbers than connections, so this terminates.
    fn free_port(&mut self, is_taken: impl Fn(&Self, u32) -> bool) -> u32 {
        loop {
            let port = self.next_port;
            self.next_port = FIRST_PORT | ((port + 1) % FIRST_PORT);
            if !is_taken(self, port) {
                return port;
            }
        }
    }

    /// Reads a client's `CONNECT` line, which may still be incomplete. A client that sends anything else is dropped.
    fn decide(&mut self, number: u32) {
        let Some((client, since)) = self.undecided.remove(&number) else { return };
        match asked_port(&client) {
            Ok(None) => drop(self.undecided.insert(number, (client, since))),
            Ok(Some(port)) => {
                let host =
                    self.free_port(|switch, host| switch.connections.contains_key(&(host, port)));
                if epoll::modify(&self.events, &client, data((host, port)), watched()).is_ok() {
                    self.connections.insert((host, port), Connection::asked(client, self.now));
                }
            }
            Err(error) => tracing::debug!(%error, "vsock client sent no valid CONNECT line"),
        }
    }

    /// Whether the queue of RST packets is full. If so, no packets from the guest are processed until the guest has
    /// accepted some RSTs.
    fn is_deaf(&self) -> bool {
        self.refusals.len() >= REFUSALS_MAX
    }

    /// Processes a batch of packets from the guest. Returns true if there may be more.
    fn process_guest_packets(&mut self, queues: &mut Queues<'_>) -> Result<bool, Broken> {
        for _ in 0..BURST {
            if self.is_deaf() {
                return Ok(false);
            }
            let Some(chain) = queues.pop_output(TRANSMIT)? else { return Ok(false) };
            let len = chain.gather(queues.memory, &mut self.packet)?;
            queues.push(TRANSMIT, chain.head, 0)?;
            self.take(len);
        }
        Ok(true)
    }

    /// Processes the guest's packet of `len` bytes in `self.packet`. One that is shorter than a header is ignored.
    fn take(&mut self, len: usize) {
        let Some((header, data)) = self.packet[..len].split_first_chunk::<HEADER_BYTES>() else {
            return;
        };
        let header = Header::read(header);
        let key = (header.to_port, header.from_port);
        if header.op == op::RESET {
            self.connections.remove(&key);
            return;
        }
        let is_ours =
            (header.from_cid, header.to_cid, header.kind) == (GUEST_CID, HOST_CID, STREAM);
        let data = if is_ours { data.get(..header.len as usize) } else { None };
        let is_taken = match (data, self.connections.get_mut(&key)) {
            (Some(data), Some(connection)) => {
                connection.process_packet(&header, data, self.now) && !connection.is_over()
            }
            (Some(_), None) => header.op == op::REQUEST && self.connect(key, &header),
            (None, _) => false,
        };
        if !is_taken {
            // The connection has ended or does not exist.
            self.connections.remove(&key);
            self.refusals.push_back(header.refusal());
        }
    }

    /// Connects the guest to a listener of the host, if there is one.
    fn connect(&mut self, key: Key, header: &Header) -> bool {
        let Some(listener) = &self.listener else { return false };
        if self.is_full() || key.0 == NO_PORT {
            return false;
        }
        let reached = listener.reach(key.0).and_then(|socket| {
            epoll::add(&self.events, &socket, data(key), watched())?;
            Ok(socket)
        });
        match reached {
            Ok(socket) => {
                self.connections.insert(key, Connection::accepted(socket, header));
                true
            }
            Err(error) => {
                tracing::debug!(%error, port = key.0, "vsock connection from the guest to the host failed");
                false
            }
        }
    }

    /// Sends a batch of packets to the guest. Returns true if there may be more.
    fn send_to_guest(&mut self, queues: &mut Queues<'_>) -> Result<bool, Broken> {
        for _ in 0..BURST {
            let Some(chain) = queues.pop(RECEIVE)? else { return Ok(false) };
            let room: usize = chain.writable.iter().map(|piece| piece.len as usize).sum();
            let Some(room) = room.checked_sub(HEADER_BYTES) else {
                return Err(Broken::Host("a receive buffer is too small for the packet header"));
            };
            let Some(len) = self.next_packet(room) else {
                queues.unpop(RECEIVE);
                return Ok(false);
            };
            let written = chain.scatter(queues.memory, &self.packet[..len])?;
            queues.push(RECEIVE, chain.head, written)?;
        }
        Ok(true)
    }

    /// Builds the next packet for the guest, and returns its length. Connections are served round-robin.
    fn next_packet(&mut self, room: usize) -> Option<usize> {
        let (place, data) = self.packet.split_first_chunk_mut::<HEADER_BYTES>()?;
        if let Some(refusal) = self.refusals.pop_front() {
            refusal.write(place);
            return Some(HEADER_BYTES);
        }
        let room = room.min(data.len());
        let mut ask = |(key, connection): (&Key, &mut Connection)| {
            Some((*key, connection.next(&mut data[..room], self.now)?))
        };
        let mut behind = self.connections.range_mut((Excluded(self.last), Unbounded));
        let next = behind.find_map(&mut ask);
        let next = next.or_else(|| self.connections.iter_mut().find_map(&mut ask));
        let (key, mut header) = next?;
        header.from_cid = HOST_CID;
        header.to_cid = GUEST_CID;
        header.kind = STREAM;
        (header.from_port, header.to_port) = key;
        header.write(place);
        self.last = key;
        Some(HEADER_BYTES + header.len as usize)
    }

    /// Closes the connections that have timed out, or that have ended and delivered all their data. Each closed
    /// connection queues only one RST, so the RST queue stays bounded.
    fn sweep(&mut self) {
        let now = self.now;
        let is_late = |since: u64| now - since > RESPONSE_TIMEOUT_NS;
        self.undecided.retain(|_, (_, since)| !is_late(*since));
        let refusals = &mut self.refusals;
        self.connections.retain(|key, connection| {
            let is_over = connection.is_over() || connection.waits_since.is_some_and(is_late);
            if is_over {
                let (host, guest) = *key;
                let ended = Header { from_port: guest, to_port: host, ..Header::of_guest() };
                refusals.push_back(ended.refusal());
            }
            !is_over
        });
    }

    /// Sends a pending transport reset event, which tells the guest that all its connections are gone.
    fn send_transport_reset(&self, queues: &mut Queues<'_>) -> Result<(), Broken> {
        const TRANSPORT_RESET: [u8; 4] = [0; 4];
        if !self.shared.owes_reset.load(Ordering::SeqCst) {
            return Ok(());
        }
        let Some(chain) = queues.pop(EVENT)? else { return Ok(()) };
        let written = chain.scatter(queues.memory, &TRANSPORT_RESET)?;
        self.shared.owes_reset.store(false, Ordering::SeqCst);
        queues.push(EVENT, chain.head, written)
    }
}

impl Backend for Switch {
    fn host(&self) -> Option<BorrowedFd<'_>> {
        Some(self.events.as_fd())
    }

    fn rest(&self) -> Option<Duration> {
        let mut connections = self.connections.values();
        let waits = self.has_callers
            || !self.undecided.is_empty()
            || connections.any(|it| it.waits_since.is_some());
        waits.then_some(Duration::from_nanos(STEP_NS))
    }

    fn serve(&mut self, queues: &mut Queues<'_>) -> Result<bool, Broken> {
        if self.shared.is_new.swap(false, Ordering::SeqCst) {
            self.connections.clear();
            self.refusals.clear();
        }
        self.look_at_clock();
        self.send_transport_reset(queues)?;
        let has_more = [self.process_guest_packets(queues)?, self.process_host_events()];
        self.sweep();
        let was_deaf = self.is_deaf();
        let has_more = self.send_to_guest(queues)? || has_more.contains(&true);
        // If a full RST queue blocked the guest's packets and now has space, run again. The guest will not send another
        // notification for packets that it has already queued.
        Ok(has_more || was_deaf && !self.is_deaf())
    }
}
