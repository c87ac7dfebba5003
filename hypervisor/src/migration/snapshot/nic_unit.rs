//! The state file sections of one NIC. A virtio NIC has two, like any virtio device: one for the device and one for its
//! transport. An e1000 has only `e1000.N`.

use bellwether_statefile::{Section, Sections};

use super::LoadError;
use super::unit::{UnitState, mismatch, take};
use crate::base::layout::SLOT_NICS;
use crate::devices::StateError;
use crate::devices::e1000::E1000V1;
use crate::devices::net::Net;
use crate::devices::saved::{SavedDevice, SavedError, encode};
use crate::kvm::KvmError;
use crate::machine::slots::{Nic, NicUnit};

pub enum NicState {
    Virtio(UnitState<Net>),
    E1000(Box<E1000V1>),
}

impl NicUnit {
    fn instance(&self) -> Option<usize> {
        Some(self.slot - SLOT_NICS)
    }

    pub fn save(&self) -> Result<Vec<Section>, SavedError> {
        Ok(match &self.device {
            Nic::Virtio(unit) => unit.save(self.instance())?.into(),
            Nic::E1000(nic) => vec![encode(self.instance(), &nic.save())?],
        })
    }

    pub fn take(&self, sections: &mut Sections) -> Result<NicState, LoadError> {
        Ok(match &self.device {
            Nic::Virtio(unit) => NicState::Virtio(unit.take(sections, self.instance())?),
            Nic::E1000(_) => NicState::E1000(Box::new(take(sections, self.instance())?)),
        })
    }

    pub fn make_way(&self, state: &NicState) -> Result<(), KvmError> {
        match (self.device.transport(), state) {
            (Some(transport), NicState::Virtio(saved)) => transport.make_way(&saved.transport),
            _ => Ok(()),
        }
    }

    pub fn restore(&self, state: &NicState) -> Result<(), SavedError> {
        match (&self.device, state) {
            (Nic::Virtio(unit), NicState::Virtio(state)) => unit.restore(state, self.instance()),
            (Nic::E1000(nic), NicState::E1000(state)) => {
                nic.restore(state).map_err(mismatch::<E1000V1>(self.instance()))
            }
            _ => Err(mismatch::<E1000V1>(self.instance())(StateError::OtherNicModel)),
        }
    }
}
