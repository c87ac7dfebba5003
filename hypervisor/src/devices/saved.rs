//! Encodes and decodes each device's saved state as a section of the state file.

use std::convert::Infallible;

use bellwether_statefile::Section;
use postcard::{DeserializerError, SerializerError, UnexpectedEnd};
use serde::{Serialize, de::DeserializeOwned};

use super::StateError;

type DecodeError = DeserializerError<UnexpectedEnd, Infallible>;
/// A decoded value, and the bytes that follow it.
pub type Taken<'a, T> = Result<(T, &'a [u8]), DecodeError>;

/// A type that holds a device's saved state. Once released, a pair of kind and version never changes its meaning.
pub trait SavedForm: Serialize + DeserializeOwned {
    const KIND: &'static str;
    const VERSION: u32;

    /// Decodes an older version of the saved state, and converts it to this type. Returns `None` for an unknown
    /// version.
    fn take_earlier(_version: u32, _bytes: &[u8]) -> Option<Taken<'_, Self>> {
        None
    }
}

/// A virtio device whose state is saved as one section of the state file.
pub trait SavedDevice {
    type Form: SavedForm;

    /// Returns the device's state. The guest must be paused, and the device idle.
    fn save(&self) -> Self::Form;

    /// Restores the state, or explains why it does not fit this device.
    fn restore(&self, state: &Self::Form) -> Result<(), StateError>;
}

/// Why a device's state cannot be saved to, or restored from, its section of a state file.
#[derive(Debug, thiserror::Error)]
pub enum SavedError {
    #[error("section {kind} has version {found}; this VMM supports version {known}")]
    Version { kind: String, found: u32, known: u32 },
    #[error("section {kind} cannot be decoded: {source}")]
    Decode { kind: String, source: DecodeError },
    #[error("section {kind} cannot be encoded: {source}")]
    Encode { kind: String, source: SerializerError<Infallible, Infallible> },
    #[error("section {kind}: {why}")]
    Mismatch { kind: String, why: StateError },
}

/// Builds the error for saved state that does not fit the device. Only for devices that a VM has just one of.
pub fn mismatch<T: SavedForm>(why: StateError) -> SavedError {
    SavedError::Mismatch { kind: T::KIND.into(), why }
}

/// The section's name: the device's kind, followed by an instance number if a VM can have several such devices.
pub fn section_name<T: SavedForm>(instance: Option<usize>) -> String {
    match instance {
        Some(instance) => format!("{}.{instance}", T::KIND),
        None => T::KIND.to_owned(),
    }
}

/// Encodes a device's saved state as a section of a state file.
pub fn encode<T: SavedForm>(instance: Option<usize>, state: &T) -> Result<Section, SavedError> {
    let kind = section_name::<T>(instance);
    match postcard::to_vec(state) {
        Ok(bytes) => Ok(Section { kind, version: T::VERSION, bytes }),
        Err(source) => Err(SavedError::Encode { kind, source }),
    }
}

/// Decodes a saved form; bytes that are left over are an error.
pub fn decode<T: SavedForm>(section: &Section) -> Result<T, SavedError> {
    let kind = || section.kind.clone();
    let (found, known) = (section.version, T::VERSION);
    let taken = if found == known {
        Some(postcard::take_from_bytes(&section.bytes))
    } else {
        T::take_earlier(found, &section.bytes)
    };
    let taken = taken.ok_or_else(|| SavedError::Version { kind: kind(), found, known })?;
    let (state, rest) = taken.map_err(|source| SavedError::Decode { kind: kind(), source })?;
    if !rest.is_empty() {
        let why = StateError::TrailingBytes { bytes: rest.len() };
        return Err(SavedError::Mismatch { kind: kind(), why });
    }
    Ok(state)
}

#[cfg(test)]
pub(crate) mod tests {
    use std::path::Path;

    use super::*;

    /// Decodes a file in `tests/golden/devices`, which is named `KIND.vVERSION`. With `BELLWETHER_BLESS`, a missing
    /// file is created from `state`; an existing one is never changed.
    pub(crate) fn golden<T: SavedForm>(name: &str, state: &T) -> T {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/devices").join(name);
        if std::env::var_os("BELLWETHER_BLESS").is_some() && !path.exists() {
            std::fs::write(&path, encode(None, state).unwrap().bytes).unwrap();
        }
        let (kind, version) = name.rsplit_once(".v").unwrap();
        assert_eq!(kind, T::KIND);
        let (version, bytes) = (version.parse().unwrap(), std::fs::read(path).unwrap());
        decode(&Section { kind: kind.into(), version, bytes }).unwrap()
    }
}
