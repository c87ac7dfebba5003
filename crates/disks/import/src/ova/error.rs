//! Why an OVF descriptor is refused.

use bellwether_types::text::excerpt;
use bellwether_types::{DISKS_MAX, NICS_MAX};

use super::items::list;

/// Each message is a sentence without its subject, which is the descriptor's file.
#[derive(Debug, thiserror::Error)]
pub(super) enum DescriptorError {
    #[error("is not valid XML: {0}")]
    Xml(#[from] roxmltree::Error),
    #[error(
        "is in OVF 0.9, which is not supported; export the VM as OVF 1.0 or later, or import its disks with \
         `bell disk import`"
    )]
    DraftVersion,
    #[error("describes no VM, so it is not the descriptor of an appliance")]
    NoVm,
    #[error("describes {0} VMs, but only one is supported; export each VM by itself")]
    SeveralVms(usize),
    #[error("has disks that XenCenter has encrypted; export the VM without encryption")]
    Encrypted,
    #[error("has no configuration `{}`; omit --configuration", excerpt(wanted))]
    NoConfigurations { wanted: String },
    #[error("has no configuration `{}`; choose one of {}", excerpt(wanted), list(offered))]
    UnknownConfiguration { wanted: String, offered: Vec<String> },
    #[error("has more than the {DISKS_MAX} disks or {NICS_MAX} NICs of a VM")]
    TooManyDevices,
    #[error("has an invalid number of vCPUs")]
    InvalidVcpus,
    #[error("does not give the memory size")]
    NoMemory,
    #[error("has an invalid memory size")]
    InvalidMemory,
    #[error("uses the unknown unit `{}`", excerpt(unit))]
    UnknownUnit { unit: String },
    #[error("refers to `{}`, which it does not define", excerpt(id))]
    Undefined { id: String },
    #[error("has a disk drive without a disk")]
    EmptyDrive,
    #[error("has a disk that is split into chunks; export it without")]
    ChunkedDisk,
    #[error("has a disk that is based on another; export it without snapshots")]
    DiskWithParent,
    #[error("gives the disk `{}` an invalid capacity", excerpt(disk))]
    InvalidCapacity { disk: String },
    #[error(
        "takes the capacity of the disk `{}` from the property `{}`, which has no valid value",
        excerpt(disk),
        excerpt(key)
    )]
    InvalidCapacityProperty { disk: String, key: String },
}
