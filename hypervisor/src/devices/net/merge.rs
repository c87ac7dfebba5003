//! Receives into mergeable buffers (virtio 1.2, 5.1.6.4): a packet takes as many small buffers as it needs.

use bellwether_tap::HEADER_BYTES;

use super::vectored::{Body, HEAD_BYTES};
use super::{Cable, PACKET_BYTES_MAX, RECEIVE};
use crate::devices::counters::NETWORK_RECEIVED;
use crate::devices::virtio::Chain;
use crate::devices::virtio::engine::{Broken, Queues};

/// The buffers that were taken from the receive queue for one packet.
#[derive(Default)]
struct Buffers {
    /// The descriptors of them all.
    joined: Chain,
    /// The head of each, and its offset in the packet.
    heads: Vec<(u16, usize)>,
    bytes: usize,
}

impl Buffers {
    /// Takes buffers until they hold `bytes`. Returns false if the queue has too few.
    fn fill(&mut self, queues: &mut Queues<'_>, bytes: usize) -> Result<bool, Broken> {
        while self.bytes < bytes && self.heads.len() < queues.size(RECEIVE) {
            let mut next = queues.pop_for(RECEIVE, PACKET_BYTES_MAX)?;
            if next.is_none() && queues.await_more(RECEIVE) {
                next = queues.pop_for(RECEIVE, PACKET_BYTES_MAX)?;
            }
            let Some(chain) = next else { break };
            self.heads.push((chain.head, self.bytes));
            self.bytes += chain.writable.iter().map(|piece| piece.len as usize).sum::<usize>();
            self.joined.writable.extend(chain.writable);
        }
        Ok(self.bytes >= bytes)
    }

    /// Puts back the buffers that a packet of `len` bytes does not need.
    fn trim(&mut self, queues: &mut Queues<'_>, len: usize) {
        while self.heads.pop_if(|(_, offset)| *offset >= len).is_some() {
            queues.unpop(RECEIVE);
        }
    }

    fn deliver(&self, queues: &mut Queues<'_>, len: usize) -> Result<(), Broken> {
        for pair in self.heads.windows(2) {
            queues.stage(RECEIVE, pair[0].0, (pair[1].1 - pair[0].1) as u32)?;
        }
        self.heads
            .last()
            .map_or(Ok(()), |(head, at)| queues.push(RECEIVE, *head, (len - at) as u32))
    }
}

impl Cable {
    /// Passes one packet to the guest. Returns false if there is none, or if it must wait for buffers.
    pub(super) fn receive_merged(&mut self, queues: &mut Queues<'_>) -> Result<bool, Broken> {
        let mut buffers = Buffers::default();
        self.is_starved = false;
        let next = self.next_packet(queues, &mut buffers);
        let Ok(Some((len, own))) = next else {
            buffers.trim(queues, 0);
            return next.map(|_| false);
        };
        if !buffers.fill(queues, len)? {
            // A packet for which even a full queue is too small is dropped.
            self.is_starved = buffers.heads.len() < queues.size(RECEIVE);
            self.held = if self.is_starved {
                Some((self.packet[..len].to_vec(), queues.features))
            } else {
                None
            };
            buffers.trim(queues, 0);
            return Ok(!self.is_starved);
        }
        buffers.trim(queues, len);
        self.packet[10..HEADER_BYTES].copy_from_slice(&(buffers.heads.len() as u16).to_le_bytes());
        buffers.joined.scatter(queues.memory, &self.packet[..own])?;
        NETWORK_RECEIVED.add(len.saturating_sub(HEADER_BYTES) as u64);
        buffers.deliver(queues, len).map(|()| true)
    }

    /// Returns the next packet's length, and how much of it is in the own buffer. The rest is in `buffers` already.
    fn next_packet(
        &mut self,
        queues: &mut Queues<'_>,
        buffers: &mut Buffers,
    ) -> Result<Option<(usize, usize)>, Broken> {
        // After a reset, the driver may lack the offloads that the packet needs.
        if let Some((held, _)) =
            self.held.take().filter(|(_, features)| *features == queues.features)
        {
            self.packet[..held.len()].copy_from_slice(&held);
            return Ok(Some((held.len(), held.len())));
        }
        let has_room = self.expects_long && buffers.fill(queues, PACKET_BYTES_MAX)?;
        let body = if has_room { Body::of(&buffers.joined.writable, queues.memory) } else { None };
        let own = if body.is_some() { HEAD_BYTES } else { PACKET_BYTES_MAX };
        Ok(self.read_tap(body)?.map(|len| (len.min(PACKET_BYTES_MAX), len.min(own))))
    }
}
