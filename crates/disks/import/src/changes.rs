//! The changes of a disk since a copy was made, and the file that carries them to the copy.
//!
//! ```text
//! differencing VHDX, dirty bitmap, qcow2 overlay, or hashes --> Ranges --> ChangeSet --> file --> StoredChanges
//! ```

mod hashes;
mod overlay;
mod ranges;
mod set;

pub(crate) use self::hashes::compare;
pub use self::hashes::{BlockHasher, HASHED_BLOCK_BYTES};
pub use self::overlay::Overlay;
pub use self::ranges::Ranges;
pub use self::set::{ChangeSet, StoredChanges};
