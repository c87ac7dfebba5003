//! Renders incidents.

use bellwether_proto::v1;

use super::{Table, coarse, escape, local, measured_ms};

/// An incident in one paragraph.
pub fn summary(incident: &v1::Incident) -> String {
    let v1::Incident { title, text, .. } = incident;
    let began = local(incident.began_ms);
    escape(&match incident.ended_ms {
        0 => format!("{title} since {began}. {text}"),
        ended => format!("{title} ({began} to {}). {text}", local(ended)),
    })
}

/// One line for each incident; empty if there is none.
pub fn banner(incidents: &[v1::Incident]) -> String {
    incidents.iter().map(|it| format!("INCIDENT {}: {}\n", it.id, summary(it))).collect()
}

pub fn list(incidents: &[v1::Incident]) -> Table {
    let mut table = Table::new(&["ID", "BEGAN", "LASTED", "WHAT", "VMS", "DOWNTIME"]);
    for it in incidents {
        let lasted = match it.ended_ms {
            0 => "open".to_owned(),
            ended => coarse(ended.saturating_sub(it.began_ms)),
        };
        let (id, vms) = (it.id.to_string(), it.vm_count.to_string());
        table.row(vec![
            id,
            local(it.began_ms),
            lasted,
            it.title.clone(),
            vms,
            downtime(it.downtime_ms),
        ]);
    }
    table
}

pub fn details(incident: &v1::Incident) -> String {
    let mut vms = Table::new(&["VM", "STATE", "NODE", "DOWNTIME", "PROOF", "TASK", "REASON"]);
    for it in &incident.vms {
        let task = if it.task == 0 { String::new() } else { it.task.to_string() };
        let (name, state, node) = (it.vm.clone(), it.state.clone(), it.node.clone());
        vms.row(vec![
            name,
            state,
            node,
            downtime(it.downtime_ms),
            it.fence_proof.clone(),
            task,
            it.reason.clone(),
        ]);
    }
    let mut text = format!("Incident {}: {}\n\n", incident.id, summary(incident));
    if !vms.is_empty() {
        text += &format!("{}\n", vms.render(None));
    }
    text += "Timeline\n";
    let first_ms = incident.timeline.first().map_or(0, |it| it.at_ms);
    for it in &incident.timeline {
        let offset = measured_ms(it.at_ms.saturating_sub(first_ms));
        text += &format!("  {}  +{offset:<9} {}\n", local(it.at_ms), escape(&it.text));
    }
    text
}

fn downtime(ms: Option<u64>) -> String {
    ms.map_or("-".to_owned(), measured_ms)
}
