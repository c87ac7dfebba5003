//! The state file of a VM: the complete state of a paused VM, in one file on shared storage.
//!
//! A save writes it, a migration passes it from the source to the destination node, and a restore reads it. The
//! file is self-describing, and a checksum covers every significant byte, so a torn, truncated, foreign or corrupt
//! file causes a clear error.
//!
//! ```text
//! offset
//! 0         header slot A   written unsealed when the file is created
//! 4096      header slot B   written when the file is sealed; its blake3 is the file's hash
//! 8192      chunk table     16 bytes for each 256 KiB of memory: which pages are there, checksum
//! (64 KiB)  memory          region after region at fixed offsets; zero pages are left out (holes)
//!           segments        format 2: pages that were written again while the guest ran
//!           sections        the payload of each device section; the segment table
//!           section table   (kind, version, offset, length, checksum, name) of each section
//! ```
//!
//! The sealed header contains the lengths and checksums of both tables, and the tables contain the checksums of
//! everything else. The hash of the header therefore identifies the whole file. The replicated state stores that
//! hash.
//!
//! | type | owns | after a crash |
//! |---|---|---|
//! | [`StateFileWriter`] | the unsealed file | the file is unsealed and no reader accepts it; delete it |
//! | [`SealedFile`] | nothing, it is a receipt | the file is complete, as the hash proves |
//! | [`StateFile`] | a read-only view | nothing changed |
//! | [`TailFile`] | a read-only view of an unsealed file | nothing changed |
//!
//! With a cluster's [`StateKey`], memory and device state are encrypted (format 3), but the header and the tables
//! are not. An authentication tag then replaces each checksum. In a file that is kept for long, memory can also be
//! compressed chunk by chunk (format 4).
//!
//! The format is specified in [`header`], [`chunk`], [`segment`] and [`section`]. All numbers are little-endian.
//! The magic, format version, architecture, serial and header checksum keep their offsets in every future version,
//! so that an old reader can report a file as newer rather than damaged.
#![forbid(unsafe_code)]

mod buffer;
mod bytes;
pub mod chunk;
mod cipher;
mod error;
pub mod export;
pub mod header;
mod io;
mod keys;
mod layout;
mod packed;
mod reader;
mod rounds;
pub mod section;
pub mod segment;
mod sparse;
mod tables;
mod tail;
mod writer;

pub use bellwether_broker::fs::SpaceReserve;
pub use buffer::AlignedBuf;
pub use chunk::{CHUNK_PAGES, CHUNK_SIZE, ChunkEntry, PAGE_SIZE};
pub use cipher::{Encryption, FileKey, StateKey};
pub use error::{FormatError, StateFileError};
pub use export::{Export, adopt};
pub use header::{
    FORMAT_ENCRYPTED, FORMAT_FIXED, FORMAT_PACKED, FORMAT_ROUNDS, FORMAT_VERSION, Header, Identity,
};
pub use keys::KeyService;
pub use layout::{ChunkPlace, Layout, LayoutError, MemoryRegion, REGIONS_MAX};
pub use reader::{ChunkFailure, Expect, Inspection, Known, StateFile};
pub use rounds::{Rounds, STRETCH_MAX, Segment, Stretch};
pub use section::{Section, Sections};
pub use segment::{PageVersion, SEGMENT_PAGES_MAX, SegmentBuffer, SegmentRef};
pub use sparse::SparsePages;
pub use tables::{ChunkTable, Differences, SegmentTable};
pub use tail::TailFile;
pub use writer::{Form, GROUP_CHUNKS, MemoryWriter, SealedFile, StateFileWriter, WriteCounts};
