//! The host's side of a NIC of any model: its tap, its link state, and the filter for spoofed addresses.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bellwether_tap::{HEADER_BYTES, Tap};
use bellwether_types::vm::NicOptions;
use bellwether_types::{LinkState, Mac, Spoofing};
use parking_lot::Mutex;

use crate::base::gate::Gate;
use crate::devices::counters::NETWORK_SENT;

/// The shortest Ethernet frame, without its checksum.
pub const FRAME_BYTES_MIN: usize = 60;
/// The largest packet with segmentation offload, including its header.
pub const PACKET_BYTES_MAX: usize = HEADER_BYTES + 65_550;
/// How often a bridge port is polled while it is not yet forwarding.
const PORT_POLL_INTERVAL: Duration = Duration::from_millis(100);

pub struct Uplink {
    /// The queues of one tap. The first is used to query and change the whole tap.
    pub taps: Vec<Tap>,
    pub mac: Mac,
    allows_spoofing: bool,
    has_link: AtomicBool,
    /// Locked while `connect` reads the vCPU gate and sets the tap up or down to match. The guest may resume between
    /// those two steps, and a stale result must not overwrite a newer one.
    connecting: Mutex<()>,
    /// Set if the bridge dropped the last announcement of the MAC address. The announcement is repeated once the bridge
    /// port forwards.
    awaits_port: AtomicBool,
    gate: Arc<Gate>,
}

impl Uplink {
    pub fn new(taps: Vec<Tap>, mac: Mac, options: &NicOptions, gate: Arc<Gate>) -> Self {
        Self {
            taps,
            mac,
            allows_spoofing: options.spoofing == Spoofing::Allow,
            has_link: AtomicBool::new(options.link == LinkState::Up),
            connecting: Mutex::default(),
            awaits_port: AtomicBool::new(false),
            gate,
        }
    }

    /// The link state that the guest is to see.
    pub fn has_link(&self) -> bool {
        self.has_link.load(Ordering::SeqCst)
    }

    /// Sets the link state. Returns true if it has changed, in which case the NIC must call [`Self::connect`].
    pub fn set_link(&self, state: LinkState) -> bool {
        let up = state == LinkState::Up;
        self.has_link.swap(up, Ordering::SeqCst) != up
    }

    /// Brings the tap up and announces the MAC address if the link is on and the guest is running. Otherwise takes the
    /// tap down. Returns whether the tap is up. A paused guest's tap stays down, because the VM may be running
    /// elsewhere.
    pub fn connect(&self) -> bool {
        let connecting = self.connecting.lock();
        let up = self.has_link() && self.gate.is_open();
        let connected = self.taps[0].set_link(up);
        self.awaits_port.store(up && matches!(connected, Ok(false)), Ordering::SeqCst);
        drop(connecting);
        if let Err(error) = connected {
            tracing::error!(%error, up, "cannot set the NIC's link state");
            return false;
        }
        if up {
            self.announce();
        }
        up
    }

    /// How long to wait before calling [`Self::announce_if_forwarding`] again. `None` if no announcement is waiting for
    /// the bridge port to forward.
    pub fn port_poll_interval(&self) -> Option<Duration> {
        self.awaits_port.load(Ordering::SeqCst).then_some(PORT_POLL_INTERVAL)
    }

    /// Announces the guest's MAC address again once the bridge port forwards, because the bridge dropped the first
    /// announcement while STP blocked the port. Returns whether the announcement was repeated.
    pub fn announce_if_forwarding(&self) -> bool {
        let is_due = self.awaits_port.load(Ordering::SeqCst) && self.taps[0].is_forwarding();
        if is_due {
            self.awaits_port.store(false, Ordering::SeqCst);
            self.announce();
        }
        is_due
    }

    fn announce(&self) {
        let tap = &self.taps[0];
        if let Err(error) = tap.send(&announcement(self.mac)) {
            tracing::warn!(%error, tap = tap.name(), "the guest's MAC address could not be announced");
        }
    }

    /// Sets the offloads (checksum, segmentation) that the guest accepts in received packets.
    pub fn set_offloads(&self, offloads: u32) {
        if let Err(error) = self.taps[0].set_offloads(offloads) {
            tracing::warn!(%error, "cannot set the NIC's offloads");
        }
    }

    /// Counts a packet from the guest, and sends it unless its source address is spoofed. `packet` begins with the
    /// tap's header.
    pub fn send(&self, queue: usize, packet: &[u8]) {
        self.send_by(queue, packet, packet.len(), |tap| tap.send(packet));
    }

    /// Like `send`, for a packet of `len` bytes that the closure writes to the tap. `head` must hold the packet's first
    /// bytes, because the source address is checked there.
    pub fn send_by(
        &self,
        queue: usize,
        head: &[u8],
        len: usize,
        send: impl FnOnce(&Tap) -> std::io::Result<()>,
    ) {
        const SOURCE: Range<usize> = HEADER_BYTES + 6..HEADER_BYTES + 12;
        let tap = &self.taps[queue];
        NETWORK_SENT.add(len.saturating_sub(HEADER_BYTES) as u64);
        if !self.allows_spoofing && head.get(SOURCE) != Some(&self.mac.0[..]) {
            tracing::debug!(
                len,
                tap = tap.name(),
                "dropped a packet with a spoofed source MAC address"
            );
        // The host refuses a malformed packet, and any packet while its queue is full.
        } else if let Err(error) = send(tap) {
            tracing::debug!(%error, len, tap = tap.name(), "cannot send a packet");
        }
    }
}

/// Builds a RARP request (RFC 903) for the guest's own address, which needs no reply. It is a broadcast from that
/// address, so that bridges and switches learn where the guest is now.
fn announcement(mac: Mac) -> Vec<u8> {
    const RARP: [u8; 2] = [0x80, 0x35];
    /// The RARP header: Ethernet, IPv4, the lengths of their addresses, and the opcode "reverse request".
    const REQUEST: [u8; 8] = [0, 1, 8, 0, 6, 4, 0, 3];
    let mut packet = [&[0; HEADER_BYTES][..], &[0xff; 6], &mac.0, &RARP, &REQUEST].concat();
    for _sender_then_target in 0..2 {
        packet.extend(mac.0);
        packet.extend([0; 4]);
    }
    packet.resize(HEADER_BYTES + FRAME_BYTES_MIN, 0);
    packet
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rarp_announcement_uses_the_guests_mac_address() {
        let mac: Mac = "02:00:5e:10:00:01".parse().unwrap();
        let packet = announcement(mac);
        assert_eq!(packet.len(), 12 + 60);
        assert_eq!(packet[..12], [0; 12]);
        assert_eq!(packet[12..18], [0xff; 6]);
        assert_eq!(packet[18..24], mac.0);
        assert_eq!(packet[24..34], [0x80, 0x35, 0, 1, 8, 0, 6, 4, 0, 3]);
        assert_eq!((&packet[34..40], &packet[44..50]), (&mac.0[..], &mac.0[..]));
    }
}
