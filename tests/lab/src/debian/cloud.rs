//! The Debian guest that is built like a cloud image: its import, and logging in to it. The guest's own files are in
//! `tests/lab/hosts/debian/cloud/`.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result};

use super::{COMMAND_TIMEOUT, Variant};
use crate::cluster::{any_well, bell, bell_within};
use crate::form::hand_out_identity;
use crate::lab::{Lab, STORAGE};

/// Every byte passes through TLS and NFS on emulated CPUs, so this timeout only catches a hung upload.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(2400);
/// The path of the image file, which stands for one that a user has downloaded.
const DOWNLOAD: &str = "/export/download.raw";
const LOGIN: &str = "/usr/lib/lab/login";

/// Runs `bell image import` on the storage host, which is not a member of the cluster.
pub fn import(lab: &mut Lab, name: &str) -> Result<()> {
    let (from, device) = (any_well(lab)?, Variant::Cloud.device(lab)?);
    hand_out_identity(lab, &from, &[STORAGE.to_owned()])?;
    lab.exec_ok(STORAGE, &["cp", "--sparse=always", &device, DOWNLOAD], 5 * COMMAND_TIMEOUT)?;
    let words = ["image", "import", DOWNLOAD, "--name", name];
    let imported = bell_within(lab, STORAGE, &words, UPLOAD_TIMEOUT);
    lab.exec_ok(STORAGE, &["rm", DOWNLOAD], COMMAND_TIMEOUT)?;
    lab.note(imported?.trim());
    Ok(())
}

/// Gives root on every node the same new key, `~/.ssh/id_ed25519`. The key does not survive a reboot of the host.
pub fn make_ssh_key(lab: &Lab) -> Result<()> {
    let make = "cd && rm -rf .ssh && mkdir -m 700 .ssh && \
                ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519 && busybox tar -c .ssh | base64";
    let nodes = lab.nodes();
    let (first, others) = nodes.split_first().context("a lab without nodes")?;
    let packed = lab.exec_ok(first, &["sh", "-c", make], COMMAND_TIMEOUT)?;
    let unpack = ["sh", "-c", "cd && base64 -d | busybox tar -x"];
    others
        .iter()
        .try_for_each(|node| lab.exec_input(node, &unpack, &packed, COMMAND_TIMEOUT).map(drop))
}

/// The address that a user reads in `bell vm list`.
pub fn listed_address(lab: &mut Lab, vm: &str) -> Result<String> {
    let from = any_well(lab)?;
    let table = bell(lab, &from, &["vm", "list"])?;
    let address = address_in(&table, vm).map(|address| address.to_string());
    address.with_context(|| format!("`bell vm list` shows no address of {vm}:\n{table}"))
}

fn address_in(table: &str, vm: &str) -> Option<IpAddr> {
    let mut rows = table.lines().map(str::split_whitespace);
    let column = rows.next()?.position(|title| title == "ADDRESS")?;
    rows.find(|row| row.clone().next() == Some(vm))?.nth(column)?.parse().ok()
}

/// One SSH connection from a host to a VM, kept open by `tests/lab/hosts/layer/usr/lib/lab/login`.
#[derive(Clone, Debug)]
pub struct Login {
    pub vm: String,
    pub host: String,
}

impl Login {
    /// Opens a new SSH connection to the VM at `address`, and waits for the first reply over it.
    pub fn open(&self, lab: &Lab, address: &str, limit: Duration) -> Result<()> {
        lab.exec_ok(&self.host, &[LOGIN, "open", &self.vm, address], limit).map(drop)
    }

    /// The number of replies that the SSH session has sent so far. Fails if the session has ended.
    pub fn answers(&self, lab: &Lab) -> Result<u64> {
        let count = lab.exec_ok(&self.host, &[LOGIN, "answers", &self.vm], COMMAND_TIMEOUT)?;
        count.trim().parse().context("read the number of answers")
    }

    pub fn run(&self, lab: &Lab, command: &str, limit: Duration) -> Result<String> {
        lab.exec_ok(&self.host, &[LOGIN, "run", &self.vm, command], limit)
    }

    pub fn close(&self, lab: &Lab) -> Result<()> {
        lab.exec_ok(&self.host, &[LOGIN, "close", &self.vm], COMMAND_TIMEOUT).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_is_read_from_the_vms_own_row() {
        let table = "NAME   STATE    NODE   ADDRESS    NOTE\n\
                     web-2  running  node1  10.88.0.3  task 7\n\
                     web    running  node2  10.88.0.2\n\
                     db     stopped  -      -\n";
        assert_eq!(address_in(table, "web"), Some([10, 88, 0, 2].into()));
        assert_eq!(address_in(table, "db"), None);
        assert_eq!(address_in(table, "mail"), None);
    }
}
