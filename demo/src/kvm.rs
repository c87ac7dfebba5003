//! Chooses between this machine's KVM and the emulation in `demo/kvm`.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use rustix::fs::{StatVfsMountFlags, makedev};

static LIBRARY: &[u8] = include_bytes!(env!("BELLWETHER_BUILT_EMULATION"));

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

/// Writes the emulation into a cluster's directory, and returns its path. If no code may be loaded from there, it goes
/// into the user's runtime directory, where it stays until the logout.
pub(crate) fn unpack_emulation(root: &Path) -> Result<PathBuf> {
    let mut directories = vec![root.to_owned()];
    directories.extend(std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from));
    for directory in directories {
        let mount = rustix::fs::statvfs(&directory);
        if mount.is_ok_and(|mount| !mount.f_flag.contains(StatVfsMountFlags::NOEXEC)) {
            let path =
                directory.join(root.file_name().unwrap_or_default()).with_extension("kvm.so");
            std::fs::write(&path, LIBRARY).with_context(|| format!("write {}", path.display()))?;
            return Ok(path);
        }
    }
    bail!(
        "cannot load the emulated KVM from {}, which is mounted with `noexec`; set XDG_RUNTIME_DIR \
         to a directory of yours without that option",
        root.display()
    )
}
