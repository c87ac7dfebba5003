//! One vsock connection, between a client's unix socket and the guest's packets.
//!
//! ```text
//! a client of the host:  Asked ---- the guest answers ----> Open
//! a guest:                          its request ----------> Open
//!
//! Each side can shut down receiving and sending. The connection ends when the guest has shut down both and
//! the client has all earlier data. When the client shuts down both, the guest must answer within a timeout.
//! ```

use std::collections::VecDeque;
use std::io::{ErrorKind, Read, Write};
use std::mem::take;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;

use super::flow::Flow;
use super::packet::{Header, NO_RECEIVE, NO_SEND, NOTHING_MORE, op};

/// The control packets that are still to be sent to the guest.
#[derive(Default)]
struct PendingControl {
    /// The pending handshake packet: `REQUEST` or `RESPONSE`.
    greeting: Option<u16>,
    credit_update: bool,
    shutdown: bool,
}

pub struct Connection {
    socket: UnixStream,
    flow: Flow,
    /// Data from the guest that the client has not accepted yet.
    outbox: VecDeque<u8>,
    owed: PendingControl,
    is_open: bool,
    /// Whether the client's socket may have unread data.
    is_readable: bool,
    /// Set if the guest has no buffer space left for this connection, and has been sent a credit request.
    is_stalled: bool,
    /// The shutdown flags of each side.
    guest_ended: u32,
    client_ended: u32,
    /// When the host began to wait for the guest's reply. `None` if no reply is awaited.
    pub waits_since: Option<u64>,
}

impl Connection {
    /// Creates a connection that a host client has requested.
    pub fn asked(socket: UnixStream, now: u64) -> Self {
        Self::new(socket, op::REQUEST, Some(now))
    }

    /// Creates a connection that the guest has made to a listener on the host.
    pub fn accepted(socket: UnixStream, request: &Header) -> Self {
        let mut connection = Self::new(socket, op::RESPONSE, None);
        connection.flow.process_packet(request);
        connection.is_open = true;
        connection
    }

    fn new(socket: UnixStream, greeting: u16, waits_since: Option<u64>) -> Self {
        Self {
            socket,
            flow: Flow::default(),
            outbox: VecDeque::new(),
            owed: PendingControl { greeting: Some(greeting), ..PendingControl::default() },
            is_open: false,
            is_readable: true,
            is_stalled: false,
            guest_ended: 0,
            client_ended: 0,
            waits_since,
        }
    }

    /// Handles an event on the client's socket. `is_gone` means that the client has closed it.
    pub fn wake(&mut self, is_gone: bool, now: u64) {
        self.is_readable = true;
        if is_gone {
            self.end_client(NO_RECEIVE, now);
        }
        self.flush(now);
    }

    /// Processes a packet from the guest. Returns false if the connection must be reset.
    pub fn process_packet(&mut self, header: &Header, data: &[u8], now: u64) -> bool {
        self.flow.process_packet(header);
        self.is_stalled &= self.flow.room() == 0;
        match header.op {
            op::RESPONSE if !self.is_open => return self.open(header.to_port),
            op::DATA if self.is_open && self.guest_ended & NO_SEND == 0 => {
                if !self.flow.take(data.len()) {
                    return false;
                }
                self.outbox.extend(data);
            }
            op::SHUTDOWN if self.is_open => self.end_guest(header.flags),
            op::CREDIT_UPDATE => {}
            op::CREDIT_REQUEST => self.owed.credit_update = true,
            _ => return false,
        }
        self.flush(now);
        true
    }

    /// Opens the connection after the guest has accepted it, and sends the host-side port number to the client.
    fn open(&mut self, port: u32) -> bool {
        self.is_open = true;
        self.waits_since = None;
        // This is the first write to the socket, so it cannot block.
        self.socket.write_all(format!("OK {port}\n").as_bytes()).is_ok()
    }

    fn end_guest(&mut self, flags: u32) {
        let new_flags = flags & NOTHING_MORE & !self.guest_ended;
        self.guest_ended |= new_flags;
        if new_flags & NO_RECEIVE != 0 {
            // This makes the client's next write fail.
            let _gone_already = self.socket.shutdown(Shutdown::Read);
        }
    }

    fn end_client(&mut self, flags: u32, now: u64) {
        if self.client_ended | flags != self.client_ended {
            self.client_ended |= flags;
            self.owed.shutdown = true;
        }
        if self.client_ended == NOTHING_MORE {
            self.waits_since.get_or_insert(now);
        }
    }

    /// Whether the guest has shut down both directions, and all its data has been delivered.
    pub fn is_over(&self) -> bool {
        self.guest_ended == NOTHING_MORE && self.outbox.is_empty()
    }

