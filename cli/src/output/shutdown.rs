//! Shows a cluster shutdown or start in the cluster's status.

use bellwether_proto::v1;

use super::{coarse, now_ms};

pub(super) fn describe(status: &v1::ShutdownStatus) -> String {
    let v1::ShutdownStatus { phase, task, by, since_ms, vms, vms_left, auto_start } = status;
    let or_reboot = if *auto_start { ", or until the hosts have rebooted" } else { "" };
    let progress = format!("{vms_left} of {vms} VMs left (task {task})");
    match phase.as_str() {
        "stopping" => format!("SHUTTING DOWN, requested by {by}: {progress}"),
        "starting" => format!("STARTING, requested by {by}: {progress}"),
        _ => format!(
            "SHUT DOWN by {by} {} ago: no VM starts or fails over until `bell cluster start`{or_reboot}",
            coarse(now_ms().saturating_sub(*since_ms))
        ),
    }
}
