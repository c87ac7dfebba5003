//! virtio-vsock streams to the host. The guest echoes the data of every incoming connection. It also connects to
//! the host once, and echoes on that connection too.
//!
//! Each stream buffers one packet. A host that sends more violates flow control, which the guest reports as a fatal
//! error.

use super::lane::{BUFFER_BYTES, Lane, Place};
use super::transport::{DRIVER_OK, FEATURE_VERSION_1, Reason, Transport};
use crate::{pci, println};

const VENDOR_DEVICE: u32 = 0x1053_1af4;
const HOST: u64 = 2;
const STREAM: u16 = 1;
const HEADER_BYTES: usize = 44;
const ROOM: usize = 1000;
const STREAMS: usize = 4;
/// The guest's port for its outgoing connection.
const OWN_PORT: u32 = 1024;
const GREETING: &[u8] = b"hello\n";

const REQUEST: u16 = 1;
const RESPONSE: u16 = 2;
const RESET: u16 = 3;
const SHUTDOWN: u16 = 4;
const DATA: u16 = 5;
const CREDIT_UPDATE: u16 = 6;
const CREDIT_REQUEST: u16 = 7;
const NO_SEND: u32 = 2;
const NOTHING_MORE: u32 = 3;

static PLACES: [Place; 3] = [const { Place::new() }; 3];

/// The fields of a packet header that this driver uses.
#[derive(Clone, Copy, Default)]
struct Header {
    host_port: u32,
    own_port: u32,
    len: u32,
    op: u16,
    flags: u32,
    room: u32,
    passed: u32,
}

impl Header {
    fn read_from_host(packet: &[u8]) -> Self {
        let word =
            |at: usize| packet[at..at + 4].iter().rev().fold(0, |sum, b| sum << 8 | u32::from(*b));
        Self {
            host_port: word(16),
            own_port: word(20),
            len: word(24),
            op: (word(28) >> 16) as u16,
            flags: word(32),
            room: word(36),
            passed: word(40),
        }
    }

    fn write(&self, own_cid: u64, packet: &mut [u8]) {
        packet[..8].copy_from_slice(&own_cid.to_le_bytes());
        packet[8..16].copy_from_slice(&HOST.to_le_bytes());
        let kind = u32::from(STREAM) | u32::from(self.op) << 16;
        let words =
            [self.own_port, self.host_port, self.len, kind, self.flags, self.room, self.passed];
        for (place, word) in packet[16..].as_chunks_mut().0.iter_mut().zip(words) {
            *place = word.to_le_bytes();
        }
    }
}

#[derive(Clone, Copy)]
struct Stream {
    host_port: u32,
    own_port: u32,
    /// The control operation to send next, or 0 for none.
    owed: u16,
    bytes: [u8; ROOM],
    len: usize,
    /// The number of received bytes that have been echoed (`fwd_cnt`).
    passed: u32,
    sent: u32,
    host_buffer_bytes: u32,
    host_passed: u32,
    /// The host has shut down its sending side.
    is_ending: bool,
}

impl Stream {
    fn new(host_port: u32, own_port: u32, owed: u16) -> Self {
        Self {
            host_port,
            own_port,
            owed,
            bytes: [0; ROOM],
            len: 0,

            passed: 0,
            sent: 0,
            host_buffer_bytes: 0,
            host_passed: 0,
            is_ending: false,
        }
    }

    fn take(&mut self, header: &Header, data: &[u8]) {
        (self.host_buffer_bytes, self.host_passed) = (header.room, header.passed);
        match header.op {
            DATA => {
                let Some(place) = self.bytes.get_mut(self.len..self.len + data.len()) else {
                    crate::fatal!("vsock room={} kept={} got={}", ROOM, self.len, data.len());
                };
                place.copy_from_slice(data);
                self.len += data.len();
            }
            RESPONSE => {
                self.bytes[..GREETING.len()].copy_from_slice(GREETING);
                // `passed` (vsock's `fwd_cnt`) must count only echoed bytes, which came from the host. Sending
                // `GREETING` will add its length to `passed`, so subtract that length now.
                self.len = GREETING.len();
                self.passed = self.passed.wrapping_sub(GREETING.len() as u32);
            }
            CREDIT_REQUEST => self.owed = CREDIT_UPDATE,
            SHUTDOWN => self.is_ending |= header.flags & NO_SEND != 0,
            _ => {}
        }
    }

