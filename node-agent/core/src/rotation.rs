//! Chooses which controller to try next, and how long to back off first.
//!
//! Each node has a *home* controller, derived from its ID, so that connections are spread evenly. A node that is
//! connected to another controller probes its home between two renewals, and switches only if it replies promptly.

use std::time::Duration;

use bellwether_types::NodeId;
use bellwether_types::backoff::Backoff;

/// The first backoff, after every controller has failed once.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// The backoff doubles up to this. It is short because a new leader is elected within a second or two.
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// A node that is not connected to its preferred (*home*) controller probes that controller after this many consecutive
/// successful requests. The count restarts after a failure or a probe.
const SUCCESSES_PER_PROBE: u32 = 20;
/// The timeout for probing the home controller, including the TLS handshake, is a lease renewal's timeout divided by
/// this. The result is so short that a distant or overloaded controller fails the probe.
pub const PROBE_TIMEOUT_DIVISOR: u32 = 4;

/// Cycles through the known controllers. It stays with one that replies, tries the next at once after a failure, and
/// backs off only when all of them have failed in a row.
#[derive(Clone, Debug)]
pub struct Rotation<T> {
    controllers: Vec<T>,
    next: usize,
    failures: u32,
    node: NodeId,
    successes_until_home_probe: u32,
}

impl<T: PartialEq> Rotation<T> {
    /// Begins with the first controller.
    pub fn new(controllers: Vec<T>, node: NodeId) -> Self {
        Self { controllers, next: 0, failures: 0, node, successes_until_home_probe: 0 }
    }

    /// The controller to ask now, or none when none is known.
    pub fn current(&self) -> Option<&T> {
        self.controllers.get(self.next)
    }

    /// Replaces the known controllers. An empty list is ignored, because it would leave the node with no controller
    /// to ask.
    pub fn learn(&mut self, controllers: Vec<T>) {
        if controllers.is_empty() || controllers == self.controllers {
            return;
        }
        let kept = self.current().and_then(|now| controllers.iter().position(|c| c == now));
        self.next = kept.unwrap_or(0);
        self.controllers = controllers;
    }

    pub fn succeeded(&mut self) {
        self.failures = 0;
        self.successes_until_home_probe = self.successes_until_home_probe.saturating_sub(1);
    }

    fn home(&self) -> Option<usize> {
        usize::try_from(self.node.0.checked_rem(self.controllers.len() as u64)?).ok()
    }

    /// Returns this node's preferred (*home*) controller if it is time to try renewing the lease through it again. If
    /// that renewal fails, no further call is needed: the node stays with its current controller.
    pub fn begin_home_probe(&mut self) -> Option<&T> {
        let home = self
            .home()
            .filter(|home| *home != self.next && self.successes_until_home_probe == 0)?;
        self.successes_until_home_probe = SUCCESSES_PER_PROBE;
        self.controllers.get(home)
    }

    /// Switches to this node's preferred (*home*) controller. Call this after a trial renewal of the lease through that
    /// controller has succeeded.
    pub fn pass_home_probe(&mut self) {
        self.next = self.home().unwrap_or(self.next);
    }

    /// Advances to the next controller after a failure. Returns how long to wait before trying it.
    pub fn failed(&mut self) -> Duration {
        let count = self.controllers.len().max(1);
        self.next = (self.next + 1) % count;
        self.failures = self.failures.saturating_add(1);
        self.successes_until_home_probe = SUCCESSES_PER_PROBE;
        let rounds = self.failures as usize / count;
        if !(self.failures as usize).is_multiple_of(count) {
            return Duration::ZERO;
        }
        Backoff::new(BACKOFF_MIN, BACKOFF_MAX).after(rounds.saturating_sub(1) as u32)
    }

    pub fn controllers(&self) -> &[T] {
        &self.controllers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_controller_is_tried_before_the_first_backoff() {
        let mut rotation = Rotation::new(vec!["a", "b", "c"], NodeId(1));
        assert_eq!(rotation.failed(), Duration::ZERO);
        assert_eq!(rotation.failed(), Duration::ZERO);
        assert_eq!(rotation.failed(), BACKOFF_MIN);
        assert_eq!(rotation.current(), Some(&"a"));
    }

    #[test]
    fn backoff_is_bounded_and_reset_by_success() {
        let mut rotation = Rotation::new(vec!["a"], NodeId(1));
        for _ in 0..100 {
            assert!(rotation.failed() <= BACKOFF_MAX);
        }
        assert_eq!(rotation.failed(), BACKOFF_MAX);
        rotation.succeeded();
        assert_eq!(rotation.failed(), BACKOFF_MIN);
    }

    /// Makes each node renew `times` times. Returns how many nodes use each controller, and how many renewals failed.
    fn renew(nodes: &mut [Rotation<usize>], times: u32, down: Option<usize>) -> ([u32; 3], u32) {
        let (mut connections, mut failures) = ([0; 3], 0);
        for node in nodes {
            for _ in 0..times {
                if node.current().copied() == down {
                    failures += 1;
                    node.failed();
                    assert_eq!(node.begin_home_probe(), None);
                    continue;
                }
                node.succeeded();
                if node.begin_home_probe().is_some_and(|home| Some(*home) != down) {
                    node.pass_home_probe();
                }
            }
            connections[*node.current().unwrap()] += 1;
        }
        (connections, failures)
    }

    #[test]
    fn nodes_spread_evenly_over_controllers_and_rebalance_when_one_returns() {
        let mut nodes = Vec::from_iter((4..34).map(|id| Rotation::new(vec![0, 1, 2], NodeId(id))));
        assert_eq!(renew(&mut nodes, 1, None), ([10, 10, 10], 0));
        // Each node that used the stopped controller fails only once, however long that controller stays down.
        assert_eq!(renew(&mut nodes, 500, Some(1)), ([10, 0, 20], 10));
        assert_eq!(renew(&mut nodes, SUCCESSES_PER_PROBE, None), ([10, 10, 10], 0));
    }

    #[test]
    fn empty_controller_list_is_ignored() {
        let mut rotation = Rotation::new(vec!["a", "b"], NodeId(1));
        rotation.failed();
        rotation.learn(vec![]);
        assert_eq!(rotation.current(), Some(&"b"));
        rotation.learn(vec!["b", "c"]);
        assert_eq!(rotation.current(), Some(&"b"));
    }
}
