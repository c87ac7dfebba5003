//! Tests a replica just before this site takes its VMs over. The other site then stops them, so a VM that cannot start
//! here would run at neither site.

use std::time::Duration;

use bellwether_core::State;
use bellwether_core::dr::Replication;
use bellwether_core::readiness::Status as Readiness;
use bellwether_proto::v1;
use tokio::time::timeout;

use super::Incoming;
use super::rehearsal::{Arriving, Rehearsal, Round, arriving, untested};
use crate::base::controller::Controller;
use crate::base::error::Error;

/// Shorter than the owner's timeout for `CheckArrival`.
const TEST_TIME_MAX: Duration = Duration::from_secs(6);
/// Longer than a node's own limit, so that a hung storage gets a verdict. A failover proceeds without one, because the
/// owner may be gone.
const FAILOVER_TEST_TIME_MAX: Duration = Duration::from_secs(20);
/// Each round tests the VMs on the next best nodes.
const ROUNDS_MAX: usize = 64;

/// How this site is about to take the VMs over.
#[derive(Clone, Copy, Debug)]
pub enum Takeover {
    Switchover,
    Failover { start: bool, force: bool },
}

impl Takeover {
    /// Adapts a VM to what this takeover needs of it.
    pub(super) fn adapt(self, arriving: &mut Arriving) {
        arriving.runs &= !matches!(self, Self::Failover { start: false, .. });
        // After a failover, a VM without room waits for it, and the other VMs of its group start.
        arriving.needs_node = arriving.runs && matches!(self, Self::Switchover);
        // A VM waits for its start dependencies, which a recovery plan may not have started yet.
        arriving.vm.rules.start_after.clear();
        if !arriving.runs {
            // Its files must be usable, but its bridges can be created later.
            arriving.vm.spec.nics.clear();
        }
    }

    const fn test_time_max(self) -> Duration {
        match self {
            Self::Failover { force: false, .. } => FAILOVER_TEST_TIME_MAX,
            Self::Failover { force: true, .. } | Self::Switchover => TEST_TIME_MAX,
        }
    }
}

/// Runs the readiness test on the VMs of a point, without cached results. Fails if they would not start, unless the
/// takeover is forced. Returns a note if they might not.
pub async fn preflight(
    controller: &Controller,
    replica: &Replication,
    point: &v1::ReplicaPoint,
    plan: Option<&v1::RecoveryPlan>,
    takeover: Takeover,
) -> Result<Option<String>, Error> {
    check_owner(&controller.state(), replica, takeover)?;
    let built = arriving(&controller.state(), replica, point, plan);
    let name = &replica.name;
    let readiness = match built {
        Ok(mut vms) => {
            for it in &mut vms {
                takeover.adapt(it);
            }
            match timeout(takeover.test_time_max(), test(controller, &replica.id, vms)).await {
                Ok(readiness) => readiness,
                Err(_) if matches!(takeover, Takeover::Switchover) => {
                    return Err(Error::refused(format!(
                        "the recovery site could not test {name} in time; check its nodes and storages with `bell \
                         cluster validate`, and try again"
                    )));
                }
                Err(_) => Readiness::Unknown("a node or a storage is slow".into()),
            }
        }
        Err(error) => Readiness::NotReady(error.message().into()),
    };
    if matches!(readiness, Readiness::NotReady(_)) {
        controller.part::<Incoming>().retest(replica);
    }
    match (readiness, takeover) {
        (Readiness::Ready(_) | Readiness::Off(_), _) => Ok(None),
        (Readiness::Unknown(why), _) => Ok(Some(format!("{name} might not start here: {why}"))),
        (Readiness::NotReady(why), Takeover::Failover { force: true, .. }) => {
            Ok(Some(format!("{name} will not start here until this is fixed: {why}")))
        }
        (Readiness::NotReady(why), Takeover::Failover { .. }) => Err(Error::refused(format!(
            "{name} would not start at this site: {why}; to fail over anyway, add --force"
        ))),
        (Readiness::NotReady(why), Takeover::Switchover) => {
            Err(Error::refused(format!("{name} would not start at the recovery site: {why}")))
        }
    }
}

/// Refuses a takeover from a site that has forgotten the replication, unless it is a forced failover.
pub(super) fn check_owner(
    state: &State,
    replica: &Replication,
    takeover: Takeover,
) -> Result<(), Error> {
    let Some(why) = state.why_forgotten(replica) else { return Ok(()) };
    match takeover {
        Takeover::Failover { force: true, .. } => Ok(()),
        Takeover::Failover { force: false, .. } => Err(Error::refused(format!(
            "{why}; to fail over anyway, stop the VMs there and add --force"
        ))),
        Takeover::Switchover => Err(Error::refused(why)),
    }
}

/// The warning for a forced failover from a site that has forgotten the replication.
pub fn forgotten_note(state: &State, replica: &Replication) -> Option<String> {
    if !replica.is_forgotten {
        return None;
    }
    let (name, site) = (&replica.name, state.site_name(replica.peer));
    Some(format!(
        "site {site} no longer knows the replication {name}, and will not stop its VMs; stop them there, or they run \
         at both sites"
    ))
}

async fn test(controller: &Controller, id: &str, vms: Vec<Arriving>) -> Readiness {
    let (mut rehearsal, now_ms) = (Rehearsal::default(), controller.clock.now_ms());
    for _ in 0..ROUNDS_MAX {
        let mut round = Round::default();
        rehearsal.place(&controller.state(), vms.clone(), now_ms, &mut round);
        if round.due.is_empty() {
            return round.results.remove(id).unwrap_or(Readiness::Ready(String::new()));
        }
        rehearsal.test(controller, round.due).await;
    }
    untested()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dr::plans::fixtures;

    #[test]
    fn only_a_forced_failover_takes_vms_from_a_site_that_has_forgotten_them() {
        let mut state = State::default();
        fixtures::add_replica(&mut state, "web", &[(1, "web")]);
        let mut replica = state.dr.replications["web"].clone();
        let failover = |force| Takeover::Failover { start: true, force };
        check_owner(&state, &replica, failover(false)).unwrap();
        assert_eq!(forgotten_note(&state, &replica), None);

        replica.is_forgotten = true;
        let refusal = check_owner(&state, &replica, failover(false)).unwrap_err();
        assert!(refusal.message().ends_with("add --force"), "{refusal:?}");
        check_owner(&state, &replica, Takeover::Switchover).unwrap_err();
        check_owner(&state, &replica, failover(true)).unwrap();
        assert!(forgotten_note(&state, &replica).unwrap().contains("will not stop its VMs"));
    }
}
