//! Sums up the VMs by pool, so that one scan serves every caller.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bellwether_core::access::auth::{Permission, Rights};
use bellwether_core::incidents::Incident;
use bellwether_core::readiness::{Protection, Status};
use bellwether_core::state::Level;
use bellwether_core::{State, Vm};
use bellwether_proto::v1;
use bellwether_types::{NodeId, Strength, VmState};

use super::{item, offering};
use crate::backup::Activity;
use crate::backup::health::Probes;
use crate::base::clock::wall_ms;
use crate::base::controller::Controller;
use crate::monitor::protection::{Protections, permission};
use crate::monitor::scan;

/// The age at which a VM's last backup is too old: a day, plus an hour for a daily backup to finish.
const BACKUP_AGE_MS_MAX: u64 = 25 * 3_600_000;
/// If a problem affects more VMs than this, they are reported in one item that names only this many.
const NAMED_MAX: usize = 3;
const SEE_PROTECTION: &str = "Fix the cause; `bell protection` shows it, and tests again.";

/// The summaries by pool name. The empty name stands for VMs without a pool.
pub type ByPool = BTreeMap<String, Summary>;

#[derive(Default)]
pub struct Summary {
    states: BTreeMap<VmState, u64>,
    wanted: u64,
    failover_ready: u64,
    backed_up: u64,
    replicated: u64,
    within_rpo: u64,
    /// By problem, and by the ID of the incident behind it or 0.
    problems: BTreeMap<(Problem, u64), Affected>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Problem {
    Down,
    Unknown,
    BackupFailed,
    NotReady(Protection),
    MaybeNotReady(Protection),
    HeartbeatLost,
    ApplicationFailed,
    ViolatesHardRule,
    ViolatesSoftRule,
}

#[derive(Default)]
struct Affected {
    count: usize,
    /// The first few affected VMs, each with its name and the reason. The reason may be empty.
    named: Vec<(String, String)>,
}

impl Problem {
    /// The level, the message for one VM and for several, and the remedy. `NAME` is a placeholder for the VM.
    const fn words(self) -> (Level, &'static str, &'static str, &'static str) {
        match self {
            Self::Down => (
                Level::Error,
                "should be running but is not",
                "should be running but are not",
                "`bell explain vm NAME` says why. After fixing the cause, start the VM if it stays stopped.",
            ),
            Self::Unknown => (
                Level::Error,
                "is in an unknown state",
                "are in an unknown state",
                "Restore contact with the node, or wait for the failover; see `bell explain vm NAME`.",
            ),
            Self::BackupFailed => (
                Level::Error,
                "did not complete its last backup",
                "did not complete their last backups",
                "Fix the cause, then run `bell backup create NAME`.",
            ),
            Self::NotReady(Protection::Failover) => {
                (Level::Warn, "would not fail over", "would not fail over", SEE_PROTECTION)
            }
            Self::NotReady(Protection::Backup) => {
                let words = "would not be restorable from a backup";
                (Level::Warn, words, words, SEE_PROTECTION)
            }
            Self::NotReady(Protection::Replication) => {
                let words = "would not start at the recovery site";
                (Level::Error, words, words, SEE_PROTECTION)
            }
            Self::NotReady(Protection::Standby) | Self::MaybeNotReady(Protection::Standby) => {
                (Level::Warn, "has no ready standby", "have no ready standbys", SEE_PROTECTION)
            }
            // This is only informational, because a VM that has just started is untested for a moment. The overview's
            // counts still show the VM as not protected.
            Self::MaybeNotReady(Protection::Failover) => {
                (Level::Info, "might not fail over", "might not fail over", SEE_PROTECTION)
            }
            Self::MaybeNotReady(Protection::Backup) => {
                (Level::Info, "might not be restorable", "might not be restorable", SEE_PROTECTION)
            }
            Self::MaybeNotReady(Protection::Replication) => {
                let words = "might not start at the recovery site";
                (Level::Warn, words, words, SEE_PROTECTION)
            }
            Self::HeartbeatLost => (
                Level::Warn,
                "has lost its guest's heartbeat",
                "have lost their guests' heartbeats",
                "Check the guest and its agent with `bell vm console NAME`.",
            ),
            Self::ApplicationFailed => (
                Level::Warn,
                "has a failed application",
                "have failed applications",
                "See why with `bell vm show NAME`.",
            ),
            Self::ViolatesHardRule => (
                Level::Warn,
                "violates a hard placement rule",
                "violate hard placement rules",
                "`bell vm show NAME` says what the cluster does about it, or what to do.",
            ),
            Self::ViolatesSoftRule => (
                Level::Info,
                "violates a soft placement rule",
                "violate soft placement rules",
                "Migrate the VM with `bell vm migrate NAME`, or change the rule.",
            ),
        }
    }

