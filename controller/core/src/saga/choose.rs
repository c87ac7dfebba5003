//! Transitions of a task that is waiting for a node to be chosen. A failover may first have to wait for a fence proof
//! against the old runner.

use bellwether_types::{FenceProof, NodeId};

use super::steps::is_by_guest;
use super::transition::{Next, Transition};
use crate::placement::planner;
use crate::state::{Desired, Place, Placed};
use crate::tasks::actor::Actor;
use crate::tasks::task::{Attempt, Step, StepEvent, TaskKind};
use crate::version::FACTS;

impl Transition<'_> {
    /// The record that this task places its VM on `node`.
    pub(crate) fn placement_on(&self, node: NodeId, is_named: Option<bool>, why: String) -> Placed {
        Placed {
            node,
            at: self.at,
            task: self.task.id,
            kind: self.task.kind,
            by: self.task.by.clone(),
            is_named,
            why,
        }
    }

    pub(crate) fn choose(&mut self, event: StepEvent) -> Next {
        if matches!(event, StepEvent::Placed { .. } | StepEvent::NoNode { .. })
            && let Some(next) = self.taken_back()
        {
            return next;
        }
        match event {
            // Ignore a node that was chosen just before failover was suspended.
            StepEvent::Chosen { .. } if matches!(&self.vm.place, Place::Revoked(old) if self.state.holds_failover(self.vm.id, old)) => {
                Next::Ignore
            }
            StepEvent::Chosen { node } if self.task.kind.only_removes() => {
                Next::Step(Step::Purge(node))
            }
            StepEvent::Chosen { node } => {
                if let Some(next) = self.turn_to_standby() {
                    return next;
                }
                let attempt = Attempt { node, epoch: self.vm.next_epoch() };
                if matches!(self.vm.place, Place::Stopped | Place::Revoked(_)) {
                    self.vm.to_show = self.state.plan_cpu_features(&self.vm.spec, node);
                }
                self.task.destination = Some(node);
                self.say(format!(
                    "{} is chosen, epoch {}",
                    self.state.node_name(node),
                    attempt.epoch
                ));
                Next::Step(Step::Prepare(attempt))
            }
            StepEvent::Placed { node, why } => {
                if let Some(taken) = planner::taken(self.state, &self.task, &self.vm, node) {
                    self.say(taken);
                    return Next::Step(Step::Choose);
                }
                self.say(&why);
                let is_named = if self.state.version >= FACTS {
                    Some(self.task.wanted.is_some())
                } else {
                    None
                };
                self.vm.to_place = Some(self.placement_on(node, is_named, why));
                self.choose(StepEvent::Chosen { node })
            }
            StepEvent::NoNode { reason } => self.no_node(reason),
            StepEvent::Proven(proof) => self.proven(proof),
            StepEvent::Released { proof, reason } => {
                if is_by_guest(&reason) {
                    self.vm.desired = Desired::Stopped;
                }
                self.proven(proof)
            }
            StepEvent::Reinstated => self.reinstated(),
            StepEvent::Sealed { file, measures } => self.recovered(file, measures),
            StepEvent::Failed { error, .. } => {
                // The old runner's node refused the seal command that would have recovered the VM's saved memory.
                // Record the node as tried, so that it is not asked again.
                if let Place::Revoked(old) = &self.vm.place {
                    self.task.tried.insert(old.node);
                }
                Next::Later(error)
            }
            _ => Next::Ignore,
        }
    }

    fn no_node(&mut self, reason: String) -> Next {
        if self.task.kind.only_removes() {
            return Next::Later(reason);
        }
        if self.task.kind == TaskKind::Protect {
            return self.give_up_standby(reason);
        }
        // Forget which nodes have failed, so that the next round tries all of them again.
        self.task.tried.clear();
        let named = self.task.wanted.is_some();
        if self.task.kind == TaskKind::Migrate {
            return match self.vm.place {
                Place::Runner(_) => Next::Failed(reason),
                // The VM was running before this task, so it may resume on any node, even if the request named one.
                _ => {
                    self.task.wanted = None;
                    Next::Later(reason)
                }
            };
        }
        match self.task.by == Actor::Cluster {
            true => Next::Later(reason),
            // If every node failed, an operator's task fails with the last node's error.
            false if self.task.failures > 0 => {
                let last = self.vm.pending.take().unwrap_or(reason);
                Next::Failed(self.fail(last))
            }
            false if named => Next::Failed(self.fail(reason)),
            false => Next::Later(reason),
        }
    }

    fn proven(&mut self, proof: FenceProof) -> Next {
        if !matches!(self.vm.place, Place::Revoked(_)) {
            return Next::Ignore;
        }
        self.say_proof(&proof);
        self.vm.last_proof = Some(proof.clone());
        self.task.proof = Some(proof);
        // A standby needs the locks even so, to read in the claim whether it is current.
        if self.vm.desired == Desired::Running
            && let Some(next) = self.turn_to_standby()
        {
            return next;
        }
        // The old runner is proven gone, so what follows is an ordinary start.
        self.vm.place = Place::Stopped;
        if self.comes_back() {
            return Next::Step(Step::Choose);
        }
        self.vm.desired = Desired::Stopped;
        Next::Done(format!("VM {} is stopped", self.vm.spec.name))
    }

    fn reinstated(&mut self) -> Next {
        let (Place::Revoked(runner), true) = (&self.vm.place, self.state.is_owned(self.vm.id))
        else {
            return Next::Ignore;
        };
        self.vm.place = Place::Runner(runner.clone());
        self.vm.pending = None;
        self.task.destination = None;
        Next::Done(format!("false alarm: VM {} never stopped running", self.vm.spec.name))
    }
}
