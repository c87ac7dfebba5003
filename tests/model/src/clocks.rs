//! Models leases, the watchdog, and the leader's wait for a silent node to stop its VMs.
//!
//! Ticks measure real time. Each clock may drift within a bound, and the tick counts below allow for that drift. A
//! node's clock may be slow, so its deadline and its watchdog expire *at the latest* after their tick counts. The
//! leader's clock may be fast, so its wait ends *at the earliest* after its count. Other transitions cover all other
//! timings: a host may lose power at any time, a command may be delayed, and a leader may wait longer.

use crate::config::Flaw;
use crate::ids::{Boot, Epoch, NodeId, VmId};
use crate::marks::Mark;
use crate::model::Protocol;
use crate::state::{Answer, Node, Phase, Place, Renewal, State, Step, VMS_MAX, Vm, Vmm};

/// How long a guest may still write, counted from the timestamp of its node's lease request: `L/(1-d) + stop + drain`.
/// L is the lease duration and d the clock drift. `stop` is the time that the VMM may take to pause the guest, and
/// `drain` the time for its in-flight I/O to complete.
const LEASE_TICKS: u8 = 2;
/// How long the watchdog may take to reset the host, counted from the timestamp of the lease request:
/// `P/(1-d) + Twd*(1+e) + reset`. The fencer pets the watchdog until the last lease renewal is P old, and d is the
/// clock drift. Twd is the watchdog's timeout, e the fraction by which it may fire late, and `reset` the time from its
/// expiry to the host's last write.
const RESET_TICKS: u8 = 3;
/// The shortest real time that the leader waits for a silent node to stop its VMs: `W/(1+d)`, for the configured wait W
/// and the clock drift d. It must be at least as long as both `LEASE_TICKS` and `RESET_TICKS`.
const WAIT_TICKS: u8 = 3;

impl Protocol {
    /// Whether a VMM may write the disks: its vCPU gate is open, and nothing rejects its writes.
    pub(crate) fn writes(&self, vmm: &Vmm) -> bool {
        let leave = match self.config.arbiter {
            crate::config::Arbiter::Storage => !vmm.cut,
            crate::config::Arbiter::Lease => vmm.lease.is_some() || vmm.stuck,
        };
        vmm.phase == Phase::Running && leave
    }

    pub(crate) fn ask(&self, s: &mut State, id: NodeId) -> Option<()> {
        let node = s.node_mut(id);
        (node.renewal != Renewal::Asked { age: 0 }).then_some(())?;
        node.renewal = Renewal::Asked { age: 0 };
        Some(())
    }

    /// Grants a lease, like the core's function `grants`. A quorum has confirmed the leader since the request arrived.
    pub(crate) fn grant(&self, s: &mut State, id: NodeId) -> Option<()> {
        let Node { renewal: Renewal::Asked { age }, boot, known_boot, .. } = *s.node(id) else {
            return None;
        };
        (boot == known_boot).then_some(())?;
        let mut names = [None; VMS_MAX];
        for (name, vm) in names.iter_mut().zip(&s.vms) {
            *name = self.granted_epoch(vm, id, boot);
        }
        let node = s.node_mut(id);
        node.renewal = Renewal::Granted { age, names };
        if !(self.config.has(Flaw::NoRevocation) && node.unknown) {
            node.quiet = 0;
        }
        Some(())
    }

    fn granted_epoch(&self, vm: &Vm, node: NodeId, boot: Boot) -> Option<Epoch> {
        let runner = match vm.place {
            Place::Runner(runner) => runner,
            Place::Revoked(runner) if self.config.has(Flaw::NoRevocation) => runner,
            _ => return None,
        };
        (runner.node == node && runner.boot == boot).then_some(runner.epoch)
    }

