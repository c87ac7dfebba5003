//! The virtio NIC (virtio 1.2, 5.1), backed by a tap device.
//!
//! One thread per queue pair forwards packets in both directions (`pairs.rs`). virtio and the tap use the same
//! header, so offloaded work (checksum, segmentation) passes to the receiver: another guest, or the host's NIC.
//! When the guest provides no buffers or the rate limit is reached, the sender's queue backs up and the host's
//! queues then drop packets. Packets with a spoofed source MAC address are dropped unless the NIC allows spoofing.

mod announce;
mod limits;
mod merge;
mod pairs;
mod saved;
mod uplink;
mod vectored;

pub use bellwether_tap::{Tap, TapError};
pub use pairs::{PAIRS_MAX, queues_of};
pub use saved::NetV3;

pub(super) use limits::Limits;
pub(super) use uplink::{FRAME_BYTES_MIN, PACKET_BYTES_MAX, Uplink};

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicUsize, Ordering};
use std::time::Duration;

use bellwether_tap::{HEADER_BYTES, TUN_F_CSUM, TUN_F_TSO4, TUN_F_TSO6};
use bellwether_types::vm::NicOptions;
use bellwether_types::{LinkState, Mac};
use virtio_queue::Queue;
use vmm_sys_util::eventfd::EventFd;

use super::counters::NETWORK_RECEIVED;
use super::saved::SavedDevice;
use super::virtio::engine::{Backend, Broken, Engine, EngineV1, Queues};
use super::virtio::{
    FEATURE_EVENT_INDEX, FEATURE_INDIRECT, FEATURE_VERSION_1, Link, VirtioDevice, read_image,
};
use crate::GuestMemory;
use crate::base::clock;
use crate::base::gate::Gate;
use crate::devices::StateError;
use announce::Announce;
use pairs::Ends;
use vectored::{Body, HEAD_BYTES, LONG_BYTES};

/// The maximum size of a packet at the usual MTU, without segmentation offload. It includes the virtio header and a
/// VLAN tag.
const SHORT_BYTES: usize = HEADER_BYTES + 1518;

/// The indices of the queues within a virtio `Engine`, of which each queue pair has its own. Only the first pair's
/// engine has the `CONTROL` queue. That queue is used only if the NIC has a single pair or the driver has negotiated
/// multiqueue.
pub(super) const RECEIVE: usize = 0;
pub(super) const TRANSMIT: usize = 1;
const CONTROL: usize = 2;
const QUEUE_SIZES: [u16; queues_of(PAIRS_MAX)] = [256; queues_of(PAIRS_MAX)];
const DEVICE_TYPE: u16 = 1;
const PCI_CLASS: u32 = 0x02_0000;

const FEATURE_CSUM: u64 = 1 << 0;
const FEATURE_GUEST_CSUM: u64 = 1 << 1;
const FEATURE_MTU: u64 = 1 << 3;
const FEATURE_MAC: u64 = 1 << 5;
const FEATURE_GUEST_TSO4: u64 = 1 << 7;
const FEATURE_GUEST_TSO6: u64 = 1 << 8;
const FEATURE_HOST_TSO4: u64 = 1 << 11;
const FEATURE_HOST_TSO6: u64 = 1 << 12;
const FEATURE_MERGE: u64 = 1 << 15;
const FEATURE_STATUS: u64 = 1 << 16;
const FEATURE_CONTROL: u64 = 1 << 17;
const FEATURE_ANNOUNCE: u64 = 1 << 21;
const FEATURE_MQ: u64 = 1 << 22;
/// `VIRTIO_NET_CTRL_MQ`, `VIRTIO_NET_CTRL_MQ_VQ_PAIRS_SET`
const COMMAND_PAIRS: [u8; 2] = [4, 0];
/// `VIRTIO_NET_CTRL_ANNOUNCE`, `VIRTIO_NET_CTRL_ANNOUNCE_ACK`
const COMMAND_ANNOUNCED: [u8; 2] = [3, 0];
const STATUS_LINK_UP: u16 = 1;
const STATUS_ANNOUNCE: u16 = 2;
/// The queue count of a single-pair NIC in older VMM versions, which had no control queue.
const QUEUES_WITHOUT_CONTROL: usize = 2;

/// The maximum number of packets per batch in one direction, so that neither direction starves the other.
pub(super) const BURST: usize = 64;

