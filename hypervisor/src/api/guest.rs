//! The `Guest` service. It answers from cached state, so it never waits for the guest or for the VMM's driver thread.

use std::time::Duration;

use crate::devices::guest_agent::{Facts, Monitor, Report, Settings};
use bellwether_proto::v1::guest_server::Guest;
use bellwether_proto::v1::{ApplicationMonitor, GuestInfo, GuestSettings, MachineInfo};
use tonic::{Request, Response, Status};

use super::service::Service;
use crate::machine::Machine;

#[tonic::async_trait]
impl Guest for Service {
    async fn sync_guest(
        &self,
        request: Request<GuestSettings>,
    ) -> Result<Response<GuestInfo>, Status> {
        let GuestSettings { values, heartbeat_restart_s, monitor, .. } = request.into_inner();
        let restart_after = match heartbeat_restart_s {
            0 => None,
            seconds => Some(Duration::from_secs(seconds.into())),
        };
        let machine = self.machine()?;
        let guest = &machine.guest;
        guest.set_monitor(monitor.map(to_monitor));
        let configured = guest.configure(&Settings { values, restart_after });
        configured.map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(Response::new(to_info(guest.report(), &machine)))
    }
}

fn to_monitor(it: ApplicationMonitor) -> Monitor {
    Monitor {
        command: it.command().into(),
        interval: Duration::from_secs(it.interval_s().max(1).into()),
        failures: it.failures().max(1),
        start_period: Duration::from_secs(it.start_period_s().into()),
        restart: it.restart(),
    }
}

fn describe(machine: &Machine) -> MachineInfo {
    let (size, pc) = (machine.growth.size(), machine.pc.as_ref());
    MachineInfo {
        vcpus: size.vcpus,
        memory_mib: size.memory_mib,
        keeps_firmware: pc
            .and_then(|pc| pc.flash.as_ref())
            .is_some_and(|it| it.has_kept_firmware()),
        clock_offset_minutes: pc.and_then(|pc| pc.south_bridge.rtc.zone_minutes()),
    }
}

fn to_info(report: Report, machine: &Machine) -> GuestInfo {
    let Facts { os, kernel, hostname, addresses, values, blocked_commands } = report.facts;
    let blocked_commands = blocked_commands.into_iter().map(String::from).collect();
    let addresses = addresses.iter().map(ToString::to_string).collect();
    let (heartbeat, thaw_overdue) = (report.health.word().into(), report.is_thaw_overdue);
    let (application, application_detail) = machine.guest.application();
    let application = application.into();
    let machine = if machine.spec.is_revised() { Some(describe(machine)) } else { None };
    GuestInfo {
        heartbeat,
        application,
        application_detail,
        machine,
        os,
        kernel,
        hostname,
        addresses,
        values,
        thaw_overdue,
        blocked_commands,
    }
}
