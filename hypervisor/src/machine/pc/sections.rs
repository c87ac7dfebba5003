//! The devices that only `pc-1` has, as sections of a state file.

use std::sync::Arc;

use bellwether_statefile::{Section, Sections, StateFileError};

use crate::devices::saved::{SavedDevice, SavedError, SavedForm, decode, encode, mismatch};

/// Why a device's state cannot be taken from the sections of a state file.
#[derive(Debug, thiserror::Error)]
pub enum SectionError {
    #[error(transparent)]
    File(#[from] StateFileError),
    #[error(transparent)]
    Saved(#[from] SavedError),
}

/// A closure that restores a device from its decoded state.
pub type Restore = Box<dyn Fn() -> Result<(), SavedError>>;

/// A device that is saved as one section. The trait hides the type of its saved form.
pub(super) trait Sectioned: Send + Sync {
    fn section(&self) -> Result<Section, SavedError>;
    fn take(self: Arc<Self>, sections: &mut Sections) -> Result<Restore, SectionError>;
}

impl<D: SavedDevice + Send + Sync + 'static> Sectioned for D {
    fn section(&self) -> Result<Section, SavedError> {
        encode(None, &self.save())
    }

    fn take(self: Arc<Self>, sections: &mut Sections) -> Result<Restore, SectionError> {
        let state: D::Form = decode(&sections.take(D::Form::KIND)?)?;
        Ok(Box::new(move || self.restore(&state).map_err(mismatch::<D::Form>)))
    }
}
