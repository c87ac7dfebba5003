//! The saved state of a block device.

use serde::{Deserialize, Serialize};

use crate::devices::saved::{SavedForm, Taken};
use crate::devices::virtio::QueueV1;

/// The disk's size and mode, and the queues that its driver uses. The transport has a separate section.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockV2 {
    pub sectors: u64,
    pub read_only: bool,
    pub has_flush: bool,
    pub is_broken: bool,
    pub queues: Vec<Option<QueueV1>>,
}

/// The state of a disk that is not a virtio device. Its incomplete requests are part of its controller's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskV1 {
    pub sectors: u64,
    pub read_only: bool,
}

impl SavedForm for DiskV1 {
    const KIND: &'static str = "disk";
    const VERSION: u32 = 1;
}

/// Version 1, which has a single queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockV1 {
    pub sectors: u64,
    pub read_only: bool,
    pub has_flush: bool,
    pub is_broken: bool,
    pub queue: Option<QueueV1>,
}

impl From<BlockV1> for BlockV2 {
    fn from(state: BlockV1) -> Self {
        let BlockV1 { sectors, read_only, has_flush, is_broken, queue } = state;
        Self { sectors, read_only, has_flush, is_broken, queues: vec![queue] }
    }
}

impl SavedForm for BlockV2 {
    const KIND: &'static str = "virtio-blk";
    const VERSION: u32 = 2;

    fn take_earlier(version: u32, bytes: &[u8]) -> Option<Taken<'_, Self>> {
        if version != 1 {
            return None;
        }
        let taken = postcard::take_from_bytes::<BlockV1>(bytes);
        Some(taken.map(|(state, rest)| (state.into(), rest)))
    }
}

#[cfg(test)]
mod tests {
    use bellwether_statefile::Section;

    use super::*;
    use crate::devices::saved::decode;

    /// These bytes were written by a build without multiqueue support.
    #[test]
    fn single_queue_state_of_version_1_decodes() {
        let kind = "virtio-blk.0".to_owned();
        let bytes = [&[0x80, 0x10, 0, 1, 0, 1][..], &[0x80, 2, 0x80, 1, 7, 6, 0x80, 0x20, 1, 2]];
        let state: BlockV2 = decode(&Section { kind, version: 1, bytes: bytes.concat() }).unwrap();
        let queue = QueueV1 {
            max_size: 256,
            size: 128,
            next_avail: 7,
            next_used: 6,
            descriptors: 4096,
            driver: 1,
            device: 2,
        };
        let (sectors, queues) = (2048, vec![Some(queue)]);
        let (read_only, has_flush, is_broken) = (false, true, false);
        assert_eq!(state, BlockV2 { sectors, read_only, has_flush, is_broken, queues });
    }
}
