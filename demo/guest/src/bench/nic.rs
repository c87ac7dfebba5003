//! The load generator's network jobs. They offload checksums and TCP segmentation to the device.
//!
//! Receive buffers are laid out as in Linux: single pages if the device supports mergeable buffers, and otherwise
//! chains of pages that hold the longest frame.

use super::dma::Dma;
use super::ring::{self, Ring};
use super::waiter::Waiter;
use super::{NS_PER_MS, Totals, negotiate};
use crate::ram::Ram;
use crate::virtio::net::VENDOR_DEVICE;
use crate::virtio::transport::{DRIVER_OK, Reason};
use bellwether_guest_logic::bench::{FRAME_BYTES_MAX, HOST_MAC, NET_HEADER_BYTES, headers};
use bellwether_guest_logic::pages::PAGE_BYTES;

/// The required virtio-net features: `CSUM`, `GUEST_CSUM`, `MAC`, `GUEST_TSO4` and `HOST_TSO4`.
const REQUIRED: u64 = 1 | 1 << 1 | 1 << 5 | 1 << 7 | 1 << 11;
const FEATURE_MERGEABLE: u64 = 1 << 15;
const RECEIVE: u16 = 0;
const TRANSMIT: u16 = 1;

const HEADER_BYTES: u64 = NET_HEADER_BYTES as u64;
/// The offset of the header's `num_buffers` field.
const BUFFER_COUNT: u64 = 10;
const PACKET_BYTES_MAX: u64 = HEADER_BYTES + FRAME_BYTES_MAX;
/// Packets are sent in buffers of this size, as Linux's TCP stack does.
const FRAGMENT_BYTES: u64 = 32 << 10;
/// Receive buffers are returned to the device in batches of this many.
const REFILL: u64 = 32;

pub struct Nic {
    mac: [u8; 6],
    transmit: Ring,
    /// The transmit buffer. All frames of a job are identical, so they share one.
    packet: Dma,
    receive: Ring,
    buffers: Dma,
    buffer_bytes: u64,
    is_mergeable: bool,
    /// The number of buffers still to come for the frame that is being received.
    rest_of_frame: u16,
}

impl Nic {
    pub fn start(ram: &mut Ram) -> Result<Self, Reason> {
        let (transport, features) = negotiate(VENDOR_DEVICE, REQUIRED, FEATURE_MERGEABLE)?;
        let is_mergeable = features & FEATURE_MERGEABLE != 0;
        let pages = if is_mergeable { 1 } else { PACKET_BYTES_MAX.div_ceil(PAGE_BYTES) };
        let receive = Ring::new(&transport, features, RECEIVE, pages, ram)?;
        let transmit = Ring::new(
            &transport,
            features,
            TRANSMIT,
            PACKET_BYTES_MAX.div_ceil(FRAGMENT_BYTES),
            ram,
        )?;
        transport.add_status(DRIVER_OK);
        let [mac @ .., _, _] = transport.device_u64(0).to_le_bytes();
        let mut nic = Self {
            mac,
            transmit,
            packet: Dma::take(ram, PACKET_BYTES_MAX)?,
            buffers: Dma::take(ram, receive.slots() * pages * PAGE_BYTES)?,
            receive,
            buffer_bytes: pages * PAGE_BYTES,
            is_mergeable,
            rest_of_frame: 0,
        };
        nic.packet.scramble();
        (0..nic.receive.slots()).for_each(|slot| nic.post(slot));
        nic.receive.notify();
        Ok(nic)
    }

    /// Keeps the transmit queue full. Whenever no slot is free, the CPU halts until three quarters of the queued frames
    /// have been sent.
    pub fn send(&mut self, frame_bytes: u64, ms: u64, waiter: &mut Waiter) -> Totals {
        self.packet.write(0, headers(self.mac, HOST_MAC, frame_bytes));
        let packet = self.packet.pieces(0..HEADER_BYTES + frame_bytes, FRAGMENT_BYTES, false);
        let ring = &mut self.transmit;
        let (start_ns, mut requests) = (waiter.now_ns(), 0);
        let mut unused = 0..ring.slots();
        ring.disable_interrupts();
        loop {
            if let Some(slot) = unused.next().or_else(|| ring.pop().map(|(slot, _)| slot)) {
                if waiter.now_ns() < start_ns + ms * NS_PER_MS {
                    ring.add(slot, packet.clone());
                    ring.notify();
                    requests += 1;
                }
            } else if ring.in_flight() == 0 {
                break;
            } else {
                if ring.enable_interrupts(ring.in_flight() * 3 / 4) {
                    waiter.wait();
                }
                ring.disable_interrupts();
            }
        }
        let (ns, notifications) = (waiter.now_ns() - start_ns, ring.take_notifications());
        Totals { requests, bytes: requests * frame_bytes, ns, notifications }
    }

    /// Polls while there are frames, and halts when there are none. Frames that arrived before the job began do not
    /// count in the totals.
    pub fn receive(&mut self, frames: u64, waiter: &mut Waiter) -> Totals {
        let mut early = Totals::default();
        let mut emptied = [0u16; ring::SIZE_MAX as usize];
        let mut count = 0;
        self.receive.disable_interrupts();
        while let Some(slot) = self.take(&mut early) {
            emptied[count] = slot as u16;
            count += 1;
        }
        self.receive.take_notifications();
        let (start_ns, mut totals) = (waiter.now_ns(), Totals::default());
        emptied[..count].iter().for_each(|&slot| self.post(slot.into()));
        loop {
            let mut taken = 0;
            while taken < REFILL
                && let Some(slot) = self.take(&mut totals)
            {
                self.post(slot);
                taken += 1;
            }
            self.receive.notify();
            if early.requests + totals.requests >= frames {
                break;
            }
            if taken < REFILL {
                if self.receive.enable_interrupts(0) {
                    waiter.wait();
                }
                self.receive.disable_interrupts();
            }
        }
        let (ns, notifications) = (waiter.now_ns() - start_ns, self.receive.take_notifications());
        Totals { ns, notifications, ..totals }
    }

    fn post(&mut self, slot: u64) {
        let start = slot * self.buffer_bytes;
        self.receive
            .add(slot, self.buffers.pieces(start..start + self.buffer_bytes, PAGE_BYTES, true));
    }

    /// Adds the next received buffer to `totals`, and returns the buffer's slot.
    fn take(&mut self, totals: &mut Totals) -> Option<u64> {
        let (slot, mut bytes) = self.receive.pop()?;
        if self.rest_of_frame == 0 {
            let count: u16 = self.buffers.read(slot * self.buffer_bytes + BUFFER_COUNT);
            let destination: [u8; 6] = self.buffers.read(slot * self.buffer_bytes + HEADER_BYTES);
            self.rest_of_frame = if self.is_mergeable { count } else { 1 };
            if bytes < HEADER_BYTES || self.rest_of_frame == 0 || destination != self.mac {
                crate::fatal!("virtio frame bytes={bytes} buffers={count} to={destination:02x?}");
            }
            bytes -= HEADER_BYTES;
        }
        self.rest_of_frame -= 1;
        totals.requests += u64::from(self.rest_of_frame == 0);
        totals.bytes += bytes;
        Some(slot)
    }
}
