//! Finds a Linux system through guestfish, reads its files, and writes the rule to it.

use std::path::Path;

use bellwether_types::text::{excerpt, shorten};
use tonic::Status;

use super::network::Files;
use super::rule;
use super::swap::{Crypttab, SwapDevice};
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
        hibernation: Option<Hibernation>,
    },
    OtherSystem,
    NoSystem,
    SeveralSystems,
}

/// A hibernated kernel resumes with its old view of the file systems, and corrupts one that was written meanwhile.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Hibernation {
    #[error("the guest is hibernated, so its disks must not be changed")]
    Found,
    #[error("the guest's swap is encrypted, so nothing shows whether it is hibernated")]
    Possible,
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
        Ok(Self::Linux { hibernation: hibernation(fish, &root.device)?, root })
    }
}

fn hibernation(fish: &mut Guestfish, root: &str) -> Result<Option<Hibernation>> {
    let filesystems = text(fish, "list-filesystems", &[])?;
    if filesystems.lines().any(|it| it.ends_with(HIBERNATION_TYPE)) {
        return Ok(Some(Hibernation::Found));
    }
    let crypttab = Crypttab::parse(&fish.read("/etc/crypttab")?.unwrap_or_default());
    // libguestfs may leave a LUKS device out of its list, and cannot recognise one without a header.
    let has_lasting_key = crypttab.has_lasting_key || filesystems.contains(": crypto_LUKS");
    let mut outcome = None;
    for line in fish.read("/etc/fstab")?.unwrap_or_default().lines() {
        let [area, _, "swap", ..] = Vec::from_iter(line.split_whitespace())[..] else { continue };
        if area.starts_with('#') {
            continue;
        }
        mount_above(fish, root, area)?;
        if is_file(fish, area)? {
            let found = fish.ask("pread", &[area.as_bytes(), b"10", SWAP_SIGNATURE_OFFSET])?;
            if found.is_ok_and(|it| HIBERNATION_SIGNATURES.iter().any(|sign| it.starts_with(sign)))
            {
                return Ok(Some(Hibernation::Found));
            }
        } else if has_lasting_key && !is_harmless_swap(fish, crypttab.swap_device(area))? {
            outcome = Some(Hibernation::Possible);
        }
    }
    Ok(outcome)
}

/// Whether this device cannot hide a hibernation. The caller has found none on the devices that can be read.
fn is_harmless_swap(fish: &mut Guestfish, device: SwapDevice<'_>) -> Result<bool> {
    let path = match device {
        SwapDevice::Partition | SwapDevice::RandomKey => return Ok(true),
        SwapDevice::Uuid(uuid) => fish.ask("findfs-uuid", &[uuid.as_bytes()])?,
        SwapDevice::Label(label) => fish.ask("findfs-label", &[label.as_bytes()])?,
        SwapDevice::Path(path) => Ok(path.into()),
    };
    let Ok(path) = path else { return Ok(false) };
    Ok(fish.ask("vfs-type", &[path.trim_ascii()])?.is_ok_and(|it| it.trim_ascii() == b"swap"))
}

/// Mounts the guest's other file systems on the way to `file`, read-only. One that cannot be mounted is left out.
fn mount_above(fish: &mut Guestfish, root: &str, file: &str) -> Result<()> {
    let table = text(fish, "inspect-get-mountpoints", &[root])?;
    let mut mounts = Vec::from_iter(table.lines().filter_map(|line| line.split_once(": ")));
    mounts.retain(|(at, _)| *at != "/" && Path::new(file).starts_with(at));
    mounts.sort();
    for (at, device) in mounts {
        let _else_unread = fish.ask("mount-ro", &[device.as_bytes(), at.as_bytes()])?;
    }
    Ok(())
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
