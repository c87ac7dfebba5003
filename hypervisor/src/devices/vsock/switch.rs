//! The vsock device thread, which forwards packets between the guest's queues and the host's sockets.
//!
//! All resources are bounded. New connections are refused at the connection limit, and the guest's packets are not
//! processed while it accepts no replies. Sockets are edge-triggered (`EPOLLET`), so one that cannot be served yet
//! does not keep waking the thread.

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
use crate::clock;
use crate::devices::virtio::engine::{Backend, Broken, Queues};

/// With those that have not said yet what they want.
const CONNECTIONS_MAX: usize = 256;
/// Refusals that the guest has not taken.
const REFUSALS_MAX: usize = 64;
/// The most that a packet carries; Linux sends as much.
const DATA_BYTES_MAX: usize = 64 << 10;
/// Packets that are moved in one go in one direction.
const BURST: usize = 64;
/// How long a client may take to say what it wants, and the guest to answer.
const RESPONSE_TIMEOUT_NS: u64 = 10_000_000_000;
/// Time counts in steps of so much at most: a guest that is paused or moved misses no deadline.
const STEP_NS: u64 = 1_000_000_000;
/// Ports of the host's side of connections that clients begin.
const FIRST_PORT: u32 = 1 << 30;
/// In the place of a port: nobody can have this one.
const NO_PORT: u32 = u32::MAX;

/// The ports of a connection: the host's, the guest's. That of a client which has not said what it wants is
/// a number of ours.
type Key = (u32, u32);
const LISTENER_KEY: Key = (NO_PORT, NO_PORT);

pub struct Switch {
    listener: Option<Listener>,
    events: OwnedFd,
    /// Clients that have not said yet what they want, and since when.
    undecided: BTreeMap<u32, (UnixStream, u64)>,
    connections: BTreeMap<Key, Connection>,
    refusals: VecDeque<Header>,
    packet: Box<[u8]>,
    /// The connection that had the last packet for the guest: the next one goes before it.
    last: Key,
    next_port: u32,
    /// A client may be waiting to be accepted, because the connection limit was reached.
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

    /// Hears what has happened to the sockets. True if there may be more.
    fn hear_host(&mut self) -> bool {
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
                    // A client that has closed its end will never finish its line.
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

    /// Lets the next client in. It has to say what it wants.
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

    /// A number that is not taken; there are far more than connections.
    fn free_port(&mut self, is_taken: impl Fn(&Self, u32) -> bool) -> u32 {
        loop {
            let port = self.next_port;
            self.next_port = FIRST_PORT | ((port + 1) % FIRST_PORT);
            if !is_taken(self, port) {
                return port;
            }
        }
    }

    /// A client has said something, and perhaps all that it has to say. One that says something else goes.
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

    /// Whether the guest has to take refusals before more of it is heard.
    fn is_deaf(&self) -> bool {
        self.refusals.len() >= REFUSALS_MAX
    }

    /// Hears the guest. True if there may be more.
    fn hear_guest(&mut self, queues: &mut Queues<'_>) -> Result<bool, Broken> {
        for _ in 0..BURST {
            if self.is_deaf() {
                return Ok(false);
            }
            let Some(chain) = queues.pop(TRANSMIT)? else { return Ok(false) };
            let len = chain.gather(queues.memory, &mut self.packet)?;
            queues.push(TRANSMIT, chain.head, 0)?;
            self.take(len);
        }
        Ok(true)
    }

    /// Takes the packet of the guest that has so many bytes. One that is none is nobody's.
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
        let data = data.get(..header.len as usize).filter(|_| is_ours);
        let is_taken = match (data, self.connections.get_mut(&key)) {
            (Some(data), Some(connection)) => {
                connection.hear(&header, data, self.now) && !connection.is_over()
            }
            (Some(_), None) => header.op == op::REQUEST && self.connect(key, &header),
            (None, _) => false,
        };
        if !is_taken {
            // It is over, or there is none.
            self.connections.remove(&key);
            self.refusals.push_back(header.refusal());
        }
    }

    /// Connects the guest to a listener of the host, if there is one.
    fn connect(&mut self, key: Key, header: &Header) -> bool {
        let Some(listener) = self.listener.as_ref().filter(|_| !self.is_full() && key.0 != NO_PORT)
        else {
            return false;
        };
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

    /// Gives the guest what there is for it. True if there may be more.
    fn tell_guest(&mut self, queues: &mut Queues<'_>) -> Result<bool, Broken> {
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

    /// Writes the next packet for the guest; answers how long it is. Connections take turns.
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
        (header.from_cid, header.to_cid, header.kind) = (HOST_CID, GUEST_CID, STREAM);
        (header.from_port, header.to_port) = key;
        header.write(place);
        self.last = key;
        Some(HEADER_BYTES + header.len as usize)
    }

    /// Ends what has waited for too long, and what is over since its client took the last bytes. Each
    /// connection makes one refusal more, so that there are never many.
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

    /// A guest whose connections have been left behind hears that none of them is there any more.
    fn tell_reset(&self, queues: &mut Queues<'_>) -> Result<(), Broken> {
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
        self.tell_reset(queues)?;
        let has_more = [self.hear_guest(queues)?, self.hear_host()];
        self.sweep();
        let was_deaf = self.is_deaf();
        let has_more = self.tell_guest(queues)? || has_more.contains(&true);
        // What the guest has said meanwhile rings no more.
        Ok(has_more || was_deaf && !self.is_deaf())
    }
}
