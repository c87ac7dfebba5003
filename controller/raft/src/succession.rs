//! Collects the times from which `bellwether_core::members::succession` derives the last lease of an earlier leader.

use std::collections::BTreeMap;

use bellwether_core::members::succession::{Support, leaderless_ms};
use bellwether_proto::v1::RaftEnvelope;
use parking_lot::Mutex;
use tokio::time::Instant;

pub(crate) struct Succession {
    started: Instant,
    own: Mutex<Support>,
    peers: Mutex<BTreeMap<u64, LastReply>>,
}

struct LastReply {
    term: u64,
    quiet_ms: u64,
}

impl Default for Succession {
    fn default() -> Self {
        Self { started: Instant::now(), own: Mutex::new(Support::new(0)), peers: Mutex::default() }
    }
}

impl Succession {
    fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    pub fn note_support(&self, term: u64, leader: u64) {
        self.own.lock().note(term, leader, self.now_ms());
    }

    pub fn quiet_ms(&self, term: u64) -> u64 {
        self.own.lock().quiet_ms(term, self.now_ms())
    }

    pub fn predecessor(&self) -> Option<u64> {
        self.own.lock().predecessor()
    }

    pub fn note_reply(&self, peer: u64, reply: &RaftEnvelope) {
        if reply.term != 0 {
            self.peers
                .lock()
                .insert(peer, LastReply { term: reply.term, quiet_ms: reply.quiet_ms });
        }
    }

    pub fn leaderless_ms(&self, term: u64, own: u64, voters: impl Iterator<Item = u64>) -> u64 {
        let of_peer = |id| match self.peers.lock().get(&id) {
            Some(reply) if reply.term == term => reply.quiet_ms,
            _ => 0,
        };
        leaderless_ms(
            voters.map(|id| if id == own { self.quiet_ms(term) } else { of_peer(id) }).collect(),
        )
    }
}
