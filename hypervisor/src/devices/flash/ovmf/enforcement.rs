//! Finds out whether a build of OVMF checks signatures. Its name does not tell: Debian 12's `OVMF_CODE_4M.fd` does, and
//! Debian 13's starts unsigned programs even with keys enrolled.

use std::io::Read;

use lzma_rust2::LzmaReader;
use uuid::{Uuid, uuid};

/// The section that holds all drivers (edk2: MdeModulePkg/Include/Guid/LzmaDecompress.h).
const COMPRESSED: Uuid = uuid!("ee4e5898-3914-4259-9d6e-dc7bd79403cf");
/// The driver that decides whether a program may start.
const SECURITY_STUB: Uuid = uuid!("f80697e9-7fd6-4665-8646-88e33ef71dfc");
/// The vendor of the variables `db` and `dbx`. That driver contains it only if it was built to verify programs.
const SIGNATURE_DATABASE: Uuid = uuid!("d719b2cb-3d3a-4596-a3bc-dad00e67656f");
const SMM_CORE: Uuid = uuid!("e94f54cd-81eb-47ed-aec3-856f5dc157a9");
const UNPACKED_BYTES_MAX: u32 = 64 << 20;

/// The error completes a sentence about the file.
pub(super) fn check(code: &[u8]) -> Result<(), &'static str> {
    check_drivers(&unpack(code).ok_or("is not a known build of OVMF")?)
}

fn check_drivers(drivers: &[u8]) -> Result<(), &'static str> {
    if file(drivers, SMM_CORE).is_some() {
        return Err("needs SMM, which this VMM does not emulate");
    }
    let verifier = file(drivers, SECURITY_STUB).and_then(|it| find(it, SIGNATURE_DATABASE, 1));
    verifier.map(drop).ok_or("starts unsigned programs")
}

/// The bytes from the first occurrence of `guid` on.
fn find(bytes: &[u8], guid: Uuid, alignment: usize) -> Option<&[u8]> {
    let guid = guid.to_bytes_le();
    (0..bytes.len())
        .step_by(alignment)
        .map(|at| &bytes[at..])
        .find(|it| it.first_chunk() == Some(&guid))
}

/// A file of a firmware volume. Its header has its name, and its size at offset 20 (UEFI PI 1.7, volume 3, 3.2.3).
fn file(volume: &[u8], name: Uuid) -> Option<&[u8]> {
    let file = find(volume, name, 8)?;
    file.get(..crate::devices::to_number(file.get(20..23)?) as usize)
}

fn unpack(code: &[u8]) -> Option<Vec<u8>> {
    // Four bytes of the section's header lie between its GUID and its data.
    let packed = find(code, COMPRESSED, 4)?.get(20..)?;
    let reader = LzmaReader::new_mem_limit(packed, UNPACKED_BYTES_MAX >> 10, None).ok()?;
    let mut drivers = Vec::new();
    reader.take(UNPACKED_BYTES_MAX.into()).read_to_end(&mut drivers).ok()?;
    Some(drivers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signature_database_in_another_driver_enforces_nothing() {
        let volume = |stub_bytes: u8| {
            let header = [0, 0, 7, 0, stub_bytes, 0, 0, 0];
            [&SECURITY_STUB.to_bytes_le()[..], &header, &SIGNATURE_DATABASE.to_bytes_le()].concat()
        };
        assert_eq!(check_drivers(&volume(40)), Ok(()));
        assert_eq!(check_drivers(&volume(24)), Err("starts unsigned programs"));
    }
}
