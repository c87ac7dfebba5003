//! Renders suspensions of failover and plans of the load balancer.

use bellwether_proto::v1;

use super::{Table, coarse, escape, local};

/// The most suspensions that a banner lists.
const LINES_MAX: usize = 10;

/// Until when a suspension lasts, and who asked for it.
pub fn until(suspension: &v1::FailoverSuspension, now_ms: u64) -> String {
    let left = coarse(suspension.until_ms.saturating_sub(now_ms));
    format!("until {} ({left} left), by {}", local(suspension.until_ms), suspension.requested_by)
}

/// One line for each suspension; empty if there is none.
pub fn banner(suspensions: &[v1::FailoverSuspension], now_ms: u64) -> String {
    let line = |it: &v1::FailoverSuspension| match (it.vm.as_str(), until(it, now_ms)) {
        ("", until) => format!("FAILOVER AND FENCING ARE SUSPENDED {until}"),
        (vm, until) => format!("FAILOVER IS SUSPENDED for VM {vm} {until}"),
    };
    let mut lines: Vec<String> = suspensions.iter().take(LINES_MAX).map(line).collect();
    let more = suspensions.len().saturating_sub(LINES_MAX);
    if more > 0 {
        lines.push(format!("and for {more} more VMs; see `bell vm list`"));
    }
    lines.into_iter().map(|line| format!("{}\n", escape(&line))).collect()
}

pub fn balance_plan(plan: &v1::BalancePlan) -> String {
    let mut nodes = Table::new(&["NODE", "CPU", "CPU AFTER", "MEMORY", "MEMORY AFTER", "NOTE"]);
    for it in &plan.nodes {
        let loads =
            [it.cpu_percent, it.cpu_percent_after, it.memory_percent, it.memory_percent_after];
        let (loads, note) = match it.excluded.as_str() {
            "" => (loads.map(|percent| format!("{percent}%")), String::new()),
            why => (loads.map(|_| "-".to_owned()), format!("left out: {why}")),
        };
        nodes.row([it.node.clone()].into_iter().chain(loads).chain([note]).collect());
    }
    let mut moves = Table::new(&["VM", "FROM", "TO", "REASON"]);
    for it in &plan.moves {
        moves.row([&it.vm, &it.source, &it.destination, &it.reason].map(String::clone).into());
    }
    let mut parts = vec![nodes.render(None)];
    if !moves.is_empty() {
        parts.push(moves.render(None));
    }
    parts.extend(verdict(plan));
    parts.join("\n\n")
}

fn verdict(plan: &v1::BalancePlan) -> Option<String> {
    let threshold = format!("{} percentage points", plan.threshold_percent);
    Some(match (plan.balanced, plan.moves.is_empty()) {
        _ if !plan.obstacle.is_empty() => {
            format!("Nothing can be migrated now: {}.", escape(&plan.obstacle))
        }
        (true, true) => format!("No migration is needed: the nodes are within {threshold}."),
        (true, false) => return None,
        (false, true) => format!(
            "The nodes differ by more than {threshold}, but no migration that the VMs' rules allow would help."
        ),
        (false, false) => format!("Afterwards the nodes still differ by more than {threshold}."),
    })
}
