//! Finds what needs an operator's attention among the controllers, nodes, storages, networks and certificates, for
//! `GetOverview`.

use std::sync::Arc;

use bellwether_core::maintenance::shutdown::ShutdownPhase;
use bellwether_core::members::voters::Quorum;
use bellwether_core::state::Level::{Error, Info, Warn};
use bellwether_core::{Liveness, Node, State};
use bellwether_proto::v1::Attention;
use bellwether_types::size;
use bellwether_types::text::shorten;

use super::{incidents, item, offering};
use crate::base::controller::Controller;
use crate::monitor::Usage;

const NAMES_CHARS_MAX: usize = 200;

pub fn controllers(controller: &Arc<Controller>) -> Vec<Attention> {
    let (state, voters) = (controller.state(), controller.observed().voters.clone());
    let silent = state.controllers.values().filter(|it| voters.0.get(&it.id) == Some(&false));
    let silent = silent.map(|member| {
        let name = &member.name;
        let remedy = format!(
            "Check the host and its bellwether-controller service. If it is permanently gone, run `bell cluster \
             remove-controller {name}`."
        );
        let text = format!("Controller {name} does not answer.");
        Attention { incident: incidents::of_host(&state, name), ..item(Warn, "cluster", name, text, remedy) }
    });
    let silent = Vec::from_iter(silent);
    let incident = silent.iter().map(|it| it.incident).max().unwrap_or(0);
    let tolerance =
        tolerance(voters.without(&<_>::default())).map(|it| Attention { incident, ..it });
    tolerance.into_iter().chain(silent).collect()
}

fn tolerance(Quorum { left, voters }: Quorum) -> Option<Attention> {
    if voters == 0 || (Quorum { left, voters }).survives_a_loss() {
        return None;
    }
    let (level, remedy) = if left < voters {
        (Error, "Restore the controllers that do not answer, and take no other one down.")
    } else {
        (Warn, "Run controllers on three hosts; see `bell cluster join-token --help`.")
    };
    let text = format!(
        "The cluster cannot tolerate the failure of a controller: {left} of {voters} are reachable. Without a \
         quorum, no VM would fail over."
    );
    Some(item(level, "cluster", "", text, remedy.into()))
}

pub fn shutdown(controller: &Arc<Controller>) -> Vec<Attention> {
    let state = controller.state();
    let Some(shutdown) = &state.shutdown.cluster else { return Vec::new() };
    let follow = format!("Follow it with `bell task show {}`.", shutdown.task);
    let (level, text, remedy) = match shutdown.phase {
        ShutdownPhase::Stopping => (Error, "is shutting down: no VM starts or fails over", follow),
        ShutdownPhase::Down => (
            Error,
            "is shut down: no VM starts or fails over",
            "To bring the VMs back, run `bell cluster start`.".into(),
        ),
        ShutdownPhase::Starting => (Warn, "is starting its VMs", follow),
    };
    vec![offering(
        if shutdown.phase == ShutdownPhase::Down { "start-cluster" } else { "" },
        item(level, "cluster", "", format!("The cluster {text}."), remedy),
    )]
}

pub fn suspensions(controller: &Arc<Controller>) -> Vec<Attention> {
    let (state, now_ms) = (controller.state(), controller.clock.now_ms());
    let items = state.ha.all().map(|(vm, it)| {
        let (text, command) = state.describe_suspension(vm, it, now_ms);
        let remedy = format!("When the work is done, run `{command}`.");
        let (kind, name) = vm.map_or(("cluster", String::new()), |vm| ("vm", state.vm_name(vm)));
        offering("resume-failover", item(Warn, kind, &name, format!("Failover {text}."), remedy))
    });
    items.collect()
}

pub fn nodes(controller: &Arc<Controller>) -> Vec<Attention> {
    let state = controller.state();
    by_problem(state.nodes.values().filter_map(|it| Some((&it.name, node(&state, it)?))))
}

