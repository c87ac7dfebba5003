//! Guest memory: how a VM gets it, how it is saved, and how it comes back on demand.
//!
//! ```text
//!                 memfd (sealed: cannot shrink or grow)
//!                    | MAP_SHARED, one mapping per region
//!   KVM slots -------+------- devices (vm-memory)      both fault through the same mapping
//!                    |
//!      save_memory --+-- LazyRestore (userfaultfd)
//!             |              |  a fault: read the chunk, check it, hand it out
//!          state file     state file
//! ```
//!
//! - [`GuestRam`] owns the memory.
//! - [`save_memory`] writes it into a state file, several threads at once, past the page cache.
//! - [`Copier`] does so while the guest runs, in rounds; a [`DirtyLog`] tells what changed.
//! - [`Ahead`] loads what a source tells of before its file is sealed.
//! - [`LazyRestore`] gives it back: the VM starts at once, pages come when they are touched, the
//!   rest in the background. A page that cannot be read never becomes zeros.
//!
//! This is one of the crates that may use `unsafe`; each block says why it is sound.

mod ahead;
mod behind;
mod bitmap;
mod crew;
mod dirty;
mod faults;
mod free;
mod huge;
mod loader;
mod mapping;
mod pace;
mod parts;
mod pool;
mod precopy;
mod ram;
mod restore;
mod save;
mod userfault;
mod wanted;

pub use ahead::{Ahead, AheadError, AheadStats};
pub use bitmap::DirtyBitmap;
pub use dirty::{DirtyLog, DirtyWords, PageSet, collect_dirty, dirty_words, take_dirty};
pub use free::FreePages;
pub use huge::{HugePageError, probe_huge_pages};
pub use pace::{RateLimit, StopSignal};
pub use precopy::{Buffers, Copier, Pace, Piece, PieceSink, PreCopyError, RoundStats};
pub use ram::{
    GuestMemory, GuestRam, MEMORY_STEP, RAM_ABOVE_4G_START, RAM_BELOW_4G_MAX, RamError, ram_regions,
};
pub use restore::{
    EventSink, LazyEvent, LazyOptions, LazyRestore, LoadError, LoadPhase, Progress, RestoreError,
    RestoreMode, UserfaultSource,
};
pub use save::{SaveError, SaveOptions, SaveStats, save_memory};
pub use userfault::Userfaultfd;
