//! A breadth-first search of the state space. It keeps the whole graph, so that it can also check that the system can
//! recover from every state.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};
use std::fmt::{self, Debug};
use std::hash::Hash;
use std::time::{Duration, Instant};

/// The name of the liveness property: from every state, the system can reach one that `is_at_rest` accepts, without
/// further faults.
pub const RECOVERS: &str = "recovery";

pub(crate) trait System {
    type State: Clone;
    /// States with equal keys have the same possible futures.
    type Key: Hash + Eq;
    type Action: Copy + Debug;

    fn initial(&mut self) -> Self::State;
    fn key(&self, state: &Self::State) -> Self::Key;
    fn actions(&self, state: &Self::State) -> Vec<Self::Action>;
    fn next(&mut self, state: &Self::State, action: Self::Action) -> Option<Self::State>;
    /// The property that a state breaks.
    fn broken(&self, state: &Self::State) -> Option<&'static str>;
    /// Whether the search may use this action when it checks that every state can reach a settled state ([`RECOVERS`]).
    fn helps(&self, action: Self::Action) -> bool;
    fn is_at_rest(&self, state: &Self::State) -> bool;
    /// A label for the outcome that this state represents, if any. Tests check that the expected outcomes are reached.
    fn outcome(&self, state: &Self::State) -> Option<&'static str>;
    fn describe(&self, state: &Self::State) -> String;
}

/// The result of a search.
#[derive(Debug, Default)]
pub struct Findings {
    pub states: usize,
    pub took: Duration,
    pub outcomes: BTreeSet<&'static str>,
    pub broken: Option<&'static str>,
    /// A shortest path to a state that violates the property in `broken`: each action, and the state after it.
    pub trace: Vec<(String, String)>,
}

struct Node<S: System> {
    state: S::State,
    parent: Option<(usize, S::Action)>,
    /// The graph nodes that lead to this one through an action that [`System::helps`] accepts.
    sources: Vec<usize>,
}

pub(crate) fn search<S: System>(mut system: S) -> Findings {
    let begun = Instant::now();
    let mut nodes = Vec::new();
    let broken = visit(&mut system, &mut nodes)
        .or_else(|| first_stuck(&system, &nodes).map(|index| (RECOVERS, index)));
    let mut trace = Vec::new();
    let mut at = broken.map_or(0, |(_, index)| index);
    while let Some((parent, action)) = nodes[at].parent {
        trace.push((format!("{action:?}"), system.describe(&nodes[at].state)));
        at = parent;
    }
    trace.reverse();
    Findings {
        states: nodes.len(),
        outcomes: nodes.iter().filter_map(|node| system.outcome(&node.state)).collect(),
        broken: broken.map(|(property, _)| property),
        trace,
        took: begun.elapsed(),
    }
}

/// Adds every reachable state to `nodes`, or stops at the first that breaks a property.
fn visit<S: System>(system: &mut S, nodes: &mut Vec<Node<S>>) -> Option<(&'static str, usize)> {
    let state = system.initial();
    let mut known = HashMap::from([(system.key(&state), 0)]);
    nodes.push(Node { state, parent: None, sources: Vec::new() });
    let mut from = 0;
    while let Some(before) = nodes.get(from).map(|node| node.state.clone()) {
        for action in system.actions(&before) {
            let Some(state) = system.next(&before, action) else { continue };
            let to = match known.entry(system.key(&state)) {
                Entry::Occupied(entry) => *entry.get(),
                Entry::Vacant(entry) => {
                    let (index, broken) = (*entry.insert(nodes.len()), system.broken(&state));
                    nodes.push(Node { state, parent: Some((from, action)), sources: Vec::new() });
                    if let Some(property) = broken {
                        return Some((property, index));
                    }
                    index
                }
            };
            if to != from && system.helps(action) {
                nodes[to].sources.push(from);
            }
        }
        from += 1;
    }
    None
}

/// The first state from which the system cannot reach a settled state.
fn first_stuck<S: System>(system: &S, nodes: &[Node<S>]) -> Option<usize> {
    let mut recovers: Vec<bool> = nodes.iter().map(|node| system.is_at_rest(&node.state)).collect();
    let mut open: Vec<usize> = (0..nodes.len()).filter(|index| recovers[*index]).collect();
    while let Some(index) = open.pop() {
        for source in &nodes[index].sources {
            if !std::mem::replace(&mut recovers[*source], true) {
                open.push(*source);
            }
        }
    }
    recovers.iter().position(|recovers| !recovers)
}

impl fmt::Display for Findings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.took.as_secs_f64();
        writeln!(f, "{} states in {seconds:.1} s; reached {:?}", self.states, self.outcomes)?;
        let Some(property) = self.broken else { return writeln!(f, "  every property holds") };
        writeln!(f, "  `{property}` is broken after {} steps:", self.trace.len())?;
        for (number, (action, state)) in self.trace.iter().enumerate() {
            writeln!(f, "  {:>3}. {action}\n       {state}", number + 1)?;
        }
        Ok(())
    }
}
