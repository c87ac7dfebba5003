//! Load balancing: which migrations would even out the nodes' measured use of CPU and memory.
//!
//! A node's load is what its VMs use, as a share of what it offers. While two nodes differ by more than the threshold
//! in CPU or memory, the migration with the largest gain is added to the plan. A hard affinity group counts as one VM.
//!
//! Every migration lowers the sum of the squared loads, so a steady load cannot move VMs in a cycle. If the load
//! changes, a VM migrates back only after its cool-down, and only if the difference then exceeds the threshold in the
//! other direction.

mod loads;
mod rules;
mod search;

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::{NodeId, VmId};

use self::search::Search;
use crate::command::Change;
use crate::config::Timing;
use crate::state::State;
use crate::tasks::actor::Actor;
use crate::tasks::task::{TaskKind, TaskRequest};

pub use self::loads::{Loads, SMOOTHING_MS, Usage};

/// How often automatic load balancing plans migrations.
pub const INTERVAL_MS: u64 = 60_000;
/// The automatic mode leaves a VM alone for this long after it was placed, or failed to migrate.
pub const COOL_DOWN_MS: u64 = 3_600_000;
/// The most migrations in one plan.
pub const MOVES_MAX: usize = 64;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    /// An operator requested the plan: there is no cool-down, and one measurement is enough.
    Requested,
    Automatic,
}

/// A node's load, in percent.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Load {
    pub cpu: f64,
    pub memory: f64,
}

#[derive(Clone, PartialEq, Debug)]
pub struct NodeBalance {
    pub node: NodeId,
    /// The node's load before and after the plan, or why the node is excluded from balancing.
    pub load: Result<(Load, Load), &'static str>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Move {
    pub vm: VmId,
    /// The members of its hard affinity group, which migrate when it has arrived.
    pub followers: Vec<VmId>,
    pub from: NodeId,
    pub to: NodeId,
    pub why: String,
}

#[derive(Clone, PartialEq, Debug)]
pub struct Plan {
    pub nodes: Vec<NodeBalance>,
    pub moves: Vec<Move>,
    /// Why nothing may be migrated now.
    pub obstacle: Option<String>,
    /// Whether, after the planned migrations, every node's load is within the balance threshold of the lowest load.
    pub is_balanced: bool,
}

/// Plans the migrations. This takes time in proportion to the number of VMs, so it is not part of the leader's planning
/// rounds.
pub fn plan(state: &State, loads: &Loads, mode: Mode, now: u64) -> Plan {
    let mut search = Search::new(state, loads, mode, now);
    let obstacle = rules::obstacle(state, now).or_else(|| search.lacks_nodes());
    let moves = match obstacle {
        Some(_) => Vec::new(),
        None => std::iter::from_fn(|| search.next_move()).take(MOVES_MAX).collect(),
    };
    Plan { nodes: search.nodes(), moves, obstacle, is_balanced: search.is_balanced() }
}

/// The migrations that the automatic mode begins now.
pub fn automatic(state: &State, loads: &Loads, timing: &Timing, now: u64) -> Vec<Change> {
    if !state.policy.balance {
        return Vec::new();
    }
    let plan = plan(state, loads, Mode::Automatic, now);
    plan.first_batch(timing).iter().map(|it| it.begin(None)).collect()
}

impl Plan {
    /// The first migrations of the plan that can run concurrently. The batch ends before a migration that may need the
    /// capacity that an earlier one frees, or that exceeds a node's limit on parallel migrations.
    pub fn first_batch(&self, timing: &Timing) -> &[Move] {
        let (mut sources, mut busy) = (BTreeSet::new(), BTreeMap::<NodeId, usize>::new());
        let fits = |it: &&Move| {
            sources.insert(it.from);
            let mut has_room = |node| {
                let count = busy.entry(node).or_default();
                *count += 1;
                *count <= timing.drain_parallel.max(1)
            };
            !sources.contains(&it.to) && has_room(it.from) && has_room(it.to)
        };
        &self.moves[..self.moves.iter().take_while(fits).count()]
    }
}

impl Move {
    /// The command that begins this migration. The task counts as the cluster's own even if an operator asked for
    /// balancing, because the operator did not choose the node.
    pub fn begin(&self, asked_by: Option<&str>) -> Change {
        let (vm, node) = (self.vm, Some(self.to));
        let request = TaskRequest { vm, kind: TaskKind::Migrate, node, by: Actor::Cluster.into() };
        let asked = asked_by.map(|by| format!(" requested by {by}")).unwrap_or_default();
        Change::Begin { request, because: format!("load balancing{asked}: {}", self.why) }
    }
}
