//! The lab's networks. Each is one switch with a port per host. A port is a socket of QEMU's stream network backend,
//! which prefixes each frame with its length. This needs no privileges or host devices, and each link can be cut in
//! each direction.
//!
//! ```text
//! host --socket--> reader --(cut out?)--> by address --(cut in?)--> queue --> writer --socket--> host
//! ```
//!
//! When a host's QEMU exits, its port stays and waits for the next QEMU. A host that reads nothing (it is frozen) fills
//! its own queue, and further frames are dropped, as in any switch.

use std::collections::BTreeMap;
use std::io::{self, BufReader, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::thread;

use anyhow::{Context, Result};
use parking_lot::Mutex;
use serde::Serialize;

/// The number of frames queued for a slow host.
const QUEUE_FRAMES: usize = 1024;
/// The maximum size of a frame, which is QEMU's own limit.
const FRAME_BYTES_MAX: usize = 68 << 10;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Network {
    Management,
    Storage,
    Guests,
}

impl Network {
    pub const ALL: [Self; 3] = [Self::Management, Self::Storage, Self::Guests];

    pub fn name(self) -> &'static str {
        match self {
            Self::Management => "management",
            Self::Storage => "storage",
            Self::Guests => "guests",
        }
    }

    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|network| network.name() == text)
    }
}

/// The direction as seen by the host: `Out` is what it sends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    In,
    Out,
    Both,
}

type Frame = Arc<[u8]>;

/// One host's end of one network.
struct Port {
    mac: [u8; 6],
    queue: SyncSender<Frame>,
    cut_in: AtomicBool,
    cut_out: AtomicBool,
    /// The number of frames, in either direction, that were dropped because the cable was cut.
    lost: AtomicU64,
}

/// The ports of each network, with the names of their hosts.
type Switches = BTreeMap<Network, Vec<(String, Arc<Port>)>>;

/// For each MAC address of a virtual interface, that of the port on which it was last seen.
type Learnt = BTreeMap<(Network, Vec<u8>), [u8; 6]>;

/// All networks.
#[derive(Clone, Default)]
pub struct Fabric {
    switches: Arc<Mutex<Switches>>,
    learnt: Arc<Mutex<Learnt>>,
}

/// The MAC address of a host's NIC, which encodes the network and the host's number.
pub fn mac(network: Network, host_index: u8) -> [u8; 6] {
    [0x52, 0x54, 0x00, 0x1a, network as u8, host_index]
}

