//! Turns the VM that a failover would create into a copy that cannot disturb production.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use bellwether_core::vm::portable::{PortableVm, Purpose};
use bellwether_core::vm::profile::Attachment;
use bellwether_core::{State, Vm, all_nics};
use bellwether_proto::v1;
use bellwether_types::spec::NAME_LEN_MAX;
use bellwether_types::vm::VmSpec;
use bellwether_types::{ClusterId, Mac, VmId};

use crate::base::commit::refusal;
use crate::base::error::Error;

/// The keys of the two tags on a test VM. They hold the name of the test, and the ID of the VM that was copied.
pub const TEST_TAG: &str = "dr-test";
pub const ORIGINAL_TAG: &str = "dr-test-of";

/// The network and the address for one NIC of a test VM.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Port {
    pub network: String,
    /// The IP address that the other site had assigned to the NIC.
    pub address: Option<Ipv4Addr>,
}

/// The isolated networks of one test failover. Each is keyed by the site and the name of the production network that it
/// replaces.
#[derive(Default)]
pub struct Networks(BTreeMap<(ClusterId, String), TestNetwork>);

pub struct TestNetwork {
    pub name: String,
    addresses: Vec<Ipv4Addr>,
}

impl Networks {
    /// Finds or adds the test network for each NIC of a VM. `known` holds the NICs' network settings as the VM's own
    /// site recorded them.
    pub fn connect(
        &mut self,
        test: &str,
        site: ClusterId,
        original: &Vm,
        known: &[v1::NicNetwork],
    ) -> Vec<Port> {
        let mut ports = Vec::new();
        for (mac, nic) in all_nics(original) {
            let known = known.iter().find(|it| it.mac.parse::<Mac>().ok() == Some(mac));
            let key = match known {
                Some(known) if !known.network.is_empty() => known.network.clone(),
                _ => {
                    let tap = nic.existing_tap().unwrap_or_default();
                    format!("{}/{}/{tap}", nic.bridge, nic.options.vlan)
                }
            };
            let name = format!("{test}-{}", self.0.len() + 1);
            let network =
                self.0.entry((site, key)).or_insert(TestNetwork { name, addresses: Vec::new() });
            let address = known.and_then(|it| it.address.parse::<Ipv4Addr>().ok());
            network.addresses.extend(address);
            ports.push(Port { network: network.name.clone(), address });
        }
        ports
    }

    pub fn all(&self) -> Vec<&TestNetwork> {
        self.0.values().collect()
    }
}

impl TestNetwork {
    /// The smallest private subnet, from /24 to /16, in which the guests can keep their addresses. A point does not
    /// record the original subnet.
    pub fn subnet(&self) -> Option<String> {
        let first = self.addresses.first()?;
        if !first.is_private() {
            return None;
        }
        let mut differing_bits = 0_u32;
        for address in &self.addresses {
            differing_bits |= address.to_bits() ^ first.to_bits();
        }
        let prefix = differing_bits.leading_zeros().min(24);
        if prefix < 16 {
            return None;
        }
        let mask = u32::MAX << (32 - prefix);
        Some(format!("{}/{prefix}", Ipv4Addr::from(first.to_bits() & mask)))
    }
}

/// `NAME-test`, or else `NAME-test-2` and so on. The name is shortened if it has to be.
pub fn free_name(original: &str, is_taken: impl Fn(&str) -> bool) -> String {
    for number in 1..u32::MAX {
        let suffix = if number == 1 { "-test".to_owned() } else { format!("-test-{number}") };
        let stem: String = original.chars().take(NAME_LEN_MAX - suffix.len()).collect();
        let name = format!("{stem}{suffix}");
        if !is_taken(&name) {
            return name;
        }
    }
    String::new()
}

/// Builds the test copy of a VM, without any NICs.
pub fn bare_copy(state: &State, original: &Vm, id: VmId, test: &str) -> Vm {
    let mut copy = PortableVm::of(state, original).for_purpose(Purpose::Test);
    copy.spec.name = free_name(&original.spec.name, |name| state.find_vm(name).is_some());
    copy.spec.nics.clear();
    copy.tags.insert(TEST_TAG.into(), test.into());
    copy.tags.insert(ORIGINAL_TAG.into(), original.id.to_string());
    copy.into_vm(id).0
}

/// Gives a test VM the NICs of the original VM. The test networks must already exist. Returns a note for each
/// trunk, MAC address or IP address that could not be kept.
pub fn add_nics(
    state: &State,
    copy: &mut Vm,
    original: &Vm,
    ports: &[Port],
) -> Result<Vec<String>, Error> {
    let name = copy.spec.name.clone();
    let mut notes = Vec::new();
    for ((index, (old_mac, mut nic)), port) in (0..).zip(all_nics(original)).zip(ports) {
        let network = state.network(&port.network).map_err(refusal)?;
        nic.bridge.clone_from(&network.bridge);
        nic.options.vlan = network.vlan;
        if nic.has_trunk() {
            notes.push(format!(
                "{name} has no trunk, because network {} has no VLANs",
                port.network
            ));
        }
        // This also removes the trunk.
        nic.options.tap.clear();
        nic.mac = Some(old_mac);
        let alone = copy.spec.clone().map(|it| VmSpec { nics: vec![nic.clone()], ..it });
        if state.check_macs_free(copy.id, &alone, &[]).is_err() {
            nic.mac = None;
            notes.push(format!(
                "{name} has a new MAC address, because another VM of this site has {old_mac}; a guest that is \
                 configured for the old one has no network"
            ));
        }
        let mac = nic.mac.unwrap_or_else(|| Mac::of(copy.id, index));
        let mut address = None;
        if let Some(old) = port.address {
            let is_in_subnet = network.overlay.as_ref().is_some_and(|it| it.is_for_vms(old));
            if is_in_subnet && is_address_free(state, copy, old) {
                address = Some(old);
            } else {
                notes.push(format!(
                    "{name} gets a new address on network {}, because {old} is not available at this site",
                    port.network
                ));
            }
        }
        copy.profile.attachments.push(Attachment { mac, network: port.network.clone(), address });
        let rules = original.profile.firewall(old_mac).to_vec();
        if !rules.is_empty() {
            copy.profile.firewalls.push((mac, rules));
        }
        copy.spec.nics.push(nic);
    }
    copy.profile.firewalls.sort_by_key(|(mac, _)| *mac);
    Ok(notes)
}

