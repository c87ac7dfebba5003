//! The `Guest` service. It answers from cached state, so it never waits for the guest or for the VMM's driver thread.

use std::time::Duration;

use bellwether_guest_agent::{Facts, Report, Settings};
use bellwether_proto::v1::guest_server::Guest;
use bellwether_proto::v1::{GuestInfo, GuestSettings};
use tonic::{Request, Response, Status};

use super::service::Service;

#[tonic::async_trait]
impl Guest for Service {
    async fn sync_guest(
        &self,
        request: Request<GuestSettings>,
    ) -> Result<Response<GuestInfo>, Status> {
        let GuestSettings { values, heartbeat_restart_s, .. } = request.into_inner();
        let restart_after =
            (heartbeat_restart_s > 0).then(|| Duration::from_secs(heartbeat_restart_s.into()));
        let guest = &self.machine()?.guest;
        let configured = guest.configure(&Settings { values, restart_after });
        configured.map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(Response::new(to_info(guest.report())))
    }
}

fn to_info(report: Report) -> GuestInfo {
    let Facts { os, kernel, hostname, addresses, values, blocked_commands } = report.facts;
    let blocked_commands = blocked_commands.into_iter().map(String::from).collect();
    let addresses = addresses.iter().map(ToString::to_string).collect();
    let (heartbeat, thaw_overdue) = (report.health.word().into(), report.is_thaw_overdue);
    GuestInfo { heartbeat, os, kernel, hostname, addresses, values, thaw_overdue, blocked_commands }
}
