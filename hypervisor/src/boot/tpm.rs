//! How ACPI describes the TPM (TCG ACPI Specification for TPM 2.0).

use acpi_tables::aml::{Memory32Fixed, ResourceTemplate};

use super::dsdt::{Code, device, name};
use crate::base::bytes;
use crate::devices::tpm::crb;

pub(super) const SIGNATURE: &[u8; 4] = b"TPM2";
pub(super) const REVISION: u8 = 4;
/// The offset of the event log's address in the table.
pub(super) const LOG_ADDRESS: usize = 68;
const LOG_BYTES: u32 = 64 << 10;

/// The body of the TPM's ACPI table. `has_log` must be true for SeaBIOS, which ignores a TPM whose table has no event
/// log. It must be false for OVMF, which keeps a separate log: if the table pointed to an empty log, Linux would ignore
/// OVMF's.
pub(super) fn table_body(has_log: bool) -> Vec<u8> {
    const CLIENT_PLATFORM: [u8; 4] = [0; 4];
    const START_BY_CRB: u32 = 7;
    const NO_PARAMETERS: [u8; 12] = [0; 12];
    let (control, start) = (crb::CONTROL_AREA.to_le_bytes(), START_BY_CRB.to_le_bytes());
    let mut body = [&CLIENT_PLATFORM[..], &control, &start, &NO_PARAMETERS].concat();
    if has_log {
        body.extend(LOG_BYTES.to_le_bytes());
        body.extend([0; 8]);
    }
    body
}

/// If the table at offset `table` is the TPM's and has an event log, appends the log and stores its offset in the
/// table. The caller must have the firmware relocate that pointer and correct the table's checksum.
pub(super) fn append_log(tables: &mut Vec<u8>, table: usize) -> bool {
    let has_log = tables[table..].starts_with(SIGNATURE)
        && bytes::u32_at(tables, table + 4) as usize > LOG_ADDRESS;
    if has_log {
        let log = tables.len().next_multiple_of(64);
        tables.resize(log + LOG_BYTES as usize, 0);
        tables[table + LOG_ADDRESS..][..8].copy_from_slice(&(log as u64).to_le_bytes());
    }
    has_log
}

pub(super) fn dsdt_device() -> Code {
    let bytes = crb::MEMORY.end - crb::MEMORY.start;
    let memory = Memory32Fixed::new(true, crb::MEMORY.start as u32, bytes as u32);
    let resources = name("_CRS", &ResourceTemplate::new(vec![&memory]));
    device("TPM0", &[&name("_HID", &"MSFT0101"), &resources])
}
