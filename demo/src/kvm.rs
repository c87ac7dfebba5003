//! Chooses between this machine's KVM and the emulation in `demo/kvm`.

use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use rustix::fs::{StatVfsMountFlags, makedev};

static LIBRARY: &[u8] = include_bytes!(env!("BELLWETHER_BUILT_EMULATION"));
const FILE_NAME: &str = "kvm.so";

/// What this process finds at `/dev/kvm`.
#[derive(Debug)]
pub enum Kvm {
    Real,
    /// The emulation is preloaded, and child processes inherit it.
    Preloaded,
    Unusable(io::Error),
}

impl Kvm {
    pub fn probe() -> Self {
        Self::open().unwrap_or_else(Self::Unusable)
    }

    fn open() -> io::Result<Self> {
        let device = File::options().read(true).write(true).open("/dev/kvm")?;
        if device.metadata()?.rdev() == makedev(10, 232) {
            return Ok(Self::Real);
        }
        let target = std::fs::read_link(format!("/proc/self/fd/{}", device.as_raw_fd()))?;
        if target == Path::new("anon_inode:[eventfd]") {
            return Ok(Self::Preloaded);
        }
        // Containers mask a device by mounting /dev/null over it.
        Err(io::Error::other("it is not KVM's device"))
    }

    pub fn is_real(&self) -> bool {
        matches!(self, Self::Real)
    }
}

/// How to get a real KVM, after opening it has failed.
pub fn remedy(error: &io::Error) -> &'static str {
    match error.kind() {
        ErrorKind::PermissionDenied => {
            "To use KVM, join the device's group (`sudo usermod -aG kvm $USER`) and log in again."
        }
        _ => {
            "To use KVM, enable VT-x or AMD-V in the firmware; in a virtual machine, enable nested \
             virtualization; in a container, pass `--device /dev/kvm`."
        }
    }
}

/// Makes the emulation available in a cluster's directory, and returns its path there. If no code may be loaded from
/// that directory, the path is a link to a file in the user's runtime or home directory.
pub(crate) fn unpack_emulation(root: &Path) -> Result<PathBuf> {
    let mut fallbacks = Vec::new();
    for variable in ["XDG_RUNTIME_DIR", "HOME"] {
        fallbacks.extend(std::env::var_os(variable).map(PathBuf::from));
    }
    unpack(root, &fallbacks)
}

fn unpack(root: &Path, fallbacks: &[PathBuf]) -> Result<PathBuf> {
    let path = root.join(FILE_NAME);
    if allows_code(root) {
        write_library(&path)?;
        return Ok(path);
    }
    for directory in fallbacks {
        if directory.is_absolute() && allows_code(directory) {
            let outside = directory.join(outside_name(root));
            symlink(&outside, &path).with_context(|| format!("create {}", path.display()))?;
            write_library(&outside)?;
            return Ok(path);
        }
    }
    bail!(
        "cannot load the emulated KVM from {}, which is mounted with `noexec`; set XDG_RUNTIME_DIR \
         to a directory of yours without that option",
        root.display()
    )
}

/// Removes the file that [`unpack_emulation`] has written outside a cluster's directory, if any.
pub(crate) fn remove_emulation(root: &Path) {
    if let Ok(outside) = std::fs::read_link(root.join(FILE_NAME))
        && outside.ends_with(outside_name(root))
    {
        let _ = std::fs::remove_file(outside);
    }
}

fn outside_name(root: &Path) -> String {
    format!(".{}.{FILE_NAME}", root.file_name().unwrap_or_default().display())
}

fn allows_code(directory: &Path) -> bool {
    let Ok(mount) = rustix::fs::statvfs(directory) else { return false };
    !mount.f_flag.contains(StatVfsMountFlags::NOEXEC)
}

fn write_library(path: &Path) -> Result<()> {
    let file = File::options().write(true).create_new(true).mode(0o644).open(path);
    file.and_then(|mut file| file.write_all(LIBRARY))
        .with_context(|| format!("write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use rustix::mount::{MountFlags, mount};

    use super::*;
    use crate::process::remove_root;

    #[test]
    #[ignore = "needs the right to mount"]
    fn the_emulation_loads_despite_noexec_and_is_removed_with_its_cluster() {
        let root = crate::reaper::create_root().unwrap();
        mount("tmpfs", &root, "tmpfs", MountFlags::NOEXEC, None).unwrap();
        let home =
            tempfile::tempdir_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap();
        // The loader would split this path.
        let fallback = home.path().join("a b:c");
        std::fs::create_dir(&fallback).unwrap();
        let refused = unpack(&root, &[]).map_err(|error| error.to_string());
        let library = unpack(&root, &[root.clone(), fallback.clone()]).unwrap();
        let maps = Command::new("cat").arg("/proc/self/maps").env("LD_PRELOAD", library).output();
        remove_root(&root);

        assert!(refused.is_err_and(|error| error.contains("`noexec`; set XDG_RUNTIME_DIR")));
        assert!(String::from_utf8_lossy(&maps.unwrap().stdout).contains("a b:c/.bw-"));
        assert_eq!(fallback.read_dir().unwrap().count(), 0);
    }
}