/// Makes one item for all nodes with the same problem. The given texts lack their subject, and `NODE` in a remedy
/// stands for the name.
fn by_problem<'a>(found: impl Iterator<Item = (&'a String, Attention)>) -> Vec<Attention> {
    let mut items = Vec::<Attention>::new();
    for (node, item) in found {
        match items.iter_mut().find(|it| {
            (&it.level, &it.text, &it.action, it.incident)
                == (&item.level, &item.text, &item.action, item.incident)
        }) {
            Some(same) => same.nodes.push(node.clone()),
            None => items.push(Attention { nodes: vec![node.clone()], ..item }),
        }
    }
    for it in &mut items {
        if let [node] = &it.nodes[..] {
            (it.text, it.remedy) =
                (format!("Node {node} {}", it.text), it.remedy.replace("NODE", node));
        } else {
            let names = shorten(&it.nodes.join(", "), NAMES_CHARS_MAX);
            (it.text, it.name) = (format!("Each of the nodes {names} {}", it.text), String::new());
        }
    }
    items
}

fn node(state: &State, node: &Node) -> Option<Attention> {
    let (name, vms) = (&node.name, state.load_of(node.id));
    let (level, action, text, remedy) = match &node.liveness {
        Liveness::Joining => (
            Warn,
            "",
            "has joined, but its agent has not registered".to_owned(),
            "Start the bellwether-agent service on it.".to_owned(),
        ),
        Liveness::Unknown { .. } if state.awaits_confirmation(node.id) => (
            Error,
            "confirm-down",
            "is unreachable, and its VMs wait for a fence proof".into(),
            "Bring it back. Or, if you know that it is off, run `bell node confirm-down NODE`."
                .into(),
        ),
        Liveness::Unknown { .. } | Liveness::Fenced { .. }
            if vms == 0 && state.is_off_by_shutdown(node.id) =>
        {
            (Info, "", "is shut down".into(), "It takes VMs again when it has booted.".into())
        }
        Liveness::Online if state.is_leaving(node.id) => (
            Info,
            "",
            format!("is shutting down; VMs left: {vms}"),
            "It takes VMs again when it has rebooted.".into(),
        ),
        Liveness::Unknown { .. } | Liveness::Fenced { .. } if state.is_expected_down(node.id) => (
            Info,
            "",
            "is down for maintenance".into(),
            "When it is back, run `bell node resume NODE`.".into(),
        ),
        Liveness::Unknown { .. } => (
            Error,
            "",
            "is unreachable".into(),
            "Check its power, its network and its bellwether-agent service.".into(),
        ),
        Liveness::Fenced { .. } => (
            Error,
            "",
            "is down and fenced".into(),
            "Repair and start it, or remove it with `bell node remove NODE`.".into(),
        ),
        Liveness::Online if node.storage_refusal().is_some() => (
            Error,
            "",
            format!("gets no VMs: {}", node.storage_refusal()?),
            "Check its mount of the shared storage, then run `bell cluster validate`.".into(),
        ),
        Liveness::Online if node.quarantined_until.is_some() => (
            Warn,
            "unquarantine",
            format!("is quarantined, because it was lost {} times", node.losses.len()),
            "Find the cause, then run `bell node unquarantine NODE`.".into(),
        ),
        Liveness::Online if node.cordoned && vms > 0 => (
            Warn,
            "",
            format!("is being drained; VMs left: {vms}"),
            "If it makes no progress, `bell node show NODE` says why.".into(),
        ),
        Liveness::Online if node.cordoned => (
            Info,
            "resume-node",
            "is in maintenance, and gets no VMs".into(),
            "When the work is done, run `bell node resume NODE`.".into(),
        ),
        Liveness::Online => return None,
    };
    let item = offering(action, item(level, "node", name, format!("{text}."), remedy));
    Some(Attention { incident: state.incident_of_lost(node.id).map_or(0, |it| it.id), ..item })
}

pub fn storages(controller: &Arc<Controller>) -> Vec<Attention> {
    let (state, now_ms) = (controller.state(), controller.clock.now_ms());
    let low = state.catalog.low_on_space.iter().map(|name| {
        let space = controller.part::<Usage>().space(name, now_ms);
        let free = space.map(|it| format!(": {} are free", size::describe(it.free_bytes)));
        let text = format!("Storage {name} is nearly full{}.", free.unwrap_or_default());
        let remedy = "Enlarge it, or delete disks, images or checkpoints that are not needed.";
        item(Warn, "storage", name, text, remedy.into())
    });
    low.collect()
}

