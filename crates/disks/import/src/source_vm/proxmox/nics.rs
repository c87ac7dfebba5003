//! The NICs of a Proxmox VE VM.

use bellwether_proto::v1;
use bellwether_types::text::excerpt;

use super::Reader;
use super::config::{Properties, words};
use crate::Error;
use crate::source_vm::common::{self, listed};
use crate::source_vm::{kvm, vlans};

const MODELS: [&str; 14] = [
    "virtio",
    "e1000",
    "e1000e",
    "e1000-82540em",
    "e1000-82544gc",
    "e1000-82545em",
    "i82551",
    "i82557b",
    "i82559er",
    "ne2k_isa",
    "ne2k_pci",
    "pcnet",
    "rtl8139",
    "vmxnet3",
];
/// One Mbit/s in the unit of `rate`, which is MiB/s.
const MBIT: f64 = 1e6 / 8.0 / 1_048_576.0;
/// The PCI slot of `net0`.
const FIRST_SLOT: u8 = 18;
/// Later NICs are behind a bridge.
const NICS_ON_FIRST_BUS: u8 = 6;

impl Reader<'_> {
    pub(super) fn read_nics(&mut self) -> Result<(), Error> {
        let is_q35 = self.settings.get("machine").is_some_and(|machine| machine.contains("q35"));
        let mut untagged = Vec::new();
        let mut filtered = Vec::new();
        for key in self.settings.numbered("net") {
            let Some(options) = self.settings.take_options(&key, "model") else { continue };
            let mut nic = self.read_nic(options)?;
            nic.linux_names = linux_names(&key, is_q35);
            nic.linux_names.push(format!("eth{}", self.vm.nics.len()));
            if nic.network.is_empty() {
                self.vm.differences.push(format!("the user-mode NAT of {} is not kept", nic.label));
            } else if nic.vlan == 0 && nic.trunk.is_empty() {
                untagged.push(key.clone());
            }
            if !nic.may_spoof {
                filtered.push(key);
            }
            self.vm.nics.push(nic);
        }
        if !untagged.is_empty() {
            self.vm.differences.push(format!(
                "tagged frames, which a VLAN-aware bridge passed to {}, are not kept; if the guest uses VLANs, \
                 list them in `trunks` at the source",
                listed(&untagged)
            ));
        }
        if !filtered.is_empty() {
            self.vm.differences.push(format!(
                "firewall rules for {} are not kept, and the guest cannot send from other MAC addresses there",
                listed(&filtered)
            ));
        }
        Ok(())
    }

    fn read_nic(&mut self, mut options: Properties<'_>) -> Result<v1::SourceNic, Error> {
        let label = excerpt(options.key);
        let mut model = options.take("model").unwrap_or("e1000");
        let mut mac = options.take("macaddr").unwrap_or_default();
        // `virtio=MAC` is short for both.
        for name in MODELS {
            if let Some(address) = options.take(name) {
                model = name;
                mac = address;
            }
        }
        let vlan = options.take_parsed("tag", vlans::vlan)?.unwrap_or(0);
        let tagged = words(options.take("trunks").unwrap_or_default());
        let nic = v1::SourceNic {
            mac: common::mac(&mut self.vm, &label, mac),
            network: options.take("bridge").unwrap_or_default().into(),
            vlan: vlan.into(),
            trunk: vlans::trunk(&mut self.vm, &label, tagged, vlan),
            model: self.guest.nic_model(model == "virtio").as_str().into(),
            is_down: options.take_flag("link_down") == Some(true),
            // Only the firewall filters source addresses.
            may_spoof: options.take_flag("firewall") != Some(true),
            mbit_s: options.take_parsed("rate", |text| kvm::rate(text, MBIT))?.unwrap_or(0),
            linux_names: Vec::new(),
            label,
        };
        kvm::note_new_model(&mut self.vm, &nic, model);
        self.unknown.extend(options.rest(&[]));
        Ok(nic)
    }
}

/// The names that systemd derives from the NIC's PCI address. On Q35, its bridge follows four ports and another bridge.
fn linux_names(key: &str, is_q35: bool) -> Vec<String> {
    let Ok(number) = key.trim_start_matches("net").parse::<u8>() else { return Vec::new() };
    let (bus, slot) = match number.checked_sub(NICS_ON_FIRST_BUS) {
        None => (0, FIRST_SLOT + number),
        Some(behind_bridge) => (1, behind_bridge + 1),
    };
    if is_q35 {
        // Only systemd 257 and later find the slot there.
        vec![format!("enp{}s{slot}", bus + 6), format!("ens{slot}")]
    } else {
        vec![format!("ens{slot}"), format!("enp{bus}s{slot}")]
    }
}
