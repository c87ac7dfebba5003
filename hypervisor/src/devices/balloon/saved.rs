//! The saved state of the balloon. Pages that the guest has returned are not part of the saved memory.

use serde::{Deserialize, Serialize};

use crate::devices::saved::{SavedForm, Taken};
use crate::devices::virtio::engine::EngineV1;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BalloonV2 {
    pub engine: EngineV1,
    pub target_pages: u32,
    pub actual_pages: u32,
    /// The last free page hint command ID, or 0 if there was none.
    pub hint_command: u32,
}

/// Version 1, which has no hinting queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BalloonV1 {
    pub engine: EngineV1,
    pub target_pages: u32,
    pub actual_pages: u32,
}

impl From<BalloonV1> for BalloonV2 {
    fn from(BalloonV1 { engine, target_pages, actual_pages }: BalloonV1) -> Self {
        Self { engine, target_pages, actual_pages, hint_command: 0 }
    }
}

impl SavedForm for BalloonV2 {
    const KIND: &'static str = "virtio-balloon";
    const VERSION: u32 = 2;

    fn take_earlier(version: u32, bytes: &[u8]) -> Option<Taken<'_, Self>> {
        if version != 1 {
            return None;
        }
        let taken = postcard::take_from_bytes::<BalloonV1>(bytes);
        Some(taken.map(|(state, rest)| (state.into(), rest)))
    }
}

#[cfg(test)]
mod tests {
    use bellwether_statefile::Section;

    use super::*;
    use crate::devices::saved::decode;

    #[test]
    fn balloon_state_of_version_1_decodes() {
        let engine = EngineV1 { features: 7, is_broken: false, queues: Some(vec![None, None]) };
        let earlier = BalloonV1 { engine: engine.clone(), target_pages: 7, actual_pages: 5 };
        let bytes = postcard::to_vec(&earlier).unwrap();
        let section = Section { kind: "virtio-balloon".into(), version: 1, bytes };
        assert_eq!(
            decode::<BalloonV2>(&section).unwrap(),
            BalloonV2 { engine, target_pages: 7, actual_pages: 5, hint_command: 0 }
        );
    }
}
