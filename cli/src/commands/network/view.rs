//! Networks and firewall rules as tables.

use bellwether_proto::v1;

use crate::output::{Sheet, Table};

pub fn table(networks: &[v1::Network]) -> Table {
    let mut table = Table::new(&["NAME", "KIND", "SUBNET OR BRIDGE", "GATEWAY", "NICS", "STATUS"]);
    for network in networks {
        let gateway = if network.gateway_node.is_empty() { "-" } else { &network.gateway_node };
        table.row(vec![
            network.name.clone(),
            network.kind.clone(),
            place(network),
            gateway.to_owned(),
            network.members.len().to_string(),
            status(network).to_owned(),
        ]);
    }
    table
}

fn status(network: &v1::Network) -> &'static str {
    if !network.subnet.is_empty() && network.gateway_node.is_empty() {
        "no gateway"
    } else if network.problems.is_empty() {
        "ok"
    } else {
        "degraded"
    }
}

/// The network's subnet if the cluster manages one, or else the name of its existing bridge.
pub fn place(network: &v1::Network) -> String {
    if network.subnet.is_empty() { bridge(network) } else { network.subnet.clone() }
}

fn bridge(network: &v1::Network) -> String {
    match network.vlan {
        0 => network.bridge.clone(),
        vlan => format!("{}, VLAN {vlan}", network.bridge),
    }
}

pub fn sheet(network: &v1::Network) -> String {
    let gateway = match (network.gateway_address.as_str(), network.gateway_node.as_str()) {
        ("", _) => String::new(),
        (address, "") => format!("{address}, on no node: none that is online supports networks"),
        (address, node) => format!("{address}, on node {node}"),
    };
    let mut sheet = Sheet::new();
    sheet
        .add("Network", &network.name)
        .add("Kind", &network.kind)
        .add("Status", status(network))
        .add("Bridge", bridge(network))
        .add("Subnet", &network.subnet)
        .add("Gateway", gateway)
        .add("DHCP range", &network.range)
        .add("MTU", if network.mtu == 0 { String::new() } else { network.mtu.to_string() });
    if !network.subnet.is_empty() {
        sheet.add("Address filter", if network.filter_addresses { "on" } else { "off" });
    }
    for v1::AddressException { vm, addresses } in &network.address_exceptions {
        sheet.add("Exception", format!("VM {vm} may send from {addresses}"));
    }
    for v1::NetworkMember { vm, mac, address } in &network.members {
        sheet.add("VM", format!("{vm}  {mac}  {address}").trim_end());
    }
    for v1::PortForward { protocol, port, vm, to_port } in &network.forwards {
        sheet.add("Forward", format!("{protocol} port {port} to port {to_port} of VM {vm}"));
    }
    for (name, values) in [("Firewall", &network.firewall), ("Problem", &network.problems)] {
        values.iter().for_each(|value| _ = sheet.add(name, value));
    }
    sheet.render()
}

pub fn rules(rules: &[String]) -> Table {
    let mut table = Table::new(&["ORDER", "RULE"]);
    for (order, rule) in (1..).zip(rules) {
        table.row(vec![u32::to_string(&order), rule.clone()]);
    }
    table
}

/// Each NIC's rules in the order in which they apply: its own, then its network's.
pub fn nic_rules(nics: &[v1::NicNetwork], networks: &[v1::Network]) -> Table {
    let mut table = Table::new(&["NIC", "SET ON", "RULE"]);
    for nic in nics {
        let network = networks.iter().find(|network| network.name == nic.network);
        let inherited = network.map(|it| (format!("network {}", it.name), &it.firewall));
        for (origin, rules) in [("NIC".to_owned(), &nic.firewall)].into_iter().chain(inherited) {
            for rule in rules {
                table.row(vec![nic.mac.clone(), origin.clone(), rule.clone()]);
            }
        }
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    fn network() -> v1::Network {
        v1::Network {
            name: "lab".into(),
            subnet: "10.88.0.0/24".into(),
            gateway_address: "10.88.0.1".into(),
            firewall: vec!["in,drop".into()],
            ..Default::default()
        }
    }

    #[test]
    fn a_network_without_a_gateway_or_with_a_problem_is_not_ok() {
        let mut network = network();
        assert_eq!(status(&network), "no gateway");
        network.gateway_node = "n1".into();
        assert_eq!(status(&network), "ok");
        network.problems = vec!["n2: a\nStatus ok".into()];
        let text = sheet(&network);
        assert!(text.contains("degraded") && text.ends_with("n2: a\\nStatus ok\n"), "{text}");
    }

    #[test]
    fn the_rules_of_a_nic_come_before_those_of_its_network() {
        let firewall = vec!["in,accept,icmp".into()];
        let nic = v1::NicNetwork {
            mac: "m".into(),
            network: "lab".into(),
            firewall,
            ..Default::default()
        };
        let text = nic_rules(&[nic], &[network()]).render(None);
        let words: Vec<&str> = text.split_whitespace().skip(4).collect();
        assert_eq!(words, ["m", "NIC", "in,accept,icmp", "m", "network", "lab", "in,drop"]);
    }
}
