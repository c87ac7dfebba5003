//! Formats the results of `bell what-if` and `bell explain` as text.

use std::collections::BTreeMap;

use bellwether_proto::v1;

use super::escape;
use super::table::{Sheet, Table, event_line, memory, or_dash, task_outcome};
use super::time::{coarse, duration_us, local};

/// The maximum number of VMs listed under one heading in text output.
const LISTED_VMS_MAX: usize = 50;

pub fn forecast(reply: &v1::Forecast) -> String {
    if !reply.refused.is_empty() {
        return format!("The request would be refused: {}", escape(&reply.refused));
    }
    let (staying, down): (Vec<_>, Vec<_>) = reply
        .stuck
        .iter()
        .filter(|one| !one.before)
        .partition(|one| crate::legacy::keeps_running(one));
    let mut parts = vec![summary(reply, down.len(), staying.len())];
    parts.extend(reply.quorum.as_ref().map(quorum));
    if !reply.moves.is_empty() {
        parts.push(moves(&reply.moves));
    }
    if !staying.is_empty() {
        parts.push(with_reasons("Cannot be migrated:", &staying));
    }
    if !down.is_empty() {
        parts.push(with_reasons("Would not run:", &down));
    }
    if !reply.without_standby.is_empty() {
        parts.push(with_reasons("Would have no standby:", &Vec::from_iter(&reply.without_standby)));
    }
    parts.extend(reply.storage_notes.iter().map(|it| super::escape(it)));
    parts.push(capacity(&reply.nodes));
    parts.join("\n\n")
}

fn summary(reply: &v1::Forecast, down: usize, staying: usize) -> String {
    let before = reply.stuck.len() - down - staying;
    let mut text = format!(
        "Would start or migrate: {}. Would not run: {}. Estimated time: {}.",
        vms(reply.moves.len()),
        vms(down),
        seconds(reply.ends_ms)
    );
    if staying > 0 {
        text.push_str(&format!(
            " The drain would not finish: {} cannot be migrated.",
            vms(staying)
        ));
    }
    if before > 0 {
        text.push_str(&format!(" Already not running: {}.", vms(before)));
    }
    if !reply.finished {
        text.push_str(" The forecast is incomplete: it covers only the first hour.");
    }
    text
}

fn quorum(quorum: &v1::ForecastQuorum) -> String {
    let count = format!("{} of {} controllers would remain", quorum.left, quorum.voters);
    if quorum.kept {
        format!("Quorum would be kept: {count}.")
    } else {
        format!(
            "Quorum would be LOST: {count}, so no VM would fail over. Restore controllers that are \
             down, and keep fewer than half of them on each host, and in each rack or site; two sites need a \
             controller at a third."
        )
    }
}

fn vms(count: usize) -> String {
    if count == 1 { "1 VM".to_owned() } else { format!("{count} VMs") }
}

/// Tenths of a second are precise enough for a forecast.
fn seconds(ms: u64) -> String {
    match ms {
        0..60_000 => format!("{}.{} s", ms / 1_000, ms % 1_000 / 100),
        _ => coarse(ms),
    }
}

fn moves(moves: &[v1::ForecastMove]) -> String {
    let mut table = Table::new(&["VM", "ACTION", "FROM", "TO", "RUNNING AFTER", "DOWNTIME"]);
    for one in moves {
        table.row(vec![
            one.vm.clone(),
            if one.on_standby { "standby takes over".into() } else { one.kind.clone() },
            or_dash(&one.from),
            one.to.clone(),
            seconds(one.at_ms),
            duration_us(one.outage_ms * 1_000),
        ]);
    }
    table.render(None)
}

/// VMs under a heading, each with its reason.
fn with_reasons(heading: &str, stuck: &[&v1::ForecastStuck]) -> String {
    let mut text = String::from(heading);
    for one in stuck.iter().take(LISTED_VMS_MAX) {
        text.push_str(&format!("\n  {}: {}", one.vm, escape(&one.reason)));
    }
    if stuck.len() > LISTED_VMS_MAX {
        text.push_str(&format!(
            "\n  and {} more; -o json lists them all",
            stuck.len() - LISTED_VMS_MAX
        ));
    }
    text
}

fn capacity(nodes: &[v1::ForecastNode]) -> String {
    let mut table = Table::new(&["NODE", "PHASE", "MEMORY FREE", "VCPUS FREE", "VMS"]);
    for node in nodes {
        let change = |before: String, after: String| {
            if before == after { after } else { format!("{before} -> {after}") }
        };
        table.row(vec![
            node.name.clone(),
            node.phase.clone(),
            change(memory(node.memory_free_before_mib), memory(node.memory_free_after_mib)),
            change(node.vcpus_free_before.to_string(), node.vcpus_free_after.to_string()),
            change(node.vms_before.to_string(), node.vms_after.to_string()),
        ]);
    }
    table.render(None)
}

