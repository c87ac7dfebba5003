//! Saves guest memory to a state file.
//!
//! The threads take the memory in order, up to 1 MiB at a time. They skip ranges that the memfd never allocated (found
//! with `SEEK_DATA`), and omit zero pages. They checksum the rest, and write it straight from guest memory with
//! O_DIRECT.
//!
//! `SEEK_HOLE` is not used: it scans allocated memory page by page up to the next hole, which would delay the first
//! write. The price is that a hole inside a 256 KiB chunk with data is read, and reading it allocates it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bellwether_statefile::{CHUNK_SIZE, GROUP_CHUNKS, Layout, StateFileError, StateFileWriter};
use parking_lot::Mutex;

use crate::ram::{Content, GuestRam, MappedRegion, RamError};
use crate::workers::{self, Caller};

/// Options of a save.
#[derive(Clone, Copy, Debug)]
pub struct SaveOptions {
    /// Writer threads, at least one.
    pub threads: usize,
    /// Use direct I/O if the file system supports it.
    pub direct: bool,
}

impl Default for SaveOptions {
    fn default() -> Self {
        // Use four threads even on hosts with fewer cores: while some wait for the storage, others compute checksums.
        Self { threads: 4, direct: true }
    }
}

/// Statistics of a save.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SaveStats {
    /// The size of guest memory.
    pub memory_bytes: u64,
    /// The number of pages in the file, which omits zero pages.
    pub present_pages: u64,
    /// The bytes written. This includes short runs of zero pages, which are written to avoid splitting a request.
    pub written_bytes: u64,
    /// Number of write system calls.
    pub requests: u64,
    /// Whether the file system accepted O_DIRECT.
    pub direct: bool,
    pub elapsed: Duration,
}

/// Guest memory could not be saved.
#[derive(Debug, thiserror::Error)]
pub enum SaveError {
    #[error("save of guest memory: it is still being restored; retry when the restore is complete")]
    StillLoading,
    #[error("save of guest memory: it is incomplete because its restore failed")]
    LoadFailed,
    #[error("save of guest memory: state file {path} does not match the VM's memory regions")]
    OtherMemory { path: String },
    #[error("save of guest memory: {0}")]
    File(#[from] StateFileError),
    #[error("save of guest memory: {0}")]
    Ram(#[from] RamError),
}

/// Writes all guest memory to the file. The data is not durable until the file is sealed.
///
/// The VM must be stopped and its devices drained, so that nothing writes to guest memory during the call. A
/// concurrent write causes a wrong checksum, and the file then cannot be restored.
pub fn save_memory(
    ram: &GuestRam,
    writer: &mut StateFileWriter,
    options: &SaveOptions,
) -> Result<SaveStats, SaveError> {
    let started = Instant::now();
    match ram.content() {
        Content::Whole => {}
        Content::Loading => return Err(SaveError::StillLoading),
        Content::Failed => return Err(SaveError::LoadFailed),
    }
    if Layout::new(&ram.regions()).as_ref() != Ok(writer.layout()) {
        return Err(SaveError::OtherMemory { path: writer.path().display().to_string() });
    }
    if !options.direct {
        writer.refuse_direct();
    }
    let before = writer.counts();
    let save = Save { ram, writer, position: Mutex::new(Some(0)), pages: AtomicU64::new(0) };
    // Leave the work to new threads, because the calling thread may have a raised scheduling priority.
    workers::run("save", options.threads, Caller::Waits, || save.work())?;
    let present_pages = save.pages.into_inner();
    let counts = writer.counts();
    Ok(SaveStats {
        memory_bytes: ram.size(),
        present_pages,
        written_bytes: counts.bytes - before.bytes,
        requests: counts.requests - before.requests,
        direct: counts.direct,
        elapsed: started.elapsed(),
    })
}

struct Save<'a> {
    ram: &'a GuestRam,
    writer: &'a StateFileWriter,
    /// The memfd offset at which to look for the next group of chunks to save. It becomes `None` at the end of the
    /// memory or after an error, which stops all writer threads.
    position: Mutex<Option<u64>>,
    pages: AtomicU64,
}

/// A chunk-aligned range of at most [`GROUP_CHUNKS`] chunks within one region.
struct Group {
    region: usize,
    offset: u64,
    length: u64,
    first_chunk: u64,
}

impl Save<'_> {
    fn work(&self) -> Result<(), SaveError> {
        loop {
            match self.next_group().and_then(|group| group.map(|g| self.write(&g)).transpose()) {
                Ok(Some(())) => {}
                Ok(None) => return Ok(()),
                Err(error) => {
                    *self.position.lock() = None;
                    return Err(error);
                }
            }
        }
    }

    /// Takes the next group of chunks that contains data. Returns `None` if none is left, or if the save has failed.
    fn next_group(&self) -> Result<Option<Group>, SaveError> {
        let mut position = self.position.lock();
        let Some(from) = *position else { return Ok(None) };
        *position = None;
        let Some(data) = self.ram.next_data(from..self.ram.size())? else { return Ok(None) };
        let regions = self.ram.mapped();
        let holds_data =
            |it: &MappedRegion| (it.file_offset..it.file_offset + it.guest.length).contains(&data);
        let Some(region) = regions.iter().position(holds_data) else { return Ok(None) };
        let place = &regions[region];
        let offset = (data - place.file_offset) / CHUNK_SIZE * CHUNK_SIZE;
        let Some(first_chunk) = self.writer.layout().chunk_at(region, offset) else {
            return Ok(None);
        };
        let length = (place.guest.length - offset).min(GROUP_CHUNKS * CHUNK_SIZE);
        *position = Some(place.file_offset + offset + length);
        Ok(Some(Group { region, offset, length, first_chunk }))
    }

    fn write(&self, group: &Group) -> Result<(), SaveError> {
        // SAFETY: `save_memory` requires that nothing writes to guest memory during the call.
        let memory = unsafe { self.ram.slice(group.region, group.offset, group.length) };
        let pages = self.writer.memory().write_group(group.first_chunk, memory)?;
        self.pages.fetch_add(pages, Ordering::Relaxed);
        Ok(())
    }
}
