//! Fuzzes the vsock device, with clients on the host and a server on port 52. The device's packets must be well-formed,
//! and carry only data that the clients or the server have sent.

use std::cell::{Cell, RefCell};
use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};

use bellwether_vmm::devices::vsock::{HEADER_BYTES, Header, Listener, Vsock, op};
use bellwether_vmm::machine::slots::{Host, Unit};
use tempfile::TempDir;

use super::Subject;
use crate::driver::Conduct;
use crate::input::Seed;

const SOCKET: &str = "vsock.sock";
/// A placeholder port in the guest's packets. It is replaced by the port of the last client that connected, which an
/// input cannot know in advance.
const CALLER: u32 = 1;
const SENT: u8 = b's';

const CONNECT: u64 = 0;
const SEND: u64 = 1;
const RECEIVE: u64 = 2;
const SHUT_DOWN: u64 = 3;
const CLOSE: u64 = 4;

pub struct Sockets {
    units: [Unit<Vsock>; 1],
    server: UnixListener,
    streams: RefCell<Vec<UnixStream>>,
    caller: Cell<u32>,
    directory: TempDir,
}

impl Sockets {
    pub fn new(host: &Host) -> Self {
        let directory = crate::scratch();
        let path = directory.path().join(SOCKET);
        let listener = Listener { socket: UnixListener::bind(&path).unwrap(), path };
        let server = UnixListener::bind(directory.path().join(format!("{SOCKET}_52"))).unwrap();
        server.set_nonblocking(true).unwrap();
        let units = [host.vsock(Some(listener)).unwrap()];
        Self { units, server, streams: RefCell::default(), caller: Cell::new(0), directory }
    }

    fn accept(&self) {
        self.streams.borrow_mut().extend(self.server.incoming().map_while(Result::ok));
    }
}

fn packet(to_port: u32, op: u16, flags: u32, data: &[u8]) -> Vec<u8> {
    let (len, mut bytes) = (data.len() as u32, [0; HEADER_BYTES]);
    Header { from_port: 9, to_port, op, flags, len, room: 100, ..Header::of_guest() }
        .write(&mut bytes);
    [&bytes, data].concat()
}

impl Subject for Sockets {
    type Device = Vsock;
    /// Empty, because a request on any queue may have to wait: the device processes no packets from the guest while the
    /// guest accepts no replies.
    const PROMPT: &[usize] = &[];

    fn units(&self) -> &[Unit<Vsock>] {
        &self.units
    }

    fn seeds(&self) -> Vec<Seed> {
        let send = |seed: Seed, packet: Vec<u8>| seed.offer(1, &packet, 0).offer(0, &[], 200).run();
        let talk = |seed: Seed, port| {
            let seed = send(seed, packet(port, op::DATA, 0, b"hello")).host(SEND, &[0; 9]);
            let seed = send(seed, packet(port, op::CREDIT_REQUEST, 0, &[])).host(RECEIVE, &[]);
            send(seed.host(SHUT_DOWN, &[]), packet(port, op::SHUTDOWN, 3, &[])).host(CLOSE, &[])
        };
        let called = Seed::default().host(CONNECT, b"CONNECT 9\n").offer(0, &[], 200).run();
        vec![
            talk(send(Seed::default().offer(2, &[], 4), packet(52, op::REQUEST, 0, &[])), 52),
            talk(send(called, packet(CALLER, op::RESPONSE, 0, &[])), CALLER),
        ]
    }

    /// Errors are ignored, because the device may rightly have closed the stream.
    fn act(&self, action: u64, bytes: &[u8]) {
        self.accept();
        let mut streams = self.streams.borrow_mut();
        let (action, index) = (action % 5, (action / 5) as usize % streams.len().max(1));
        if action == CONNECT {
            let mut stream = UnixStream::connect(self.directory.path().join(SOCKET)).unwrap();
            let _sent =
                stream.write(bytes.split_inclusive(|it| *it == b'\n').next().unwrap_or_default());
            return streams.push(stream);
        }
        let Some(mut stream) = streams.get(index) else { return };
        stream.set_nonblocking(true).unwrap();
        match action {
            SEND => drop(stream.write(&vec![SENT; bytes.len() * 16])),
            RECEIVE => drop(stream.read_to_end(&mut Vec::new())),
            SHUT_DOWN => drop(stream.shutdown([Shutdown::Write, Shutdown::Read][bytes.len() % 2])),
            _ => drop(streams.remove(index)),
        }
    }

    fn prepare(&self, _: usize, payload: &mut [u8]) -> Conduct {
        if let Some(bytes) = payload.first_chunk_mut()
            && Header::read(bytes).to_port == CALLER
        {
            Header { to_port: self.caller.get(), ..Header::read(bytes) }.write(bytes);
        }
        Conduct::Honest
    }

    fn check_answer(&self, queue: usize, answer: &[u8]) {
        if queue != 0 {
            return;
        }
        let (header, data) = answer.split_first_chunk().expect("a packet without a header");
        let header = Header::read(header);
        assert!(data == vec![SENT; header.len as usize], "{header:?} has other data");
        if header.op == op::REQUEST {
            self.caller.set(header.from_port);
        }
    }

    fn finish(&self) {
        self.accept();
        self.streams.take();
    }
}
