//! Placement explanations: why a node was selected, and why the others were not eligible.

use std::fmt;

use bellwether_types::NodeId;

use super::{Crowding, Free};
use crate::legacy::{NO_ELIGIBLE_NODE, NOT_WANTED, VCPUS_FREE};
use crate::placement::topology::Labels;
use crate::text::list_some;
use crate::vm::hardware::needs::Need;

/// Why a node was not chosen.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reason {
    NotWanted,
    NotOnline(&'static str),
    Witness,
    Cordoned,
    Quarantined,
    NotAnOwner,
    Leaving,
    TriedBefore,
    NoStorage { why: String },
    Processor { why: String },
    TooOld { capability: String },
    Hardware(Need),
    NoNetworks,
    FailedTest { why: String },
    Apart { group: String },
    Together { vm: String, node: String },
    Member { vm: String, why: Box<Reason> },
    Memory { free_mib: u64, needed_mib: u64 },
    Vcpus { free: u32, needed: u32 },
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotWanted => f.write_str(NOT_WANTED),
            Self::NotOnline("unknown") => f.write_str("unreachable"),
            Self::NotOnline(phase) => f.write_str(phase),
            Self::Witness => write!(f, "a witness, which runs no VMs"),
            Self::Cordoned => write!(f, "draining or in maintenance"),
            Self::Quarantined => write!(f, "quarantined after repeated failures"),
            Self::NotAnOwner => write!(f, "not among the VM's possible owners"),
            Self::Leaving => write!(f, "already runs the VM"),
            Self::TriedBefore => write!(f, "an earlier attempt of this task failed there"),
            Self::NoStorage { why } => write!(f, "no access to shared storage: {why}"),
            Self::Processor { why } | Self::FailedTest { why } => f.write_str(why),
            Self::TooOld { capability } => {
                write!(f, "its release lacks `{capability}` and cannot resume this VM; upgrade it")
            }
            Self::Hardware(need) => write!(f, "{need}"),
            Self::NoNetworks => write!(
                f,
                "cannot manage networks, which firewall rules, quarantines and overlays need; upgrade it, install \
                 nftables and dnsmasq-base, and leave `manage_networks` on"
            ),
            Self::Apart { group } => {
                write!(f, "has a VM of anti-affinity group {group}")
            }
            Self::Together { vm, node } => {
                write!(f, "VM {vm} of its hard affinity group is on {node}")
            }
            Self::Member { vm, why } => {
                write!(f, "cannot also take VM {vm} of its hard affinity group: {why}")
            }
            Self::Memory { free_mib, needed_mib } => {
                write!(f, "{free_mib} MiB of memory free, {needed_mib} MiB needed")
            }
            Self::Vcpus { free, needed } => write!(f, "{free} vCPUs free, {needed} needed"),
        }
    }
}

/// The error when no node is eligible, with each node's reason.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NoNode {
    pub vm: String,
    /// Why this site may not run the VM; see [`crate::State::barred`].
    pub barred: Option<String>,
    /// A start dependency that is not running yet. If this is set, the nodes are not the problem.
    pub waits_for: Option<String>,
    pub reasons: Vec<(String, Reason)>,
}

/// How many rejected nodes the error lists by name. The rest are only counted.
const REFUSED_MAX: usize = 16;

impl fmt::Display for NoNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(why) = &self.barred {
            return f.write_str(&crate::dr::cannot_run(&self.vm, why));
        }
        if let Some(other) = &self.waits_for {
            return write!(f, "VM {} waits for VM {other}", self.vm);
        }
        write!(f, "cannot place VM {}: {}", self.vm, self.why())
    }
}

impl NoNode {
    /// Whether some node was rejected only because the VM's hard affinity group runs on a different node.
    pub(crate) fn is_pinned(&self) -> bool {
        self.reasons.iter().any(|(_, reason)| matches!(reason, Reason::Together { .. }))
    }

    pub(crate) fn is_without_nodes(&self) -> bool {
        self.barred.is_none() && self.waits_for.is_none() && self.reasons.is_empty()
    }

