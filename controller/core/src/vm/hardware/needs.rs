//! The requirements of a VM's hardware on a node: capabilities, and memory besides the guest's.

use std::fmt;

use bellwether_types::capability::{
    DISK_KEYS, HYPERV, LUKS, MACHINE_PC_1, MACHINE_REVISION_2, MACHINE_REVISION_3, NETWORK_BOOT,
    PC_HARDWARE, REVISED_HARDWARE, REVISED_HARDWARE_3, SECURE_BOOT, TPM, TRUNK, TRUNK_NICS, UEFI,
    VGA_BIOS,
};
use bellwether_types::encryption::is_encrypted;
use bellwether_types::vm::settings::Setting;
use bellwether_types::vm::{BootDevice, Display, Firmware, Revision, Spec};

use crate::command::Rejection;
use crate::state::{Node, State};
use crate::text::list_some;

const VIDEO_MIB: u64 = 16;
const UEFI_MIB: u64 = 4;
const SWTPM_MIB: u64 = 8;
/// The most nodes that are listed in the error for hardware that no node can boot.
const NAMED_MAX: usize = 8;

/// A capability that not every node has. Its `Display` form says what the node lacks, and the remedy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Need {
    Pc,
    Revision,
    ThirdRevision,
    Encryption,
    SecureBoot,
    Tpm,
    Hyperv,
    Uefi,
    VgaBios,
    NetworkBoot,
    Trunk,
    /// A named setting. An agent or a VMM of release 0.3 would drop it.
    Setting(&'static Setting),
}

impl Need {
    pub(crate) fn is_met_by(self, node: &Node) -> bool {
        let has = |name: &str| node.capabilities.contains(name);
        match self {
            Self::Pc => has(MACHINE_PC_1) && has(PC_HARDWARE),
            Self::Revision => has(MACHINE_REVISION_2) && has(REVISED_HARDWARE),
            Self::ThirdRevision => has(MACHINE_REVISION_3) && has(REVISED_HARDWARE_3),
            Self::Encryption => has(LUKS) && has(DISK_KEYS),
            Self::SecureBoot => has(SECURE_BOOT),
            Self::Tpm => has(TPM),
            Self::Hyperv => has(HYPERV),
            Self::Uefi => has(UEFI),
            Self::VgaBios => has(VGA_BIOS),
            Self::NetworkBoot => has(NETWORK_BOOT),
            Self::Trunk => has(TRUNK) && has(TRUNK_NICS),
            Self::Setting(it) => has(&it.vmm_capability()) && has(&it.agent_capability()),
        }
    }
}

impl fmt::Display for Need {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Pc => "lacks the machine type pc-1; upgrade it",
            Self::Revision => "lacks revision 2 of the machine types; upgrade it",
            Self::ThirdRevision => "lacks revision 3 of the machine types; upgrade it",
            Self::Encryption => "cannot open encrypted disks; upgrade it",
            Self::SecureBoot => {
                "has no firmware that enforces Secure Boot; install ovmf, and copy OVMF_CODE_4M.fd from Debian \
                 12's package ovmf to /usr/local/share/bellwether/OVMF there, or give `--secure-boot=off`"
            }
            Self::Tpm => "cannot emulate a TPM; install the package swtpm there",
            Self::Hyperv => {
                "lacks KVM's Hyper-V enlightenments; use a kernel with CONFIG_KVM_HYPERV, or give `--hyperv=off`"
            }
            Self::Uefi => "has no UEFI firmware; install the package ovmf there",
            Self::VgaBios => "has no VGA BIOS; install the package seabios there",
            Self::NetworkBoot => "has no network boot ROMs; install the package ipxe-qemu there",
            Self::Trunk => "has no trunk NICs; upgrade it",
            Self::Setting(it) => return write!(f, "cannot set the {}; upgrade it", it.label),
        })
    }
}

/// The capabilities that a VM needs to boot or, if `boots` is false, to resume. Resuming needs no firmware, because
/// that is in the guest's memory.
pub fn needs(spec: &Spec, boots: bool) -> impl Iterator<Item = Need> + use<> {
    let hardware = &spec.options.hardware;
    let runs_firmware = boots && spec.kernel.is_none();
    let is_uefi = hardware.firmware == Firmware::Uefi;
    let takes_ovmf = runs_firmware && is_uefi && !spec.ext.keeps_firmware;
    // OVMF has its own drivers, and loads no option ROM.
    let runs_bios = runs_firmware && !is_uefi;
    let all = [
        (Need::Pc, hardware.is_pc()),
        (Need::Revision, spec.is_revised()),
        (Need::ThirdRevision, spec.ext.revision >= Revision::Third),
        (Need::Encryption, spec.disks.iter().any(|disk| is_encrypted(&disk.path))),
        (Need::Trunk, spec.has_trunk()),
        (Need::Tpm, hardware.tpm),
        (Need::Hyperv, hardware.hyperv),
        (Need::Uefi, takes_ovmf && !spec.ext.secure_boot),
        (Need::SecureBoot, takes_ovmf && spec.ext.secure_boot),
        (Need::VgaBios, runs_bios && hardware.display == Display::Vga),
        (Need::NetworkBoot, runs_bios && hardware.boot_order.contains(&BootDevice::Network)),
    ];
    let mut settings = Vec::new();
    if !spec.ext.settings.is_empty() {
        settings.extend(spec.ext.settings.iter().map(|(setting, _)| Need::Setting(setting)));
    }
    all.into_iter().filter(|(_, applies)| *applies).map(|(need, _)| need).chain(settings)
}

