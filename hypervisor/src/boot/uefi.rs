//! UEFI boot: reads the host's OVMF, and loads it into the flash.

mod enforcement;
pub mod variables;

use std::path::Path;

use bellwether_broker::firmware::installed_ovmf;
use bellwether_types::vm::OVMF_PATHS;
use vm_memory::{Bytes, GuestAddress};

use super::BootError;
use super::source::Source;
use crate::devices::flash::is_firmware_volume;
use crate::{GuestMemory, layout};

const NO_KEYS: &str = "this host has no OVMF with Microsoft's keys";

/// The host's OVMF.
pub struct Ovmf {
    /// The template for the variable store.
    pub variables: Vec<u8>,
    pub code: Vec<u8>,
}

impl Ovmf {
    pub fn installed(secure_boot: bool) -> Result<Self, BootError> {
        let missing = match secure_boot {
            true => BootError::NoSecureBoot(NO_KEYS.into()),
            false => {
                BootError::NotInstalled { what: "UEFI", path: OVMF_PATHS[0][0], package: "ovmf" }
            }
        };
        Self::read(installed_ovmf(secure_boot).ok_or(missing)?, secure_boot)
    }

    /// The variable store with Microsoft's keys, which also suits another host's code.
    pub fn installed_keys() -> Result<Vec<u8>, BootError> {
        let missing = || BootError::NoSecureBoot(NO_KEYS.into());
        let [_, template] = installed_ovmf(true).ok_or_else(missing)?;
        Some(read(template, layout::VARIABLES_BYTES)?)
            .filter(|it| variables::has_keys(it))
            .ok_or_else(missing)
    }

    fn read([code, template]: [&Path; 2], secure_boot: bool) -> Result<Self, BootError> {
        let ovmf = Self {
            variables: read(template, layout::VARIABLES_BYTES)?,
            code: read(code, layout::CODE_BYTES)?,
        };
        let refuse =
            |path: &Path, why| BootError::NoSecureBoot(format!("{} {why}", path.display()));
        if secure_boot {
            enforcement::check(&ovmf.code).map_err(|why| refuse(code, why))?;
            if !variables::has_keys(&ovmf.variables) {
                return Err(refuse(template, "has no keys"));
            }
        }
        Ok(ovmf)
    }

    pub fn load(&self, memory: &GuestMemory) -> Result<(), BootError> {
        memory
            .write_slice(&[&self.variables[..], &self.code].concat(), GuestAddress(layout::FLASH))
            .map_err(|source| BootError::Memory { what: "the firmware", source })
    }
}

fn read(path: &Path, bytes: u64) -> Result<Vec<u8>, BootError> {
    let source = Source::open("firmware", path)?;
    let mut image = vec![0; bytes as usize];
    if source.bytes() == bytes {
        source.read(&mut image, 0)?;
    }
    if is_firmware_volume(&image) {
        Ok(image)
    } else {
        Err(BootError::BadPackage { path: source.path(), package: "ovmf" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secure_boot_needs_keys_and_a_firmware_that_runs_without_smm() {
        let file = |name: &str| Path::new("/usr/share/OVMF").join(name);
        let [code, keys] = installed_ovmf(true).unwrap();
        let refusal = |pair: [&Path; 2]| Ovmf::read(pair, true).err().map(|it| it.to_string());
        assert_eq!(refusal([code, keys]), None);
        assert!(refusal([&file("OVMF_CODE_4M.secboot.fd"), keys]).unwrap().contains("needs SMM"));
        assert!(refusal([code, &file("OVMF_VARS_4M.fd")]).unwrap().contains("has no keys"));
    }

    #[test]
    fn keys_are_enrolled_and_removed_until_the_store_is_full() {
        let [plain, keys] = [false, true].map(|it| Ovmf::installed(it).unwrap().variables);
        let mut store = plain.clone();
        let mut rounds = 0;
        while let Some(enrolled) = variables::with_keys_of(&store, &keys) {
            assert!(variables::has_keys(&enrolled));
            store = variables::with_keys_of(&enrolled, &plain).unwrap();
            assert!(!variables::has_keys(&store));
            rounds += 1;
        }
        assert!(rounds > 3);
    }
}
