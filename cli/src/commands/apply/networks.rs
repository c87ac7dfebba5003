//! The networks in a file for `bell apply`, with their firewall rules, address filters and port forwards.

use bellwether_planner::Differences;
use bellwether_proto::v1;
use bellwether_types::network::{Cidr, FirewallRule};
use serde::Deserialize;

use super::file::{Presence, Wanted, about};
use super::step::{Step, Work};
use crate::client::Cluster;
use crate::commands::access::current_session;
use crate::commands::network::ADDRESS_FILTER_VERSION;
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
    filter_addresses: Option<bool>,
    address_exceptions: Option<Vec<ExceptionEntry>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ExceptionEntry {
    vm: String,
    addresses: String,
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
    let mut rules = Vec::new();
    for text in &entry.firewall {
        let rule = text.parse::<FirewallRule>().map_err(|error| invalid(error.to_string()))?;
        rules.push(rule.to_string());
    }

    let filter = filter_change(entry, existing).map_err(invalid)?;

    let mut steps = Vec::new();
    match existing {
        Some(existing) => check_unchanged(existing, &request)?,
        None => {
            let place = format!("{} {}{}", request.kind, request.subnet, request.bridge);
            let mut details = vec![place];
            if request.filter_addresses {
                details.push("filter_addresses: true".into());
            }
            steps.push(step("create", Work::CreateNetwork(request)).with(details));
        }
    }
    steps.extend(filter);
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

/// A key of the address filter that the entry leaves out stays as it is.
fn filter_change(
    entry: &NetworkEntry,
    existing: Option<&v1::Network>,
) -> Result<Option<Step>, String> {
    // A new network gets its filter when it is created.
    let is_on = existing.map_or(entry.filter_addresses == Some(true), |it| it.filter_addresses);
    let enabled = entry.filter_addresses.unwrap_or(is_on);
    let mut exceptions = Vec::new();
    for ExceptionEntry { vm, addresses } in entry.address_exceptions.iter().flatten() {
        let addresses = addresses.parse::<Cidr>()?;
        if !addresses.address().is_ipv4() {
            return Err(format!("the address exception {addresses} is not IPv4"));
        }
        exceptions.push(v1::AddressException { vm: vm.clone(), addresses: addresses.to_string() });
    }
    if entry.kind == Kind::Bridge && (enabled || !exceptions.is_empty()) {
        return Err("only the kinds nat and isolated have an address filter".into());
    }
    let mut differences = Differences::default();
    let mut is_disruptive = differences.of("filter_addresses", is_on, enabled).is_some();
    let keep_exceptions = entry.address_exceptions.is_none();
    if !keep_exceptions {
        let before = existing.map(|it| it.address_exceptions.clone()).unwrap_or_default();
        is_disruptive |= before.iter().any(|it| !exceptions.contains(it));
        differences.of_lists("address_exceptions", sorted(&before), sorted(&exceptions));
    }
    if differences.0.is_empty() {
        return Ok(None);
    }
    let network = entry.name.clone();
    let request = v1::SetAddressFilterRequest { network, enabled, exceptions, keep_exceptions };
    let step = Step::new("change", "network", &entry.name, Work::SetAddressFilter(request));
    Ok(Some(step.with(differences.0).disruptive_if(is_disruptive)))
}

fn sorted(exceptions: &[v1::AddressException]) -> Vec<String> {
    let mut texts =
        Vec::from_iter(exceptions.iter().map(|it| format!("{}={}", it.vm, it.addresses)));
    texts.sort_unstable();
    texts
}

/// Refuses an exception for a VM that will have no NIC on the network.
pub fn check_exceptions(
    entry: &NetworkEntry,
    wanted: &Wanted,
    existing: &[v1::Network],
) -> Result<(), Failure> {
    if entry.state == Presence::Absent {
        return Ok(());
    }
    let name = &entry.name;
    let network = existing.iter().find(|it| it.name == *name);
    for ExceptionEntry { vm, .. } in entry.address_exceptions.iter().flatten() {
        let is_member = match wanted.vms.iter().find(|it| it.0.spec.name == *vm) {
            Some((draft, _)) => {
                draft.nics.iter().any(|nic| nic.network.as_ref() == Some(name))
                    || (draft.wants_default_nic && name == "default")
            }
            None => {
                !wanted.absent_vms.contains(vm)
                    && network.is_some_and(|it| it.members.iter().any(|member| member.vm == *vm))
            }
        };
        if !is_member {
            let why = format!(
                "network {name} has an address exception for VM {vm}, which has no NIC on it"
            );
            return Err(
                Failure::new(Exit::Conflict, why).remedy("add a NIC, or remove the exception")
            );
        }
    }
    Ok(())
}

/// An older leader would create a network without its filter, and refuse a change only after other steps.
pub async fn check_version(cluster: &Cluster, steps: &[Step]) -> Result<(), Failure> {
    let sets_filter = |step: &Step| match &step.work {
        Work::CreateNetwork(request) => request.filter_addresses,
        work => matches!(work, Work::SetAddressFilter(_)),
    };
    if steps.iter().any(sets_filter)
        && current_session(cluster).await?.cluster_version < ADDRESS_FILTER_VERSION
    {
        let why = format!("an address filter needs cluster version {ADDRESS_FILTER_VERSION}");
        return Err(Failure::new(Exit::Conflict, why).remedy("upgrade all controllers"));
    }
    Ok(())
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
        filter_addresses: entry.filter_addresses == Some(true),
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

    #[test]
    fn apply_changes_only_the_keys_of_the_address_filter_that_the_file_has() {
        let exception = v1::AddressException { vm: "a".into(), addresses: "10.1.0.9/32".into() };
        let existing = [v1::Network {
            name: "lan".into(),
            kind: "nat".into(),
            filter_addresses: true,
            address_exceptions: vec![exception],
            ..Default::default()
        }];
        let wanted =
            |keys: &str| from_text(&format!("[[networks]]\nname = \"lan\"\n{keys}")).unwrap();
        let request =
            |keys: &str| match plan(&wanted(keys).networks[0], &existing).unwrap().pop()?.work {
                Work::SetAddressFilter(request) => Some(request),
                _ => panic!("another step is planned"),
            };
        let same = "address_exceptions = [{ vm = \"a\", addresses = \"10.1.0.9\" }]";
        assert_eq!([request(""), request(same)], [None, None]);
        let off = request("filter_addresses = false").unwrap();
        assert!(!off.enabled && off.keep_exceptions);
        let cleared = request("address_exceptions = []").unwrap();
        assert!(cleared.enabled && !cleared.keep_exceptions && cleared.exceptions.is_empty());

        let created = plan(&wanted("filter_addresses = true").networks[0], &[]).unwrap();
        assert!(matches!(&created[0].work, Work::CreateNetwork(it) if it.filter_addresses));
        let stranger = wanted(same);
        assert!(check_exceptions(&stranger.networks[0], &stranger, &existing).is_err());
    }
}
