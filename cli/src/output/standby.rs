//! Renders a VM's standby, and the plan for one.

use bellwether_proto::v1;

use super::measures::mebibytes;
use super::table::{Sheet, memory};
use super::time::duration_us;

pub fn state(standby: &v1::Standby) -> String {
    let node =
        if standby.node.is_empty() { String::new() } else { format!(" on {}", standby.node) };
    if standby.state != "ready" {
        return format!("{}{node}: {}", standby.state, standby.reason);
    }
    if standby.latency_us == 0 {
        return format!("ready{node}");
    }
    let latency = duration_us(standby.latency_us);
    let rate = mebibytes(standby.bytes_per_s);
    format!(
        "ready{node}; output waits {latency}, the link carries {rate}/s, and the guest is stopped {} % of the time",
        standby.paused_percent
    )
}

pub fn plan(plan: &v1::StandbyPlan) -> String {
    let mut sheet = Sheet::new();
    sheet.add("VM", plan.vm.clone());
    match plan.node.as_str() {
        "" => sheet.add("Standby", format!("none at present: {}", plan.why)),
        node => sheet.add("Standby", format!("on {node}")).add("Why", plan.why.clone()),
    };
    sheet.add("Reserves", format!("{} of memory", memory(plan.memory_mib)));
    let Some(cost) = &plan.cost else {
        return sheet
            .add("Cost", "unknown, because the guest's dirty rate could not be measured")
            .render();
    };
    let link = mebibytes(cost.link_bytes_per_s);
    sheet.add(
        "Dirty rate",
        format!("{}/s; the estimate assumes a link of {link}/s", mebibytes(cost.bytes_per_s)),
    );
    match cost.latency_us {
        Some(us) => sheet
            .add("Added latency", format!("about {}", duration_us(us)))
            .add("Slowdown", format!("about {} %", cost.slowdown_percent)),
        None => sheet
            .add("Warning", "the guest would outrun the link, so fault tolerance does not suit it"),
    };
    sheet.render()
}
