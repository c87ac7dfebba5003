//! Parses the VLANs of a source's NIC.

use bellwether_proto::v1;
use bellwether_types::vm::Trunk;

pub(super) fn vlan(text: &str) -> Option<u16> {
    text.trim().parse().ok().filter(|id| (1..=4094).contains(id))
}

/// `SourceNic.trunk` for IDs and ranges such as `20-29`, without the VLAN of the untagged frames. A trunk that no NIC
/// can have is a blocker.
pub(super) fn trunk<'a>(
    vm: &mut v1::SourceVm,
    label: &str,
    items: impl Iterator<Item = &'a str>,
    untagged: u16,
) -> String {
    let items = Vec::from_iter(items.filter(|item| vlan(item) != Some(untagged)));
    if items.is_empty() {
        return String::new();
    }
    without(&items.join(","), untagged).unwrap_or_else(|error| {
        vm.blockers.push(format!("the VLANs of {label} cannot be kept: {error}"));
        String::new()
    })
}

fn without(list: &str, untagged: u16) -> Result<String, String> {
    let given: Trunk = list.parse()?;
    let ids = given.ranges().iter().cloned().flatten().filter(|id| *id != untagged);
    let rest = Vec::from_iter(ids.map(|id| id.to_string())).join(",");
    Ok(Trunk::parse_optional(&rest)?.map(|trunk| trunk.to_string()).unwrap_or_default())
}