    /// The reasons as text, without the rest of the error message.
    pub fn why(&self) -> String {
        if let Some(why) = &self.barred {
            return why.clone();
        }
        if let Some(other) = &self.waits_for {
            return format!("it waits for VM {other}");
        }
        if self.reasons.is_empty() {
            return "the cluster has no nodes".to_owned();
        }
        let named = self.reasons.len().min(REFUSED_MAX);
        let list = list_reasons(&self.reasons[..named], self.reasons.len());
        let by_group = |(_, it): &(String, Reason)| {
            matches!(it, Reason::Together { .. } | Reason::Member { .. })
        };
        let remedy = if self.reasons.iter().any(by_group) {
            "; a hard affinity group runs on one node: make room for all of it, or change the group \
                     with `bell vm set --affinity`"
        } else {
            ""
        };
        format!("{NO_ELIGIBLE_NODE}: {list}{remedy}")
    }
}

/// Formats `n1 (reason), n2 (reason)`, and counts those of the `total` nodes that are not listed.
fn list_reasons(reasons: &[(String, Reason)], total: usize) -> String {
    let list = reasons.iter().map(|(node, reason)| format!("{node} ({reason})"));
    list_some(list, total, ", ")
}

/// The chosen node, with the reasons for choosing it and for rejecting others.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Choice {
    pub node: NodeId,
    pub name: String,
    /// The node's free capacity before this placement.
    pub free: Free,
    /// The node's total memory in MiB, and its vCPUs.
    pub total: (u64, u32),
    /// The node's position among the VM's preferred owners, from 0.
    pub preference: Option<usize>,
    /// How many VMs of this VM's anti-affinity groups are on the node, in its rack and in its site.
    pub neighbours: Crowding,
    /// How the VM's affinity groups affected the choice: empty, or sentences with a leading space.
    pub affinity: String,
    /// The chosen node's labels. They are set only if the VM has an anti-affinity group and the cluster has labelled
    /// nodes.
    pub spread_to: Option<Labels>,
    pub next_best: Option<String>,
    /// The number of eligible nodes besides the chosen one.
    pub others: usize,
    /// Some of the rejected nodes, with their reasons.
    pub refused: Vec<(String, Reason)>,
    pub refused_count: usize,
}

impl fmt::Display for Choice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (memory, vcpus) = self.total;
        write!(f, "{} had {} of {memory} MiB", self.name, self.free.memory_mib)?;
        write!(f, " and {} of {vcpus}{VCPUS_FREE}", self.free.vcpus)?;
        if let dirty @ 100.. = self.free.dirty_permyriad {
            write!(f, " Its guests' dirty rate was {} % of the storage bandwidth.", dirty / 100)?;
        }
        if let Some(preference) = self.preference {
            write!(f, " It is the VM's preferred owner number {}.", preference + 1)?;
        }
        if let Some(labels) = &self.spread_to {
            write!(
                f,
                " It is in {labels}. Anti-affinity groups are spread over sites, then racks,"
            )?;
            let Crowding { site, rack, .. } = self.neighbours;
            write!(f, " then nodes; other VMs of the same groups: {site} in that site")?;
            if !labels.rack.is_empty() {
                write!(f, ", {rack} in that rack")?;
            }
            f.write_str(".")?;
        }
        match self.neighbours.node {
            0 => {}
            1 => write!(f, " It had 1 VM of the same anti-affinity groups.")?,
            many => write!(f, " It had {many} VMs of the same anti-affinity groups.")?,
        }
        f.write_str(&self.affinity)?;
        match (&self.next_best, self.others) {
            (Some(next), 0 | 1) => write!(f, " Also eligible: {next}.")?,
            (Some(next), others) => {
                write!(f, " Also eligible: {next} (next best) and {} more.", others - 1)?;
            }
            (None, _) => {}
        }
        if !self.refused.is_empty() {
            write!(f, " Not eligible: {}.", list_reasons(&self.refused, self.refused_count))?;
        }
        Ok(())
    }
}