    const fn action(self) -> &'static str {
        match self {
            Self::Down => "start-vm",
            Self::BackupFailed => "back-up",
            Self::ViolatesSoftRule => "migrate-vm",
            Self::NotReady(_) | Self::MaybeNotReady(_) => "test-protection",
            _ => "",
        }
    }

    fn items(self, affected: &Affected, shows_reasons: bool) -> Vec<v1::Attention> {
        let (level, one, many, remedy) = self.words();
        if affected.count > NAMED_MAX {
            let names =
                Vec::from_iter(affected.named.iter().take(NAMED_MAX).map(|it| it.0.as_str()));
            let text = format!("{} VMs {many}, among them {}.", affected.count, names.join(", "));
            return vec![item(level, "vm", "", text, remedy.into())];
        }
        let single = |(name, reason): &(String, String)| {
            let text = if shows_reasons && !reason.is_empty() {
                format!("VM {name} {one}: {reason}")
            } else {
                format!("VM {name} {one}.")
            };
            offering(self.action(), item(level, "vm", name, text, remedy.replace("NAME", name)))
        };
        affected.named.iter().map(single).collect()
    }
}

impl Summary {
    fn note(&mut self, problem: Problem, name: &str, reason: &str) {
        self.note_of(None, problem, name, reason);
    }

    fn note_of(&mut self, incident: Option<&Incident>, problem: Problem, name: &str, reason: &str) {
        let affected = self.problems.entry((problem, incident.map_or(0, |it| it.id))).or_default();
        affected.count += 1;
        if affected.named.len() < NAMED_MAX {
            affected.named.push((name.to_owned(), reason.to_owned()));
        }
    }

    fn add_health(
        &mut self,
        state: &State,
        vm: &Vm,
        seen: VmState,
        reason: &str,
        unheard: &BTreeSet<NodeId>,
    ) {
        let name = &vm.spec.name;
        *self.states.entry(seen).or_default() += 1;
        self.wanted += u64::from(scan::is_wanted(vm));
        let incident = || state.incidents.awaiting(vm.id);
        if seen == VmState::Unknown {
            // A new leader has no reports for a moment. A node that stays silent becomes unreachable.
            if !vm.place.runner().is_some_and(|it| unheard.contains(&it.node)) {
                self.note_of(incident(), Problem::Unknown, name, reason);
            }
        } else if scan::is_down(state, vm, seen) {
            self.note_of(incident(), Problem::Down, name, vm.pending.as_deref().unwrap_or(reason));
        } else if seen == VmState::Running && vm.profile.heartbeat_lost {
            self.note(Problem::HeartbeatLost, name, "");
        } else if seen == VmState::Running && vm.has_failed_application() {
            self.note(Problem::ApplicationFailed, name, "");
        }
    }

    fn add_violations(&mut self, state: &State, vm: &Vm) {
        let Some(worst) = state.violations(vm).into_iter().max_by_key(|it| it.strength) else {
            return;
        };
        let problem = match worst.strength {
            Strength::Hard => Problem::ViolatesHardRule,
            Strength::Soft => Problem::ViolatesSoftRule,
        };
        self.note(problem, &vm.spec.name, &format!("{worst}; {}", state.cause_of(vm, &worst)));
    }

    fn add_protection(
        &mut self,
        state: &State,
        vm: &Vm,
        protections: &Protections,
        probes: &Probes,
        now_ms: u64,
    ) {
        let name = &vm.spec.name;
        let [fails_over, is_restorable, ..] = Protection::ALL.map(|protection| {
            let status = protections.status(state, vm, protection);
            let incident = || state.incident_behind(vm.id, protection);
            match &status {
                // Skip the failover status of a VM that is not running. If it should run, it is already reported as
                // down.
                _ if protection == Protection::Failover && vm.place.runner().is_none() => {}
                Status::NotReady(why) => {
                    self.note_of(incident(), Problem::NotReady(protection), name, why)
                }
                Status::Unknown(why) => {
                    self.note_of(incident(), Problem::MaybeNotReady(protection), name, why)
                }
                Status::Off(_) | Status::Ready(_) => {}
            }
            status.is_ready()
        });
        self.failover_ready += u64::from(fails_over);
        let backup_age_ms = probes.backup_age_ms(state, vm, now_ms);
        let is_recent = backup_age_ms.is_some_and(|age| age <= BACKUP_AGE_MS_MAX);
        self.backed_up += u64::from(is_restorable && is_recent);
        if let Some(error) = &vm.profile.backup_error {
            self.note(Problem::BackupFailed, name, error);
        }
        self.replicated += u64::from(state.replication_of(vm.id).is_some());
    }
}

