//! The state file sections of one disk. Like any virtio device, a virtio disk has one section for the device and one
//! for its transport. A disk on another bus has only the section `disk.N`.

use bellwether_statefile::{Section, Sections};

use super::LoadError;
use super::unit::{UnitState, take};
use crate::devices::StateError;
use crate::devices::block::{Block, DiskV1};
use crate::devices::saved::{SavedDevice, SavedError, encode, section_name};
use crate::kvm::KvmError;
use crate::machine::slots::DiskUnit;

pub enum DiskState {
    Virtio(UnitState<Block>),
    Other(DiskV1),
}

impl DiskUnit {
    fn instance(&self) -> Option<usize> {
        Some(self.device.disk().index())
    }

    /// The disk's state. The guest must be paused, and the disk drained.
    pub fn state(&self) -> DiskState {
        match &self.virtio {
            Some(unit) => DiskState::Virtio(UnitState {
                transport: unit.transport.save(),
                device: unit.device.save(),
            }),
            None => DiskState::Other(self.device.save_disk()),
        }
    }

    pub fn save(&self) -> Result<Vec<Section>, SavedError> {
        Ok(match &self.virtio {
            Some(unit) => unit.save(self.instance())?.into(),
            None => vec![encode(self.instance(), &self.device.save_disk())?],
        })
    }

    pub fn take(&self, sections: &mut Sections) -> Result<DiskState, LoadError> {
        Ok(match &self.virtio {
            Some(unit) => DiskState::Virtio(unit.take(sections, self.instance())?),
            None => DiskState::Other(take(sections, self.instance())?),
        })
    }

    pub fn make_way(&self, state: &DiskState) -> Result<(), KvmError> {
        match (&self.virtio, state) {
            (Some(unit), DiskState::Virtio(state)) => unit.transport.make_way(&state.transport),
            _ => Ok(()),
        }
    }

    pub fn restore(&self, state: &DiskState) -> Result<(), SavedError> {
        let restored = match (&self.virtio, state) {
            (Some(unit), DiskState::Virtio(state)) => return unit.restore(state, self.instance()),
            (None, DiskState::Other(state)) => self.device.restore_disk(*state),
            _ => Err(StateError::OtherBus),
        };
        let kind = section_name::<DiskV1>(self.instance());
        restored.map_err(|why| SavedError::Mismatch { kind, why })
    }
}
