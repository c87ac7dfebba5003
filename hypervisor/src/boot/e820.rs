//! The E820 memory map that every boot protocol passes to the guest (ACPI 6.5, 15.1).

use vm_memory::{GuestMemoryBackend, GuestMemoryRegion};

use crate::GuestMemory;
use crate::base::layout;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Ram = 1,
    Reserved = 2,
}

/// One range of the map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Range {
    pub address: u64,
    pub bytes: u64,
    pub kind: Kind,
}

/// The ECAM window. Early in its boot, Linux has not parsed the ACPI resources, and uses the window only if the
/// E820 map reserves it.
const PCI_CONFIG: Range =
    Range::new(layout::PCI_CONFIG_START, layout::PCI_CONFIG_BYTES, Kind::Reserved);

impl Range {
    const fn new(address: u64, bytes: u64, kind: Kind) -> Self {
        Self { address, bytes, kind }
    }
}

/// The memory map for a firmware boot: all RAM, and the reserved ranges. The firmware builds the guest's map from it.
pub fn map_for_firmware(memory: &GuestMemory, ram: &[(u64, u64)]) -> Vec<Range> {
    let ram = ram.iter().map(|&(start, bytes)| Range::new(start, bytes, Kind::Ram));
    let kvm_pages = Range::new(layout::kvm_pages(memory), layout::KVM_PAGES_BYTES, Kind::Reserved);
    ram.chain([PCI_CONFIG, kvm_pages]).collect()
}

/// Start and length of each region that is RAM, without what is still to be added.
pub fn ram(memory: &GuestMemory, room: layout::Room) -> Vec<(u64, u64)> {
    let regions = memory.iter().map(|region| (region.start_addr().0, region.len()));
    let ram = regions.filter(|(start, _)| layout::is_ram(*start));
    let present =
        ram.map(|(start, bytes)| (start, if start > 0 { bytes - room.bytes } else { bytes }));
    present.filter(|(_, bytes)| *bytes > 0).collect()
}

/// Conventional memory, the ACPI tables, and all the rest of RAM.
pub fn map_of(regions: &[(u64, u64)]) -> Vec<Range> {
    let mut map = vec![
        Range::new(0, layout::LOW_END, Kind::Ram),
        Range::new(layout::ACPI_START, layout::BIOS_AREA_END - layout::ACPI_START, Kind::Reserved),
    ];
    map.extend(regions.iter().map(|&(start, bytes)| match start {
        0 => Range::new(layout::HIGH_START, bytes.saturating_sub(layout::HIGH_START), Kind::Ram),
        _ => Range::new(start, bytes, Kind::Ram),
    }));
    map.push(PCI_CONFIG);
    map
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_map_covers_all_ram_and_reserves_the_tables() {
        let map = map_of(&[(0, layout::HOLE_START), (1 << 32, 1 << 30)]);
        assert_eq!(map[1], Range::new(0xe_0000, 0x2_0000, Kind::Reserved));
        assert_eq!(map[2], Range::new(0x10_0000, layout::HOLE_START - 0x10_0000, Kind::Ram));
        assert_eq!(map[3], Range::new(1 << 32, 1 << 30, Kind::Ram));
        assert_eq!(map[4], Range::new(0xff00_0000, 0x10_0000, Kind::Reserved));
    }
}
