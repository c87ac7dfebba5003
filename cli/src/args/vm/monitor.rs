//! The options for application monitoring.

use bellwether_proto::v1;
use clap::Args;

use crate::parse;

const HEADING: &str = "Application monitoring";

#[derive(Args, Debug, Default)]
pub struct MonitorArgs {
    /// Check an application with this command, such as 'systemctl is-active nginx', or `off`
    ///
    /// qemu-guest-agent runs it in the guest, as root, with `sh -c` or PowerShell. If it fails repeatedly, the
    /// cluster raises an event. `bell vm show` has the result. These options need the permission vm.monitor.
    #[arg(long, value_name = "COMMAND", help_heading = HEADING)]
    pub monitor: Option<String>,
    /// The time between checks, and the time limit of each: 1s to 1h [default: 30s]
    #[arg(long, value_name = "TIME", value_parser = parse::whole_seconds, help_heading = HEADING)]
    pub monitor_interval: Option<u32>,
    /// The application has failed after this many failed checks in a row: 1 to 100 [default: 3]
    #[arg(long, value_name = "N", help_heading = HEADING)]
    pub monitor_failures: Option<u32>,
    /// Until a check has passed, ignore failures for this long after a boot or a migration [default: 5m]
    #[arg(long, value_name = "TIME", value_parser = parse::whole_seconds, help_heading = HEADING)]
    pub monitor_start_period: Option<u32>,
    /// Restart the VM when the application has failed; this counts for --restarts [default: off]
    #[arg(long, value_name = "on|off", value_parser = parse::on_off, help_heading = HEADING)]
    pub monitor_restart: Option<bool>,
    /// VMs that start --after this one wait until its check passes [default: off]
    #[arg(long, value_name = "on|off", value_parser = parse::on_off, help_heading = HEADING)]
    pub monitor_delays_dependents: Option<bool>,
}

impl MonitorArgs {
    /// These options on top of `base`; `None` if nothing is set.
    pub fn over(&self, base: v1::ApplicationMonitor) -> Option<v1::ApplicationMonitor> {
        let command = self.monitor.clone().or(base.command);
        let monitor = v1::ApplicationMonitor {
            command: command
                .map(|it| if ["off", "none"].contains(&it.trim()) { String::new() } else { it }),
            interval_s: self.monitor_interval.or(base.interval_s),
            failures: self.monitor_failures.or(base.failures),
            start_period_s: self.monitor_start_period.or(base.start_period_s),
            restart: self.monitor_restart.or(base.restart),
            delays_dependents: self.monitor_delays_dependents.or(base.delays_dependents),
        };
        Some(monitor).filter(|it| *it != v1::ApplicationMonitor::default())
    }
}
