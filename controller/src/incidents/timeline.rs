//! Puts the events of an incident's host and the records of its VMs into one timeline.

use std::collections::BTreeMap;

use bellwether_core::incidents::{AffectedVm, VmOutcome};
use bellwether_proto::v1::IncidentMoment;

use super::Seen;
use super::words::duration;

/// With more VMs than this, the timeline has only the last proof of each kind, and the last VM of each outcome.
const VMS_LISTED_MAX: usize = 20;

pub fn of(seen: &Seen<'_>) -> Vec<IncidentMoment> {
    let incident = seen.incident;
    let mut all = Vec::new();
    let mut add = |at_ms: u64, kind: &str, text: String| {
        all.push(IncidentMoment { at_ms, kind: kind.into(), text })
    };
    if let Some(at) = incident.last_contact {
        let host = if seen.sees_hosts { incident.host.as_str() } else { "the host" };
        add(at, "contact", format!("the last contact with {host}"));
    }
    if seen.sees_hosts {
        for (index, line) in incident.log.iter().enumerate() {
            let is_detection = index == 0 || line.at == incident.detected_at;
            add(line.at, if is_detection { "detection" } else { "host" }, line.text.clone());
        }
    } else {
        add(incident.detected_at, "detection", "the loss of the host was detected".into());
    }
    let mut proven = BTreeMap::<&str, Vec<&AffectedVm>>::new();
    for vm in &seen.vms {
        if let Some(proof) = &vm.proof {
            proven.entry(proof.kind()).or_default().push(vm);
        }
    }
    for (kind, vms) in proven {
        for (vm, subject) in listed(seen, vms, |vm| vm.proven_at) {
            add(
                vm.proven_at,
                "proof",
                format!("fence proof `{kind}`: the host can no longer write for {subject}"),
            );
        }
    }
    for (vm, subject) in listed(seen, seen.with_outcome(VmOutcome::Recovered), |vm| vm.settled_at) {
        let place = if seen.sees_hosts { format!(" on {}", vm.node) } else { String::new() };
        let after = vm.downtime_ms().map(|ms| format!(", after {}", duration(ms)));
        add(
            vm.settled_at,
            "recovered",
            format!("{subject} runs again{place}{}", after.unwrap_or_default()),
        );
    }
    for (vm, subject) in listed(seen, seen.with_outcome(VmOutcome::Stopped), |vm| vm.settled_at) {
        add(vm.settled_at, "stopped", format!("{subject} did not restart"));
    }
    if let Some(at) = incident.ended_at {
        add(at, "end", "the incident is over".into());
    }
    all.sort_by_key(|it| it.at_ms);
    all
}

/// The VMs that get a line, each with the subject of that line.
fn listed<'a>(
    seen: &Seen<'a>,
    vms: Vec<&'a AffectedVm>,
    time: fn(&AffectedVm) -> u64,
) -> Vec<(&'a AffectedVm, String)> {
    let count = vms.len();
    if count <= VMS_LISTED_MAX {
        return vms.into_iter().map(|vm| (vm, format!("VM {}", seen.name_of(vm)))).collect();
    }
    let last = vms.into_iter().max_by_key(|vm| time(vm));
    last.map(|vm| (vm, format!("the last of {count} VMs"))).into_iter().collect()
}
