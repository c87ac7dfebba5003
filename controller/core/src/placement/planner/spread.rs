//! Spreads anti-affinity groups over sites, then racks, then nodes.

use super::Neighbours;
use crate::placement::topology::Position;
use crate::state::State;

/// How many members of a VM's anti-affinity groups are in a node's site, in its rack, and on the node. The counts are
/// compared in that order, and lower is better. In a cluster without labels, the first two are 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Crowding {
    pub site: u32,
    pub rack: u32,
    pub node: u32,
}

impl Crowding {
    pub(super) fn plus(self, other: Self) -> Self {
        Self {
            site: self.site + other.site,
            rack: self.rack + other.rack,
            node: self.node + other.node,
        }
    }
}

/// How many members of a VM's anti-affinity groups are in each site and in each rack. The indices are the site and rack
/// numbers of a [`Position`].
#[derive(Default)]
pub(super) struct Spread {
    sites: Vec<u32>,
    racks: Vec<u32>,
}

impl Spread {
    pub(super) fn new(state: &State, near: &Neighbours<'_>) -> Self {
        let mut spread = Self::default();
        if state.index.positions.is_empty() {
            return spread;
        }
        for (node, near) in near {
            let position = state.index.position(*node);
            add(&mut spread.sites, position.site, near.others);
            add(&mut spread.racks, position.rack, near.others);
        }
        spread
    }

    pub(super) fn at(&self, position: Position, on_node: u32) -> Crowding {
        Crowding {
            site: self.sites.get(position.site).copied().unwrap_or(0),
            rack: self.racks.get(position.rack).copied().unwrap_or(0),
            node: on_node,
        }
    }
}

fn add(counts: &mut Vec<u32>, index: usize, members: u32) {
    if counts.len() <= index {
        counts.resize(index + 1, 0);
    }
    counts[index] += members;
}
