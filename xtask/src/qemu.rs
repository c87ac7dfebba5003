//! A private copy of QEMU under the target directory. It is used where installing QEMU would remove another package.
//! For example, Debian 12's `qemu-system-x86` conflicts with `qemu-utils` from the backports.

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::apt::{self, Changes};
use crate::command::{Profile, output};

pub const PROGRAM: &str = "qemu-system-x86_64";
pub const PACKAGE: &str = "qemu-system-x86";

/// The directory that holds the `LAUNCHER` script, inside the private copy of QEMU.
const LAUNCHER_DIR: &str = "launcher";
/// The script that starts the private copy of QEMU. The copy omits libraries and firmware that were already installed,
/// so the script searches both the copy and the system.
const LAUNCHER: &str = r#"#!/bin/sh
tree=${0%/*}/..
export LD_LIBRARY_PATH="$tree/usr/lib/x86_64-linux-gnu:$tree/lib/x86_64-linux-gnu"
export QEMU_MODULE_DIR="$tree/usr/lib/x86_64-linux-gnu/qemu"
for firmware in /usr/share/qemu /usr/share/seabios /usr/lib/ipxe/qemu; do
    set -- "$@" -L "$tree$firmware" -L "$firmware"
done
exec "$tree/usr/bin/qemu-system-x86_64" "$@"
"#;

fn directory() -> PathBuf {
    Profile::Dev.directory().with_file_name("qemu")
}

/// Whether a private copy of QEMU exists and runs. A copy can stop working if a library that it needs is removed from
/// this host.
pub fn is_unpacked() -> bool {
    let version = launcher(&directory()).arg("--version").output();
    version.is_ok_and(|version| version.status.success())
}

/// Unpacks a private copy of QEMU from the packages that apt would have installed.
pub fn unpack(changes: &Changes) -> Result<()> {
    let tree = directory();
    eprintln!(
        "installing {PACKAGE} would remove {}, so it is not installed: it is unpacked into {} and runs from there",
        changes.removed.join(" "),
        tree.display()
    );
    if tree.exists() {
        fs::remove_dir_all(&tree).with_context(|| format!("remove {}", tree.display()))?;
    }
    apt::unpack(changes, &tree)?;
    // Write the launcher last. An interrupted copy then has no launcher, and so is made again.
    write_launcher(&tree).with_context(|| format!("write the launcher in {}", tree.display()))?;
    output(launcher(&tree).arg("--version")).map(drop).context("run the unpacked QEMU")
}

/// PATH for programs that start QEMU. An installed QEMU comes first.
pub fn search_path() -> Result<OsString> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let copy = std::path::absolute(directory().join(LAUNCHER_DIR))?;
    let copy = copy.is_dir().then_some(copy);
    std::env::join_paths(std::env::split_paths(&path).chain(copy)).context("add QEMU to PATH")
}

fn launcher(tree: &Path) -> Command {
    Command::new(tree.join(LAUNCHER_DIR).join(PROGRAM))
}

fn write_launcher(tree: &Path) -> std::io::Result<()> {
    let directory = tree.join(LAUNCHER_DIR);
    fs::create_dir_all(&directory)?;
    fs::write(directory.join(PROGRAM), LAUNCHER)?;
    fs::set_permissions(directory.join(PROGRAM), fs::Permissions::from_mode(0o755))
}
