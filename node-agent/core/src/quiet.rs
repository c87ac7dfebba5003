//! Decides whether a node has stopped writing to CephFS. Another node, the watcher, reads that node's heartbeat and
//! claims.
//!
//! Reading a file that a dead client has written blocks until that client is evicted. So a read that does not return
//! counts as silence, but only while the watcher's own writes return promptly, which shows that Ceph works. On NFS the
//! opposite holds, and a slow read counts as a stall (`bellwether_lease::promise::QuietWatch`).

use std::collections::BTreeMap;

/// What the watcher has concluded so far about whether the watched node still writes to CephFS.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Silence {
    Undecided,
    /// The watched node has written to one of its files.
    Alive,
    /// The watching node's own test write to CephFS was slow, so the watched node's silence proves nothing.
    Stalled,
    Silent,
}

/// Watches one node's heartbeat and claims, to decide whether that node has stopped writing to CephFS. Times are
/// milliseconds since the watch began.
#[derive(Debug)]
pub struct EvictionWatch {
    quiet_ms: u64,
    /// The contents of each file at its first read, by the file's index.
    first: BTreeMap<usize, Vec<u8>>,
    /// When the most recent entry was added to `first`. Until a file is first read, the node may write it unnoticed, so
    /// the node's silence is counted only from this time.
    since_ms: u64,
    has_changed: bool,
}

impl EvictionWatch {
    pub fn new(quiet_ms: u64) -> Self {
        Self { quiet_ms, first: BTreeMap::new(), since_ms: 0, has_changed: false }
    }

    /// The time limit for this node's own test write to CephFS. If the write is slower, Ceph itself may be stalled, so
    /// the silence of the node to be evicted proves nothing.
    pub fn prompt_ms(&self) -> u64 {
        self.quiet_ms / 2
    }

    /// Records the contents that were read from one of the watched node's files. For a missing file, `content` is
    /// empty.
    pub fn saw(&mut self, file: usize, content: Vec<u8>, now_ms: u64) {
        match self.first.get(&file) {
            Some(first) => self.has_changed |= *first != content,
            None => {
                self.first.insert(file, content);
                self.since_ms = now_ms;
            }
        }
    }

    /// Decides whether the watched node has stopped writing. Call this after each round, in which this node reads that
    /// node's heartbeat and claims and makes one test write to CephFS. The round started at `begun_ms`.
    pub fn judge(&self, begun_ms: u64, now_ms: u64) -> Silence {
        match () {
            () if self.has_changed => Silence::Alive,
            () if now_ms.saturating_sub(begun_ms) > self.prompt_ms() => Silence::Stalled,
            () if begun_ms.saturating_sub(self.since_ms) >= self.quiet_ms => Silence::Silent,
            () => Silence::Undecided,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocked_reads_count_as_silence_only_while_the_watchers_own_writes_are_fast() {
        let watch = EvictionWatch::new(2_000);
        assert_eq!(watch.judge(1_990, 2_050), Silence::Undecided);
        assert_eq!(watch.judge(2_000, 2_050), Silence::Silent);
        assert_eq!(watch.judge(2_000, 3_001), Silence::Stalled);
    }

    #[test]
    fn change_to_any_file_shows_that_the_node_is_alive() {
        let mut watch = EvictionWatch::new(2_000);
        for (file, content) in [(0, 1), (1, 7), (0, 1), (1, 8), (1, 7)] {
            watch.saw(file, vec![content], 10);
        }
        assert_eq!(watch.judge(5_000, 5_010), Silence::Alive);
    }

    #[test]
    fn silence_is_measured_from_the_end_of_a_slow_first_read() {
        let mut watch = EvictionWatch::new(2_000);
        watch.saw(0, vec![1], 1_900);
        watch.saw(0, vec![1], 3_000);
        assert_eq!(watch.judge(3_800, 3_810), Silence::Undecided);
        assert_eq!(watch.judge(3_900, 3_910), Silence::Silent);
    }
}
