//! The files that a jailed VMM needs.

use std::path::{Path, PathBuf};

use bellwether_types::VmId;

use crate::{DiskGrant, FileGrant, Reach, firmware};

/// The grants for the VMM of `vm`. `home` is the directory of its socket, and `boot_files` are its kernel and initrd.
///
/// No device is among them: the VMM opens /dev/kvm and its userfaultfds before it enters the jail. Its sockets in
/// `home` and its exit record need no grant either ([`crate::host`]).
pub fn vmm_files(
    storage: &Path,
    home: &Path,
    vm: VmId,
    disks: &[DiskGrant],
    boot_files: &[PathBuf],
) -> Vec<FileGrant> {
    let mut files = vec![
        // This prefix covers state files, the list of disk versions that each state file may resume on, checkpoints,
        // and the scratch files of running backups.
        FileGrant::write(storage.join("state").join(format!("{vm}.")), Reach::Prefix),
        // The changed-block tracking files, which are next to the claim.
        FileGrant::write(storage.join("claims").join(format!("{vm}.disk-")), Reach::Prefix),
        FileGrant::write(storage.join("logs").join(vm.to_string()), Reach::Tree),
        FileGrant::read(home.join("lease"), Reach::File),
    ];
    files.extend(boot_files.iter().map(|path| FileGrant::read(path, Reach::File)));
    files.extend(firmware::paths().map(|path| FileGrant::read(path, Reach::File)));
    for disk in disks {
        // Never let the VMM write a restore map (the record of blocks that an instant restore has yet to fill) for a
        // block device: a file next to a device node would be in the host's memory. Detect devices by their path,
        // because a stat could hang.
        let is_device = disk.path.starts_with("/dev") && !disk.path.starts_with("/dev/shm");
        // Grant the block map of a disk that is being restored, and the temporary file through which that map is
        // replaced.
        files.extend(["restoring", "new-map"].map(|extension| FileGrant {
            path: disk.path.with_added_extension(extension),
            reach: Reach::File,
            writable: !disk.read_only && !is_device,
        }));
    }
    files
}

#[cfg(test)]
mod tests {
    use bellwether_types::BIOS_PATHS;
    use bellwether_types::vm::OVMF_PATHS;

    use super::*;

    #[test]
    fn a_vmm_gets_its_own_files_and_no_others() {
        let [vm, other] = [1, 2].map(|id| VmId::from_uuid(uuid::Uuid::from_u128(id)));
        let disk = |path: &str, read_only| DiskGrant { path: path.into(), read_only };
        let disks =
            [disk("/d/own.raw", false), disk("/d/shared.iso", true), disk("/dev/lun", false)];
        let files = vmm_files(Path::new("/s"), Path::new("/h"), vm, &disks, &["/k".into()]);
        let writable = |path: &str| {
            let covering = files.iter().filter(|grant| grant.split(Path::new(path)).is_some());
            covering.map(|grant| grant.writable).max()
        };
        for path in [
            format!("/s/state/{vm}.3.1.state").as_str(),
            &format!("/s/state/{vm}.checkpoint.7/disk-0.raw"),
            &format!("/s/claims/{vm}.disk-0.marks"),
            &format!("/s/logs/{vm}/3.serial"),
            "/d/own.raw.restoring",
        ] {
            assert_eq!(writable(path), Some(true), "{path}");
        }
        for path in ["/k", BIOS_PATHS[0], "/h/lease", "/d/shared.iso.restoring", "/dev/lun.new-map"]
        {
            assert_eq!(writable(path), Some(false), "{path}");
        }
        assert_eq!(OVMF_PATHS[0].map(writable), [Some(false); 2]);
        for path in [
            format!("/s/claims/{vm}.claim").as_str(),
            &format!("/s/state/{other}.3.1.state"),
            "/d/own.raw",
            "/h/grants.json",
            "/h/exit.json",
        ] {
            assert_eq!(writable(path), None, "{path}");
        }
    }
}
