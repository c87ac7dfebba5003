//! The datagrams by which nodes learn that a LUN's server can send, and which server it is.

use std::io;
use std::net::{Ipv6Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use bellwether_types::NodeId;

use super::network::{Network, PROBE_PORT};

/// A probe is as long as its answer.
pub const PROBE_BYTES: usize = 20;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Answer {
    pub node: NodeId,
    pub epoch: u32,
    /// Differs between two starts of a server.
    pub instance: u64,
}

impl Answer {
    pub fn encode(self) -> Vec<u8> {
        [&self.node.0.to_be_bytes()[..], &self.epoch.to_be_bytes(), &self.instance.to_be_bytes()]
            .concat()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (node, rest) = bytes.split_first_chunk()?;
        let (epoch, rest) = rest.split_first_chunk()?;
        Some(Self {
            node: NodeId(u64::from_be_bytes(*node)),
            epoch: u32::from_be_bytes(*epoch),
            instance: u64::from_be_bytes(*rest.first_chunk()?),
        })
    }
}

pub struct Prober(UdpSocket);

impl Prober {
    pub fn new() -> io::Result<Self> {
        UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).map(Self)
    }

    /// Sends a probe, and passes on each answer that arrives within `interval`.
    pub fn round(&self, network: Network, interval: Duration, mut heard: impl FnMut(Answer)) {
        let (server, end) =
            (SocketAddr::new(network.server().into(), PROBE_PORT), Instant::now() + interval);
        let _counts_as_silence = self.0.send_to(&[0; PROBE_BYTES], server);
        let mut bytes = [0; PROBE_BYTES];
        while let Some(left) = end.checked_duration_since(Instant::now()) {
            if self.0.set_read_timeout(Some(left)).is_ok()
                && let Ok((length, from)) = self.0.recv_from(&mut bytes)
                && (from.ip(), from.port()) == (server.ip(), server.port())
                && let Some(answer) = Answer::decode(&bytes[..length])
            {
                heard(answer);
            }
        }
    }
}
