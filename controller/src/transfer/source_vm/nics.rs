//! Puts each NIC of a source VM on a network here, and keeps its VLANs.

use bellwether_core::State;
use bellwether_proto::v1;
use bellwether_types::text::{excerpt, shell_word};
use bellwether_types::vm::Trunk;

use super::Request;
use crate::scope::Scope;

const BRIDGE_PREFIX: &str = "bridge:";

/// Returns the NICs that have a place here. Each of the others gets a blocker.
pub fn map(
    state: &State,
    scope: &Scope,
    request: &Request,
    nics: &[v1::SourceNic],
    reply: &mut v1::VmImportPlan,
) -> Vec<v1::Nic> {
    let mut mapped = Vec::new();
    for source in nics {
        let label = excerpt(source.label.trim_start_matches("NIC "));
        let (mut nic, place) = match connect(state, request, source) {
            Ok(connected) => connected,
            Err(why) => {
                reply.blockers.push(format!("NIC {label} {why}"));
                continue;
            }
        };
        let mut phrase = format!("NIC {label}: on {place}");
        if !nic.mac.is_empty() {
            phrase += &format!(", MAC address {}", excerpt(&nic.mac));
        }
        if source.vlan != 0 && nic.vlan == source.vlan {
            phrase += &format!(", VLAN {}", nic.vlan);
        } else if source.vlan != 0 {
            reply.differences.push(format!("NIC {label} leaves VLAN {} for {place}", source.vlan));
        }
        if nic.has_trunk() {
            phrase += &format!(", trunk {}", nic.trunk);
        }
        if source.may_spoof && scope.may_use_host_paths() {
            nic.spoofing = "allow".into();
            phrase += ", may send from other MAC addresses";
        } else if source.may_spoof {
            reply.differences.push(format!(
                "NIC {label} may send only from its own MAC address; more needs the permission host.paths"
            ));
        }
        reply.kept.push(phrase);
        mapped.push(nic);
    }
    mapped
}

/// The NIC, and the name of what it is on. An error is the rest of a sentence that begins with the NIC.
fn connect(
    state: &State,
    request: &Request,
    source: &v1::SourceNic,
) -> Result<(v1::Nic, String), String> {
    let with_vlan = format!("{}.{}", source.network, source.vlan);
    let exact = if source.vlan == 0 { None } else { mapping(request, &with_vlan) };
    let to = match exact.or_else(|| mapping(request, &source.network)) {
        Some(to) => to,
        None => unmapped(state, request, source)?,
    };
    let trunk = Trunk::parse_optional(&source.trunk)
        .map_err(|why| format!("has a trunk that cannot be kept: {why}"))?;
    let mut nic = v1::Nic {
        mac: source.mac.clone(),
        model: source.model.clone(),
        mbit_s: source.mbit_s,
        link: if source.is_down { "down" } else { "up" }.into(),
        vlan: source.vlan,
        trunk: trunk.map(|trunk| trunk.to_string()).unwrap_or_default(),
        ..Default::default()
    };
    if let Some(bridge) = to.strip_prefix(BRIDGE_PREFIX) {
        nic.bridge = bridge.into();
        return Ok((nic, format!("bridge {}", excerpt(bridge))));
    }
    let Some(network) = state.catalog.networks.get(to) else {
        return Err(format!(
            "is mapped to `{}`, which is no network here; see `bell network list`, or write `{BRIDGE_PREFIX}NAME`",
            excerpt(to)
        ));
    };
    if nic.has_trunk() && network.overlay.is_some() {
        return Err(format!(
            "is a trunk, and network {to} has no VLANs; map it to a network of the kind bridge, or to \
             `{BRIDGE_PREFIX}NAME`"
        ));
    }
    nic.bridge.clone_from(&network.bridge);
    // A plain bridge carries any VLAN. Any other network would join VLANs that the source kept apart.
    let has_own_vlan = network.overlay.is_some() || network.vlan != 0;
    if has_own_vlan {
        nic.vlan = network.vlan.into();
        if source.vlan != 0 && source.vlan != nic.vlan && exact.is_none() {
            return Err(format!(
                "is in VLAN {}, which network {to} does not carry; map that VLAN with `--map-network {}=NETWORK`",
                source.vlan,
                shell_word(excerpt(&with_vlan))
            ));
        }
    }
    Ok((nic, format!("network {to}")))
}