/// The online nodes that have not reported to this leader yet.
fn unheard_nodes(controller: &Controller) -> BTreeSet<NodeId> {
    let (state, observed) = (controller.state(), controller.observed());
    let online = state.nodes.values().filter(|node| node.is_online());
    online.map(|node| node.id).filter(|id| !observed.nodes.contains_key(id)).collect()
}

/// Scans all VMs. Call it on a blocking thread.
pub fn summarise(controller: &Arc<Controller>) -> ByPool {
    let (protections, now_ms) = (Protections::new(controller), wall_ms());
    let probes = &controller.part::<Activity>().probes;
    let (mut pools, mut is_within_rpo) = (ByPool::new(), BTreeMap::new());
    let unheard = unheard_nodes(controller);
    scan::each_vm(controller, |state, vm, seen, reason| {
        let summary = pools.entry(vm.profile.pool.clone()).or_default();
        summary.add_health(state, vm, seen, reason, &unheard);
        summary.add_violations(state, vm);
        summary.add_protection(state, vm, &protections, probes, now_ms);
        if let Some(replication) = state.replication_of(vm.id) {
            let is_within = is_within_rpo.entry(replication.id.clone()).or_insert_with(|| {
                let described = crate::dr::outgoing::describe(controller, replication);
                let is_current = matches!(described.state.as_str(), "replicating" | "receiving");
                is_current && described.achieved_rpo_ms.is_some()
            });
            summary.within_rpo += u64::from(*is_within);
        }
    });
    pools
}

/// Builds the VM part of the overview, from only those VMs that the caller can see.
pub fn overview(pools: &ByPool, rights: &Rights) -> v1::Overview {
    let (mut overview, mut problems) =
        (v1::Overview::default(), BTreeMap::<(Problem, u64), Affected>::new());
    let sees =
        |pool: &str| rights.has_in(Permission::VmView, Some(pool).filter(|it| !it.is_empty()));
    for (_, summary) in pools.iter().filter(|(pool, _)| sees(pool)) {
        for (state, count) in &summary.states {
            *overview.vm_states.entry(state.to_string()).or_default() += count;
            overview.vms_total += count;
        }
        overview.vms_wanted += summary.wanted;
        overview.vms_failover_ready += summary.failover_ready;
        overview.vms_backed_up += summary.backed_up;
        overview.vms_replicated += summary.replicated;
        overview.vms_within_rpo += summary.within_rpo;
        for (problem, affected) in &summary.problems {
            let all = problems.entry(*problem).or_default();
            all.count += affected.count;
            all.named.extend_from_slice(&affected.named);
        }
    }
    if !rights.has(Permission::BackupView) {
        problems.remove(&(Problem::BackupFailed, 0));
    }
    // Show a problem's reasons only to callers with cluster-wide permissions, because a reason can name other VMs and
    // the capacity of nodes.
    let shows_reasons = rights.has(Permission::ClusterView) && rights.has(Permission::VmView);
    let items = problems.iter().flat_map(|((problem, incident), it)| {
        let may_see = match problem {
            Problem::NotReady(it) | Problem::MaybeNotReady(it) => rights.has(permission(*it)),
            _ => true,
        };
        let items = problem.items(it, shows_reasons && may_see).into_iter();
        items.map(|item| v1::Attention { incident: *incident, ..item })
    });
    v1::Overview { attention: items.collect(), ..overview }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pools() -> ByPool {
        let mut pools = ByPool::new();
        for (pool, name) in [("", "db"), ("", "dns"), ("shop", "cart"), ("lab", "ci")] {
            let summary = pools.entry(pool.into()).or_default();
            *summary.states.entry(VmState::Stopped).or_default() += 1;
            summary.note(Problem::Down, name, "it waits for VM db");
        }
        pools
    }

    #[test]
    fn the_same_problem_of_many_vms_is_one_item() {
        let overview = overview(&pools(), &Rights::all());
        let [item] = &overview.attention[..] else { panic!("{overview:?}") };
        assert_eq!(item.text, "4 VMs should be running but are not, among them db, dns, ci.");
        assert_eq!((overview.vms_total, overview.vm_states["stopped"]), (4, 4));
    }

    #[test]
    fn a_caller_with_one_pool_learns_nothing_of_other_vms() {
        let mut rights = Rights::default();
        rights.add([Permission::VmView], Some("shop"));
        let overview = overview(&pools(), &rights);
        let [item] = &overview.attention[..] else { panic!("{overview:?}") };
        assert_eq!(item.text, "VM cart should be running but is not.");
        assert!(item.remedy.contains("bell explain vm cart") && overview.vms_total == 1);
    }
}
