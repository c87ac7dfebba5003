//! The disk images of the Debian guests. Each image is attached to the lab's storage host as a block device.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use super::COMMAND_TIMEOUT;
use crate::lab::{Lab, STORAGE};
use crate::machine::ExtraDisk;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Variant {
    /// The guest writes records to its disk, flushes them, and reports them over TCP to a program on the storage host.
    Workload,
    /// Like `Workload`, but boots only through UEFI. After its first boot it needs the boot entry that it created.
    Uefi,
    /// Like `Workload`, but with two vCPUs, without systemd, and with a timer that its host can slow down.
    Lean,
    /// Like `Workload`, but without systemd. Its address is configured by the name that its NIC has under libvirt.
    Static,
    /// Has cloud-init, an SSH server and the guest agent.
    Cloud,
    /// Runs PostgreSQL under load, and the guest agent with a freeze hook.
    Database,
    /// Not a guest, but the root of the libvirt host. It also has guestfish.
    Libvirt,
}

impl Variant {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Workload => "workload",
            Self::Uefi => "uefi",
            Self::Lean => "lean",
            Self::Cloud => "cloud",
            Self::Database => "database",
            Self::Static => "static",
            Self::Libvirt => "libvirt",
        }
    }

    /// The option of `lab up` that provides this variant's image.
    const fn option(self) -> &'static str {
        match self {
            Self::Workload => "--debian",
            Self::Uefi => "--uefi",
            Self::Lean => "--lean",
            Self::Cloud => "--cloud",
            Self::Database => "--database",
            Self::Static | Self::Libvirt => "--libvirt",
        }
    }

    /// Runs `tests/lab/hosts/debian.sh`, which keeps the image in `directory`.
    pub fn ensure_image(self, script: &Path, directory: &Path) -> Result<ExtraDisk> {
        let made =
            Command::new(script).arg(directory).arg(self.name()).stderr(Stdio::inherit()).output();
        let made = made.with_context(|| format!("start {}", script.display()))?;
        ensure!(
            made.status.success(),
            "{} could not build the {} image",
            script.display(),
            self.name()
        );
        Ok(ExtraDisk {
            serial: self.name(),
            path: String::from_utf8(made.stdout)?.trim_end().into(),
        })
    }

    /// The storage host's block device that holds the image.
    pub(crate) fn device(self, lab: &Lab) -> Result<String> {
        let find = format!("cd /sys/block && grep -lx {} vd*/serial", self.name());
        let found =
            lab.exec_ok(STORAGE, &["sh", "-c", &find], COMMAND_TIMEOUT).with_context(|| {
                format!(
                    "this lab lacks that image: stop it, and start it with `lab up {}`",
                    self.option()
                )
            })?;
        Ok(format!("/dev/{}", found.trim_end().trim_end_matches("/serial")))
    }
}
