//! Checks that the leader reaches each controller, and quickly enough.

use std::time::Duration;

use bellwether_proto::v1;

use super::{CheckResult, Fault, Validation, failed};

/// A renewal can take three round trips: one to a distant leader, one for the heartbeat that is under way, and one for
/// the heartbeat that confirms the leader. Together they may take a quarter of the lease.
const ROUND_TRIPS_PER_LEASE: u32 = 12;

impl Validation {
    pub(super) async fn check_controllers(&self, controllers: &[v1::ControllerStatus]) {
        let raft = &self.controller.raft;
        let lease = Duration::from_millis(self.controller.timing.lease_ms);
        let supported = supported_round_trip(raft.round_trip_max(), lease);
        for controller in controllers {
            let Some(member) = &controller.member else { continue };
            let round_trip =
                if controller.leader { None } else { raft.round_trip(member.id).await };
            let verdict = check_controller(controller, round_trip, supported);
            self.report(&member.name, "controller", verdict).await;
        }
    }
}

/// The longest round trip that both Raft's timers and the lease allow.
fn supported_round_trip(raft_max: Duration, lease: Duration) -> Duration {
    raft_max.min(lease / ROUND_TRIPS_PER_LEASE)
}

fn check_controller(
    controller: &v1::ControllerStatus,
    round_trip: Option<Duration>,
    supported: Duration,
) -> CheckResult {
    match round_trip {
        Some(measured) if measured > supported => too_distant(measured, supported),
        _ => check_reachable(controller),
    }
}

fn too_distant(measured: Duration, supported: Duration) -> CheckResult {
    Err(Fault::Warning(format!(
        "the round trip from the leader is {} ms, and the timers allow {} ms, so the cluster may stall when it needs \
         this controller; move it closer, or raise the `[raft]` timers and `lease_ms` in proportion on every controller",
        measured.as_millis(),
        supported.as_millis()
    )))
}

/// Checks that the leader can reach a controller. Otherwise a failed controller goes unnoticed until the next one
/// fails.
fn check_reachable(controller: &v1::ControllerStatus) -> CheckResult {
    match (controller.silent, controller.heard_ms_ago) {
        (false, _) if controller.leader => Ok("leader".to_owned()),
        (false, _) => Ok("reachable from the leader".to_owned()),
        (true, heard_ms_ago) => {
            let since = heard_ms_ago
                .map_or("since the last election".to_owned(), |ms| format!("for {} s", ms / 1000));
            failed(&format!(
                "unreachable from the leader {since}: start bellwether-controller on that host, \
                 or fix its network"
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_trip_is_accepted_up_to_the_limit() {
        let ms = Duration::from_millis;
        let controller = v1::ControllerStatus::default();
        // First Raft's timers set the limit, and then the lease.
        for (lease_ms, limit_ms) in [(6_000, 200), (1_200, 100)] {
            let supported = supported_round_trip(ms(200), ms(lease_ms));
            assert!(check_controller(&controller, None, supported).is_ok());
            assert!(check_controller(&controller, Some(ms(limit_ms)), supported).is_ok());
            let above_ms = limit_ms + 1;
            let verdict = check_controller(&controller, Some(ms(above_ms)), supported);
            let Err(Fault::Warning(text)) = &verdict else { panic!("{verdict:?}") };
            let expected = format!("is {above_ms} ms, and the timers allow {limit_ms} ms");
            assert!(text.contains(&expected), "{text}");
        }
    }

    #[test]
    fn an_unreachable_controller_is_a_fault() {
        let silent = |heard_ms_ago| v1::ControllerStatus {
            silent: true,
            heard_ms_ago,
            ..Default::default()
        };
        let text = |verdict| match verdict {
            Err(Fault::Failed(text)) => text,
            other => panic!("{other:?}"),
        };
        assert!(
            text(check_reachable(&silent(Some(12_345))))
                .contains("unreachable from the leader for 12 s")
        );
        assert!(text(check_reachable(&silent(None))).contains("since the last election"));
        assert!(check_reachable(&v1::ControllerStatus::default()).is_ok());
    }
}
