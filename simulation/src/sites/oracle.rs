//! The invariants between two sites. Each world's own oracle checks the rest.

use std::collections::BTreeSet;

use bellwether_core::dr::{Replication, Role};
use bellwether_types::VmId;

use super::pair::{Pair, Site};
use super::violation::Violation;
use super::{ID, STEP, step};
use crate::kernel::{Nanos, ProcId};
use crate::run;
use crate::storage::DiskRecord;

pub struct Oracle {
    vm: VmId,
    seen: [Seen; 2],
    /// The generations created by an operator's failover while the other site was down. When that site returns, it must
    /// not run its older guests.
    taken_in_outage: BTreeSet<u64>,
}

/// What the oracle saw of one site at the last check.
#[derive(Default)]
struct Seen {
    role: Option<Role>,
    /// The last generation that the site owned. `guest` is the generation under which the site last started a guest.
    owned: u64,
    guest: u64,
    guests_begun: usize,
    record: Option<DiskRecord>,
}

fn replication(site: &Site) -> Result<Replication, Violation> {
    let own = site.world.committed(|state| state.dr.replications.get(ID).cloned());
    own.ok_or(Violation::ReplicationLost)
}

/// Whether a guest of the VM executes at the site. A stopped VMM, or one on a frozen host, counts once it continues.
fn has_guest(site: &Site, vm: VmId) -> bool {
    site.world.runners(vm).into_iter().any(|process| !site.world.kernel.is_standing(process))
}

impl Oracle {
    pub fn new(vm: VmId) -> Self {
        Self { vm, seen: <_>::default(), taken_in_outage: BTreeSet::new() }
    }

    /// Advances time, and checks the invariants at every step.
    pub fn advance(&mut self, pair: &Pair, time: Nanos) -> Result<(), Violation> {
        for _ in 0..time / STEP {
            step(pair)?;
            self.check(pair)?;
        }
        Ok(())
    }

    fn check(&mut self, pair: &Pair) -> Result<(), Violation> {
        let owns = [replication(&pair.sites[0])?, replication(&pair.sites[1])?];
        if owns.iter().all(Replication::owns) && owns[0].generation == owns[1].generation {
            return Err(Violation::TwoOwners { generation: owns[0].generation });
        }
        let owns_vm = |index: usize, vm: &VmId| {
            pair.sites[index]
                .world
                .committed(|state| state.vms.contains_key(vm) && state.is_owned(*vm))
        };
        let is_shared = |vm: &VmId| owns_vm(0, vm) && owns_vm(1, vm);
        if owns[0].generation == owns[1].generation
            && owns.iter().flat_map(|it| it.vms.keys()).any(is_shared)
        {
            return Err(Violation::SharedVm { generation: owns[0].generation });
        }
        for (index, own) in owns.iter().enumerate() {
            self.follow_role(pair, index, own);
            self.check_guest(pair, index, own)?;
        }
        Ok(())
    }

    fn follow_role(&mut self, pair: &Pair, index: usize, own: &Replication) {
        let (site, seen) = (&pair.sites[index], &mut self.seen[index]);
        let is_new =
            own.owns() && std::mem::replace(&mut seen.owned, own.generation) < own.generation;
        let case = match (seen.role.replace(own.role.clone()), &own.role) {
            (None, _) => return,
            _ if is_new && own.by_attempt > 0 => "switched over",
            (Some(Role::Surrendered { .. }), _) if is_new => "surrender overridden",
            _ if is_new && pair.forced.borrow().contains(&own.generation) => "forced failover",
            _ if is_new => "automatic failover",
            (Some(Role::Switching { .. }), Role::Owner) => "switchover aborted",
            (Some(Role::Surrendered { .. }), Role::Owner) => "surrender refused",
            (Some(Role::Owner), Role::Leaving { .. }) => "owner superseded",
            _ => return,
        };
        site.note(case);
        // Record a takeover during the other site's outage, because that site must not run its old guests when it
        // returns. Leave out replications with automatic failover: their witness would confirm that the old site is
        // still the owner.
        if is_new && own.automatic.is_none() && pair.sites[1 - index].was_down.get() {
            self.taken_in_outage.insert(own.generation);
            site.note("taken over in an outage");
        }
    }