    /// Delivers a granted lease to its node. The new deadline counts from the request's timestamp, however long the
    /// reply took. A deadline never moves back.
    pub(crate) fn grant_arrives(&self, s: &mut State, id: NodeId) -> Option<()> {
        let Renewal::Granted { age, names } = s.node(id).renewal else { return None };
        let age = if self.config.has(Flaw::LeaseFromArrival) { 0 } else { age };
        let node = s.node_mut(id);
        node.renewal = Renewal::None;
        node.granted = Some(node.granted.map_or(age, |old| old.min(age)));
        for (vm, name) in s.vms.iter_mut().zip(names) {
            let Some(vmm) = vm.vmm_mut(id).filter(|vmm| Some(vmm.epoch) == name) else { continue };
            if vmm.phase == Phase::Running && vmm.lease.is_none() && !vmm.stuck {
                self.mark(Mark::WentOnAfterGrant);
            }
            vmm.lease = Some(vmm.lease.map_or(age, |old| old.min(age)));
        }
        Some(())
    }

    /// Advances time by one tick, and fires the deadlines and watchdogs that are due.
    pub(crate) fn tick(&self, s: &mut State) -> Option<()> {
        for id in self.node_ids() {
            let node = s.node_mut(id);
            node.quiet = (node.quiet + 1).min(WAIT_TICKS);
            node.renewal = older(node.renewal);
            node.granted = node.granted.map(|age| age + 1);
            let fires = node.granted.is_some_and(|age| age >= RESET_TICKS);
            for vm in &mut s.vms {
                self.tick_vmm(vm, id, fires);
            }
            if fires {
                self.mark(Mark::WatchdogFired);
                self.reset(s, id);
            }
        }
        Some(())
    }

    fn tick_vmm(&self, vm: &mut Vm, id: NodeId, fires: bool) {
        let Some(vmm) = vm.vmm_mut(id) else { return };
        let leased = vmm.lease.is_some();
        vmm.lease = vmm.lease.map(|age| age + 1).filter(|age| *age < LEASE_TICKS);
        if vmm.phase == Phase::Running && leased && vmm.lease.is_none() && !vmm.stuck {
            self.mark(Mark::PausedAtDeadline);
        }
        if fires && vmm.stuck {
            self.mark(Mark::StuckUntilReset);
        }
    }

    /// The host stops abruptly, for any reason, and reboots.
    pub(crate) fn reset(&self, s: &mut State, id: NodeId) {
        let node = s.node_mut(id);
        node.boot = Boot(node.boot.0 + 1);
        node.granted = None;
        node.renewal = Renewal::None;
        for vm in &mut s.vms {
            vm.end_process(id);
            *vm.agent_mut(id) = crate::state::Agent::default();
        }
    }

    /// The leader decides that its wait for the watchdog is over. The proof is committed later.
    pub(crate) fn fence_by_watchdog(&self, s: &mut State, id: VmId) -> Option<()> {
        let vm = s.vm(id);
        let Place::Revoked(old) = vm.place else { return None };
        let wait = WAIT_TICKS - u8::from(self.config.has(Flaw::WaitTooShort));
        let chooses = vm.task.is_some_and(|task| task.step == Step::Choose);
        (chooses && s.node(old.node).quiet >= wait).then_some(())?;
        s.vm_mut(id).answers.insert(Answer::Fenced);
        Some(())
    }

    /// Replaces the leader. The new one has no record of earlier contact with the nodes, so its wait for them starts at
    /// its election.
    pub(crate) fn leader_lost(&self, s: &mut State) -> Option<()> {
        let nodes = self.node_ids();
        for id in nodes {
            let quiet = &mut s.node_mut(id).quiet;
            *quiet = if self.config.has(Flaw::WaitIgnoresElection) { WAIT_TICKS } else { 0 };
        }
        for vm in &mut s.vms {
            vm.answers.clear();
        }
        Some(())
    }
}

/// Ages a renewal by one tick. A lease request or its reply is dropped once it is older than the lease duration,
/// because it can then neither keep the watchdog from firing nor extend a deadline.
fn older(renewal: Renewal) -> Renewal {
    match renewal {
        Renewal::Asked { age } if age + 1 < LEASE_TICKS => Renewal::Asked { age: age + 1 },
        Renewal::Granted { age, names } if age + 1 < LEASE_TICKS => {
            Renewal::Granted { age: age + 1, names }
        }
        _ => Renewal::None,
    }
}
