//! The reasons why this node cannot run a VM, worded for the operator.

use std::io;
use std::path::PathBuf;

use bellwether_claim::LunError;
use bellwether_image::ImageError;
use bellwether_types::BIOS_PATHS;
use bellwether_types::text::shell_word;
use bellwether_types::vm::NVRAM_BYTES;
use bellwether_volume::VolumeError;

use crate::storage::StorageError;

/// Why this node cannot run a VM. Each text continues "VM NAME: ".
#[derive(Debug, thiserror::Error)]
pub enum VmProblem {
    #[error("kernel `{}`: {problem}", path.display())]
    Kernel { path: PathBuf, problem: FileProblem },
    #[error("initrd `{}`: {problem}", path.display())]
    Initrd { path: PathBuf, problem: FileProblem },
    #[error("disk `{}`: {problem}", path.display())]
    Disk { path: PathBuf, problem: FileProblem },
    #[error(transparent)]
    DiskKey(VolumeError),
    #[error(
        "cannot boot from disk: the firmware {} is missing on this node; install the package `seabios`, or configure \
         a kernel for the VM",
        BIOS_PATHS[0]
    )]
    NoFirmware,
    #[error(
        "this node has no tap device `{tap}`; create it (`ip tuntap add {} mode tap`), or use another",
        shell_word(.tap)
    )]
    NoTap { tap: String },
    #[error(
        "this node has no bridge `{bridge}`; create it (`ip link add {} type bridge`), or use another",
        shell_word(.bridge)
    )]
    NoBridge { bridge: String },
    #[error(
        "VLAN filtering is disabled on this node's bridge `{bridge}`; run `ip link set {} type bridge \
         vlan_filtering 1`",
        shell_word(.bridge)
    )]
    NoVlanFiltering { bridge: String },
}

/// Why a kernel, an initrd or a disk cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum FileProblem {
    #[error("does not exist; is its storage mounted on this node?")]
    Missing,
    #[error("is not a regular file")]
    NotRegular,
    #[error("cannot be opened: {0}")]
    Open(io::Error),
    #[error("cannot be read: {0}")]
    Read(io::Error),
    #[error("cannot be written: {0}")]
    Write(io::Error),
    /// Its metadata, its size or its encryption header could not be read.
    #[error(transparent)]
    Examine(io::Error),
    #[error(
        "is not a kernel image; use a bzImage (vmlinuz), or an ELF image with a PVH entry point"
    )]
    NotKernel,
    #[error("is {mib} MiB and does not fit into {memory_mib} MiB of memory")]
    ExceedsMemory { mib: u64, memory_mib: u64 },
    #[error(transparent)]
    Qcow2(ImageError),
    #[error(
        "is {bytes} bytes; the size of a raw disk must be a non-zero multiple of {sector_bytes}"
    )]
    RawSize { bytes: u64, sector_bytes: u64 },
    #[error("is not an ISO image; unpack it if it is compressed, or attach it as a disk")]
    NotIso,
    #[error(
        "is {bytes} bytes, and an NVRAM disk has {NVRAM_BYTES}; leave it out, and the cluster creates one"
    )]
    NvramSize { bytes: u64 },
    #[error(
        "is not a stable device name across hosts and reboots; use its path in /dev/disk/by-id"
    )]
    UnstableDeviceName,
    #[error("holds a storage of a cluster; use a disk on that storage, or another LUN")]
    LunOfStorage,
    #[error(transparent)]
    Lun(LunError),
    /// The locks of its file system cannot serve as a fence proof.
    #[error(transparent)]
    NoArbiter(StorageError),
}