    /// Returns the next packet's header, if there is one, and writes its payload to `data`.
    fn next(&mut self, data: &mut [u8]) -> Option<Header> {
        let host_has = self.sent.wrapping_sub(self.host_passed);
        let room = self.host_buffer_bytes.saturating_sub(host_has) as usize;
        let len = self.len.min(room);
        let op = match core::mem::take(&mut self.owed) {
            0 if len > 0 => DATA,
            0 if self.len == 0 && core::mem::take(&mut self.is_ending) => SHUTDOWN,
            0 => return None,
            owed => owed,
        };
        let len = if op == DATA { len } else { 0 };
        data[..len].copy_from_slice(&self.bytes[..len]);
        self.bytes.copy_within(len.., 0);
        self.len -= len;
        self.sent = self.sent.wrapping_add(len as u32);
        self.passed = self.passed.wrapping_add(len as u32);
        let flags = if op == SHUTDOWN { NOTHING_MORE } else { 0 };
        let (host_port, own_port, passed) = (self.host_port, self.own_port, self.passed);
        Some(Header { host_port, own_port, len: len as u32, op, flags, room: ROOM as u32, passed })
    }
}

pub struct Vsock {
    input: Lane,
    output: Lane,
    events: Lane,
    own_cid: u64,
    /// The host's port to which the guest connects.
    call: u32,
    streams: [Option<Stream>; STREAMS],
    /// The reset that has yet to be sent in reply to a packet for a stream that does not exist.
    refused: Option<Header>,
}

impl Vsock {
    /// Starts the driver. Returns `None` if there is no vsock device. Call it only once.
    pub fn start(call: u32) -> Option<Self> {
        let function = pci::functions().find(|f| f.vendor_device() == VENDOR_DEVICE)?;
        match Self::begin(function, call) {
            Ok(vsock) => Some(vsock),
            Err(reason) => {
                println!("warn vsock {reason}");
                None
            }
        }
    }

    fn begin(function: pci::Function, call: u32) -> Result<Self, Reason> {
        let transport = Transport::begin(function, FEATURE_VERSION_1)?;
        let [first, second, third] = &PLACES;
        let mut vsock = Self {
            input: Lane::new(&transport, 0, first)?,
            output: Lane::new(&transport, 1, second)?,
            events: Lane::new(&transport, 2, third)?,
            own_cid: transport.device_u64(0),
            call,
            streams: [None; STREAMS],
            refused: None,
        };
        transport.add_status(DRIVER_OK);
        vsock.input.listen();
        vsock.events.listen();
        vsock.call_host();
        Ok(vsock)
    }

    fn call_host(&mut self) {
        self.streams[0] = Some(Stream::new(self.call, OWN_PORT, REQUEST));
    }

    /// Called each tick. Receives one packet and sends one.
    pub fn drive(&mut self) {
        let mut is_reset = false;
        self.events.receive(|_| is_reset = true);
        if is_reset {
            println!("vsock reset");
            self.streams = [None; STREAMS];
            self.call_host();
        }
        if self.refused.is_none() {
            let Self { input, streams, refused, .. } = self;
            input.receive(|packet| take(packet, streams, refused));
        }
        if !self.output.is_free() {
            return;
        }
        let mut packet = [0; BUFFER_BYTES];
        let mut streams = self.streams.iter_mut().flatten();
        let next = self
            .refused
            .take()
            .or_else(|| streams.find_map(|s| s.next(&mut packet[HEADER_BYTES..])));
        if let Some(header) = next {
            header.write(self.own_cid, &mut packet);
            self.output.send(&packet[..HEADER_BYTES + header.len as usize]);
        }
    }
}

fn take(packet: &[u8], streams: &mut [Option<Stream>; STREAMS], refused: &mut Option<Header>) {
    let header = Header::read_from_host(packet);
    let data = &packet[HEADER_BYTES..];
    let is_it = |place: &&mut Option<Stream>| {
        place.is_some_and(|s| (s.host_port, s.own_port) == (header.host_port, header.own_port))
    };
    if let Some(place) = streams.iter_mut().find(is_it) {
        match place {
            Some(stream) if header.op != RESET => stream.take(&header, data),
            _ => *place = None,
        }
        return;
    }
    let free = streams.iter_mut().find(|place| place.is_none());
    match (header.op, free) {
        (RESET, _) => {}
        (REQUEST, Some(place)) => {
            let mut stream = Stream::new(header.host_port, header.own_port, RESPONSE);
            stream.take(&header, data);
            *place = Some(stream);
        }
        _ => *refused = Some(Header { op: RESET, len: 0, ..header }),
    }
}