pub fn ceph(controller: &Arc<Controller>) -> Vec<Attention> {
    let state = controller.state();
    let health = state.current_ceph_health().into_iter();
    let items =
        health.filter(|it| !it.tolerates_host_loss() || !it.problems.is_empty()).map(|it| {
            let text = format!("{}. Redundancy: {}.", it.summary(), it.redundancy());
            let remedy = "See `bell storage ceph status`.".into();
            // An outage is not folded away, whatever has caused it.
            if !it.condition.serves() {
                return item(Error, "storage", "", text, remedy);
            }
            let incident = state.incident_behind_ceph().map_or(0, |it| it.id);
            Attention { incident, ..item(Warn, "storage", "", text, remedy) }
        });
    items.collect()
}

pub fn luns(controller: &Arc<Controller>) -> Vec<Attention> {
    let state = controller.state();
    let mut items = Vec::new();
    for lun in state.live_luns() {
        let Some(name) = state.storage_on(lun) else { continue };
        let mut problems = lun.health.problems.clone();
        if !lun.health.is_served {
            problems.insert(0, "no node serves its LUN, so its VMs wait".into());
        } else if state.successors(lun).is_empty() && state.compute_nodes().count() > 1 {
            problems.insert(0, "no other node could serve its LUN".into());
        }
        if !problems.is_empty() {
            let level = if lun.health.is_served { Warn } else { Error };
            let text = format!("Storage {name}: {}.", problems.join("; "));
            items.push(item(
                level,
                "storage",
                &name,
                text,
                format!("See `bell storage show {name}`."),
            ));
        }
    }
    items
}

pub fn networks(controller: &Arc<Controller>) -> Vec<Attention> {
    let (state, known) = (controller.state(), controller.inventory.lock());
    let problems = known.networks.iter().filter(|(_, status)| !status.problem.is_empty());
    let problems = problems.filter_map(|(id, status)| {
        let name = &state.nodes.get(id).filter(|node| node.is_online())?.name;
        let text = format!("cannot set up its networks: {}", status.problem);
        let remedy =
            "Fix the cause on the node; it tries again by itself. See `bell network list`.";
        Some((
            name,
            item(if status.unfiltered { Error } else { Warn }, "network", "", text, remedy.into()),
        ))
    });
    by_problem(problems)
}

pub fn certificates(controller: &Arc<Controller>) -> Vec<Attention> {
    let remedy = "Renew it; see `bellwether-controller renew --help`.";
    let expiring = controller.part::<Usage>().expiring.lock();
    let items = expiring.iter().map(|member| {
        let text = format!("On {}, {}.", member.name, member.problem);
        item(Warn, "cluster", &member.name, text, remedy.into())
    });
    items.collect()
}

#[cfg(test)]
mod tests {
    use bellwether_types::NodeId;

    use super::*;

    #[test]
    fn a_cluster_that_cannot_lose_a_controller_is_reported() {
        let level = |left, voters| tolerance(Quorum { left, voters }).map(|item| item.level);
        assert_eq!([level(3, 3), level(4, 5), level(0, 0)], [None, None, None]);
        assert_eq!([level(1, 1).unwrap(), level(2, 2).unwrap()], ["warn", "warn"]);
        assert_eq!([level(2, 3).unwrap(), level(3, 5).unwrap()], ["error", "error"]);
    }

    #[test]
    fn a_node_that_is_off_for_maintenance_is_not_an_error() {
        let level = |liveness, cordoned| {
            let joining = Node::joining(NodeId(1), "n1".into(), String::new(), 0);
            let mut state = State::default();
            state.nodes.insert(NodeId(1), Node { liveness, cordoned, ..joining });
            node(&state, &state.nodes[&NodeId(1)]).map(|item| item.level)
        };
        assert_eq!(level(Liveness::Online, false), None);
        assert_eq!(level(Liveness::Unknown { since: 0 }, false).unwrap(), "error");
        assert_eq!(level(Liveness::Unknown { since: 0 }, true).unwrap(), "info");
    }
}
