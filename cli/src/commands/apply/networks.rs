//! The networks in a file for `bell apply`, with their firewall rules and port forwards.

use bellwether_proto::v1;
use bellwether_schema::compare::Differences;
use bellwether_types::network::{Cidr, FirewallRule};
use serde::Deserialize;

use super::file::{Presence, about};
use super::step::{Step, Work};
use crate::exit::{Exit, Failure};

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
pub struct NetworkEntry {
    pub name: String,
    pub state: Presence,
    kind: Kind,
    bridge: String,
    vlan: u32,
    subnet: Option<String>,
    range: Option<String>,
    mtu: Option<u32>,
    firewall: Vec<String>,
    forwards: Vec<ForwardEntry>,
}

#[derive(Deserialize, Default, Clone, Copy, PartialEq)]
#[serde(rename_all = "lowercase")]
enum Kind {
    #[default]
    Nat,
    Isolated,
    Bridge,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ForwardEntry {
    port: u16,
    vm: String,
    to_port: Option<u16>,
    #[serde(default)]
    udp: bool,
}

pub fn plan(entry: &NetworkEntry, existing: &[v1::Network]) -> Result<Vec<Step>, Failure> {
    let name = &entry.name;
    let step = |verb, work| Step::new(verb, "network", name, work);
    let existing = existing.iter().find(|network| network.name == *name);
    if entry.state == Presence::Absent {
        return Ok(Vec::from_iter(existing.map(|_| step("delete", Work::DeleteNetwork))));
    }
    let invalid = |reason: String| about("network", name, Failure::usage(reason));
    let request = request(entry).map_err(invalid)?;
    let rules =
        entry.firewall.iter().map(|rule| rule.parse::<FirewallRule>().map(|it| it.to_string()));
    let rules = rules.collect::<Result<Vec<_>, _>>().map_err(|error| invalid(error.to_string()))?;

    let mut steps = Vec::new();
    match existing {
        Some(existing) => check_unchanged(existing, &request)?,
        None => {
            let place = format!("{} {}{}", request.kind, request.subnet, request.bridge);
            steps.push(step("create", Work::CreateNetwork(request)).with([place]));
        }
    }
    let existing = existing.cloned().unwrap_or_default();
    let drops_a_rule = existing.firewall.iter().any(|rule| !rules.contains(rule));
    let mut differences = Differences::default();
    let show = |rules: &Vec<String>| rules.join("; ");
    if let Some(rules) = differences.shown_as("firewall", existing.firewall, rules, show) {
        steps.push(
            step("change", Work::SetFirewall(rules))
                .with(differences.0)
                .disruptive_if(drops_a_rule),
        );
    }
    let wanted: Vec<_> = entry.forwards.iter().map(forward).collect();
    let describe = |verb: &str, it: &v1::PortForward| {
        [format!("{verb} {} port {} to port {} of {}", it.protocol, it.port, it.to_port, it.vm)]
    };
    for old in existing.forwards.iter().filter(|it| !wanted.contains(it)) {
        let details = describe("stop forwarding", old);
        steps.push(
            step("change", Work::RemoveForward(old.clone())).with(details).disruptive_if(true),
        );
    }
    for new in wanted.iter().filter(|it| !existing.forwards.contains(it)) {
        steps.push(step("change", Work::AddForward(new.clone())).with(describe("forward", new)));
    }
    Ok(steps)
}

fn request(entry: &NetworkEntry) -> Result<v1::CreateNetworkRequest, String> {
    if (entry.kind == Kind::Bridge) == entry.bridge.is_empty() {
        return Err("give `bridge` if, and only if, the kind is bridge".into());
    }
    let subnet = entry.subnet.as_deref().map(str::parse::<Cidr>).transpose();
    let subnet = subnet.map_err(|error| error.to_string())?;
    let kind = match entry.kind {
        Kind::Nat => "nat",
        Kind::Isolated => "isolated",
        Kind::Bridge => "bridge",
    };
    Ok(v1::CreateNetworkRequest {
        name: entry.name.clone(),
        kind: kind.to_owned(),
        bridge: entry.bridge.clone(),
        vlan: entry.vlan,
        subnet: subnet.map(|it| it.to_string()).unwrap_or_default(),
        range: entry.range.clone().unwrap_or_default(),
        mtu: entry.mtu.unwrap_or(0),
        // The firewall rules are set in a later step, because older leaders do not support them in this request.
        firewall: Vec::new(),
        filter_addresses: false,
    })
}

/// Compares only the fields that the request sets, because the cluster chooses the others.
fn check_unchanged(is: &v1::Network, wanted: &v1::CreateNetworkRequest) -> Result<(), Failure> {
    let mut differences = Differences::default();
    let texts = [
        ("kind", &is.kind, &wanted.kind),
        ("bridge", &is.bridge, &wanted.bridge),
        ("subnet", &is.subnet, &wanted.subnet),
        ("range", &is.range, &wanted.range),
    ];
    for (key, is, wanted) in texts.into_iter().filter(|(_, _, wanted)| !wanted.is_empty()) {
        differences.of(key, is, wanted);
    }
    differences.of("vlan", is.vlan, wanted.vlan);
    if wanted.mtu != 0 {
        differences.of("mtu", is.mtu, wanted.mtu);
    }
    if differences.0.is_empty() {
        return Ok(());
    }
    Err(Failure::new(Exit::Conflict, format!("network {} cannot be changed in this way:", is.name))
        .details(differences.0)
        .remedy("add a network with another name, and move the VMs to it"))
}

fn forward(entry: &ForwardEntry) -> v1::PortForward {
    v1::PortForward {
        protocol: if entry.udp { "udp" } else { "tcp" }.to_owned(),
        port: entry.port.into(),
        vm: entry.vm.clone(),
        to_port: entry.to_port.unwrap_or(entry.port).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::file::from_text;
    use super::*;

    fn steps(keys: &str) -> Result<Vec<String>, Failure> {
        let existing = v1::Network {
            name: "lan".into(),
            kind: "nat".into(),
            subnet: "10.1.0.0/24".into(),
            mtu: 1450,
            forwards: vec![forward(&ForwardEntry {
                port: 80,
                vm: "a".into(),
                to_port: None,
                udp: false,
            })],
            ..Default::default()
        };
        let wanted = from_text(&format!("[[networks]]\nname = \"lan\"\n{keys}"))?;
        Ok(plan(&wanted.networks[0], &[existing])?.into_iter().flat_map(|it| it.details).collect())
    }

    #[test]
    fn apply_updates_port_forwards_and_refuses_a_subnet_change() {
        assert!(steps("forwards = [{ port = 80, vm = \"a\" }]").unwrap().is_empty());
        assert_eq!(
            steps("forwards = [{ port = 80, vm = \"b\", to_port = 8080 }]").unwrap(),
            [
                "stop forwarding tcp port 80 to port 80 of a",
                "forward tcp port 80 to port 8080 of b"
            ]
        );
        let refused = steps("subnet = \"10.2.0.0/24\"").unwrap_err();
        assert_eq!(refused.details, ["subnet: 10.1.0.0/24 -> 10.2.0.0/24"]);
    }
}