/// One NIC.
pub struct Net {
    /// One engine for each queue pair. An engine serves its queues in its own thread.
    engines: Engines,
    doorbells: Vec<EventFd>,
    /// Number of queues offered to the driver.
    queues: AtomicUsize,
    /// The MTU that the guest is told; 0 on machine revision 1.
    mtu: AtomicU16,
    ends: Arc<Ends>,
    announce: Arc<Announce>,
    link: Arc<Link>,
}

impl Net {
    /// Creates a NIC with one queue pair for each element of `taps`. The elements are the queues of a single tap
    /// device.
    pub fn new(
        taps: Vec<Tap>,
        mac: Mac,
        options: &NicOptions,
        memory: GuestMemory,
        gate: Arc<Gate>,
        link: Arc<Link>,
    ) -> io::Result<Self> {
        let ends = Arc::new(Ends::new(Uplink::new(taps, mac, options, Arc::clone(&gate))));
        let limits = Limits::new(options.mbit_s);
        let pairs = ends.uplink.taps.len();
        let announce = Arc::new(Announce::default());
        let start = |pair| {
            let cable = Cable {
                ends: Arc::clone(&ends),
                pair,
                packet: vec![0; PACKET_BYTES_MAX].into_boxed_slice(),
                is_starved: false,
                expects_long: false,
                held: None,
                limits: limits.share(),
                announce: Arc::clone(&announce),
                link: Arc::clone(&link),
            };
            let (memory, gate, link) = (memory.clone(), Arc::clone(&gate), Arc::clone(&link));
            Engine::start_for("net", pairs::numbers_of(pair, pairs), memory, gate, link, cable)
        };
        let mut engines = Engines::default();
        for pair in 0..pairs {
            engines.0.push(start(pair)?);
        }
        let _new = ends.engines.set(engines.0.clone());
        let doorbells = pairs::doorbells(&engines.0)?;
        let queues = AtomicUsize::new(doorbells.len());
        Ok(Self { engines, doorbells, queues, mtu: 0.into(), ends, announce, link })
    }

    fn queues(&self) -> usize {
        self.queues.load(Ordering::SeqCst)
    }

    pub fn mac(&self) -> Mac {
        self.ends.uplink.mac
    }

    pub fn mtu(&self) -> u16 {
        self.mtu.load(Ordering::SeqCst)
    }

    pub fn set_mtu(&self, mtu: u16) {
        self.mtu.store(mtu, Ordering::SeqCst);
    }

    /// Changes the link state, and tells the guest.
    pub fn set_link(&self, state: LinkState) {
        if self.ends.uplink.set_link(state) {
            self.connect();
        }
    }

    /// Connects the tap when the guest resumes, and asks the guest to announce its addresses. Also tells the driver to
    /// read the link state again, because it may have changed while the guest was paused.
    pub fn connect(&self) {
        let is_up = self.ends.uplink.connect();
        self.link.notify_config();
        if is_up {
            self.announce.set_due();
            self.engines.0.iter().for_each(|engine| engine.ring());
        }
    }

    fn set_offloads(&self, features: u64) {
        self.ends.uplink.set_offloads(offloads(features));
    }
}

/// The engines, each of which serves one queue pair on its own thread. The threads end when the NIC is dropped.
#[derive(Default)]
struct Engines(Vec<Arc<Engine>>);

impl Drop for Engines {
    /// Ends the threads, which also closes the tap.
    fn drop(&mut self) {
        self.0.iter().for_each(|engine| engine.end());
    }
}

impl SavedDevice for Net {
    type Form = NetV3;

    fn save(&self) -> NetV3 {
        let engine = pairs::save(&self.engines.0, self.queues());
        let pairs = self.ends.in_use() as u16;
        let is_asked_to_announce = self.announce.is_asked();
        NetV3 { mac: self.mac(), engine, pairs, is_asked_to_announce }
    }

