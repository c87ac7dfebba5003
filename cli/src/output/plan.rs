//! Formats the plan of `bell vm migrate --dry-run` as text.

use bellwether_proto::v1;

use super::table::{Sheet, or_dash};
use super::time::{duration_us, local};

pub fn migration_plan(plan: &v1::MigrationPlan) -> String {
    let mut sheet = Sheet::new();
    sheet
        .add("VM", plan.vm.clone())
        .add("From", or_dash(&plan.source))
        .add("To", or_dash(&plan.destination))
        .add("Reason", plan.why.clone());
    for refusal in &plan.refusals {
        sheet.add("Refused", refusal.clone());
    }
    if let Some(effort) = &plan.effort {
        sheet
            .add("Copy", copied(effort))
            .add("Duration", duration_us(effort.duration_ms * 1_000))
            .add("Downtime", duration_us(effort.outage_us))
            .add("Guest", guest(effort))
            .add("Storage", storage(effort));
    }
    sheet.render()
}

fn copied(effort: &v1::MigrationEffort) -> String {
    let mib = effort.bytes >> 20;
    match (effort.rounds, effort.converges) {
        (0, _) => "no pre-copy: all memory is copied while the guest is paused".to_owned(),
        (rounds, true) if effort.slowed_percent > 0 => format!(
            "{mib} MiB in {rounds} rounds while the guest runs, with its vCPUs throttled by up to {} %",
            effort.slowed_percent
        ),
        (rounds, true) => format!("{mib} MiB in {rounds} rounds while the guest runs"),
        (rounds, false) => format!(
            "{mib} MiB in {rounds} rounds; does not converge: the dirty rate exceeds the copy bandwidth"
        ),
    }
}

/// The dirty rate behind the estimates, and its source.
fn guest(effort: &v1::MigrationEffort) -> String {
    match (&effort.sampled, &effort.dirtying) {
        (Some(now), _) => format!("dirty rate {} MiB/s, measured just now", now.bytes_per_s >> 20),
        (None, Some(known)) => format!(
            "dirty rate {} MiB/s, measured during the VM's last copy, {}",
            known.bytes_per_s >> 20,
            local(known.at_ms)
        ),
        (None, None) => "dirty rate never measured; assumed to be 0".to_owned(),
    }
}

/// Describes the bandwidth that the migration estimates are based on, and where that figure comes from.
fn storage(effort: &v1::MigrationEffort) -> String {
    let mib = effort.bandwidth_bytes_per_s >> 20;
    match &effort.dirtying {
        Some(known) => format!(
            "bandwidth {mib} MiB/s, measured during the VM's last copy, {}",
            local(known.at_ms)
        ),
        None if effort.bandwidth_assumed => {
            format!("bandwidth not measured; assumed to be {mib} MiB/s")
        }
        None => format!("bandwidth {mib} MiB/s, the median of other VMs' copies"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::output::ToJson;

    #[test]
    fn plan_shows_destination_duration_and_objections() {
        let effort = v1::MigrationEffort {
            converges: true,
            rounds: 3,
            bytes: 300 << 20,
            duration_ms: 1_300,
            outage_us: 31_400,
            bandwidth_bytes_per_s: 900 << 20,
            dirtying: None,
            slowed_percent: 0,
            sampled: None,
            bandwidth_assumed: true,
        };
        let mut plan = v1::MigrationPlan {
            vm: "web".into(),
            source: "n1".into(),
            destination: "n2".into(),
            effort: Some(effort),
            ..Default::default()
        };
        let text = migration_plan(&plan);
        for expected in [
            "300 MiB in 3 rounds",
            "1.30 s",
            "31.4 ms",
            "assumed to be 900 MiB/s",
            "never measured",
        ] {
            assert!(text.contains(expected), "{expected}\n{text}");
        }
        assert!(!text.contains("Refused"), "{text}");
        plan.refusals.push("it is paused".into());
        assert!(migration_plan(&plan).contains("Refused   it is paused"));
        assert_eq!(plan.to_json()["effort"]["dirtying"], Value::Null);

        let effort = plan.effort.as_mut().unwrap();
        effort.sampled = Some(v1::DirtyRate { bytes_per_s: 16 << 20, ..Default::default() });
        effort.bandwidth_assumed = false;
        let text = migration_plan(&plan);
        assert!(
            text.contains("16 MiB/s, measured just now") && !text.contains("assumed"),
            "{text}"
        );
    }
}
