//! The jobs of `cargo xtask linux-guest` for the machine type `pc-1`. See `tests/linux/pc/README.md`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context, Result};

use crate::command::{cargo, root, run};
use crate::{qemu, setup, web};

pub const JOBS: [&str; 15] = [
    "chipset",
    "chipset-firmware",
    "uefi",
    "secure-boot",
    "revision",
    "netboot",
    "cd-bios",
    "cd-uefi",
    "display",
    "input",
    "e1000",
    "legacy",
    "tpm",
    "hyperv",
    CLUSTER_JOB,
];
/// The one entry of `JOBS` that needs all of Bellwether's programs, to run a cluster, and also a VNC client.
const CLUSTER_JOB: &str = "installer";

const PACKAGES: [(&str, &[&str]); 18] = [
    ("/usr/share/OVMF/OVMF_CODE_4M.fd", &["ovmf"]),
    ("/usr/lib/ipxe/qemu/pxe-e1000.rom", &["ipxe-qemu"]),
    ("/usr/lib/grub-rescue/grub-rescue-cdrom.iso", &["grub-rescue-pc"]),
    ("/usr/lib/grub/x86_64-efi/kernel.img", &["grub-efi-amd64-bin"]),
    ("/usr/lib/memtest86+/memtest86+x64.iso", &["memtest86+"]),
    (
        "/usr/lib/debian-installer/images/12/amd64/text/version.info",
        &["debian-installer-12-netboot-amd64"],
    ),
    ("/usr/lib/python3/dist-packages/PIL/Image.py", &["python3-pil"]),
    ("/usr/share/doc/python3-venv/copyright", &["python3-venv"]),
    ("/sbin/depmod", &["kmod"]),
    ("/usr/sbin/dnsmasq", &["dnsmasq-base"]),
    ("/usr/sbin/sfdisk", &["fdisk"]),
    ("efibootmgr", &["efibootmgr"]),
    ("/sbin/ethtool", &["ethtool"]),
    ("mcopy", &["mtools"]),
    ("swtpm", &["swtpm"]),
    ("tesseract", &["tesseract-ocr"]),
    ("tpm2", &["tpm2-tools"]),
    ("xorriso", &["xorriso"]),
];

/// Boots an emulated host, and runs the named `pc-1` test jobs on it. `binaries` is the directory that contains the VMM
/// under test, and the logs go to the directory `place`.
pub fn boot_host(place: &Path, binaries: &Path, check: &Path, jobs: &[&str]) -> Result<()> {
    setup::ensure_test_packages()?;
    setup::ensure(&PACKAGES)?;
    let mut directories: Vec<PathBuf> = env::split_paths(&qemu::search_path()?).collect();
    if jobs.contains(&CLUSTER_JOB) {
        let profile = binaries.ends_with("release").then_some("--release");
        run(cargo(&["build", "--workspace", "--bins"]).args(profile))?;
        directories.push(web::ensure_python_tool("vncdo", "vncdotool>=1.2,<2")?);
    }
    fs::create_dir_all(place).with_context(|| format!("create {}", place.display()))?;
    run(Command::new(root().join("tests/linux/pc/run.sh"))
        .args([place, &binaries.join("bellwether-vmm"), check])
        .args(jobs)
        .env("PATH", env::join_paths(directories)?))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_job_is_listed() {
        let files = fs::read_dir(root().join("tests/linux/pc/jobs")).unwrap();
        let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
        assert_eq!(names.collect::<BTreeSet<_>>(), JOBS.map(String::from).into());
    }
}