    fn restore(&self, state: &NetV3) -> Result<(), StateError> {
        if state.mac != self.mac() {
            return Err(StateError::OtherMac { saved: state.mac, actual: self.mac() });
        }
        let EngineV1 { features, is_broken, queues } = &state.engine;
        let found = queues.as_ref().map_or(self.queues(), Vec::len);
        if found != self.queues() {
            return Err(StateError::QueueCount { saved: found, actual: self.queues() });
        }
        let mut queues = queues.clone();
        for engine in &self.engines.0 {
            let queues = queues.as_mut().map(|all| pairs::share(engine, all));
            engine.restore(&EngineV1 { features: *features, is_broken: *is_broken, queues })?;
        }
        self.set_offloads(*features);
        self.announce.set_asked(state.is_asked_to_announce);
        if self.ends.set_in_use(state.pairs.into()) {
            Ok(())
        } else {
            Err(StateError::QueuePairs { pairs: state.pairs.into() })
        }
    }
}

/// The tap's offload flags for a guest that negotiated these features.
fn offloads(features: u64) -> u32 {
    let pairs = [
        (FEATURE_GUEST_CSUM, TUN_F_CSUM),
        (FEATURE_GUEST_CSUM | FEATURE_GUEST_TSO4, TUN_F_TSO4),
        (FEATURE_GUEST_CSUM | FEATURE_GUEST_TSO6, TUN_F_TSO6),
    ];
    pairs.into_iter().filter(|(needs, _)| features & needs == *needs).map(|(_, bit)| bit).sum()
}

/// The backend that one queue pair's thread runs.
struct Cable {
    ends: Arc<Ends>,
    pair: usize,
    packet: Box<[u8]>,
    /// Set while the driver has provided no receive buffer.
    is_starved: bool,
    /// Set if the last packet for the guest was long. The next one is then received directly into guest memory.
    expects_long: bool,
    /// A packet that waits for enough mergeable buffers.
    held: Option<(Vec<u8>, u64)>,
    limits: Limits,
    announce: Arc<Announce>,
    link: Arc<Link>,
}

impl Backend for Cable {
    const SUPPRESSES: bool = true;

    fn host(&self) -> Option<BorrowedFd<'_>> {
        let waits = self.is_starved || !self.is_in_use() || self.has_reached_limit(RECEIVE);
        if waits { None } else { Some(self.tap().as_fd()) }
    }

    fn rest(&self) -> Option<Duration> {
        let port = if self.watches_port() { self.ends.uplink.port_poll_interval() } else { None };
        self.limits.rest(clock::boottime_ns()).into_iter().chain(port).min()
    }

    fn serve(&mut self, queues: &mut Queues<'_>) -> Result<bool, Broken> {
        self.limits.begin();
        self.announce_if_forwarding();
        let obeyed = self.process_control_queue(queues)?;
        let sent = self.transmit(queues)?;
        let received = self.receive(queues)?;
        Ok([obeyed, sent, received].contains(&BURST))
    }
}

impl Cable {
    fn tap(&self) -> &Tap {
        &self.ends.uplink.taps[self.pair]
    }

    /// Whether this queue pair's thread polls the bridge port, to notice when it starts forwarding. Only the first
    /// pair's thread does.
    fn watches_port(&self) -> bool {
        self.pair == 0
    }

    /// Once the bridge port forwards, repeats the address announcements that the bridge dropped while STP blocked the
    /// port.
    fn announce_if_forwarding(&self) {
        if self.watches_port() && self.ends.uplink.announce_if_forwarding() {
            self.announce.set_due();
            self.ends.engines.get().into_iter().flatten().for_each(|engine| engine.ring());
        }
    }

    /// Whether the driver has enabled this pair.
    fn is_in_use(&self) -> bool {
        self.pair < self.ends.in_use()
    }

    /// The index of the control queue, if this pair's thread serves it. For a driver without multiqueue, the
    /// control queue directly follows the first pair.
    fn control(&self, features: u64) -> Option<usize> {
        let has_pairs = features & FEATURE_MQ != 0;
        match self.pair {
            0 if has_pairs || self.ends.uplink.taps.len() == 1 => Some(CONTROL),
            1 if !has_pairs => Some(RECEIVE),
            _ => None,
        }
    }

    /// Executes the commands in the control queue. Once the queue is empty, asks the guest to announce its addresses if
    /// that is due.
    fn process_control_queue(&mut self, queues: &mut Queues<'_>) -> Result<usize, Broken> {
        let Some(queue) = self.control(queues.features) else { return Ok(0) };
        for count in 0..BURST {
            let Some(chain) = queues.pop(queue)? else {
                if queues.features & FEATURE_ANNOUNCE != 0 && self.announce.ask() {
                    self.link.notify_config();
                }
                return Ok(count);
            };
            let mut command = [0; 4];
            let len = chain.gather(queues.memory, &mut command)?;
            let is_done = self.carry_out(&command[..len], queues.features);
            let written = chain.scatter(queues.memory, &[u8::from(!is_done)])?;
            queues.push(queue, chain.head, written)?;
        }
        Ok(BURST)
    }

