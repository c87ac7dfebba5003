//! The machine description from which the ACPI and SMBIOS tables are built.

use bellwether_types::VmId;
use bellwether_types::vm::Hardware;

/// The properties of a machine on which its ACPI and SMBIOS tables depend.
#[derive(Clone, Debug)]
pub(super) struct Platform<'a> {
    pub vm_id: VmId,
    pub vcpus: u8,
    pub room: crate::base::layout::Room,
    pub oem_strings: &'a [String],
    pub hardware: &'a Hardware,
    /// The start and the length of each region of RAM, from address 0 up.
    pub ram: Vec<(u64, u64)>,
}

#[cfg(test)]
impl<'a> Platform<'a> {
    /// A machine with 1 GiB of RAM.
    pub fn example(vcpus: u8, hardware: &'a Hardware) -> Self {
        let vm_id = "00112233-4455-6677-8899-aabbccddeeff".parse().unwrap();
        Self {
            vm_id,
            vcpus,
            oem_strings: &[],
            hardware,
            room: Default::default(),
            ram: vec![(0, 1 << 30)],
        }
    }
}

#[cfg(test)]
pub(super) fn pc() -> Hardware {
    Hardware { machine: bellwether_types::vm::MachineType::Pc1, ..Hardware::default() }
}
