//! Automatic failover, with the rules of [`bellwether_core::dr::witness`], as `controller/src/dr/link` applies them.

use std::time::Duration;

use bellwether_controller_steps::Leader as _;
use bellwether_core::dr::witness::{LEASE_MS, Standby};
use bellwether_core::dr::{DrChange, Replication, Role, Vote};

use super::lead::Lead;
use crate::kernel::MS;

const BY_WITNESS: &str = "the witness";

impl Lead {
    pub fn extend(&self, generation: u64, asked_at: u64, lease_ms: u64) {
        let mut lease = self.lease.get();
        lease.extend(generation, asked_at, lease_ms);
        self.lease.set(lease);
    }

    /// Uses the record of a generation, which begins when this leader first sees it.
    fn with_standby<T>(
        &self,
        own: &Replication,
        action: impl FnOnce(&mut Standby, u64) -> T,
    ) -> Option<T> {
        let now = self.leadership.now_ms();
        let known = self.standby.get().filter(|(generation, _)| *generation >= own.generation);
        let (generation, mut standby) = known.unwrap_or((own.generation, Standby::new(now)));
        let result = (generation == own.generation).then(|| action(&mut standby, now));
        self.standby.set(Some((generation, standby)));
        result
    }

    pub fn promise(&self, own: &Replication) -> u64 {
        match own.role {
            Role::Replica | Role::Leaving { .. } => {
                self.with_standby(own, Standby::promise).unwrap_or(0)
            }
            _ => 0,
        }
    }

    /// Returns the generation of the witness's vote, and a lease.
    async fn claim(&self, own: &Replication, generation: u64, takes: bool) -> Option<(u64, u64)> {
        own.automatic?;
        let kernel = &self.site().world.kernel;
        let travel = || self.pair.delay(self.index, kernel.now()).map(Duration::from_nanos);
        let owner = self.leadership.state().cluster.as_ref()?.id;
        self.leadership.sleep(travel()?).await;
        let claim = Vote { generation, owner, peer: own.peer };
        let answer = self.pair.witness.borrow_mut().answer(&claim, takes, kernel.now() / MS);
        self.leadership.sleep(travel()?).await;
        Some(answer)
    }

    pub async fn renew(&self, own: &Replication) -> Option<()> {
        (own.owns() || matches!(own.role, Role::Surrendered { .. })).then_some(())?;
        let asked_at = self.leadership.now_ms();
        let (voted, lease_ms) = self.claim(own, own.generation, false).await?;
        (voted == own.generation && lease_ms > 0).then_some(())?;
        self.extend(own.generation, asked_at, lease_ms);
        own.is_unconfirmed.then_some(())?;
        self.commit(DrChange::Confirm { id: own.id.clone(), by: BY_WITNESS.into() }).await
    }

    pub async fn stand_by(&self, own: &Replication) -> Option<()> {
        (own.role == Role::Replica).then_some(())?;
        let next = own.next_generation();
        self.extend(next, self.leadership.now_ms(), LEASE_MS);
        let is_silent = self.with_standby(own, |standby, now| standby.is_owner_silent(now))?;
        let takes = is_silent && self.site().files.get().point.is_some();
        let (voted, _) = self.claim(own, if takes { next } else { 0 }, takes).await?;
        (voted == next).then_some(())?;
        self.with_standby(own, Standby::note_vote)
    }

    pub async fn take_over(&self, own: &Replication) -> Option<()> {
        let fence_ms = own.automatic.filter(|_| own.role == Role::Replica)?.fence_ms;
        let is_fenced =
            |standby: &mut Standby, now| standby.fenced_at(fence_ms).map(|at| now >= at);
        self.with_standby(own, is_fenced)??.then_some(())?;
        self.fail_over(own, BY_WITNESS).await
    }
}
