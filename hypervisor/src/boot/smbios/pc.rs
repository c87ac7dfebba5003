//! The additional SMBIOS structures of `pc-1`. These are the ones that the specification requires (DSP0134, 6.2).

use super::{MAKER, PRODUCT, structure};
use crate::boot::platform::Platform;

const CHASSIS: u16 = 0x300;
const MEMORY_ARRAY: u16 = 0x1000;
/// Values that several SMBIOS enumerations share.
const OTHER: u8 = 1;
const UNKNOWN: u8 = 2;
/// Special handle values that refer to no structure.
const NO_HANDLE: [u8; 2] = 0xffffu16.to_le_bytes();
const NO_ERROR_INFORMATION: [u8; 2] = 0xfffeu16.to_le_bytes();

/// Type 0, for a kernel that is booted directly. SeaBIOS and OVMF add their own.
pub(super) fn bios() -> Vec<u8> {
    const CHARACTERISTICS_NOT_SUPPORTED: u64 = 1 << 3;
    const ACPI: u8 = 1;
    const VIRTUAL_MACHINE: u8 = 1 << 4;
    let body = [
        &[1, 2, 0, 0xe0, 3, 0][..],
        &CHARACTERISTICS_NOT_SUPPORTED.to_le_bytes(),
        &[ACPI, VIRTUAL_MACHINE, 1, 0, 0xff, 0xff],
    ];
    // Linux distrusts the ACPI tables of a BIOS with an old date.
    structure(0, 0, &body.concat(), &[MAKER, "pc-1", "01/01/2026"])
}

pub(super) fn structures(platform: &Platform) -> Vec<Vec<u8>> {
    let bytes = platform.ram.iter().map(|(_, bytes)| bytes).sum();
    let mut all = vec![baseboard(), chassis(), processor(platform.vcpus)];
    all.extend([memory_array(bytes), memory_device(bytes)]);
    all.extend(
        (0..).zip(&platform.ram).map(|(index, &(start, bytes))| mapped_range(index, start, bytes)),
    );
    // The last boot had no errors.
    all.push(structure(32, 0x2000, &[0; 7], &[]));
    all
}

fn baseboard() -> Vec<u8> {
    const HOSTING_BOARD: u8 = 1;
    const MOTHERBOARD: u8 = 0x0a;
    let body = [&[1, 2, 3, 0, 0, HOSTING_BOARD, 0][..], &CHASSIS.to_le_bytes(), &[MOTHERBOARD, 0]];
    structure(2, 0x200, &body.concat(), &[MAKER, PRODUCT, "pc-1"])
}

fn chassis() -> Vec<u8> {
    const SAFE: u8 = 3;
    let body = [&[1, OTHER, 2, 0, 0, SAFE, SAFE, SAFE, UNKNOWN][..], &[0; 9]];
    structure(3, CHASSIS, &body.concat(), &[MAKER, "pc-1"])
}

/// One socket with a core for each vCPU, as CPUID shows it. The speed depends on the host, and is left unknown.
fn processor(vcpus: u8) -> Vec<u8> {
    const CENTRAL_PROCESSOR: u8 = 3;
    const POPULATED_AND_ENABLED: u8 = 0x41;
    const CAPABLE_OF_64_BITS: u8 = 1 << 2;
    let body = [
        &[1, CENTRAL_PROCESSOR, OTHER, 2][..],
        // The CPU's ID, version, voltage and three speeds are left as zero.
        &[0; 16],
        &[POPULATED_AND_ENABLED, OTHER],
        &[NO_HANDLE; 3].concat(),
        &[0, 0, 0, vcpus, vcpus, vcpus, CAPABLE_OF_64_BITS, 0, OTHER, 0],
    ];
    structure(4, 0x400, &body.concat(), &["CPU 0", MAKER])
}

fn memory_array(bytes: u64) -> Vec<u8> {
    const SYSTEM_MEMORY: u8 = 3;
    /// Some versions of Windows Server require memory with error correction.
    const MULTI_BIT_ECC: u8 = 6;
    const SEE_EXTENDED: u64 = 0x8000_0000;
    let kib = (bytes >> 10).min(SEE_EXTENDED);
    let extended = if kib == SEE_EXTENDED { bytes } else { 0 };
    let body = [
        &[OTHER, SYSTEM_MEMORY, MULTI_BIT_ECC][..],
        &(kib as u32).to_le_bytes(),
        &NO_ERROR_INFORMATION,
        &1u16.to_le_bytes(),
        &extended.to_le_bytes(),
    ];
    structure(16, MEMORY_ARRAY, &body.concat(), &[])
}

fn memory_device(bytes: u64) -> Vec<u8> {
    const DIMM: u8 = 9;
    const RAM: u8 = 7;
    const DETAIL_OTHER: u8 = 1 << 1;
    const SEE_EXTENDED: u64 = 0x7fff;
    let mib = (bytes >> 20).min(SEE_EXTENDED);
    let extended = if mib == SEE_EXTENDED { bytes >> 20 } else { 0 };
    let body = [
        &MEMORY_ARRAY.to_le_bytes()[..],
        &NO_ERROR_INFORMATION,
        // The total width and the data width are unknown.
        &[0xff; 4],
        &(mib as u16).to_le_bytes(),
        &[DIMM, 0, 1, 0, RAM, DETAIL_OTHER, 0, 0, 0, 2, 0, 0, 0, 0],
        &(extended as u32).to_le_bytes(),
        // The configured speed and the voltages are unknown.
        &[0; 8],
    ];
    structure(17, 0x1100, &body.concat(), &["DIMM 0", MAKER])
}

fn mapped_range(index: u16, start: u64, bytes: u64) -> Vec<u8> {
    let last = start + bytes - 1;
    let (kib, extended) = match u32::try_from(last >> 10) {
        Ok(last_kib) if last_kib < u32::MAX => ([(start >> 10) as u32, last_kib], [0; 2]),
        _ => ([u32::MAX; 2], [start, last]),
    };
    let body = [
        &kib.map(u32::to_le_bytes).concat()[..],
        &MEMORY_ARRAY.to_le_bytes(),
        &[1],
        &extended.map(u64::to_le_bytes).concat(),
    ];
    structure(19, 0x1300 + index, &body.concat(), &[])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::bytes;
    use crate::boot::platform;

    #[test]
    fn each_structure_has_the_length_of_version_2_8_and_memory_adds_up() {
        let hardware = platform::pc();
        let ram = vec![(0, 3 << 30), (4 << 30, 61 << 30)];
        let all = structures(&Platform { ram, ..Platform::example(4, &hardware) });
        let lengths: Vec<_> = [bios()].iter().chain(&all).map(|it| (it[0], it[1])).collect();
        let expected = [(0, 24), (2, 15), (3, 22), (4, 42), (16, 23), (17, 40), (19, 31), (19, 31)];
        assert_eq!(lengths, [&expected[..], &[(32, 11)]].concat());
        assert_eq!(all[2][0x23..0x26], [4; 3], "cores and threads");
        assert_eq!(bytes::u32_at(&all[3], 7), 64 << 20, "KiB in the array");
        assert_eq!((bytes::u16_at(&all[4], 0xc), bytes::u32_at(&all[4], 0x1c)), (0x7fff, 64 << 10));
        assert_eq!([4, 8].map(|at| bytes::u32_at(&all[6], at)), [4 << 20, (65 << 20) - 1]);
    }
}