    fn check_guest(
        &mut self,
        pair: &Pair,
        index: usize,
        own: &Replication,
    ) -> Result<(), Violation> {
        let (site, seen) = (&pair.sites[index], &mut self.seen[index]);
        let record = site.last_record(self.vm);
        let written = record.filter(|_| std::mem::replace(&mut seen.record, record) != record);
        let mut begun = site.world.oracle.borrow().begun[seen.guests_begun..].to_vec();
        seen.guests_begun += begun.len();
        begun.retain(|(_, vm, ..)| *vm == self.vm);
        if let Some((.., has_memory)) = begun.first() {
            let has_arrived = std::mem::replace(&mut seen.guest, seen.owned) < seen.owned;
            if has_arrived && own.by_attempt > 0 {
                site.note(if *has_memory { "arrived with memory" } else { "arrived cold" });
            }
        }
        if matches!(own.role, Role::Replica | Role::Surrendered { .. }) && has_guest(site, self.vm)
        {
            return Err(Violation::RunsWithoutOwning { role: own.role.clone() });
        }
        match written {
            Some(copy) if copy.by == ProcId::default() => self.check_copy(pair, index, own, copy),
            None if begun.is_empty() => Ok(()),
            _ => self.check_writer(pair, index),
        }
    }

    /// Checks that a switchover has transferred every record that the guest wrote to its disk, unless an operator has
    /// since forced the source to take the VM back.
    fn check_copy(
        &self,
        pair: &Pair,
        index: usize,
        own: &Replication,
        copy: DiskRecord,
    ) -> Result<(), Violation> {
        let top = pair.sites[1 - index].last_record(self.vm).map_or(0, |record| record.number);
        let is_overridden = pair.forced.borrow().last() > Some(&own.generation);
        if own.by_attempt == 0 || is_overridden || copy.number == top {
            Ok(())
        } else {
            Err(Violation::RecordsLost { brought: copy.number, written: top })
        }
    }

    /// Checks that a guest no longer runs once a guest of a newer generation has started. The two may overlap only if
    /// an operator forced a change of the owner site.
    fn check_writer(&self, pair: &Pair, index: usize) -> Result<(), Violation> {
        let (old, new) = (self.seen[index].guest, self.seen[1 - index].guest);
        let excuses = |generation: &u64| {
            (old + 1..=new).contains(generation)
                && (pair.has_confirmed.get() || !self.taken_in_outage.contains(generation))
        };
        if new <= old || pair.forced.borrow().iter().any(excuses) {
            return Ok(());
        }
        Err(Violation::TwoWriters { old, new })
    }
}

/// Why the sites have not yet settled into one owner and one replica, or `None` if they have.
pub fn why_not_converged(pair: &Pair) -> Option<String> {
    let [one, other] = pair.sites.each_ref().map(|site| replication(site).ok());
    let (one, other) = (one?, other?);
    let is_settled = |owner: &Replication, replica: &Replication, site: &Site| {
        (&owner.role, &replica.role) == (&Role::Owner, &Role::Replica)
            && !owner.is_unconfirmed
            && owner.joined().eq(replica.vms.keys().copied())
            && owner.joining.is_empty()
            && owner.to_resume.is_empty()
            && [replica.generation, site.files.get().generation] == [owner.generation; 2]
            && site.files.get().point.is_some()
    };
    if !is_settled(&one, &other, &pair.sites[1]) && !is_settled(&other, &one, &pair.sites[0]) {
        return Some(format!("the sites have not settled: {one:?} and {other:?}"));
    }
    pair.sites.iter().find_map(|site| run::why_not_converged(&site.world))
}