/// The target of a mapping. The letter case counts only if two mappings differ in nothing else.
fn mapping<'a>(request: &'a Request, from: &str) -> Option<&'a str> {
    let networks = &request.source.networks;
    if let Some(to) = networks.get(from) {
        return Some(to);
    }
    let mut similar = networks.iter().filter(|(name, _)| name.eq_ignore_ascii_case(from));
    match (similar.next(), similar.next()) {
        (Some((_, to)), None) => Some(to),
        _ => None,
    }
}

/// The network of the same name, or else the caller's choice for all others.
fn unmapped<'a>(
    state: &'a State,
    request: &'a Request,
    source: &v1::SourceNic,
) -> Result<&'a str, String> {
    let mut names = state.catalog.networks.keys();
    if let Some(name) = names.find(|name| name.eq_ignore_ascii_case(&source.network)) {
        return Ok(name);
    }
    if !request.options.network.is_empty() {
        return Ok(&request.options.network);
    }
    if source.network.is_empty() {
        return Err("is on no network; choose one with --network".into());
    }
    let name = excerpt(&source.network);
    Err(format!(
        "is on `{name}`, which is no network here; add `--map-network {}=NETWORK`",
        shell_word(&name)
    ))
}

#[cfg(test)]
mod tests {
    use bellwether_core::network::Network;

    use super::*;

    /// Where a NIC on `vmbr0` lands in a cluster with the networks `lan`, and `dmz` in VLAN 30.
    fn place(vlan: u32, mappings: &[(&str, &str)]) -> Result<(String, u32), String> {
        let mut state = State::default();
        for (name, vlan) in [("lan", 0), ("dmz", 30)] {
            let network = Network { bridge: "br0".into(), vlan, overlay: None, firewall: vec![] };
            state.catalog.networks.insert(name.into(), network);
        }
        let networks = mappings.iter().map(|(from, to)| ((*from).into(), (*to).into())).collect();
        let request = Request {
            source: v1::ImportSource { networks, ..Default::default() },
            name: String::new(),
            storage: String::new(),
            has_storage: false,
            options: Default::default(),
            update: None,
        };
        let source = v1::SourceNic { network: "vmbr0".into(), vlan, ..Default::default() };
        connect(&state, &request, &source).map(|(nic, _)| (nic.bridge, nic.vlan))
    }

    #[test]
    fn a_nic_keeps_its_vlan_unless_that_vlan_is_mapped() {
        assert_eq!(place(10, &[("VMBR0", "lan")]), Ok(("br0".into(), 10)));
        assert_eq!(place(10, &[("vmbr0", "bridge:br7")]), Ok(("br7".into(), 10)));
        assert_eq!(place(30, &[("vmbr0", "dmz")]), Ok(("br0".into(), 30)));
        assert_eq!(place(0, &[("vmbr0", "dmz")]), Ok(("br0".into(), 30)));
        assert_eq!(place(10, &[("vmbr0", "lan"), ("vmbr0.10", "dmz")]), Ok(("br0".into(), 30)));
        assert!(place(10, &[("vmbr0", "dmz")]).unwrap_err().contains("vmbr0.10=NETWORK"));
        assert!(place(0, &[]).unwrap_err().contains("vmbr0=NETWORK"));
        assert!(place(0, &[("vmbr0", "gone")]).unwrap_err().contains("no network here"));
    }

    #[test]
    fn a_nic_keeps_its_trunk() {
        let networks = [("vmbr0".into(), "bridge:br0".into())].into_iter().collect();
        let request = Request {
            source: v1::ImportSource { networks, ..Default::default() },
            name: String::new(),
            storage: String::new(),
            has_storage: false,
            options: Default::default(),
            update: None,
        };
        let (network, trunk) = ("vmbr0".into(), "20-29,10".into());
        let source = v1::SourceNic { network, trunk, ..Default::default() };
        let mut reply = v1::VmImportPlan::default();
        let nics = map(&State::default(), &Scope::unlimited(), &request, &[source], &mut reply);
        assert_eq!(nics[0].trunk, "10,20-29");
        assert!(reply.kept[0].ends_with(", trunk 10,20-29"), "{:?}", reply.kept);
    }
}
