//! Parses the VLANs of a source's NIC.

const VLAN_MAX: usize = 4094;

pub(super) fn vlan(text: &str) -> Option<u16> {
    text.trim().parse().ok().filter(|id| (1..=VLAN_MAX).contains(&usize::from(*id)))
}

/// `SourceNic.trunk` for IDs and ranges such as `20-29`, without the VLAN of the untagged frames.
pub(super) fn trunk<'a>(items: impl Iterator<Item = &'a str>, untagged: u16) -> Option<String> {
    // The last element stays false, and ends the last range.
    let mut is_tagged = [false; VLAN_MAX + 2];
    for item in items {
        let (first, last) = item.split_once('-').unwrap_or((item, item));
        let (first, last) = (usize::from(vlan(first)?), usize::from(vlan(last)?));
        if first > last {
            return None;
        }
        is_tagged[first..=last].fill(true);
    }
    *is_tagged.get_mut(usize::from(untagged))? = false;
    let mut ranges = Vec::new();
    let mut first = 0;
    for id in 1..=VLAN_MAX {
        if !is_tagged[id - 1] {
            first = id;
        }
        if is_tagged[id] && !is_tagged[id + 1] {
            ranges.push(if first == id { id.to_string() } else { format!("{first}-{id}") });
        }
    }
    Some(ranges.join(","))
}