pub fn mac_text(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

impl Fabric {
    /// Adds a port, to which a machine connects at `socket`.
    pub fn attach(&self, network: Network, host: &str, mac: [u8; 6], socket: &Path) -> Result<()> {
        let listener = UnixListener::bind(socket)
            .with_context(|| format!("listen on {}", socket.display()))?;
        let (queue, frames) = sync_channel(QUEUE_FRAMES);
        let port = Arc::new(Port {
            mac,
            queue,
            cut_in: AtomicBool::new(false),
            cut_out: AtomicBool::new(false),
            lost: AtomicU64::new(0),
        });
        self.switches.lock().entry(network).or_default().push((host.to_owned(), port.clone()));
        let stream: Socket = Arc::default();
        let fabric = self.clone();
        let connected = stream.clone();
        thread::spawn(move || fabric.accept(&listener, network, &port, &connected));
        thread::spawn(move || write_frames(&frames, &stream));
        Ok(())
    }

    /// Cuts a cable, or plugs it in again.
    pub fn set_cut(
        &self,
        network: Network,
        host: &str,
        direction: Direction,
        cut: bool,
    ) -> Result<()> {
        let port = self.port(network, host)?;
        if direction != Direction::Out {
            port.cut_in.store(cut, Ordering::Relaxed);
        }
        if direction != Direction::In {
            port.cut_out.store(cut, Ordering::Relaxed);
        }
        Ok(())
    }

    /// The number of frames that have been dropped so far because this cable was cut.
    pub fn lost(&self, network: Network, host: &str) -> Result<u64> {
        Ok(self.port(network, host)?.lost.load(Ordering::Relaxed))
    }

    fn port(&self, network: Network, host: &str) -> Result<Arc<Port>> {
        let switches = self.switches.lock();
        let found = switches.get(&network).into_iter().flatten().find(|(name, _)| name == host);
        let (_, port) = found
            .with_context(|| format!("{host} has no link to the {} network", network.name()))?;
        Ok(port.clone())
    }

    pub fn heal_all(&self) {
        for (_, port) in self.switches.lock().values().flatten() {
            port.cut_in.store(false, Ordering::Relaxed);
            port.cut_out.store(false, Ordering::Relaxed);
        }
    }

    fn accept(&self, listener: &UnixListener, network: Network, port: &Arc<Port>, stream: &Socket) {
        for connection in listener.incoming().flatten() {
            *stream.lock() = connection.try_clone().ok();
            // When the machine disconnects, the port waits for the next one.
            let _ = self.forward(connection, network, port);
            *stream.lock() = None;
        }
    }

    fn forward(&self, stream: UnixStream, network: Network, port: &Arc<Port>) -> io::Result<()> {
        let mut reader = BufReader::with_capacity(256 << 10, stream);
        loop {
            let frame = read_frame(&mut reader)?;
            if port.cut_out.load(Ordering::Relaxed) {
                port.lost.fetch_add(1, Ordering::Relaxed);
            } else if frame.len() >= 18 {
                self.deliver(&frame, network, port);
            }
        }
    }

    fn deliver(&self, frame: &Frame, network: Network, from: &Arc<Port>) {
        // A frame begins with its four-byte length, followed by the destination address.
        let to = &frame[4..10];
        let switches = self.switches.lock();
        let ports = switches.get(&network).map_or(&[][..], Vec::as_slice);
        let mut learnt = self.learnt.lock();
        // A guest that has migrated must be reachable before it has sent anything.
        if network == Network::Storage && from.mac != frame[10..16] {
            learnt.insert((network, frame[10..16].to_vec()), from.mac);
        }
        let to = learnt.get(&(network, to.to_vec())).map_or(to, |mac| mac);
        let known = ports.iter().find(|(_, port)| port.mac == to);
        let others = ports.iter().filter(|(_, port)| !Arc::ptr_eq(port, from));
        let targets =
            others.filter(|(_, port)| known.is_none_or(|(_, known)| Arc::ptr_eq(port, known)));
        for (_, port) in targets {
            if port.cut_in.load(Ordering::Relaxed) {
                port.lost.fetch_add(1, Ordering::Relaxed);
                continue;
            }
            match port.queue.try_send(frame.clone()) {
                // If the queue is full, the frame is dropped.
                Ok(()) | Err(TrySendError::Full(_) | TrySendError::Disconnected(_)) => {}
            }
        }
    }
}

type Socket = Arc<Mutex<Option<UnixStream>>>;

/// Reads a frame and keeps its length prefix, so that it can be forwarded unchanged.
fn read_frame(reader: &mut impl Read) -> io::Result<Frame> {
    let mut length = [0; 4];
    reader.read_exact(&mut length)?;
    let bytes = u32::from_be_bytes(length) as usize;
    if bytes > FRAME_BYTES_MAX {
        return Err(io::Error::other(format!("a frame of {bytes} bytes")));
    }
    let mut frame = vec![0; 4 + bytes];
    frame[..4].copy_from_slice(&length);
    reader.read_exact(&mut frame[4..])?;
    Ok(frame.into())
}

fn write_frames(frames: &Receiver<Frame>, stream: &Socket) {
    for frame in frames {
        let connected = stream.lock().as_ref().map(UnixStream::try_clone);
        // If no machine is connected, or it disconnects meanwhile, the frame is dropped.
        if let Some(Ok(mut connected)) = connected {
            let _ = connected.write_all(&frame);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct TestNic(UnixStream);

    impl TestNic {
        fn plug(fabric: &Fabric, directory: &Path, host: &str, index: u8) -> Self {
            let socket = directory.join(host);
            fabric.attach(Network::Storage, host, mac(Network::Storage, index), &socket).unwrap();
            let stream = UnixStream::connect(&socket).unwrap();
            stream.set_read_timeout(Some(std::time::Duration::from_secs(5))).unwrap();
            Self(stream)
        }

        fn send(&mut self, to: [u8; 6], text: &[u8]) {
            let mut frame = ((6 + 8 + text.len()) as u32).to_be_bytes().to_vec();
            frame.extend(to);
            frame.extend([0; 8]);
            frame.extend(text);
            self.0.write_all(&frame).unwrap();
        }

        fn receive(&mut self) -> Vec<u8> {
            read_frame(&mut self.0).unwrap()[18..].to_vec()
        }
    }

    const EVERYBODY: [u8; 6] = [0xff; 6];

    #[test]
    fn link_can_be_cut_in_each_direction_separately() {
        let directory = std::env::temp_dir().join(format!("bw-fabric-{}", uuid::Uuid::new_v4()));
        std::fs::create_dir(&directory).unwrap();
        let fabric = Fabric::default();
        let mut a = TestNic::plug(&fabric, &directory, "a", 1);
        let mut b = TestNic::plug(&fabric, &directory, "b", 2);
        let mut c = TestNic::plug(&fabric, &directory, "c", 3);
        // A broadcast must reach both other hosts, and a unicast only its destination. First wait until frames get
        // through, because nothing else shows that a port's writer thread has its connection.
        until_received(&mut a, &mut b);
        until_received(&mut b, &mut a);
        until_received(&mut a, &mut c);
        a.send(mac(Network::Storage, 2), b"for b");
        a.send(EVERYBODY, b"for all");
        assert_eq!((drain(&mut b, b"for all"), drain(&mut c, b"for all")), (true, false));

        fabric.set_cut(Network::Storage, "b", Direction::In, true).unwrap();
        a.send(EVERYBODY, b"lost");
        until_lost(&fabric, 1);
        b.send(EVERYBODY, b"from b");
        assert!(!drain(&mut a, b"from b"));
        fabric.set_cut(Network::Storage, "b", Direction::In, false).unwrap();
        fabric.set_cut(Network::Storage, "b", Direction::Out, true).unwrap();
        b.send(EVERYBODY, b"lost");
        until_lost(&fabric, 2);
        a.send(EVERYBODY, b"end");
        assert!(!drain(&mut b, b"end"), "what came while the cable was cut came later");
        fabric.heal_all();
        b.send(EVERYBODY, b"end");
        assert!(!drain(&mut a, b"end"), "what was sent while the cable was cut came later");
        std::fs::remove_dir_all(directory).unwrap();
    }

    fn until_lost(fabric: &Fabric, frames: u64) {
        while fabric.lost(Network::Storage, "b").unwrap() < frames {
            thread::yield_now();
        }
    }

    fn until_received(from: &mut TestNic, to: &mut TestNic) {
        to.0.set_read_timeout(Some(std::time::Duration::from_millis(50))).unwrap();
        loop {
            from.send(EVERYBODY, b"hello");
            if read_frame(&mut to.0).is_ok() {
                break;
            }
        }
        to.0.set_read_timeout(Some(std::time::Duration::from_secs(5))).unwrap();
    }

    /// Reads frames up to the one with the text `last`. Returns true if any earlier frame had a text other than
    /// `hello`.
    fn drain(nic: &mut TestNic, last: &[u8]) -> bool {
        let mut other = false;
        loop {
            match nic.receive() {
                text if text == last => return other,
                text => other |= text != b"hello",
            }
        }
    }
}
