//! Maps an incarnation's phase to the VM state that the agent reports to the controllers.

use bellwether_types::{Arbiter, Balloon, Epoch, FencingMethod, StandbyReport, VmState, VmmReason};

use crate::incarnation::{Incarnation, Phase, VmmReport, VmmState};

/// The exit reasons that count as an orderly stop. Any other reason counts as a failure. That includes a reset by the
/// guest itself, because the controllers must then start the VM again.
const CLEAN_EXITS: [VmmReason; 2] = [VmmReason::GuestShutdown, VmmReason::Stopped];

/// The reason that is reported with an unknown state: the guest may have run, but the VMM has not sent a status since.
const STATE_NOT_REPORTED: &str = "the VMM has not reported its state yet";

/// The agent's latest observation of one incarnation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Observation {
    pub epoch: Epoch,
    pub arbiter: Arbiter,
    pub state: VmState,
    pub reason: Option<String>,
    pub memory_loaded_bytes: u64,
    pub memory_total_bytes: u64,
    /// A guest agent is listening.
    pub guest_agent: bool,
    pub balloon: Option<Balloon>,
    pub fencing: Option<FencingMethod>,
    pub standby: Option<StandbyReport>,
}

impl Observation {
    /// The part of the observation whose change must be reported at once.
    pub fn key(&self) -> impl PartialEq + use<> {
        (self.epoch, self.state, self.reason.clone(), self.standby.as_ref().map(StandbyReport::key))
    }

    /// Whether the guest might keep running after the node's lease expires: the VM is under the lease arbiter, and has
    /// not been observed paused or stopped.
    pub fn outruns_a_lease(&self) -> bool {
        use VmState::{Failed, Paused, Saved, Stopped};
        self.arbiter == Arbiter::Lease && !matches!(self.state, Paused | Saved | Stopped | Failed)
    }
}

/// Builds the observation of an incarnation from its phase and its VMM's last status, if there is one.
pub fn observe(incarnation: &Incarnation, report: Option<&VmmReport>) -> Observation {
    let (state, reason) = match incarnation.phase {
        _ if incarnation.is_unknown() => (VmState::Unknown, Some(STATE_NOT_REPORTED.to_owned())),
        Phase::Preparing | Phase::Prepared | Phase::Locked => (VmState::Starting, None),
        Phase::Loaded => (VmState::Restoring, None),
        Phase::Activating if incarnation.loaded.is_some() => (VmState::Restoring, None),
        Phase::Activating => (VmState::Starting, None),
        Phase::Active => active(report),
        Phase::Sealing => (VmState::Saving, None),
        Phase::Sealed => (VmState::Saved, None),
        Phase::Releasing => (VmState::Stopping, None),
        // The guest has not run since the seal, so the file holds the VM's current state.
        Phase::Ended if incarnation.sealed.is_some() => {
            (VmState::Saved, incarnation.reason.clone())
        }
        Phase::Ended => (exit_state(incarnation.reason.as_deref()), incarnation.reason.clone()),
    };
    Observation {
        epoch: incarnation.epoch,
        arbiter: incarnation.arbiter,
        state,
        reason,
        memory_loaded_bytes: report.map_or(0, |report| report.memory_loaded_bytes),
        memory_total_bytes: report.map_or(0, |report| report.memory_total_bytes),
        guest_agent: report.is_some_and(|report| report.guest_agent),
        balloon: report.and_then(|report| report.balloon),
        fencing: report.and_then(|report| report.fencing),
        standby: report.and_then(|report| report.standby.clone()),
    }
}

fn active(report: Option<&VmmReport>) -> (VmState, Option<String>) {
    match report {
        // Another VMM has taken the claim, so this guest will never run again. The leader may still list this VMM as
        // the runner, if the result of that takeover never reached it. Report a failure, so that the controllers
        // restart the VM.
        Some(report)
            if report.state == VmmState::Paused
                && report.has_reason(VmmReason::ClaimLostPermanently) =>
        {
            (VmState::Failed, report.reason.clone())
        }
        Some(report) if report.state == VmmState::Paused => {
            (VmState::Paused, report.reason.clone())
        }
        // The guest has stopped, and the process is about to exit.
        Some(report) if report.state == VmmState::Exited => {
            (exit_state(report.reason.as_deref()), report.reason.clone())
        }
        // For a running guest, `reason` holds the VMM's warning, if any.
        Some(report) if report.state == VmmState::Running => {
            (VmState::Running, report.reason.clone())
        }
        _ => (VmState::Running, None),
    }
}