pub fn vm_explanation(reply: &v1::VmExplanation) -> String {
    let mut sheet = Sheet::new();
    sheet.add("VM", reply.vm.clone()).add("Node", or_dash(&reply.node));
    if let Some(placed) = &reply.placed {
        let by =
            format!("{} (task {}), requested by {}", placed.kind, placed.task, placed.requested_by);
        sheet
            .add("Placed", format!("{}: {by}", local(placed.at_ms)))
            .add("Reason", placed.why.clone());
    }
    sheet.add("Standby", reply.standby.as_ref().map(super::standby::state).unwrap_or_default());
    sheet.add("Pending", reply.pending.clone()).add("Next placement", reply.next.clone());
    if let Some(known) = &reply.dirtying {
        let changed = known.bytes_per_s >> 20;
        let taken = known.bandwidth_bytes_per_s >> 20;
        let when = local(known.at_ms);
        let text = format!("{changed} MiB/s; storage bandwidth {taken} MiB/s ({when})");
        sheet.add("Dirty rate", text);
    }
    let mut table = Table::new(&["NODE", "ELIGIBLE", "DETAILS"]);
    for node in &reply.nodes {
        let free = || {
            let room =
                format!("{} and {} vCPUs free", memory(node.memory_free_mib), node.vcpus_free);
            match node.dirty_percent {
                0 => room,
                part => format!("{room}; its VMs' dirty rate is {part} % of the storage bandwidth"),
            }
        };
        table.row(vec![
            node.node.clone(),
            if node.could_take_it { "yes" } else { "no" }.to_owned(),
            if node.could_take_it { free() } else { node.reason.clone() },
        ]);
    }
    format!("{}\n{}", sheet.render(), table.render(None))
}

pub fn task_explanation(reply: &v1::TaskExplanation) -> String {
    let task = reply.task.clone().unwrap_or_default();
    let mut lines: BTreeMap<(u64, u64), String> = BTreeMap::new();
    for (number, event) in reply.events.iter().enumerate() {
        lines.insert(
            (event.at_ms, number as u64),
            format!("event {}", event_line(event).trim_start()),
        );
    }
    for (number, line) in task.log.iter().enumerate() {
        let order = (line.at_ms, (reply.events.len() + number) as u64);
        lines.insert(order, format!("step  {}  {}", local(line.at_ms), escape(&line.text)));
    }
    let lines: String = lines.into_values().map(|line| format!("  {line}\n")).collect();
    let error =
        if task.error.is_empty() { String::new() } else { format!(": {}", escape(&task.error)) };
    format!(
        "Task {}: {} of VM {}, requested by {}, {}{error}\n{lines}",
        task.id,
        task.kind,
        task.vm_name,
        task.requested_by,
        task_outcome(&task)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forecast_shows_restarted_vms_stuck_vms_and_remaining_capacity() {
        let reply = v1::Forecast {
            moves: vec![v1::ForecastMove {
                vm: "web-1".into(),
                kind: "failover".into(),
                from: "n3".into(),
                to: "n1".into(),
                at_ms: 1_730,
                outage_ms: 1_730,
                ..Default::default()
            }],
            stuck: vec![
                v1::ForecastStuck {
                    vm: "db".into(),
                    reason: "no room".into(),
                    ..Default::default()
                },
                v1::ForecastStuck {
                    vm: "old".into(),
                    reason: "waits".into(),
                    before: true,
                    keeps_running: None,
                },
            ],
            nodes: vec![v1::ForecastNode {
                name: "n1".into(),
                phase: "online".into(),
                memory_free_before_mib: 4096,
                memory_free_after_mib: 3840,
                vms_before: 1,
                vms_after: 1,
                ..Default::default()
            }],
            ends_ms: 1_730,
            finished: true,
            ..Default::default()
        };
        let text = forecast(&reply);
        for expected in [
            "Would start or migrate: 1 VM. Would not run: 1 VM. Estimated time: 1.7 s.",
            "Already not running: 1 VM.",
            "web-1  failover  n3    n1  1.7 s",
            "Would not run:\n  db: no room",
            "4G -> 3840M",
        ] {
            assert!(text.contains(expected), "{expected}\n{text}");
        }
        let refused = v1::Forecast { refused: "no".into(), ..Default::default() };
        assert_eq!(forecast(&refused), "The request would be refused: no");
    }

    #[test]
    fn a_vm_that_cannot_leave_a_drained_node_is_listed_and_not_called_down() {
        let reason = "keeps running on n2: n1 is not among the VM's possible owners";
        let stuck = vec![v1::ForecastStuck {
            vm: "db".into(),
            reason: reason.into(),
            ..Default::default()
        }];
        let text = forecast(&v1::Forecast { stuck, finished: true, ..Default::default() });
        let listed = format!("Cannot be migrated:\n  db: {reason}");
        for expected in ["Would not run: 0 VMs", "would not finish: 1 VM cannot", listed.as_str()] {
            assert!(text.contains(expected), "{expected}\n{text}");
        }
    }

    #[test]
    fn events_and_task_steps_are_merged_in_order() {
        let line = |at_ms, text: &str| v1::TaskLine { at_ms, text: text.into(), is_proof: false };
        let task = v1::Task {
            id: 7,
            kind: "failover".into(),
            vm_name: "web".into(),
            log: vec![line(20, "begins"), line(40, "n1 is chosen")],
            ..Default::default()
        };
        let event = |seq, at_ms, text: &str| v1::Event {
            seq,
            at_ms,
            text: text.into(),
            ..Default::default()
        };
        let events = vec![event(1, 10, "n3 is lost"), event(2, 30, "late")];
        let text =
            task_explanation(&v1::TaskExplanation { task: Some(task), events, last_contact_ms: 0 });
        let at = |word: &str| text.find(word).unwrap();
        assert!(at("n3 is lost") < at("begins") && at("begins") < at("late"), "{text}");
        assert!(at("late") < at("n1 is chosen"), "{text}");
    }
}
