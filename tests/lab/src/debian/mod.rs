//! A Debian guest in the lab's cluster: its image, its network, and its disk as the storage host sees it. The guest's
//! workload is in `tests/lab/hosts/debian/workload/`.

pub mod cloud;
mod image;
pub mod peer;

use std::time::Duration;

use anyhow::{Context, Result, ensure};

pub use self::image::Variant;
use crate::cluster::{any_well, bell_json, bell_within};
use crate::lab::{Lab, STORAGE};

const RECORDS: &str = "/var/lib/lab-records";
/// The offset of the partition in a disk that `tests/linux/disk.sh` makes.
const PARTITION_OFFSET: &str = "1MiB";
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
const IMPORT_TIMEOUT: Duration = Duration::from_secs(600);

/// Adds a node's NIC on the guests' network to a bridge, once per boot.
const MAKE_BRIDGE: &str = "
    set -e
    [ ! -e /sys/class/net/br0 ] || exit 0
    modprobe -a tun bridge
    ip link add br0 type bridge
    ip link set eth2 master br0
    ip link set br0 up
";
/// A command that starts the peer and empties its log. The peer is the server at the other end of the Debian guest's
/// TCP connection.
const START_PEER: &str = "ip address replace 10.72.0.100/24 dev eth2 && systemctl restart lab-peer";

/// Starts the peer, and gives every node the bridge `br0` on the guests' network.
pub fn prepare_network(lab: &Lab) -> Result<()> {
    lab.exec_ok(STORAGE, &["sh", "-c", START_PEER], COMMAND_TIMEOUT)?;
    for node in lab.nodes() {
        lab.exec_ok(&node, &["sh", "-c", MAKE_BRIDGE], COMMAND_TIMEOUT)?;
    }
    Ok(())
}

/// Imports the image onto the shared storage, and starts a VM that boots from it. Returns the VM's id.
pub fn create_vm(lab: &mut Lab, name: &str, variant: Variant) -> Result<String> {
    let from = any_well(lab)?;
    let device = variant.device(lab)?;
    prepare_network(lab)?;
    // Run the import on the NFS server itself. On an emulated node, over the emulated network, it would take seven
    // minutes.
    let path = format!("/export/{name}.raw");
    let import = ["disk", "import", &device, "--format", "qcow2", "--to", &path];
    let imported = bell_within(lab, STORAGE, &import, IMPORT_TIMEOUT)?;
    lab.note(imported.trim());
    let disk = format!("path=/srv/bellwether/{name}.raw,format=raw");
    let mut hardware = vec!["--disk", &disk, "--nic", "bridge=br0"];
    hardware.extend(match variant {
        // GRUB runs out of memory under OVMF with 256 MiB.
        Variant::Uefi => {
            &["--memory", "416M", "--firmware", "uefi", "--display", "vga", "--tpm"][..]
        }
        Variant::Lean => &["--memory", "256M", "--vcpus", "2"],
        _ => &["--memory", "256M"],
    });
    let made =
        bell_json(lab, &from, &[&["vm", "create", name, "--start"][..], &hardware].concat())?;
    let id = made["vm"]["id"].as_str().context("`bell vm create` printed no id")?;
    Ok(id.to_owned())
}

pub fn peer_log(lab: &Lab) -> Result<peer::Log> {
    peer::Log::parse(&lab.exec_ok(STORAGE, &["cat", peer::LOG_PATH], COMMAND_TIMEOUT)?)
}

/// The disk of a stopped VM, read on the storage host without the help of the guest or a VMM.
pub struct Disk {
    /// The damage that e2fsck found, if any.
    pub damage: Option<String>,
    /// The contents of the file `RECORDS`, to which the guest writes the test records that it reports to its peer.
    pub records: String,
}

impl Disk {
    /// Checks the disk's file system, and reads the file to which the guest wrote its records. e2fsck cannot replay the
    /// journal of a file system that begins at an offset, so this first cuts the disk down to its partition. The disk
    /// no longer boots afterwards.
    pub fn inspect(lab: &Lab, path: &str) -> Result<Self> {
        // CephFS cannot collapse a range, so there the partition is copied.
        let cut = format!(
            "fallocate --collapse-range --length {PARTITION_OFFSET} {path} || {{ \
             dd if={path} of={path}.cut bs={PARTITION_OFFSET} skip=1 conv=sparse && \
             mv {path}.cut {path}; }}"
        );
        lab.exec_ok(STORAGE, &["sh", "-c", &cut], IMPORT_TIMEOUT)?;
        // The guest was switched off with its file system mounted, so the journal is replayed first.
        let fsck = |options| lab.exec(STORAGE, &["e2fsck", options, path], "", COMMAND_TIMEOUT);
        let (replay, check) = (fsck("-p")?, fsck("-fn")?);
        // In e2fsck(8), 1 is "corrected" and 4 is "errors left"; 8 and above mean that it could not do its work.
        for run in [&replay, &check] {
            ensure!(run.code < 8, "e2fsck exited with {}: {}", run.code, run.stderr.trim());
        }
        let damaged = [replay, check].into_iter().find(|run| run.code >= 4);
        let read = ["debugfs", "-R", &format!("cat {RECORDS}"), path];
        Ok(Self {
            damage: damaged.map(|run| format!("its file system is damaged: {}", run.stdout.trim())),
            records: lab.exec_ok(STORAGE, &read, COMMAND_TIMEOUT)?,
        })
    }
}
