//! Finds settings of the host that cut off the VMs on a bridge. It changes nothing.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::Value;

use super::Error;
use super::host::is_sysctl_on;
use super::links::Links;
use super::program::{BRIDGE, NFT};

/// A port with its VLANs, as `bridge` prints it.
#[derive(Deserialize)]
struct Port {
    ifname: String,
    #[serde(default)]
    vlans: Vec<VlanRange>,
}

impl Port {
    fn carries(&self, vlan: u32) -> bool {
        self.vlans
            .iter()
            .any(|range| (range.vlan..=range.last.unwrap_or(range.vlan)).contains(&vlan))
    }
}

#[derive(Deserialize)]
struct VlanRange {
    vlan: u32,
    #[serde(rename = "vlanEnd")]
    last: Option<u32>,
}

/// Reports each bridge whose frames are dropped by the default policy of a forward chain in the host's firewall. Docker
/// sets such a policy. Each problem is a sentence with a remedy. Bridges that this host lacks are skipped.
pub fn firewall_problems<'a>(
    bridges: impl IntoIterator<Item = &'a str>,
) -> Result<Vec<String>, Error> {
    // Without br_netfilter, bridged frames never reach the rules for IP.
    if !is_sysctl_on("bridge/bridge-nf-call-iptables") {
        return Ok(Vec::new());
    }
    let links = Links::read()?;
    let bridges: Vec<&str> = bridges.into_iter().filter(|it| links.contains(it)).collect();
    let mut problems = Vec::new();
    for chain in list("chains", "chain")? {
        if !drops_forwarded(&chain) {
            continue;
        }
        let [family, table, name] =
            ["family", "table", "name"].map(|key| chain[key].as_str().unwrap_or_default());
        let rules = list(&format!("table {family} {table}"), "rule")?;
        for bridge in &bridges {
            if rules.iter().any(|rule| accepts(rule, bridge)) {
                continue;
            }
            problems.push(format!(
                "the host's firewall drops the traffic of the VMs on bridge {bridge}: br_netfilter is loaded, and \
                 the chain `{family} {table} {name}` has the policy drop, as Docker sets it. Accept that traffic \
                 there, for example with `iptables -I FORWARD -i {bridge} -o {bridge} -j ACCEPT`"
            ));
        }
    }
    Ok(problems)
}

/// The objects of one kind that `nft list` prints.
fn list(what: &str, kind: &str) -> Result<Vec<Value>, Error> {
    let arguments: Vec<&str> = ["--json", "list"].into_iter().chain(what.split(' ')).collect();
    let operation = "read the host's firewall";
    let listed: Value = serde_json::from_str(&NFT.run(operation, &arguments, "")?)
        .map_err(|error| NFT.failed(operation, &format!("unexpected output: {error}")))?;
    Ok(items(&listed["nftables"]).filter_map(|object| object.get(kind).cloned()).collect())
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn drops_forwarded(chain: &Value) -> bool {
    let is_for_ipv4 = chain["family"] == "ip" || chain["family"] == "inet";
    is_for_ipv4 && chain["hook"] == "forward" && chain["policy"] == "drop"
}

/// Whether an nftables rule accepts either the packets from this bridge or all bridged frames. The rule's other
/// conditions are ignored.
fn accepts(rule: &Value, bridge: &str) -> bool {
    items(&rule["expr"]).any(|statement| statement.get("accept").is_some())
        && items(&rule["expr"]).any(|statement| selects_bridge(statement, bridge))
}

fn selects_bridge(statement: &Value, bridge: &str) -> bool {
    if statement["xt"]["name"] == "physdev" {
        return true;
    }
    let test = &statement["match"];
    let is_input = matches!(test["left"]["meta"]["key"].as_str(), Some("iifname" | "iif"));
    if !is_input || test["op"] != "==" {
        return false;
    }
    names_bridge(&test["right"], bridge)
        || items(&test["right"]["set"]).any(|name| names_bridge(name, bridge))
}

/// Whether an interface name of nftables, which may end with a wildcard, matches the bridge.
fn names_bridge(name: &Value, bridge: &str) -> bool {
    let name = name.as_str().unwrap_or_default();
    match name.strip_suffix('*') {
        Some(prefix) => bridge.starts_with(prefix),
        None => name == bridge,
    }
}

/// For each bridge, reports the wanted VLANs that none of the bridge's uplinks carries. Each problem is a sentence with
/// a remedy. Bridges that this host lacks are skipped.
pub fn vlan_problems(wanted: &BTreeMap<String, BTreeSet<u32>>) -> Result<Vec<String>, Error> {
    if wanted.values().all(BTreeSet::is_empty) {
        return Ok(Vec::new());
    }
    let links = Links::read()?;
    let ports: Vec<Port> = BRIDGE.query("list the VLANs", "vlan show")?;
    let mut problems = Vec::new();
    for (bridge, vlans) in wanted {
        if !links.contains(bridge) {
            continue;
        }
        let uplinks = links.uplinks(bridge);
        for vlan in vlans {
            problems.extend(vlan_problem(bridge, *vlan, &uplinks, &ports));
        }
    }
    Ok(problems)
}

fn vlan_problem(bridge: &str, vlan: u32, uplinks: &[&str], ports: &[Port]) -> Option<String> {
    for port in ports {
        if uplinks.contains(&port.ifname.as_str()) && port.carries(vlan) {
            return None;
        }
    }
    let remedy = match uplinks {
        [] => "add a NIC of the host to the bridge".to_owned(),
        [first, ..] => format!("add it with `bridge vlan add dev {first} vid {vlan}`"),
    };
    Some(format!(
        "no uplink of bridge {bridge} carries VLAN {vlan}, so its VMs reach nothing outside this host; {remedy}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vlan_must_be_on_an_uplink() {
        let listed = r#"[
            {"ifname": "eth0", "vlans": [{"vlan": 1, "flags": ["PVID"]}, {"vlan": 10, "vlanEnd": 20}]},
            {"ifname": "bw0200000000010", "vlans": [{"vlan": 7, "flags": ["PVID"]}]}
        ]"#;
        let ports: Vec<Port> = serde_json::from_str(listed).unwrap();
        let problem = |vlan| vlan_problem("br0", vlan, &["eth0"], &ports);
        assert_eq!([1, 10, 20].map(problem), [None, None, None]);
        assert!(problem(7).unwrap().contains("bridge vlan add dev eth0 vid 7"));
        assert!(vlan_problem("br1", 10, &[], &ports).unwrap().contains("add a NIC"));
    }
}