    /// Executes a control command. Returns false if it is unknown, not negotiated, or fails.
    fn carry_out(&self, command: &[u8], features: u64) -> bool {
        match command.split_first_chunk::<2>() {
            Some((&COMMAND_PAIRS, &[low, high])) if features & FEATURE_MQ != 0 => {
                self.ends.set_in_use(u16::from_le_bytes([low, high]).into())
            }
            Some((&COMMAND_ANNOUNCED, _)) if features & FEATURE_ANNOUNCE != 0 => {
                self.announce.set_asked(false);
                true
            }
            _ => {
                tracing::debug!(?command, "unsupported NIC control command");
                false
            }
        }
    }

    fn has_reached_limit(&self, queue: usize) -> bool {
        self.limits.is_set() && self.limits.put_off(queue, clock::boottime_ns())
    }

    fn pay(&self, queue: usize, len: usize) {
        if self.limits.is_set() {
            self.limits.pay(queue, clock::boottime_ns(), len);
        }
    }

    fn transmit(&mut self, queues: &mut Queues<'_>) -> Result<usize, Broken> {
        for count in 0..BURST {
            if self.has_reached_limit(TRANSMIT) {
                return Ok(count);
            }
            let Some(chain) = queues.pop_output(TRANSMIT)? else { return Ok(count) };
            let body = Body::of(&chain.readable, queues.memory);
            if let Some(body) = body.filter(|body| body.len <= PACKET_BYTES_MAX) {
                chain.gather(queues.memory, &mut self.packet[..HEAD_BYTES])?;
                let (head, len) = (&self.packet[..HEAD_BYTES], body.len);
                self.pay(TRANSMIT, len);
                self.ends.uplink.send_by(self.pair, head, len, |tap| body.send(tap, head));
            } else {
                let len = chain.gather(queues.memory, &mut self.packet)?;
                self.pay(TRANSMIT, len);
                self.ends.uplink.send(self.pair, &self.packet[..len]);
            }
            queues.push(TRANSMIT, chain.head, 0)?;
        }
        Ok(BURST)
    }

    /// Reads the next packet into `body`, or else into the own buffer. Returns its length, if there is one.
    fn read_tap(&mut self, body: Option<Body<'_>>) -> Result<Option<usize>, Broken> {
        let tap = &self.ends.uplink.taps[self.pair];
        let received = match body {
            Some(body) => body.receive(tap, &mut self.packet),
            None => tap.receive(&mut self.packet),
        };
        match received {
            Ok(Some(len)) => {
                self.pay(RECEIVE, len);
                self.expects_long = len >= LONG_BYTES;
                Ok(Some(len))
            }
            // Reading also fails if the driver has just disabled this pair.
            Err(_) if self.is_in_use() => Err(Broken::Host("its tap device was removed")),
            _ => Ok(None),
        }
    }

    fn receive(&mut self, queues: &mut Queues<'_>) -> Result<usize, Broken> {
        for count in 0..BURST {
            if !self.is_in_use() || self.has_reached_limit(RECEIVE) {
                return Ok(count);
            }
            if queues.features & FEATURE_MERGE != 0 {
                if self.receive_merged(queues)? {
                    continue;
                }
                return Ok(count);
            }
            // A receive buffer has one descriptor for each page of the longest possible packet. Most packets fit into
            // the first descriptor, so read the others only if a long packet is expected.
            let expected = if self.expects_long { usize::MAX } else { SHORT_BYTES };
            let next = queues.pop_for(RECEIVE, expected)?;
            self.is_starved = next.is_none();
            let Some(mut chain) = next else { return Ok(count) };
            let body =
                if self.expects_long { Body::of(&chain.writable, queues.memory) } else { None };
            let body_len = body.as_ref().map(|body| body.len);
            let received = self.read_tap(body);
            let Ok(Some(len)) = received else {
                queues.unpop(RECEIVE);
                return received.map(|_| count);
            };
            if len > expected {
                queues.unpop(RECEIVE);
                chain = queues.pop(RECEIVE)?.ok_or(Broken::Available)?;
            }

            // Set the header's `num_buffers`, which is always 1 without mergeable buffers.
            self.packet[10..HEADER_BYTES].copy_from_slice(&1u16.to_le_bytes());
            let own = if body_len.is_some() { len.min(HEAD_BYTES) } else { len };
            let copied = chain.scatter(queues.memory, &self.packet[..own])?;
            let written = body_len.map_or(copied, |room| room.min(len) as u32);
            if (written as usize) < len {
                tracing::debug!(len, "a frame that exceeds the guest's buffer is dropped");
                if (written as usize) < HEADER_BYTES + FRAME_BYTES_MIN {
                    // The buffer is too small for any frame. Return it empty, because keeping it would block the queue.
                    queues.push(RECEIVE, chain.head, 0)?
                } else {
                    queues.unpop(RECEIVE)
                }
                continue;
            }
            NETWORK_RECEIVED.add(len.saturating_sub(HEADER_BYTES) as u64);
            queues.push(RECEIVE, chain.head, written)?;
        }
        Ok(BURST)
    }
}

