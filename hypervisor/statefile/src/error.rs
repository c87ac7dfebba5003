//! The errors of state files, with a variant for each cause.

use std::io;
use std::path::{Path, PathBuf};

use crate::header::FORMAT_VERSION;
use crate::layout::LayoutError;

/// A state file could not be written, opened or read.
#[derive(Debug, thiserror::Error)]
pub enum StateFileError {
    /// An I/O error, such as a full storage or a missing permission.
    #[error("{operation} of state file {}: {source}", path.display())]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
    /// The file can be read, but it is not what was expected.
    #[error("state file {}: {problem}", path.display())]
    Invalid { path: PathBuf, problem: FormatError },
}

impl StateFileError {
    /// The format error, or `None` for an I/O error.
    pub fn problem(&self) -> Option<&FormatError> {
        match self {
            Self::Invalid { problem, .. } => Some(problem),
            Self::Io { .. } => None,
        }
    }
}

/// Wraps an I/O error with the operation and the file's path.
pub(crate) fn io_error(
    operation: &'static str,
    path: &Path,
) -> impl FnOnce(io::Error) -> StateFileError {
    move |source| StateFileError::Io { operation, path: path.to_owned(), source }
}

/// Wraps a format error with the file's path.
pub(crate) fn invalid(path: &Path) -> impl FnOnce(FormatError) -> StateFileError {
    move |problem| StateFileError::Invalid { path: path.to_owned(), problem }
}

/// Why a file is not the state file that was asked for, and what to do about it.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FormatError {
    #[error("is not a state file of Bellwether (no magic number); check the path")]
    NotAStateFile,
    #[error(
        "both headers are damaged (bad checksum); the file cannot be restored, use another one \
         or start the VM from its disks"
    )]
    HeaderDamaged,
    #[error(
        "was written by a newer Bellwether in format {found}, and this release reads up to {FORMAT_VERSION}; \
         restore it on an upgraded node"
    )]
    NewerFormat { found: u32 },
    #[error(
        "was written on architecture {found}, but this host is {ours}; restore it on a host of the same architecture"
    )]
    OtherArchitecture { found: u32, ours: u32 },
    #[error(
        "has a page size of {pages} and chunks of {chunks} bytes, which this build cannot read"
    )]
    OtherSizes { pages: u32, chunks: u32 },
    #[error("has an inconsistent header ({what}); the file cannot be restored")]
    Inconsistent { what: &'static str },
    #[error("has an invalid memory layout: {0}")]
    Memory(#[from] LayoutError),
    #[error(
        "belongs to VM {found}, not to VM {expected}; check the path; nothing was \
         restored"
    )]
    OtherVm { found: String, expected: String },
    #[error(
        "has epoch {found_epoch} generation {found_generation}, expected {wanted}; it is an older \
         or newer save of the same VM, and would restore the wrong state"
    )]
    OtherGeneration { found_epoch: u64, found_generation: u64, wanted: String },
    #[error(
        "is not sealed: the save was interrupted or is still in progress; an interrupted save cannot be restored and can be deleted"
    )]
    NotSealed,
    #[error(
        "is encrypted with the key {found}, and this cluster has the key {ours}; restore it in the \
         cluster that saved it"
    )]
    OtherKey { found: String, ours: String },
    #[error(
        "is encrypted, and this VMM was given no key; restore it in the cluster that saved it, or with \
         that cluster's key"
    )]
    NoKey,
    #[error("is encrypted, and its key is unavailable: {0}")]
    KeyUnavailable(String),
    #[error("is {found} bytes long instead of {expected}: truncated or extended; use another copy")]
    WrongLength { found: u64, expected: u64 },
    #[error("has the hash {found}, expected {expected}: it is not the file that was sealed")]
    OtherHash { found: String, expected: String },
    #[error("has a damaged {table} table (bad checksum); the file cannot be restored")]
    TableDamaged { table: &'static str },
    #[error("section {kind:?} is damaged (bad checksum); the file cannot be restored")]
    SectionDamaged { kind: String },
    #[error("has a section of the unknown kind {kind} ({name:?}); restore it on an upgraded node")]
    UnknownSection { kind: u32, name: String },
    #[error("has the section {kind:?} twice; the file cannot be restored")]
    DuplicateSection { kind: String },
    #[error("cannot hold section {kind:?}: {why}")]
    BadSection { kind: String, why: &'static str },
    #[error("lacks the section {kind:?}; the VM's devices differ from those it was saved with")]
    SectionMissing { kind: String },
    #[error(
        "has sections that match no device: {kinds}; the VM's devices differ from those it was saved with"
    )]
    SectionsLeft { kinds: String },
    #[error(
        "memory chunk {chunk} is damaged (bad checksum); the VM cannot continue; start it from its disks"
    )]
    ChunkDamaged { chunk: u64 },
    #[error(
        "segment at offset {offset} is damaged ({what}); the VM cannot continue; start it from its disks"
    )]
    SegmentDamaged { offset: u64, what: &'static str },
    #[error(
        "segment at offset {offset} belongs to another save ({found}, expected {expected}); the file \
         cannot be restored"
    )]
    ForeignSegment { offset: u64, found: String, expected: String },
    #[error(
        "segment at offset {offset} has the unsupported version {found}; restore it on \
         an upgraded node"
    )]
    NewerSegment { offset: u64, found: u32 },
    #[error(
        "page {page} is damaged (bad checksum); the VM cannot continue; start it from its disks"
    )]
    PageDamaged { page: u64 },
    #[error("has no memory chunk {chunk}, its memory has {count} chunks")]
    NoSuchChunk { chunk: u64, count: u64 },
}
