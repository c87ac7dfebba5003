//! The NICs of a machine, of either model.

use std::sync::Arc;

use bellwether_types::vm::{MachineType, NicModel, NicSpec};
use bellwether_types::{LinkState, Mac, NICS_MAX};

use super::{Devices, Plugs, Unit};
use crate::base::layout::SLOT_NICS;
use crate::devices::e1000::E1000;
use crate::devices::net::{Net, Tap};
use crate::devices::pci::PciDevice;
use crate::devices::virtio::VirtioPci;
use crate::kvm::KvmError;
use crate::machine::{MachineError, host};

pub struct NicUnit {
    /// The NIC's PCI slot.
    pub slot: usize,
    pub device: Nic,
}

pub enum Nic {
    Virtio(Unit<Net>),
    E1000(Arc<E1000>),
}

impl Nic {
    pub fn model(&self) -> NicModel {
        match self {
            Self::Virtio(_) => NicModel::Virtio,
            Self::E1000(_) => NicModel::E1000,
        }
    }

    pub fn mac(&self) -> Mac {
        match self {
            Self::Virtio(unit) => unit.device.mac(),
            Self::E1000(nic) => nic.mac(),
        }
    }

    pub fn set_link(&self, state: LinkState) {
        match self {
            Self::Virtio(unit) => unit.device.set_link(state),
            Self::E1000(nic) => nic.set_link(state),
        }
    }

    /// Connects the NIC's tap and announces its MAC address. Call it when the guest starts to run.
    pub fn connect(&self) {
        match self {
            Self::Virtio(unit) => unit.device.connect(),
            Self::E1000(nic) => nic.connect(),
        }
    }

    /// Whether a guest driver uses the NIC.
    pub fn is_active(&self) -> bool {
        match self {
            Self::Virtio(unit) => unit.transport.is_active(),
            Self::E1000(nic) => nic.is_active(),
        }
    }

    pub fn transport(&self) -> Option<&Arc<VirtioPci>> {
        match self {
            Self::Virtio(unit) => Some(&unit.transport),
            Self::E1000(_) => None,
        }
    }

    fn function(&self) -> Arc<dyn PciDevice> {
        match self {
            Self::Virtio(unit) => Arc::clone(&unit.transport) as _,
            Self::E1000(nic) => Arc::clone(nic) as _,
        }
    }
}

impl Plugs {
    pub fn nics(&self) -> Vec<Arc<NicUnit>> {
        self.plugged.lock().nics.clone()
    }

    /// Puts a NIC onto the bus. Its tap is not connected yet.
    pub fn add_nic(&self, spec: NicSpec) -> Result<Arc<NicUnit>, MachineError> {
        let number = spec.slot_at(0);
        self.check_free(SLOT_NICS, number, NICS_MAX)?;
        let slot = SLOT_NICS + number;
        let device = match spec.options.model {
            NicModel::Virtio => Nic::Virtio(self.host.nic(number, &spec)?),
            NicModel::E1000 => Nic::E1000(Arc::new(self.e1000(slot, &spec)?)),
        };
        self.pci.set(slot, Some(device.function()));
        let unit = Arc::new(NicUnit { slot, device });
        let mut plugged = self.plugged.lock();
        plugged.devices.nics.push(spec);
        plugged.nics.push(Arc::clone(&unit));
        Ok(unit)
    }

    fn e1000(&self, slot: usize, spec: &NicSpec) -> Result<E1000, MachineError> {
        if self.host.machine != MachineType::Pc1 {
            return Err(MachineError::E1000NeedsPc);
        }
        let mac = spec.mac.ok_or(MachineError::NoMac)?;
        let tap = Tap::of(spec, 1)?.remove(0);
        let (memory, gate) = (self.host.ram.memory().clone(), Arc::clone(&self.host.gate));
        E1000::new(tap, mac, &spec.options, memory, gate, self.pci.intx(slot, E1000::PIN))
            .map_err(host("start a NIC's thread"))
    }

    /// Takes a NIC off the bus. Afterwards the NIC no longer accesses guest memory.
    pub fn detach_nic(&self, unit: &NicUnit) -> Result<(), KvmError> {
        match &unit.device {
            Nic::Virtio(unit) => self.detach(unit),
            Nic::E1000(nic) => {
                self.pci.set(unit.slot, None);
                nic.retire();
                Ok(())
            }
        }
    }

    /// Removes the NICs that `known` does not list with the same slot and model. Returns true if there were any.
    pub(super) fn clear_out_nics(&self, known: &Devices) -> Result<bool, KvmError> {
        let mut strangers = self.nics();
        strangers.retain(|unit| {
            let place = known.nic(unit).map(|nic| (SLOT_NICS + nic.slot_at(0), nic.options.model));
            place != Some((unit.slot, unit.device.model()))
        });
        for unit in &strangers {
            self.detach_nic(unit)?;
            self.remove(unit.slot);
        }
        Ok(!strangers.is_empty())
    }
}
