//! Checks for KVM before anything is started.

use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Result, bail};

/// Fails, with a remedy, unless this user can open the KVM device.
pub fn check(device: &Path) -> Result<()> {
    let Err(error) = File::options().read(true).write(true).open(device) else { return Ok(()) };
    let remedy = match error.kind() {
        ErrorKind::PermissionDenied => {
            "Add yourself to the device's group (`sudo usermod -aG kvm $USER`) and log in again."
        }
        _ => {
            "On physical hardware, enable VT-x or AMD-V in the firmware and run `modprobe kvm-intel` \
             or `modprobe kvm-amd`. In a virtual machine, enable nested virtualization. In a \
             container, pass `--device /dev/kvm`."
        }
    };
    bail!("the demo runs a real VM, but cannot open {}: {error}\n{remedy}", device.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_device_is_explained() {
        let directory = tempfile::tempdir().unwrap();
        let device = directory.path().join("kvm");
        let error = check(&device).unwrap_err().to_string();
        assert!(
            error.contains("cannot open") && error.contains("nested virtualization"),
            "{error}"
        );
        File::create(&device).unwrap();
        check(&device).unwrap();
    }
}