/// Whether neither a VM of this site nor another NIC of `copy` has the address.
fn is_address_free(state: &State, copy: &Vm, address: Ipv4Addr) -> bool {
    let others = state.vms.values().flat_map(|vm| &vm.profile.attachments);
    others.chain(&copy.profile.attachments).all(|it| it.address != Some(address))
}

#[cfg(test)]
mod tests {
    use bellwether_types::vm::NicSpec;
    use uuid::Uuid;

    use super::super::fixtures::{add_network, id, vm};
    use super::*;

    fn web() -> Vm {
        let mut web = vm(1, "web");
        web.spec.nics = vec![NicSpec::on("br0")];
        web.spec.nics[0].options.vlan = 7;
        web.profile.tags.insert("backup".into(), "daily".into());
        web.profile.firewalls = vec![(Mac::of(web.id, 0), vec!["in,drop".parse().unwrap()])];
        web.rules.start_after.insert(id(5));
        web
    }

    fn copy_on(state: &State, address: &str) -> (Vm, Vec<String>) {
        let ports = [Port { network: "t-1".into(), address: address.parse().ok() }];
        let mut copy = bare_copy(state, &web(), id(2), "t");
        let notes = add_nics(state, &mut copy, &web(), &ports).unwrap();
        (copy, notes)
    }

    #[test]
    fn names_are_unique_and_within_the_limit() {
        assert_eq!(free_name("web", |_| false), "web-test");
        assert_eq!(free_name("web", |name| name == "web-test"), "web-test-2");
        let long = free_name(&"a".repeat(NAME_LEN_MAX), |name| name.ends_with("-test"));
        assert!(long.len() == NAME_LEN_MAX && long.ends_with("a-test-2"), "{long}");
    }

    #[test]
    fn a_copy_loses_its_trunk() {
        let (mut state, mut router) = (State::default(), web());
        add_network(&mut state, "t-1", "10.1.0.0/24");
        router.spec.nics = vec!["bridge=br0,trunk=10".parse().unwrap()];
        let mut copy = bare_copy(&state, &router, id(2), "t");
        let ports = [Port { network: "t-1".into(), address: None }];
        let notes = add_nics(&state, &mut copy, &router, &ports).unwrap();
        assert!(!copy.spec.has_trunk() && notes[0].contains("has no trunk"), "{notes:?}");
    }

    #[test]
    fn a_copy_keeps_its_addresses_but_not_its_bridge_or_tags() {
        let mut state = State::default();
        add_network(&mut state, "t-1", "10.1.0.0/24");
        let (copy, notes) = copy_on(&state, "10.1.0.9");
        assert_eq!(
            copy.spec.nics,
            [NicSpec { mac: Some(Mac::of(id(1), 0)), ..NicSpec::on("t-1") }]
        );
        assert_eq!(copy.profile.attachments[0].address, Some(Ipv4Addr::new(10, 1, 0, 9)));
        assert!(copy.profile.has_tag("dr-test=t") && !copy.profile.has_tag("backup"));
        assert!(notes.is_empty() && copy.rules.start_after.is_empty());
    }

    #[test]
    fn addresses_that_are_not_available_are_replaced_with_a_note() {
        let mut state = State::default();
        add_network(&mut state, "t-1", "10.1.0.0/24");
        state.vms.insert(id(1), web());
        let (copy, notes) = copy_on(&state, "10.2.0.9");
        assert_eq!((copy.spec.nics[0].mac, copy.profile.attachments[0].address), (None, None));
        assert_eq!((copy.profile.firewall(Mac::of(id(2), 0)).len(), notes.len()), (1, 2));
    }

    #[test]
    fn copies_from_one_network_share_its_test_network() {
        let (mut networks, site) = (Networks::default(), ClusterId::from_uuid(Uuid::from_u128(1)));
        let mut connect = |network: &str, address: &str| {
            let known = v1::NicNetwork {
                mac: Mac::of(id(1), 0).to_string(),
                network: network.into(),
                address: address.into(),
                firewall: Vec::new(),
            };
            networks.connect("t", site, &web(), &[known]).remove(0).network
        };
        let names = [("lan", "10.1.0.9"), ("", ""), ("lan", "10.1.1.4"), ("wan", "192.0.2.7")]
            .map(|(network, address)| connect(network, address));
        assert_eq!(names, ["t-1", "t-2", "t-1", "t-3"]);
        assert!(networks.connect("t", site, &vm(3, "bare"), &[]).is_empty());
        let subnets = Vec::from_iter(networks.all().into_iter().map(TestNetwork::subnet));
        assert_eq!(subnets, [None, Some("10.1.0.0/23".to_owned()), None]);
    }
}
