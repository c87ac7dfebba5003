//! The saved state of a NIC. Packets in flight are not saved, because networks tolerate packet loss.

use bellwether_types::Mac;
use serde::{Deserialize, Serialize};

use crate::devices::saved::{SavedForm, Taken};
use crate::devices::virtio::engine::EngineV1;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetV3 {
    pub mac: Mac,
    /// The state of the queues of all pairs, and of the control queue.
    pub engine: EngineV1,
    /// How many pairs of receive and transmit queues the driver uses.
    pub pairs: u16,
    /// Set if the driver has been asked to announce the guest's addresses, and has not acknowledged that yet.
    pub is_asked_to_announce: bool,
}

/// Version 2, in which a NIC with only one queue pair has no control queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetV2 {
    pub mac: Mac,
    pub engine: EngineV1,
    pub pairs: u16,
}

/// Version 1, which has a single queue pair.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetV1 {
    pub mac: Mac,
    pub engine: EngineV1,
}

impl From<NetV1> for NetV3 {
    fn from(NetV1 { mac, engine }: NetV1) -> Self {
        NetV2 { mac, engine, pairs: 1 }.into()
    }
}

impl From<NetV2> for NetV3 {
    fn from(NetV2 { mac, engine, pairs }: NetV2) -> Self {
        Self { mac, engine, pairs, is_asked_to_announce: false }
    }
}

impl SavedForm for NetV3 {
    const KIND: &'static str = "virtio-net";
    const VERSION: u32 = 3;

    fn take_earlier(version: u32, bytes: &[u8]) -> Option<Taken<'_, Self>> {
        match version {
            1 => Some(take::<NetV1>(bytes)),
            2 => Some(take::<NetV2>(bytes)),
            _ => None,
        }
    }
}

fn take<'a, T>(bytes: &'a [u8]) -> Taken<'a, NetV3>
where
    T: Deserialize<'a> + Into<NetV3>,
{
    postcard::take_from_bytes::<T>(bytes).map(|(state, rest)| (state.into(), rest))
}

#[cfg(test)]
mod tests {
    use bellwether_statefile::Section;

    use super::*;
    use crate::devices::saved::decode;

    #[test]
    fn nic_state_of_version_2_decodes() {
        let engine = EngineV1 { features: 7, is_broken: false, queues: Some(vec![None, None]) };
        let earlier = NetV2 { mac: Mac([2; 6]), engine: engine.clone(), pairs: 2 };
        let bytes = postcard::to_vec(&earlier).unwrap();
        let section = Section { kind: "virtio-net.0".into(), version: 2, bytes };
        assert_eq!(
            decode::<NetV3>(&section).unwrap(),
            NetV3 { mac: Mac([2; 6]), engine, pairs: 2, is_asked_to_announce: false }
        );
    }
}
