//! Guests to import, and a stand-in for the program that converts them.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::own_network::run;

/// The file in a guest that keeps its NICs' names.
pub const NIC_RULE: &str = "/etc/udev/rules.d/76-bellwether-nics.rules";

/// Makes `disk` an ext4 file system that libguestfs takes for Linux. It has a static address on the NIC `name`.
pub fn write_linux(disk: &Path, name: &str) {
    let root = disk.with_extension("root");
    for directory in ["bin", "etc/network/interfaces.d", "etc/udev"] {
        fs::create_dir_all(root.join(directory)).unwrap();
    }
    let address = format!("auto {name}\niface {name} inet static\n    address 192.0.2.7/24\n");
    fs::write(root.join("etc/network/interfaces.d/lan"), address).unwrap();
    fs::write(root.join("etc/network/interfaces"), "source interfaces.d/*\n").unwrap();
    fs::write(root.join("etc/fstab"), "/dev/vda / ext4 defaults 0 1\n").unwrap();
    run(Command::new("/sbin/mke2fs")
        .args(["-qF", "-t", "ext4", "-d"])
        .args([&root, disk])
        .arg("16M"));
    fs::remove_dir_all(root).unwrap();
}

/// Runs a command of debugfs(8) on an ext4 file system, and returns its output. Only `-w` in `options` lets it write.
pub fn debugfs(disk: &Path, options: &[&str], command: &str) -> String {
    let mut debugfs = Command::new("/sbin/debugfs");
    let output = debugfs.args(options).args(["-R", command]).arg(disk).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).into()
}

/// A shell script in place of `virt-v2v-in-place`.
pub struct StandInV2v(PathBuf);

impl StandInV2v {
    /// Reports that the guest can boot from virtio disks.
    pub const SUCCEED: &str = "say info 'This guest has virtio drivers installed.'";

    /// Takes an empty directory whose parent every user may enter, because the program has no privileges.
    pub fn new(directory: &Path) -> Self {
        fs::set_permissions(directory, Permissions::from_mode(0o755)).unwrap();
        // The mover only checks that this exists.
        fs::write(directory.join("nbdkit"), "").unwrap();
        Self(directory.into())
    }

    /// The `PATH` with which an agent finds it.
    pub fn search_path(&self) -> String {
        format!("{}:{}", self.0.display(), std::env::var("PATH").unwrap())
    }

    /// Sets its commands. `say TYPE TEXT` prints a message, and `$1` and so on are the overlays.
    pub fn set(&self, commands: &str) {
        let start = r#"#!/bin/sh -e
say() { printf '{ "message": "%s", "type": "%s" }\n' "$2" "$1"; }
for domain; do :; done
set -- $(grep -o '/proc/self/fd/[0-9]*' "$domain")
"#;
        let path = self.0.join("virt-v2v-in-place");
        fs::write(&path, format!("{start}{commands}\n")).unwrap();
        fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
    }

    /// Whether a process has its path as an argument. That includes the mover's shell, and `tail -f "$0"`.
    pub fn is_running(&self) -> bool {
        let path = self.0.display().to_string();
        fs::read_dir("/proc").unwrap().flatten().any(|process| {
            fs::read_to_string(process.path().join("cmdline")).is_ok_and(|it| it.contains(&path))
        })
    }
}
