//! Reads the host's OVMF, and loads it into the flash.

mod enforcement;
pub mod variables;

use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bellwether_broker::firmware::installed_ovmf;
use bellwether_broker::fs::{self, Open};
use bellwether_types::vm::OVMF_PATHS;
use vm_memory::{Bytes, GuestAddress, GuestMemoryError};

use super::is_firmware_volume;
use crate::GuestMemory;
use crate::base::layout;

const NO_KEYS: &str = "this host has no OVMF with Microsoft's keys";

/// Why the host's OVMF cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum OvmfError {
    #[error("open firmware {path}: {source}; the VM's specification names this file")]
    Open { path: PathBuf, source: io::Error },
    #[error("read firmware {path}: {source}")]
    Read { path: PathBuf, source: io::Error },
    #[error("firmware {path} is truncated; check that it was copied completely")]
    Truncated { path: PathBuf },
    #[error("UEFI needs {}, which this host lacks; install the package `ovmf`", OVMF_PATHS[0][0])]
    NotInstalled,
    #[error("firmware {path} has the wrong size or content; reinstall the package `ovmf`")]
    BadPackage { path: PathBuf },
    #[error(
        "cannot use Secure Boot: {0}; install ovmf, and copy OVMF_CODE_4M.fd from Debian 12's package ovmf to \
         /usr/local/share/bellwether/OVMF"
    )]
    NoSecureBoot(String),
    #[error("write the firmware to guest memory: {source}")]
    Memory { source: GuestMemoryError },
}

/// The host's OVMF.
pub struct Ovmf {
    /// The template for the variable store.
    pub variables: Vec<u8>,
    pub code: Vec<u8>,
}

impl Ovmf {
    pub fn installed(secure_boot: bool) -> Result<Self, OvmfError> {
        match installed_ovmf(secure_boot) {
            Some([code, template]) => Self::read(code, template, secure_boot),
            None if secure_boot => Err(OvmfError::NoSecureBoot(NO_KEYS.into())),
            None => Err(OvmfError::NotInstalled),
        }
    }

    /// The variable store with Microsoft's keys, which also suits another host's code.
    pub fn installed_keys() -> Result<Vec<u8>, OvmfError> {
        let missing = || OvmfError::NoSecureBoot(NO_KEYS.into());
        let [_, template] = installed_ovmf(true).ok_or_else(missing)?;
        let store = read(template, layout::VARIABLES_BYTES)?;
        if !variables::has_keys(&store) {
            return Err(missing());
        }
        Ok(store)
    }

    fn read(code: &Path, template: &Path, secure_boot: bool) -> Result<Self, OvmfError> {
        let ovmf = Self {
            variables: read(template, layout::VARIABLES_BYTES)?,
            code: read(code, layout::CODE_BYTES)?,
        };
        let refuse =
            |path: &Path, why| OvmfError::NoSecureBoot(format!("{} {why}", path.display()));
        if secure_boot {
            enforcement::check(&ovmf.code).map_err(|why| refuse(code, why))?;
            if !variables::has_keys(&ovmf.variables) {
                return Err(refuse(template, "has no keys"));
            }
        }
        Ok(ovmf)
    }

    pub fn load(&self, memory: &GuestMemory) -> Result<(), OvmfError> {
        memory
            .write_slice(&[&self.variables[..], &self.code].concat(), GuestAddress(layout::FLASH))
            .map_err(|source| OvmfError::Memory { source })
    }
}

fn read(path: &Path, bytes: u64) -> Result<Vec<u8>, OvmfError> {
    let open_failed = |source| OvmfError::Open { path: path.to_owned(), source };
    let file = fs::open(path, Open::read()).map_err(open_failed)?;
    let mut image = vec![0; bytes as usize];
    if file.metadata().map_err(open_failed)?.len() == bytes {
        file.read_exact_at(&mut image, 0).map_err(|source| match source.kind() {
            ErrorKind::UnexpectedEof => OvmfError::Truncated { path: path.to_owned() },
            _ => OvmfError::Read { path: path.to_owned(), source },
        })?;
    }
    if !is_firmware_volume(&image) {
        return Err(OvmfError::BadPackage { path: path.to_owned() });
    }
    Ok(image)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secure_boot_needs_keys_and_a_firmware_that_runs_without_smm() {
        let file = |name: &str| Path::new("/usr/share/OVMF").join(name);
        let [code, keys] = installed_ovmf(true).unwrap();
        let refusal =
            |pair: [&Path; 2]| Ovmf::read(pair[0], pair[1], true).err().map(|it| it.to_string());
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
