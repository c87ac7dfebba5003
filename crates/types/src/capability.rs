//! The capability names that agents and VMMs report, and the cluster version.

use crate::vm::settings::Setting;

/// The highest cluster version that the controllers of this release support.
pub const CLUSTER_VERSION: u32 = 4;

/// The prefix of capabilities that name something a VMM writes into state files. A VMM without such a capability
/// cannot read those files.
pub const STATE_PREFIX: &str = "state:";

/// State files record which disk files they belong to.
pub const STATE_DISK_FILES: &str = "state:disk-files";

/// The VMM serves `Capture`, and handles the missing blocks of a disk that is being restored.
pub const CAPTURE: &str = "capture";

/// The VMM enters the jail when a jailer starts it.
pub const JAIL: &str = "jail";

/// The VMM can take over a guest and leave it paused. An agent reports this capability only if it also forwards such a
/// request to the VMM.
pub const PAUSED_START: &str = "paused-start";

/// The VMM serves `MirrorDisk`.
pub const DISK_MOVE: &str = "disk-move";

/// The VMM can resume a checkpoint even if one of the VM's disks was moved after the checkpoint was taken.
pub const MOVED_CHECKPOINT: &str = "moved-checkpoint";

/// The VMM gives a guest the IA32_ARCH_CAPABILITIES that the cluster has chosen, instead of its host's.
pub const ARCH_CAPABILITIES: &str = "arch-capabilities";

/// The VMM has the machine type `pc-1`, with all its devices.
pub const MACHINE_PC_1: &str = "machine:pc-1";

/// The VMM has revision 2 of the machine types.
pub const MACHINE_REVISION_2: &str = "machine-revision:2";

/// The VMM has revision 3 of the machine types.
pub const MACHINE_REVISION_3: &str = "machine-revision:3";

/// The VMM can keep a standby in sync, and can be one.
pub const STANDBY: &str = "standby";

/// The VMM opens encrypted disks.
pub const LUKS: &str = "luks";

/// The VMM takes thin checkpoints, and preserves their blocks.
pub const THIN_CHECKPOINTS: &str = "thin-checkpoints";

/// The VMM gives a NIC's bridge port the VLANs of its trunk.
pub const TRUNK: &str = "trunk";

/// The capabilities of the VMM of this release, apart from those of named settings.
pub const OF_VMM: &[&str] = &[
    STATE_DISK_FILES,
    CAPTURE,
    JAIL,
    DISK_MOVE,
    PAUSED_START,
    MACHINE_PC_1,
    MOVED_CHECKPOINT,
    ARCH_CAPABILITIES,
    MACHINE_REVISION_2,
    MACHINE_REVISION_3,
    STANDBY,
    LUKS,
    THIN_CHECKPOINTS,
    TRUNK,
];

/// The capabilities of the VMM of this release, with one for each named setting.
pub fn of_vmm() -> Vec<String> {
    let fixed = OF_VMM.iter().map(|name| (*name).to_owned());
    fixed.chain(Setting::named().map(Setting::vmm_capability)).collect()
}

/// The agent passes the hardware of a `pc-1` machine on to its VMM, and relays its screen.
pub const PC_HARDWARE: &str = "pc-hardware";
/// The agent passes the settings of revision 2 on to its VMM.
pub const REVISED_HARDWARE: &str = "revised-hardware";
/// The agent accepts a specification of revision 3.
pub const REVISED_HARDWARE_3: &str = "revised-hardware:3";
/// The agent serves `HostStandbys`, and passes on what a standby needs to take over.
pub const FAULT_TOLERANCE: &str = "fault-tolerance";
/// The agent can run and mount managed Ceph.
pub const MANAGED_CEPH: &str = "managed-ceph";
/// The agent uses a key of its own for managed Ceph.
pub const CEPH_HOST_KEY: &str = "ceph-host-key";
/// The agent records on the storage which VMs have automatic failover, and which are being reverted.
pub const SAFEGUARDS: &str = "safeguards";
/// The node runs only a Ceph monitor, and no VMs.
pub const WITNESS: &str = "witness";
/// The host has an OVMF that enforces Secure Boot without SMM, and Microsoft's keys for it.
pub const SECURE_BOOT: &str = "secure-boot";
/// The host has OVMF.
pub const UEFI: &str = "uefi";
/// The host has the BIOS of the VGA adapter.
pub const VGA_BIOS: &str = "vga-bios";
/// The host has the option ROMs for booting from the network.
pub const NETWORK_BOOT: &str = "network-boot";
/// The host has `swtpm`.
pub const TPM: &str = "tpm";
/// The host's KVM offers the Hyper-V enlightenments.
pub const HYPERV: &str = "hyperv";

/// The agent manages files on storages: it serves `HostFiles`.
pub const VOLUMES: &str = "volumes";
/// The agent resumes an interrupted copy or upload.
pub const RESUMABLE_FILES: &str = "resumable-files";
/// The agent manages networks and firewalls: it serves `HostNetworks`, and has the programs that this needs.
pub const NETWORKS: &str = "networks";
/// The agent limits NICs to their own source addresses, on networks that ask for that.
pub const ADDRESS_FILTER: &str = "address-filter";
/// The agent passes the trunk of a NIC on to its VMM.
pub const TRUNK_NICS: &str = "trunk-nics";
/// The agent relays what guest agents report: it serves `HostGuests`.
pub const GUEST_SERVICES: &str = "guest-services";
/// The agent runs data movers: it serves `HostBackups`.
pub const BACKUPS: &str = "backups";
/// The data movers of the agent lock and copy backups, change keys, and read the files of guests.
pub const BACKUP_RECOVERY: &str = "backup-recovery";
/// The data movers of the agent send and receive replicas.
pub const REPLICATION: &str = "replication";
/// The data movers of the agent download, convert and export images and OVAs.
pub const IMPORTS: &str = "imports";
/// The data movers of the agent read the VMs of other products, and the agent adopts their files.
pub const SOURCE_VMS: &str = "source-vms";
/// The agent probes NFS storages for fencing by ownership, and shuts out failed runners.
pub const OWNER_FENCING: &str = "owner-fencing";
/// The agent takes new certificates and CAs while it runs: it serves `MemberIdentity`.
pub const IDENTITY: &str = "identity";
/// The agent does not hand a VM over while that VM's failover is suspended.
pub const HANDOVER_HOLD: &str = "handover-hold";
/// The agent runs the commands of a rolling maintenance: it serves `HostCommands`.
pub const HOST_COMMANDS: &str = "host-commands";

/// The agent and its data movers work on encrypted disks.
pub const DISK_KEYS: &str = "disk-keys";
/// The agent serves `HostCheckpoints`, and fills disks from images while their guests run.
pub const THIN_FILES: &str = "thin-files";
/// The agent mounts and serves SAN LUNs that are storages: it serves `HostLuns`.
pub const LUN_STORAGE: &str = "lun-storage";
