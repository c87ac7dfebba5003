//! Saves a virtio device and its transport as two sections of a state file. The transport's section is numbered by
//! its slot. The device's section is numbered if the VM can have several devices of its kind.

use bellwether_statefile::{Section, Sections};

use super::LoadError;
use crate::devices::StateError;
use crate::devices::saved::{SavedDevice, SavedError, SavedForm, decode, encode, section_name};
use crate::devices::virtio::VirtioPciV1;
use crate::kvm::KvmError;
use crate::machine::slots::Unit;

/// The decoded state of a virtio device and its transport.
pub struct UnitState<D: SavedDevice> {
    pub transport: VirtioPciV1,
    pub device: D::Form,
}

impl<D: SavedDevice> Unit<D> {
    pub fn save(&self, instance: Option<usize>) -> Result<[Section; 2], SavedError> {
        let transport = encode(Some(self.instance()), &self.transport.save())?;
        Ok([transport, encode(instance, &self.device.save())?])
    }

    pub fn take(
        &self,
        sections: &mut Sections,
        instance: Option<usize>,
    ) -> Result<UnitState<D>, LoadError> {
        let transport = take(sections, Some(self.instance()))?;
        Ok(UnitState { transport, device: take(sections, instance)? })
    }

    /// Like `take`, for a device that older VMM versions did not save.
    pub fn take_if_present(
        &self,
        sections: &mut Sections,
    ) -> Result<Option<UnitState<D>>, LoadError> {
        let Some(transport) = take_if_present(sections, Some(self.instance()))? else {
            return Ok(None);
        };
        Ok(Some(UnitState { transport, device: take(sections, None)? }))
    }

    /// Prepares the virtio transport for restoring `state`, which unmaps the device if its BAR or queues must change.
    /// If the saved VM did not have this device, always unmaps it, because the saved guest may have given its addresses
    /// to other devices.
    pub fn make_way_if_present(&self, state: Option<&UnitState<D>>) -> Result<(), KvmError> {
        match state {
            Some(state) => self.transport.make_way(&state.transport),
            None => self.transport.unmap(),
        }
    }

    pub fn restore_if_present(&self, state: Option<&UnitState<D>>) -> Result<(), SavedError> {
        state.map_or(Ok(()), |state| self.restore(state, None))
    }

    pub fn restore(&self, state: &UnitState<D>, instance: Option<usize>) -> Result<(), SavedError> {
        self.device.restore(&state.device).map_err(mismatch::<D::Form>(instance))?;
        self.transport
            .restore(&state.transport)
            .map_err(mismatch::<VirtioPciV1>(Some(self.instance())))
    }
}

/// Takes and decodes a section that must be there.
pub fn take<T: SavedForm>(
    sections: &mut Sections,
    instance: Option<usize>,
) -> Result<T, LoadError> {
    Ok(decode(&sections.take(&section_name::<T>(instance))?)?)
}

/// Like `take`, for a section that older builds did not write.
pub fn take_if_present<T: SavedForm>(
    sections: &mut Sections,
    instance: Option<usize>,
) -> Result<Option<T>, SavedError> {
    sections.take_if_present(&section_name::<T>(instance)).as_ref().map(decode).transpose()
}

pub(super) fn mismatch<T: SavedForm>(instance: Option<usize>) -> impl Fn(StateError) -> SavedError {
    move |why| SavedError::Mismatch { kind: section_name::<T>(instance), why }
}