    /// Writes as much buffered data to the client as its socket accepts.
    fn flush(&mut self, now: u64) {
        while !self.outbox.is_empty() {
            let passed = match self.client_ended & NO_RECEIVE {
                0 => self.socket.write(self.outbox.as_slices().0),
                _ => Ok(self.outbox.len()),
            };
            match passed {
                Ok(len) => {
                    self.outbox.drain(..len);
                    self.owed.credit_update |= self.flow.pass(len);
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(_) => self.end_client(NO_RECEIVE, now),
            }
        }
        if self.guest_ended & NO_SEND != 0 {
            let _gone_already = self.socket.shutdown(Shutdown::Write);
        }
    }

    /// The header of the next packet for the guest, if any, without CIDs and ports. Its payload is written to `data`.
    pub fn next(&mut self, data: &mut [u8], now: u64) -> Option<Header> {
        let (op, len) = self.next_op(data, now)?;
        let flags = if op == op::SHUTDOWN { self.client_ended } else { 0 };
        let mut header = Header { op, flags, len: len as u32, ..Header::default() };
        self.flow.send(len);
        self.flow.tell(&mut header);
        self.owed.credit_update = false;
        Some(header)
    }

    fn next_op(&mut self, data: &mut [u8], now: u64) -> Option<(u16, usize)> {
        if let Some(greeting) = self.owed.greeting.take() {
            return Some((greeting, 0));
        }
        if !self.is_open {
            return None;
        }
        if let Some(len) = self.read(data, now) {
            return Some((op::DATA, len));
        }
        if self.owed.credit_update {
            return Some((op::CREDIT_UPDATE, 0));
        }
        if self.wants_to_send() && !self.is_stalled {
            self.is_stalled = true;
            return Some((op::CREDIT_REQUEST, 0));
        }
        take(&mut self.owed.shutdown).then_some((op::SHUTDOWN, 0))
    }

    fn wants_to_send(&self) -> bool {
        let is_over = self.guest_ended & NO_RECEIVE != 0 || self.client_ended & NO_SEND != 0;
        self.is_readable && !is_over
    }

    /// Reads from the client's socket, but no more than the guest has buffer space (credit) for.
    fn read(&mut self, data: &mut [u8], now: u64) -> Option<usize> {
        let len = data.len().min(self.flow.room());
        if len == 0 || !self.wants_to_send() {
            return None;
        }
        match self.socket.read(&mut data[..len]) {
            Ok(0) => self.end_client(NO_SEND, now),
            Ok(len) => return Some(len),
            Err(error) if error.kind() == ErrorKind::WouldBlock => self.is_readable = false,
            Err(_) => self.end_client(NOTHING_MORE, now),
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::super::flow::BUFFER_BYTES;
    use super::*;

    fn connected() -> (UnixStream, Connection) {
        let (client, ours) = UnixStream::pair().unwrap();
        ours.set_nonblocking(true).unwrap();
        let request = Header { op: op::REQUEST, room: 100, ..Header::of_guest() };
        let mut connection = Connection::accepted(ours, &request);
        assert_eq!(next_packet(&mut connection).0, op::RESPONSE);
        (client, connection)
    }

    fn next_packet(connection: &mut Connection) -> (u16, u32, Vec<u8>) {
        let mut data = [0; 1000];
        let header = connection.next(&mut data, 0).unwrap();
        (header.op, header.flags, data[..header.len as usize].to_vec())
    }

    fn guest_sends(connection: &mut Connection, op: u16, flags: u32, data: &[u8]) -> bool {
        connection.process_packet(&Header { op, flags, room: 100, ..Header::of_guest() }, data, 0)
    }

    #[test]
    fn each_direction_can_be_shut_down_separately() {
        let (mut client, mut connection) = connected();
        client.write_all(b"last words").unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        assert_eq!(next_packet(&mut connection), (op::DATA, 0, b"last words".to_vec()));
        assert_eq!(next_packet(&mut connection), (op::SHUTDOWN, NO_SEND, vec![]));
        assert!(guest_sends(&mut connection, op::DATA, 0, b"answer"));
        assert!(guest_sends(&mut connection, op::SHUTDOWN, NOTHING_MORE, &[]));
        assert!(connection.is_over());
        let mut answer = String::new();
        client.read_to_string(&mut answer).unwrap();
        assert_eq!(answer, "answer");
    }

    #[test]
    fn guest_credit_limits_the_data_and_is_requested_once() {
        let (mut client, mut connection) = connected();
        client.write_all(&[7; 150]).unwrap();
        assert_eq!(next_packet(&mut connection), (op::DATA, 0, vec![7; 100]));
        assert_eq!(next_packet(&mut connection).0, op::CREDIT_REQUEST);
        assert_eq!(connection.next(&mut [0; 1000], 0), None);
        let update = Header { op: op::CREDIT_UPDATE, room: 100, passed: 100, ..Header::of_guest() };
        assert!(connection.process_packet(&update, &[], 0));
        assert_eq!(next_packet(&mut connection), (op::DATA, 0, vec![7; 50]));
    }

    #[test]
    fn guest_that_exceeds_its_credit_is_reset() {
        let (_client, mut connection) = connected();
        let mut sent = 0;
        // The socket buffers some of the data, and the connection the rest.
        while guest_sends(&mut connection, op::DATA, 0, &[7; BUFFER_BYTES / 4]) {
            sent += 1;
            assert!(sent < 1000, "the connection was never reset");
        }
        assert!(connection.outbox.len() <= BUFFER_BYTES);
        assert!(!guest_sends(&mut connection, op::RESPONSE, 0, &[]), "it was open already");
    }
}