impl VirtioDevice for Net {
    fn device_type(&self) -> u16 {
        DEVICE_TYPE
    }

    fn pci_class(&self) -> u32 {
        PCI_CLASS
    }

    fn features(&self) -> u64 {
        let queues = self.queues();
        let has = |has_it: bool, features: u64| if has_it { features } else { 0 };
        FEATURE_VERSION_1
            | has(queues > QUEUES_WITHOUT_CONTROL, FEATURE_CONTROL | FEATURE_ANNOUNCE)
            | has(queues > queues_of(1), FEATURE_MQ)
            | self.link.if_revised(FEATURE_EVENT_INDEX | FEATURE_MERGE | FEATURE_MTU)
            | FEATURE_INDIRECT
            | FEATURE_MAC
            | FEATURE_STATUS
            | FEATURE_CSUM
            | FEATURE_GUEST_CSUM
            | FEATURE_GUEST_TSO4
            | FEATURE_GUEST_TSO6
            | FEATURE_HOST_TSO4
            | FEATURE_HOST_TSO6
    }

    fn queue_sizes(&self) -> &[u16] {
        &QUEUE_SIZES[..self.queues()]
    }

    /// Reduces the NIC to one receive and one transmit queue, without a control queue, if an older VMM version offered
    /// the restored guest only those. Any other saved guest was offered all the queues of this version.
    fn limit_queues(&self, queues: usize) {
        if queues == QUEUES_WITHOUT_CONTROL {
            self.queues.store(queues, Ordering::SeqCst);
        }
    }

    /// The configuration space: mac (6 bytes), status (2), max_virtqueue_pairs (2) and mtu (2).
    fn read_config(&self, offset: u64, data: &mut [u8]) {
        let bit = |is_set: bool, bit: u16| if is_set { bit } else { 0 };
        let status = bit(self.ends.uplink.has_link(), STATUS_LINK_UP)
            | bit(self.announce.is_asked(), STATUS_ANNOUNCE);
        let pairs = (self.queues() / 2) as u16;
        let image = [
            &self.mac().0[..],
            &status.to_le_bytes(),
            &pairs.to_le_bytes(),
            &self.mtu().to_le_bytes(),
        ]
        .concat();
        read_image(&image, offset, data);
    }

    fn queue_events(&self) -> &[EventFd] {
        &self.doorbells[..self.queues()]
    }

    fn activate(&self, features: u64, mut queues: Vec<Option<Queue>>) {
        self.set_offloads(features);
        self.announce.reset();
        for engine in &self.engines.0 {
            engine.activate(features, pairs::share(engine, &mut queues));
        }
    }

    fn reset(&self) {
        self.engines.0.iter().for_each(|engine| engine.reset());
        self.ends.set_in_use(1);
        self.announce.reset();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tso_offload_requires_checksum_offload() {
        assert_eq!(offloads(0), 0);
        assert_eq!(offloads(FEATURE_GUEST_TSO4), 0);
        assert_eq!(offloads(FEATURE_GUEST_CSUM), TUN_F_CSUM);
        let all = FEATURE_GUEST_CSUM | FEATURE_GUEST_TSO4 | FEATURE_GUEST_TSO6;
        assert_eq!(offloads(all), 7);
    }
}
