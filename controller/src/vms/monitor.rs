//! Converts application monitors to and from their message.

use bellwether_core::vm::monitor::Monitor;
use bellwether_proto::v1;

use crate::base::error::Error;

pub fn message(monitor: &Monitor) -> v1::ApplicationMonitor {
    v1::ApplicationMonitor {
        command: Some(monitor.command.clone()),
        interval_s: Some(monitor.interval_s),
        failures: Some(monitor.failures),
        start_period_s: Some(monitor.start_period_s),
        restart: Some(monitor.restart),
        delays_dependents: Some(monitor.delays_dependents),
    }
}

/// Applies the fields that are set to `old`, or to the defaults.
pub fn merged(old: Option<&Monitor>, new: v1::ApplicationMonitor) -> Result<Monitor, Error> {
    if old.is_none() && new.command.is_none() {
        return Err(Error::invalid("the VM has no monitor yet; give its command with --monitor"));
    }
    let old = old.cloned().unwrap_or_default();
    Ok(Monitor {
        command: new.command.unwrap_or(old.command),
        interval_s: new.interval_s.unwrap_or(old.interval_s),
        failures: new.failures.unwrap_or(old.failures),
        start_period_s: new.start_period_s.unwrap_or(old.start_period_s),
        restart: new.restart.unwrap_or(old.restart),
        delays_dependents: new.delays_dependents.unwrap_or(old.delays_dependents),
    })
}