/// Whether an exit for this reason is an orderly stop or a failure.
pub fn exit_state(reason: Option<&str>) -> VmState {
    match reason {
        Some(reason) if CLEAN_EXITS.contains(&VmmReason::of(reason)) => VmState::Stopped,
        _ => VmState::Failed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn in_phase(phase: Phase) -> Incarnation {
        Incarnation { phase, ..Incarnation::preparing(Epoch(3), Arbiter::Storage) }
    }

    #[test]
    fn phases_map_to_vm_states() {
        for (phase, state) in [
            (Phase::Preparing, VmState::Starting),
            (Phase::Locked, VmState::Starting),
            (Phase::Loaded, VmState::Restoring),
            (Phase::Active, VmState::Running),
            (Phase::Sealing, VmState::Saving),
            (Phase::Sealed, VmState::Saved),
            (Phase::Releasing, VmState::Stopping),
        ] {
            assert_eq!(observe(&in_phase(phase), None).state, state, "{phase}");
        }
    }

    #[test]
    fn guest_that_may_have_run_is_unknown_until_its_vmm_reports() {
        for phase in [Phase::Preparing, Phase::Activating, Phase::Sealed, Phase::Releasing] {
            let lost = Incarnation { uncertain: true, may_have_run: true, ..in_phase(phase) };
            assert_eq!(observe(&lost, None).state, VmState::Unknown, "{phase}");
        }
        let idle = Incarnation { uncertain: true, ..in_phase(Phase::Preparing) };
        assert_eq!(observe(&idle, None).state, VmState::Starting);
        let gone = Incarnation { may_have_run: true, ..in_phase(Phase::Ended) };
        assert_eq!(observe(&gone, None).state, VmState::Failed);
    }

    fn paused(reason: &str) -> VmmReport {
        VmmReport {
            state: VmmState::Paused,
            epoch: Some(Epoch(3)),
            locked: false,
            reason: Some(reason.into()),
            memory_loaded_bytes: 0,
            memory_total_bytes: 0,
            guest_agent: false,
            balloon: None,
            sealed: None,
            handover: None,
            predecessor: None,
            fencing: None,
            standby: None,
        }
    }

    #[test]
    fn permanently_lost_claim_is_reported_as_failed() {
        let state = |reason| observe(&in_phase(Phase::Active), Some(&paused(reason))).state;
        assert_eq!(state("claim-lost: writing the record: I/O error"), VmState::Paused);
        assert_eq!(
            state("claim-lost: for good: epoch 1 was succeeded by epoch 4"),
            VmState::Failed
        );
    }

    #[test]
    fn only_an_unpaused_guest_under_the_lease_arbiter_may_run_past_lease_expiry() {
        let paused = paused("lease");
        for (arbiter, report, outruns) in [
            (Arbiter::Lease, None, true),
            (Arbiter::Lease, Some(&paused), false),
            (Arbiter::Storage, None, false),
        ] {
            let active = Incarnation { arbiter, ..in_phase(Phase::Active) };
            assert_eq!(observe(&active, report).outruns_a_lease(), outruns, "{arbiter}");
        }
    }

    #[test]
    fn only_an_orderly_exit_is_reported_as_stopped() {
        for (reason, state) in [
            ("guest-shutdown", VmState::Stopped),
            ("stopped", VmState::Stopped),
            ("guest-reset", VmState::Failed),
            ("guest-watchdog", VmState::Failed),
            ("triple-fault", VmState::Failed),
            ("internal-error: emulation", VmState::Failed),
            ("killed", VmState::Failed),
            ("", VmState::Failed),
        ] {
            let ended = Incarnation { reason: Some(reason.into()), ..in_phase(Phase::Ended) };
            assert_eq!(observe(&ended, None).state, state, "{reason}");
        }
    }
}
