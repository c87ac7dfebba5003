//! Guest memory: allocation, saving, and on-demand restore.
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
//! - [`GuestRam`] owns the memory, and [`collapse_in_background`] gives it huge pages.
//! - [`save_memory`] writes it to a state file, on several threads, with direct I/O.
//! - [`Copier`] writes it in rounds while the guest runs. A [`DirtyLog`] reports the dirty pages.
//! - [`BatchSender`] and [`BatchReceiver`] move it over a connection instead.
//! - [`Ahead`] prefetches the pieces that the source announces before its file is sealed.
//! - [`LazyRestore`] restores it. The VM starts immediately, pages are loaded when they are touched, and the rest
//!   is loaded in the background. A page that cannot be read is never replaced by zeros.
//!
//! This is one of the crates that may use `unsafe`; each block says why it is sound.

mod ahead;
mod behind;
mod bitmap;
mod collapse;
mod dirty;
mod faults;
mod free;
mod huge;
mod loader;
mod mapping;
mod parts;
mod pool;
mod precopy;
mod ram;
mod rate_limit;
mod restore;
mod save;
mod stream;
mod userfault;
mod wanted;
mod workers;

pub use ahead::{Ahead, AheadError, AheadStats};
pub use bitmap::{DirtyBitmap, is_whole, mark_dirty};
pub use collapse::collapse_in_background;
pub use dirty::{DirtyLog, DirtyWords, PageSet, collect_dirty, dirty_words, take_dirty};
pub use free::FreePages;
pub use huge::{HugePageError, probe_huge_pages};
pub use precopy::{Buffers, Copier, Pace, Piece, PieceSink, PreCopyError, RoundStats};
pub use ram::{
    GuestMemory, GuestRam, MEMORY_STEP, RAM_ABOVE_4G_START, RAM_BELOW_4G_MAX, RamError, ram_regions,
};
pub use rate_limit::{RateLimit, StopSignal};
pub use restore::{
    EventSink, LazyEvent, LazyOptions, LazyRestore, LoadError, LoadPhase, Progress, RestoreError,
    RestoreMode, UserfaultSource,
};
pub use save::{SaveError, SaveOptions, SaveStats, save_memory};
pub use stream::{BatchError, BatchReceiver, BatchSender, BatchSink};
pub use userfault::Userfaultfd;

/// Performs the setup that needs the host's files or a capability. Call it before the process enters its jail. If
/// it fails, restores load all memory before the guest starts.
pub fn prepare_for_jail() -> std::io::Result<()> {
    huge::are_enabled();
    huge::khugepaged_hides_data();
    Userfaultfd::reserve()
}
