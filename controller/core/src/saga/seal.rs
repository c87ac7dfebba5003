//! Transitions that involve sealed state: seal, load and claim back.

use bellwether_types::{FenceProof, StateFileRef, VmId};

use super::direct::Via;
use super::transition::{Next, Transition};
use crate::apply::Applied;
use crate::command::Outcome;
use crate::saga;
use crate::state::{Desired, Dirtying, Node, Place, Runner, State};
use crate::tasks::task::{Attempt, Measures, Step, StepEvent, TaskKind, Then};

impl State {
    pub(crate) fn note_dirtying(&mut self, id: VmId, dirtying: Dirtying) -> Applied {
        let Some(vm) = self.vms.get_mut(&id) else { return Ok(Outcome::Unchanged) };
        vm.dirtying = Some(dirtying);
        Ok(Outcome::Done)
    }
}

impl Transition<'_> {
    /// Handles a lost runner that turns out to have sealed the VM. The VM resumes from the sealed state, on that
    /// runner's node or on another.
    pub(crate) fn recovered(&mut self, file: StateFileRef, measures: Measures) -> Next {
        let Place::Revoked(old) = self.vm.place.clone() else { return Next::Ignore };
        if file.epoch != old.epoch {
            return Next::Ignore;
        }
        // The VM was stopped meanwhile, so its memory is not needed. The node releases the VM next.
        if self.vm.desired != Desired::Running {
            return Next::Step(Step::Choose);
        }
        let (path, node) = (file.path.display(), self.state.node_name(old.node));
        self.say(match Via::of(&file) {
            Via::Network => format!("{node} had paused the VM for a migration, and still holds it"),
            Via::Storage => {
                format!("{node} had sealed the VM's state in {path} ({} bytes)", file.bytes)
            }
        });
        self.task.measures.extend(measures);
        self.vm.place = Place::Sealed { sealer: Some(old), file };
        match saga::can_claim_back(self.state, &self.task, &self.vm) {
            Some((sealer, file)) => self.claim_back(&sealer, file, "the VM was sealed".into()),
            None => Next::Step(Step::Choose),
        }
    }

    /// Begins a claim back if the runner that sealed the VM is reachable again, and no other node has loaded the state
    /// yet. That runner still holds the guest's memory.
    pub(crate) fn taken_back(&mut self) -> Option<Next> {
        let (sealer, file) = saga::can_claim_back(self.state, &self.task, &self.vm)?;
        self.say(format!(
            "{} is reachable again and resumes the VM",
            self.state.node_name(sealer.node)
        ));
        let error =
            self.vm.pending.clone().unwrap_or_else(|| "no other node has loaded the VM".into());
        Some(self.claim_back(&sealer, file, error))
    }

    /// Handles a takeover that finds that the claim names a state file sealed by the old runner. From here on, the task
    /// restores the VM from that file, in this attempt or a later one.
    pub(crate) fn handed_over(&mut self, attempt: Attempt, file: StateFileRef) -> Next {
        let Place::Revoked(old) = self.vm.place.clone() else { return Next::Ignore };
        // Ignore the file if another runner sealed it, or if the VM is not meant to run and so does not need its
        // memory.
        if file.epoch != old.epoch || self.vm.desired != Desired::Running {
            return self.held(attempt);
        }
        let proof = FenceProof::HandedOver { node: old.node };
        self.say_proof(format!("{proof}; the VM's memory is in {}", file.path.display()));
        self.task.proof = Some(proof);
        self.vm.place = Place::Sealed { file, sealer: None };
        if self.state.is_halted_by_recovery(&self.vm) {
            let name = &self.vm.spec.name;
            let error = format!(
                "VM {name} may have been given other disks before the cluster was recovered, so check them first"
            );
            return Next::Step(Step::Abandon { attempt, error, then: Then::Fail });
        }
        Next::Step(Step::Load(attempt))
    }

    /// Handles a takeover whose claim shows that the old runner was lost before it resumed the guest. The state file is
    /// therefore still current.
    pub(crate) fn unresumed(&mut self, attempt: Attempt, file: StateFileRef) -> Next {
        let Place::Revoked(old) = self.vm.place.clone() else { return Next::Ignore };
        if self.vm.desired != Desired::Running {
            return self.held(attempt);
        }
        let proof = FenceProof::Storage { holder: attempt.node, epoch: attempt.epoch };
        let (node, path) = (self.state.node_name(old.node), file.path.display());
        self.say_proof(format!(
            "{proof}; the guest has not run on {node}, and resumes from {path}"
        ));
        self.task.proof = Some(proof);
        self.vm.place = Place::Sealed { file, sealer: None };
        Next::Step(Step::Load(attempt))
    }

    /// Handles the end of the pre-copy: records its measurements, and advances to the step that pauses the guest.
    pub(crate) fn pre_copied(&mut self, to: Option<Attempt>, measures: Measures) -> Next {
        if let Some(summary) = pre_copy_summary(&measures) {
            self.say(summary);
        }
        if let Some(dirtying) = Dirtying::measured(&measures, self.at) {
            self.vm.dirtying = Some(dirtying);
        }
        self.task.measures.extend(measures);
        Next::Step(saga::stopped_for(self.task.kind, to))
    }

    pub(crate) fn loaded(&mut self, attempt: Attempt, event: StepEvent) -> Next {
        match event {
            StepEvent::Loaded { measures } => {
                self.task.measures.extend(measures);
                self.assign(attempt)
            }
            // A sealed VM has a `Storage` proof only if a takeover found that the lost runner never resumed its state
            // file (see `unresumed`). So this task is a failover, and the file that failed to load is the one that the
            // lost runner was about to resume.
            StepEvent::Failed { error, .. }
                if matches!(self.task.proof, Some(FenceProof::Storage { .. })) =>
            {
                self.boot_instead(attempt, error)
            }
            event => self.not_loaded(attempt, event),
        }
    }

    /// Applies the seal and, in the same commit, makes the migration's destination (`attempt`) the runner while it is
    /// still loading the file. A destination whose node is lost is not made the runner, because it would not resume the
    /// guest.
    pub(crate) fn sealed_for(&mut self, attempt: Attempt, term: u64, seal: StepEvent) -> Next {
        let lives = self.state.nodes.get(&attempt.node).is_some_and(Node::is_online);
        let next = self.sealed(Some(attempt), seal);
        if !matches!(next, Next::Step(Step::Load(_))) || !lives {
            return next;
        }
        match self.assign(attempt) {
            Next::Step(Step::Activate { attempt, from: Some(from), file: Some(file) }) => {
                Next::Step(Step::Resume { attempt, from, file, term })
            }
            next => next,
        }
    }

    /// Handles an event in the step `Resume`. The commit that recorded the seal has already made the destination the
    /// runner.
    pub(crate) fn resumed(
        &mut self,
        attempt: Attempt,
        from: Runner,
        file: StateFileRef,
        event: StepEvent,
    ) -> Next {
        match event {
            StepEvent::Adopted => {
                Next::Step(Step::Activate { attempt, from: Some(from), file: Some(file) })
            }
            // The destination was not told to run, and the source was not told to release the VM. So the guest has not
            // run since the seal, and the VM counts as sealed again.
            StepEvent::Failed { .. } => {
                self.vm.place = Place::Sealed { file, sealer: Some(from) };
                self.not_loaded(attempt, event)
            }
            event => self.activated(attempt, event),
        }
    }

    /// The attempt cannot resume from the sealed file. The source resumes the VM instead, if it still can.
    fn not_loaded(&mut self, attempt: Attempt, event: StepEvent) -> Next {
        match (event, saga::can_claim_back(self.state, &self.task, &self.vm)) {
            (StepEvent::Failed { error, .. }, Some((sealer, file))) => {
                self.say(format!("{error}; resuming the VM on the source node"));
                self.claim_back(&sealer, file, error)
            }
            (event, _) => self.attempt_failed(attempt, event),
        }
    }

    /// Discards a state file that a failover could not load, and boots the VM instead. The load is not retried on other
    /// nodes, because perhaps none of them can load the file. The old runner is proven gone, so booting is better than
    /// leaving the VM down.
    fn boot_instead(&mut self, attempt: Attempt, error: String) -> Next {
        self.say(format!("{error}; the saved memory is discarded"));
        self.vm.place = Place::Stopped;
        let then = if self.comes_back() { Then::Retry } else { Then::Done };
        if then == Then::Done {
            self.vm.desired = Desired::Stopped;
        }
        Next::Step(Step::Abandon { attempt, error, then })
    }

    pub(crate) fn sealed(&mut self, to: Option<Attempt>, event: StepEvent) -> Next {
        match event {
            StepEvent::Sealed { file, measures } => {
                let Place::Runner(source) = self.vm.place.clone() else {
                    return Next::Ignore;
                };
                self.task.measures.extend(measures);
                self.note_seal(&file);
                self.vm.place = Place::Sealed { file, sealer: Some(source.clone()) };
                match to {
                    Some(attempt) => Next::Step(Step::Load(attempt)),
                    None => Next::Step(Step::Release(source)),
                }
            }
            StepEvent::Failed { error, .. } => match to {
                Some(attempt) => Next::Step(Step::Abandon { attempt, error, then: Then::Fail }),
                None => Next::Failed(error),
            },
            _ => Next::Ignore,
        }
    }

    /// Records whether the memory really went through storage or over the network.
    fn note_seal(&mut self, file: &StateFileRef) {
        let (asked, used) = (self.task.via, Via::of(file));
        if (asked, used) == (Via::Network, Via::Storage) {
            self.say(
                "the agent or VMM of a node is too old for the network path, so storage was used",
            );
        }
        self.task.via = used;
        self.say(match used {
            Via::Network => format!("sealed after {} bytes were sent over the network", file.bytes),
            Via::Storage => format!("sealed in {} ({} bytes)", file.path.display(), file.bytes),
        });
    }

    /// Commits that the source may run its sealed VM again, under a higher epoch.
    pub(crate) fn claim_back(
        &mut self,
        sealer: &Runner,
        file: StateFileRef,
        error: String,
    ) -> Next {
        let source = Attempt { node: sealer.node, epoch: self.vm.next_epoch() };
        self.vm.place = Place::Runner(Runner { epoch: source.epoch, ..sealer.clone() });
        Next::Step(Step::ClaimBack { source, sealed: sealer.epoch, file, error })
    }

    pub(crate) fn claimed_back(
        &mut self,
        source: Attempt,
        file: StateFileRef,
        error: String,
        event: StepEvent,
    ) -> Next {
        match event {
            StepEvent::ClaimedBack { measures } => {
                self.task.measures.extend(measures);
                self.vm.desired = Desired::Running;
                self.vm.pending = None;
                let name = &self.vm.spec.name;
                match self.task.kind {
                    TaskKind::Failover => Next::Done(format!(
                        "VM {name} resumed on the node that sealed it, with its memory intact"
                    )),
                    _ => Next::Failed(format!("{}; VM {name} resumed on the source node", error)),
                }
            }
            StepEvent::Failed { error, .. } if file.is_direct() => {
                let Some(runner) = self.vm.place.runner().cloned() else { return Next::Ignore };
                self.revoke_sealer(
                    runner,
                    &format!("the source could not take the VM back: {error}"),
                )
            }
            // The guest did not resume, so the sealed file is still current.
            StepEvent::Failed { error, .. } => {
                self.vm.place = Place::Sealed { file, sealer: None };
                self.vm.desired = Desired::Running;
                self.task.step = Step::Choose;
                Next::Later(format!("the source could not take the VM back: {error}"))
            }
            StepEvent::TimedOut => {
                let error = "it is not known whether the source took the VM back".to_string();
                Next::Step(Step::Reap { attempt: source, error })
            }
            _ => Next::Ignore,
        }
    }

    pub(crate) fn saved(&mut self) -> Next {
        self.vm.place.forget_sealer();
        self.vm.desired = Desired::Saved;
        self.vm.pending = None;
        Next::Done(format!("VM {} is saved", self.vm.spec.name))
    }
}

/// A one-line summary of a pre-copy's measurements; `None` if there was no pre-copy.
fn pre_copy_summary(measures: &Measures) -> Option<String> {
    let part = |name: &str| measures.get(name).copied();
    let (rounds, bytes) = (part("precopy_rounds")?, part("precopy_bytes")?);
    let plural = if rounds == 1 { "" } else { "s" };
    let (dirty, downtime) = (part("dirty_bytes_per_s")?, part("predicted_outage_us")?);
    let slowed = part("slowed_percent")
        .map_or_else(String::new, |percent| format!(", vCPUs throttled by {percent} %"));
    Some(format!(
        "pre-copy wrote {} MiB in {rounds} round{plural}; dirty rate {} MiB/s{slowed}, predicted downtime {}.{} ms",
        bytes >> 20,
        dirty >> 20,
        downtime / 1_000,
        downtime % 1_000 / 100
    ))
}