/// The first need of the VM that the node does not meet.
pub fn unmet(spec: &Spec, boots: bool, node: &Node) -> Option<Need> {
    needs(spec, boots).find(|it| !it.is_met_by(node))
}

/// The memory that a VM takes from its node: the guest's, and that of its display, firmware and TPM.
pub fn reserved_mib(spec: &Spec) -> u64 {
    let hardware = &spec.options.hardware;
    let devices = u64::from(hardware.display == Display::Vga) * VIDEO_MIB
        + u64::from(hardware.firmware == Firmware::Uefi) * UEFI_MIB
        + u64::from(hardware.tpm) * SWTPM_MIB;
    spec.memory_mib.saturating_add(devices)
}

impl State {
    /// The newest machine revision that the controllers and all registered nodes support.
    pub fn newest_revision(&self) -> Revision {
        let all_meet = |need: Need| {
            let mut known = self.compute_nodes().filter(|node| node.boot_id.is_some());
            known.all(|node| need.is_met_by(node))
        };
        if self.version < crate::version::REVISIONS || !all_meet(Need::Revision) {
            Revision::First
        } else if self.version < crate::version::THIRD_REVISION || !all_meet(Need::ThirdRevision) {
            Revision::Second
        } else {
            Revision::Third
        }
    }

    /// The revision for a VM that names none. Revision 3 changes only the Hyper-V enlightenments. A VM without them
    /// therefore gets revision 2, with which a cluster of release 0.3 can restore it and be its recovery site.
    pub fn default_revision(&self, has_hyperv: bool) -> Revision {
        let newest = self.newest_revision();
        if has_hyperv { newest } else { newest.min(Revision::Second) }
    }

    /// The nodes that may run a VM and have registered.
    fn known_owners<'a>(&'a self, spec: &'a Spec) -> impl Iterator<Item = &'a Node> {
        let known = self.nodes.values().filter(|node| node.boot_id.is_some());
        known.filter(move |node| spec.may_run_on(node.id))
    }

    /// Refuses hardware that none of the VM's possible owners can boot. A specification is always accepted if it needs
    /// no more than the previous one, `before`.
    pub(crate) fn check_needs(&self, spec: &Spec, before: Option<&Spec>) -> Result<(), Rejection> {
        let known = Vec::from_iter(before.into_iter().flat_map(|it| needs(it, true)));
        if needs(spec, true).all(|need| known.contains(&need)) {
            return Ok(());
        }
        let why = |node: &Node| Some(format!("{} ({})", node.name, unmet(spec, true, node)?));
        match self.known_owners(spec).map(why).collect::<Option<Vec<_>>>() {
            Some(all) if !all.is_empty() => Err(Rejection::conflict(format!(
                "cannot run VM {}: {}: {}",
                spec.name,
                crate::legacy::NO_ELIGIBLE_NODE,
                list_some(all.iter().take(NAMED_MAX).cloned(), all.len(), ", ")
            ))),
            _ => Ok(()),
        }
    }

    /// Finds the nodes that are possible owners of a VM but could not boot it. Returns each node's name, and a message
    /// about one such VM.
    pub fn unmet_needs(&self) -> Vec<(String, String)> {
        let newest = self.newest_revision();
        let may_lack = |it: &&Spec| {
            it.options.hardware.is_pc()
                || it.ext.revision > newest
                || !it.ext.settings.is_empty()
                || it.has_trunk()
                || it.disks.iter().any(|disk| is_encrypted(&disk.path))
        };
        let mut found = std::collections::BTreeMap::new();
        for spec in self.vms.values().map(|vm| &vm.spec).filter(may_lack) {
            for node in self.known_owners(spec) {
                let Some(need) = unmet(spec, true, node) else { continue };
                found.entry((node.name.clone(), need.to_string())).or_insert(&spec.name);
            }
        }
        let sentence = |((node, need), vm): ((String, String), &String)| {
            let text = format!("VM {vm} cannot start on or fail over to {node}, which {need}");
            (node, text)
        };
        found.into_iter().map(sentence).collect()
    }
}
