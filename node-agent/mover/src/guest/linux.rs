//! Finds a Linux system through guestfish, reads its files, and writes the rule to it.

use bellwether_types::text::{excerpt, shorten};
use tonic::Status;

use super::network::Files;
use super::rule;
use crate::failure::{Failure, Result};
use crate::libguestfs::Guestfish;

const FILE_BYTES_MAX: u64 = 256 << 10;
/// The end of a swap area's first page has its signature, which hibernation replaces with one of these.
const SWAP_SIGNATURE_OFFSET: &[u8] = b"4086";
const HIBERNATION_SIGNATURES: [&[u8]; 4] =
    [b"S1SUSPEND", b"S2SUSPEND", b"ULSUSPEND", b"LINHIB0001"];
/// The type that libblkid gives a device with such a signature.
const HIBERNATION_TYPE: &str = "swsuspend";
const SELINUX_LABEL: &[u8] = b"security.selinux";
/// udev ignores a file with this name.
const NEW_RULE: &str = "/etc/udev/rules.d/.bellwether.new";

pub enum Inspection {
    /// Its root file system is now mounted read-only.
    Linux {
        root: Root,
        is_hibernated: bool,
    },
    OtherSystem,
    NoSystem,
    SeveralSystems,
}

/// The root file system of a Linux guest.
pub struct Root {
    device: String,
    uuid: String,
}

impl Inspection {
    pub fn of(fish: &mut Guestfish) -> Result<Self> {
        let roots = text(fish, "inspect-os", &[])?;
        let device = match Vec::from_iter(roots.lines())[..] {
            [] => return Ok(Self::NoSystem),
            [device] => device.to_owned(),
            _ => return Ok(Self::SeveralSystems),
        };
        if text(fish, "inspect-get-type", &[&device])? != "linux" {
            return Ok(Self::OtherSystem);
        }
        let root = Root { uuid: text(fish, "vfs-uuid", &[&device])?, device };
        text(fish, "mount-ro", &[&root.device, "/"])?;
        Ok(Self::Linux { root, is_hibernated: is_hibernated(fish)? })
    }
}

fn is_hibernated(fish: &mut Guestfish) -> Result<bool> {
    if text(fish, "list-filesystems", &[])?.lines().any(|it| it.ends_with(HIBERNATION_TYPE)) {
        return Ok(true);
    }
    for line in fish.read("/etc/fstab")?.unwrap_or_default().lines() {
        if let [file, _, "swap", ..] = Vec::from_iter(line.split_whitespace())[..]
            && is_file(fish, file)?
            && let Ok(found) =
                fish.ask("pread", &[file.as_bytes(), b"10", SWAP_SIGNATURE_OFFSET])?
            && HIBERNATION_SIGNATURES.iter().any(|it| found.starts_with(it))
        {
            return Ok(true);
        }
    }
    Ok(false)
}

impl Root {
    /// Replaces the rule file in one step, and shuts the appliance down.
    pub fn write_rule(&self, fish: &mut Guestfish, contents: &str) -> Result<()> {
        // Another appliance has found the device, and the numbers of RAID arrays can differ between boots.
        if text(fish, "vfs-uuid", &[&self.device])? != self.uuid {
            return Err(failed(format!("{} is now another file system", excerpt(&self.device))));
        }
        text(fish, "mount", &[&self.device, "/"])?;
        let written = replace_rule(fish, contents);
        if written.is_err() {
            let _only_clutter = fish.ask("rm-f", &[NEW_RULE.as_bytes()])?;
        }
        text(fish, "umount-all", &[])?;
        text(fish, "shutdown", &[])?;
        written
    }
}

fn replace_rule(fish: &mut Guestfish, contents: &str) -> Result<()> {
    text(fish, "mkdir-p", &["/etc/udev/rules.d"])?;
    text(fish, "rm-f", &[NEW_RULE])?;
    text(fish, "write", &[NEW_RULE, contents])?;
    for path in ["/etc/udev", "/etc/udev/rules.d", NEW_RULE] {
        inherit_label(fish, path)?;
    }
    text(fish, "sync", &[])?;
    text(fish, "rename", &[NEW_RULE, rule::PATH]).map(drop)
}

/// Gives a file without an SELinux label that of its directory, as the guest's kernel would have.
fn inherit_label(fish: &mut Guestfish, path: &str) -> Result<()> {
    let (directory, _) = path.rsplit_once('/').unwrap_or_default();
    if fish.ask("getxattr", &[path.as_bytes(), SELINUX_LABEL])?.is_err()
        && let Ok(label) = fish.ask("getxattr", &[directory.as_bytes(), SELINUX_LABEL])?
    {
        let label = label.strip_suffix(b"\0").unwrap_or(&label);
        let length = label.len().to_string();
        let arguments = [SELINUX_LABEL, label, length.as_bytes(), path.as_bytes()];
        fish.ask("setxattr", &arguments)?.map_err(failed)?;
    }
    Ok(())
}

impl Files for Guestfish {
    fn find(&mut self, pattern: &str) -> Result<Vec<String>> {
        let found = text(self, "glob-expand", &[pattern])?;
        Ok(found.lines().map(String::from).collect())
    }

    fn read(&mut self, path: &str) -> Result<Option<String>> {
        if !is_file(self, path)? {
            return Ok(None);
        }
        let limit = (FILE_BYTES_MAX + 1).to_string();
        let data =
            self.ask("pread", &[path.as_bytes(), limit.as_bytes(), b"0"])?.map_err(failed)?;
        if data.len() as u64 > FILE_BYTES_MAX {
            let kib = FILE_BYTES_MAX >> 10;
            return Err(failed(format!("`{}` is larger than {kib} KiB", shorten(path, 200))));
        }
        Ok(Some(String::from_utf8_lossy(&data).into()))
    }
}

/// Reading anything else, such as a FIFO, could block.
fn is_file(fish: &mut Guestfish, path: &str) -> Result<bool> {
    let reply = fish.ask("is-file", &[path.as_bytes(), b"followsymlinks:true"])?;
    Ok(reply.is_ok_and(|it| it.starts_with(b"true")))
}

/// Runs a command that must succeed, and returns its output.
fn text(fish: &mut Guestfish, command: &str, arguments: &[&str]) -> Result<String> {
    let arguments = Vec::from_iter(arguments.iter().map(|it| it.as_bytes()));
    let output = fish.ask(command, &arguments)?.map_err(failed)?;
    Ok(String::from_utf8_lossy(&output).trim_end().into())
}

fn failed(why: impl ToString) -> Failure {
    Failure(Status::failed_precondition(why.to_string()))
}
