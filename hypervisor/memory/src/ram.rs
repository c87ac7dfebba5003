//! The memory of a guest: one memfd whose size is sealed, mapped with `MAP_SHARED`.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

use bellwether_statefile::chunk::is_zero;
use bellwether_statefile::{MemoryRegion, PAGE_SIZE};
use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{FallocateFlags, MemfdFlags, SealFlags, SeekFrom};
use rustix::io::Errno;
use vm_memory::{
    FileOffset, GuestAddress, GuestMemoryBackend, GuestMemoryMmap, GuestRegionMmap,
    mmap::MmapRegionBuilder,
};

use crate::bitmap::DirtyBitmap;
use crate::dirty::DirtyWords;
use crate::huge::{Block, HUGE_PAGE, khugepaged_hides_data};
use crate::mapping::{self, Mapping};

/// Guest memory as devices see it.
pub type GuestMemory = GuestMemoryMmap<DirtyBitmap>;
type GuestRegion = GuestRegionMmap<DirtyBitmap>;

/// The memory size must be a multiple of the huge page size.
pub const MEMORY_STEP: u64 = HUGE_PAGE;
/// Up to this address guest memory is contiguous; device registers follow, up to 4 GiB.
pub const RAM_BELOW_4G_MAX: u64 = 3 << 30;
/// Memory that does not fit below `RAM_BELOW_4G_MAX` starts at this address.
pub const RAM_ABOVE_4G_START: u64 = 4 << 30;
/// The maximum memory size of a VM.
const RAM_MAX: u64 = 1 << 40;
/// The maximum size of all regions. Firmware and video RAM lie in the hole below 4 GiB, and do not count as RAM.
const REGIONS_BYTES_MAX: u64 = RAM_MAX + (RAM_ABOVE_4G_START - RAM_BELOW_4G_MAX);

/// An error in creating or accessing guest memory.
#[derive(Debug, thiserror::Error)]
pub enum RamError {
    #[error(
        "guest memory of {size} bytes: must be a multiple of 2 MiB, not zero, at most 1 TiB; give \
         the VM another size"
    )]
    BadSize { size: u64 },
    #[error("guest memory region {start:#x}+{length:#x}: {why}")]
    BadRegion { start: u64, length: u64, why: &'static str },
    #[error("{operation} of {size} bytes of guest memory: {source}")]
    Io { operation: &'static str, size: u64, source: io::Error },
    #[error("mapping of guest memory at {start:#x}: {source}")]
    Map { start: u64, source: io::Error },
}

/// Whether all of the memory is present. It is incomplete during an on-demand restore.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Content {
    Whole = 0,
    Loading = 1,
    Failed = 2,
}

/// The madvise(2) operations that leave the contents of shared memory unchanged.
#[derive(Clone, Copy)]
#[repr(i32)]
enum Advice {
    Unmap = libc::MADV_DONTNEED,
    Populate = libc::MADV_POPULATE_READ,
    Collapse = libc::MADV_COLLAPSE,
    AllowHuge = libc::MADV_HUGEPAGE,
    ForbidHuge = libc::MADV_NOHUGEPAGE,
}

/// The memory of one VM. Share it in an `Arc`. It is unmapped when the last reference is dropped.
#[derive(Debug)]
pub struct GuestRam {
    memfd: Arc<File>,
    memory: GuestMemory,
    regions: Vec<MappedRegion>,
    content: Arc<AtomicU8>,
    is_huge_forbidden: AtomicBool,
    /// How much at the end is not yet added to the guest, and so holds no data.
    spare_bytes: AtomicU64,
    blocks: Mutex<Vec<Block>>,
}

/// The location of a region in the guest, in the memfd and in this process.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MappedRegion {
    pub(crate) guest: MemoryRegion,
    pub(crate) file_offset: u64,
    pub(crate) host: usize,
}

/// The regions of a VM with `size` bytes of memory: one below the MMIO hole and, if needed, one above it.
pub fn ram_regions(size: u64) -> Result<Vec<MemoryRegion>, RamError> {
    if size == 0 || !size.is_multiple_of(MEMORY_STEP) || size > RAM_MAX {
        return Err(RamError::BadSize { size });
    }
    let low = size.min(RAM_BELOW_4G_MAX);
    let mut regions = vec![MemoryRegion { start: 0, length: low }];
    if size > low {
        regions.push(MemoryRegion { start: RAM_ABOVE_4G_START, length: size - low });
    }
    Ok(regions)
}

impl GuestRam {
    /// Creates `size` bytes of zeroed memory. No pages are allocated yet.
    pub fn new(size: u64) -> Result<Self, RamError> {
        Self::with_regions(&ram_regions(size)?)
    }

    /// Creates memory with exactly these regions, for example those of a state file.
    pub fn with_regions(regions: &[MemoryRegion]) -> Result<Self, RamError> {
        let size = check_regions(regions)?;
        let memfd = Arc::new(create_memfd(size)?);
        let content = Arc::new(AtomicU8::new(Content::Whole as u8));
        let (mut mapped, mut places) = (Vec::new(), Vec::new());
        for (guest, file_offset) in regions.iter().zip(file_offsets(regions)) {
            let region = map_region(*guest, Arc::clone(&memfd), file_offset, Arc::clone(&content))?;
            places.push(MappedRegion { guest: *guest, file_offset, host: region.as_ptr().addr() });
            mapped.push(region);
        }
        let bad = |_| bad_region(&MemoryRegion { start: 0, length: size }, "regions overlap");
        let memory = GuestMemory::from_regions(mapped).map_err(bad)?;
        let blocks = Mutex::new(vec![Block::Unknown; size.div_ceil(HUGE_PAGE) as usize]);
        Ok(Self {
            memfd,
            memory,
            regions: places,
            content,
            is_huge_forbidden: false.into(),
            spare_bytes: 0.into(),
            blocks,
        })
    }

    /// The memory as devices access it. Its regions also give the addresses and sizes for KVM's memory slots.
    pub fn memory(&self) -> &GuestMemory {
        &self.memory
    }

    /// The regions in ascending order of guest address, as a state file records them.
    pub fn regions(&self) -> Vec<MemoryRegion> {
        self.regions.iter().map(|region| region.guest).collect()
    }

    /// The total size in bytes.
    pub fn size(&self) -> u64 {
        self.regions.iter().map(|region| region.guest.length).sum()
    }

    /// The size without the memory that can still be added.
    pub fn present_size(&self) -> u64 {
        self.size() - self.spare_bytes.load(Ordering::Acquire)
    }

    /// Call this before the guest gets more of the memory.
    pub fn set_spare(&self, bytes: u64) {
        self.spare_bytes.store(bytes, Ordering::Release);
    }

    /// Where the first byte of a region is in this process; `None` if there is no such region.
    pub fn host_address(&self, region: usize) -> Option<usize> {
        Some(self.regions.get(region)?.host)
    }

    /// The bytes that the host has allocated for this memory so far.
    pub fn resident_bytes(&self) -> Result<u64, RamError> {
        let metadata = self.memfd.metadata().map_err(self.io_error("examination"))?;
        Ok(metadata.blocks() * 512)
    }

    pub(crate) fn mapped(&self) -> &[MappedRegion] {
        &self.regions
    }

    /// Whether all pages are present, so that no access can block on a restore.
    pub fn is_whole(&self) -> bool {
        self.content() == Content::Whole
    }

    pub(crate) fn content(&self) -> Content {
        match self.content.load(Ordering::Acquire) {
            0 => Content::Whole,
            1 => Content::Loading,
            _ => Content::Failed,
        }
    }

    pub(crate) fn set_content(&self, content: Content) {
        self.content.store(content as u8, Ordering::Release);
    }

    /// Frees all pages of partly loaded memory, so that a new load can start.
    pub(crate) fn clear(&self) -> Result<(), RamError> {
        for (region, place) in self.regions.iter().enumerate() {
            self.punch(region, 0, place.guest.length)?;
        }
        self.set_content(Content::Whole);
        Ok(())
    }

    /// Marks the memory as loading. Returns false if a load is in progress or has failed.
    pub(crate) fn begin_loading(&self) -> bool {
        let (whole, loading) = (Content::Whole as u8, Content::Loading as u8);
        self.content.compare_exchange(whole, loading, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }

    /// The first memfd offset in `range` that is not in a hole. Swapped-out pages count as data.
    pub(crate) fn next_data(&self, range: Range<u64>) -> Result<Option<u64>, RamError> {
        let no_collapse_of_ours = self.lock_blocks();
        let mut data = self.seek_data(range.start)?.min(range.end);
        drop(no_collapse_of_ours);
        if data > range.start && khugepaged_hides_data() {
            data = self
                .first_nonzero_page(range.start..data.min(self.present_size()))?
                .unwrap_or(data);
        }
        Ok(range.contains(&data).then_some(data))
    }

    /// Reads a range of the memfd until it finds a page with data. That waits for a collapse, and allocates no page.
    pub(crate) fn first_nonzero_page(&self, range: Range<u64>) -> Result<Option<u64>, RamError> {
        let mut buffer = [0; 16 * PAGE_SIZE as usize];
        for at in range.clone().step_by(buffer.len()) {
            let length = buffer.len().min((range.end - at) as usize);
            let bytes = &mut buffer[..length];
            self.memfd.read_exact_at(bytes, at).map_err(self.io_error("search for data"))?;
            if let Some(page) = bytes.chunks(PAGE_SIZE as usize).position(|it| !is_zero(it)) {
                return Ok(Some(at + page as u64 * PAGE_SIZE));
            }
        }
        Ok(None)
    }

    /// Like [`Self::next_data`], but it may miss data. Returns `u64::MAX` if it finds none.
    pub(crate) fn seek_data(&self, from: u64) -> Result<u64, RamError> {
        match rustix::fs::seek(&*self.memfd, SeekFrom::Data(from)) {
            Ok(offset) => Ok(offset),
            Err(Errno::NXIO) => Ok(u64::MAX),
            Err(error) => Err(self.io_error("search for data")(error.into())),
        }
    }

    /// Copies from guest memory, which may change concurrently. It reads through the memfd, so holes read as zero
    /// without being allocated, and no page has to be mapped into this process.
    pub(crate) fn copy_out(
        &self,
        region: usize,
        offset: u64,
        bytes: &mut [u8],
    ) -> Result<(), RamError> {
        let at = self.regions[region].file_offset + offset;
        self.memfd.read_exact_at(bytes, at).map_err(self.io_error("copying"))
    }

    /// Returns and clears the bitmap of the pages that the VMM itself has written in a region.
    pub(crate) fn take_own_writes(&self, region: usize) -> DirtyWords {
        let region = self.memory.iter().nth(region);
        region.map_or_else(Vec::new, |region| region.bitmap().take())
    }

    /// Copies into guest memory that is not in use yet. It writes through the memfd, so no page has to be mapped
    /// into this process.
    pub(crate) fn copy_in(&self, region: usize, offset: u64, bytes: &[u8]) -> Result<(), RamError> {
        let at = self.regions[region].file_offset + offset;
        self.memfd.write_all_at(bytes, at).map_err(self.io_error("filling"))
    }

    /// Like [`Self::copy_in`], for memory that is allocated and mapped. Writes through the memfd take its lock, so only
    /// these can run in parallel.
    pub(crate) fn copy_in_mapped(&self, region: usize, offset: u64, bytes: &[u8]) {
        let region = &self.regions[region];
        assert!(offset.saturating_add(bytes.len() as u64) <= region.guest.length);
        let start = std::ptr::with_exposed_provenance_mut(region.host + offset as usize);
        // SAFETY: the range is within the region, which stays mapped while `self` lives. Nothing holds a reference into it.
        unsafe { vm_memory::VolatileSlice::new(start, bytes.len()) }.copy_from(bytes);
    }

    /// Whether no page in this range of a region is allocated.
    pub(crate) fn is_hole(
        &self,
        region: usize,
        offset: u64,
        length: u64,
    ) -> Result<bool, RamError> {
        let at = self.regions[region].file_offset + offset;
        Ok(self.next_data(at..at + length)?.is_none())
    }

    /// Punches a hole in the memory. The next access reads zeros or, during an on-demand restore, blocks until the page
    /// is loaded. If the range is part of a huge page that the kernel cannot split, the range is zeroed but stays
    /// allocated.
    pub(crate) fn punch(&self, region: usize, offset: u64, length: u64) -> Result<(), RamError> {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let at = self.regions[region].file_offset + offset;
        rustix::fs::fallocate(&*self.memfd, flags, at, length)
            .map_err(|error| self.io_error("freeing")(error.into()))
    }

    /// Unmaps a range of a region from this process without freeing its pages. The next access causes a minor fault.
    pub(crate) fn unmap_pages(&self, region: usize, range: Range<u64>) -> Result<(), RamError> {
        self.advise(region, range, Advice::Unmap).map_err(self.io_error("unmapping"))
    }

    /// Collapses the 2 MiB at `offset` in a region into one huge page. Existing data is preserved. Holes become zero
    /// pages, so userfaultfd no longer reports accesses to them. Fails before Linux 6.1.
    pub(crate) fn make_huge(&self, region: usize, offset: u64) -> io::Result<()> {
        // The kernel does not collapse a range that is entirely a hole, so populate one page first.
        self.advise(region, offset..offset + PAGE_SIZE, Advice::Populate)?;
        self.advise(region, offset..offset + HUGE_PAGE, Advice::Collapse)
    }

    /// The state of each 2 MiB of the memfd. A running guest's memory is collapsed or freed only under this lock.
    pub(crate) fn lock_blocks(&self) -> MutexGuard<'_, Vec<Block>> {
        self.blocks.lock()
    }

    /// How many pages of the 2 MiB at `offset` in a region are in the host's memory.
    pub(crate) fn resident_pages(&self, region: usize, offset: u64) -> Result<u64, RamError> {
        let start =
            std::ptr::with_exposed_provenance_mut(self.regions[region].host + offset as usize);
        let mut pages = [0u8; (HUGE_PAGE / PAGE_SIZE) as usize];
        // SAFETY: the kernel writes one byte for each page of the range to `pages`, and accesses nothing else.
        match unsafe { libc::mincore(start, HUGE_PAGE as usize, pages.as_mut_ptr()) } {
            0 => Ok(pages.iter().map(|page| u64::from(page & 1)).sum()),
            _ => Err(self.io_error("examination")(io::Error::last_os_error())),
        }
    }

    /// Keeps the kernel from making huge pages of this memory. Call this before holes stand for pages that are not
    /// loaded yet: before Linux 6.4, khugepaged fills such holes with zeros, and does not tell userfaultfd.
    pub(crate) fn forbid_huge_pages(&self) -> Result<(), RamError> {
        self.is_huge_forbidden.store(true, Ordering::Release);
        self.advise_all(Advice::ForbidHuge).map_err(self.io_error("protection from khugepaged"))
    }

    /// Ends [`Self::forbid_huge_pages`]. The kernel has no advice that returns to its default, so this asks for huge
    /// pages. That makes a difference only with `shmem_enabled=advise`.
    pub(crate) fn allow_huge_pages(&self) {
        if self.is_huge_forbidden.swap(false, Ordering::AcqRel)
            && let Err(error) = self.advise_all(Advice::AllowHuge)
        {
            tracing::warn!(%error, "guest memory gets no more huge pages");
        }
    }

    fn advise_all(&self, advice: Advice) -> io::Result<()> {
        let mut regions = self.regions.iter().enumerate();
        match regions.try_for_each(|(index, it)| self.advise(index, 0..it.guest.length, advice)) {
            // The kernel was built without transparent huge pages.
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Ok(()),
            outcome => outcome,
        }
    }

    /// Calls madvise(2) on a range of a region. Does nothing if the range is not within the region.
    fn advise(&self, region: usize, range: Range<u64>, advice: Advice) -> io::Result<()> {
        let place = self.regions.get(region).filter(|place| range.end <= place.guest.length);
        let Some(place) = place else { return Ok(()) };
        let start = std::ptr::with_exposed_provenance_mut(place.host + range.start as usize);
        let length = range.end.saturating_sub(range.start) as usize;
        // SAFETY: the range is part of a shared mapping of the memfd that lives as long as self. No `Advice`
        // changes the memfd's contents, so all accesses see the same data as before.
        match unsafe { libc::madvise(start, length, advice as libc::c_int) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }

    /// Frees the whole pages within a range that the guest has released. They read as zeros afterwards, and state files
    /// omit them. Does nothing during an on-demand restore, because a hole would be mistaken for a page that is not
    /// loaded yet.
    pub fn free_pages(&self, address: u64, length: u64) -> Result<(), RamError> {
        let Some((region, range)) = self.whole_pages(address, length)? else { return Ok(()) };
        if !self.is_whole() {
            return Ok(());
        }
        let block = |offset| ((self.regions[region].file_offset + offset) / HUGE_PAGE) as usize;
        let mut blocks = self.lock_blocks();
        blocks[block(range.start)..=block(range.end - 1)].fill(Block::Ballooned);
        self.punch(region, range.start, range.end - range.start)
    }

    /// The whole pages within a guest-physical range, as a region index and offsets in that region. Returns `None`
    /// if there is no whole page, and an error if the pages are not within one region.
    pub(crate) fn whole_pages(
        &self,
        address: u64,
        length: u64,
    ) -> Result<Option<(usize, Range<u64>)>, RamError> {
        const PAGE: u64 = 4096;
        let end = address.saturating_add(length) / PAGE * PAGE;
        let Some(start) = address.checked_next_multiple_of(PAGE).filter(|start| *start < end)
        else {
            return Ok(None);
        };
        let holds = |region: &MappedRegion| {
            let MemoryRegion { start: first, length } = region.guest;
            first <= start && end <= first + length
        };
        let Some(region) = self.regions.iter().position(holds) else {
            let range = MemoryRegion { start, length: end - start };
            return Err(bad_region(&range, "is not in guest memory"));
        };
        let first = self.regions[region].guest.start;
        Ok(Some((region, start - first..end - first)))
    }

    /// Guest memory as a slice.
    ///
    /// # Safety
    /// Nothing may write to this memory while the slice lives: the vCPUs must be stopped and the devices drained.
    /// (A write would make the checksum wrong, which a restore detects.)
    pub(crate) unsafe fn slice(&self, region: usize, offset: u64, length: u64) -> &[u8] {
        let place = &self.regions[region];
        assert!(offset.checked_add(length).is_some_and(|end| end <= place.guest.length));
        let start = std::ptr::with_exposed_provenance(place.host + offset as usize);
        // SAFETY: the range lies in a mapping that lives as long as self (checked above); the caller guarantees
        // that there are no writers.
        unsafe { std::slice::from_raw_parts(start, length as usize) }
    }

    /// Copies into guest memory that is not in use yet, through the mapping.
    pub(crate) fn fill(&self, region: usize, offset: u64, bytes: &[u8]) {
        let place = &self.regions[region];
        let end = offset.checked_add(bytes.len() as u64);
        assert!(end.is_some_and(|end| end <= place.guest.length));
        let target = std::ptr::with_exposed_provenance_mut(place.host + offset as usize);
        // SAFETY: the range lies in a mapping that lives as long as self (checked above) and is
        // writable; `bytes` is ordinary memory of the VMM, so the two cannot overlap.
        unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), target, bytes.len()) }
    }

    fn io_error(&self, operation: &'static str) -> impl FnOnce(io::Error) -> RamError {
        let size = self.size();
        move |source| RamError::Io { operation, size, source }
    }
}

fn bad_region(region: &MemoryRegion, why: &'static str) -> RamError {
    RamError::BadRegion { start: region.start, length: region.length, why }
}

/// Checks the regions for errors that mapping them would not reveal. Returns their total size.
fn check_regions(regions: &[MemoryRegion]) -> Result<u64, RamError> {
    let (mut size, mut end) = (0u64, 0u64);
    for region in regions {
        if region.length == 0 || !(region.start | region.length).is_multiple_of(4096) {
            return Err(bad_region(region, "must be whole pages, and not empty"));
        }
        if region.start < end {
            return Err(bad_region(region, "overlaps the previous region or is out of order"));
        }
        end = region.start.saturating_add(region.length);
        size = size.saturating_add(region.length);
    }
    if (1..=REGIONS_BYTES_MAX).contains(&size) { Ok(size) } else { Err(RamError::BadSize { size }) }
}

/// Returns the offset of each region in the memfd. A huge page needs a file offset that is a multiple of 2 MiB. So the
/// regions whose size is such a multiple come first, and the others, such as the firmware's, come last. There are no
/// gaps, and state files do not depend on this order.
fn file_offsets(regions: &[MemoryRegion]) -> Vec<u64> {
    let mut order: Vec<usize> = (0..regions.len()).collect();
    order.sort_by_key(|index| !regions[*index].length.is_multiple_of(HUGE_PAGE));
    let (mut offsets, mut next) = (vec![0; regions.len()], 0);
    for index in order {
        offsets[index] = next;
        next += regions[index].length;
    }
    offsets
}

/// Creates a memfd with a sealed size, so that no holder of the descriptor can cause SIGBUS by truncating it.
fn create_memfd(size: u64) -> Result<File, RamError> {
    let io_error = |operation| move |e: Errno| RamError::Io { operation, size, source: e.into() };
    let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    // Kernels before 6.3 do not know the flag that forbids execution.
    let memfd = rustix::fs::memfd_create("bellwether-ram", flags | MemfdFlags::NOEXEC_SEAL)
        .or_else(|_| rustix::fs::memfd_create("bellwether-ram", flags))
        .map_err(io_error("creation"))?;
    rustix::fs::ftruncate(&memfd, size).map_err(io_error("sizing"))?;
    let seals = SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL;
    rustix::fs::fcntl_add_seals(&memfd, seals).map_err(io_error("sealing"))?;
    Ok(File::from(memfd))
}

fn map_region(
    guest: MemoryRegion,
    memfd: Arc<File>,
    file_offset: u64,
    content: Arc<AtomicU8>,
) -> Result<GuestRegion, RamError> {
    let failed = |source| RamError::Map { start: guest.start, source };
    let length = guest.length as usize;
    let mapping = Mapping::new(&memfd, file_offset, length).map_err(failed)?;
    let start = mapping.as_ptr();
    let bitmap = DirtyBitmap::keeping(mapping, length, content);
    let builder = MmapRegionBuilder::new_with_bitmap(length, bitmap)
        .with_file_offset(FileOffset::from_arc(memfd, file_offset))
        .with_mmap_prot(mapping::PROTECTION)
        .with_mmap_flags(mapping::FLAGS);
    // SAFETY: `length` bytes are mapped at `start`, and the builder was given that length. The region's bitmap owns the
    // mapping, so the mapping stays valid as long as the region.
    let region = unsafe { builder.with_raw_mmap_pointer(start) }.build();
    let mapping = region.map_err(|error| failed(io::Error::other(error)))?;
    GuestRegion::new(mapping, GuestAddress(guest.start))
        .ok_or_else(|| bad_region(&guest, "ends beyond the last address"))
}

#[cfg(test)]
mod tests {
    use vm_memory::Bytes;

    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn sizes_are_checked() {
        for size in [0, 1, MEMORY_STEP - 4096, RAM_MAX + MEMORY_STEP] {
            let text = GuestRam::new(size).unwrap_err().to_string();
            assert!(text.contains("multiple of 2 MiB"), "{text}");
        }
        assert_eq!(GuestRam::new(RAM_MAX).unwrap().size(), RAM_MAX);
    }

    #[test]
    fn memory_leaves_the_hole_below_4_gib_free() {
        let small = ram_regions(RAM_BELOW_4G_MAX).unwrap();
        assert_eq!(small, [MemoryRegion { start: 0, length: 3 * GIB }]);
        let ram = GuestRam::new(8 * GIB).unwrap();
        let high = MemoryRegion { start: 4 * GIB, length: 5 * GIB };
        assert_eq!(ram.regions()[1], high);
        assert_eq!(ram.memory().num_regions(), 2);
        assert!(ram.memory().find_region(GuestAddress(3 * GIB)).is_none());
        assert!(ram.memory().find_region(GuestAddress(9 * GIB - 1)).is_some());
    }

    #[test]
    fn only_what_was_written_is_allocated() {
        let ram = GuestRam::new(4 * GIB).unwrap();
        assert_eq!(ram.next_data(0..4 * GIB).unwrap(), None);
        ram.memory().write_obj(7u64, GuestAddress(4 * GIB + 8192)).unwrap();
        assert_eq!(ram.next_data(0..4 * GIB).unwrap(), Some(3 * GIB + 8192));
        let read = |end| ram.first_nonzero_page(3 * GIB - HUGE_PAGE..3 * GIB + end).unwrap();
        assert_eq!([8192, 12_288].map(read), [None, Some(3 * GIB + 8192)]);
        assert_eq!(ram.resident_bytes().unwrap(), 4096);
    }

    #[test]
    fn free_pages_releases_only_whole_pages_within_guest_memory() {
        let ram = GuestRam::new(4 * GIB).unwrap();
        for page in 0..4u64 {
            ram.memory().write_obj(7u64, GuestAddress(4 * GIB + page * 4096)).unwrap();
        }
        ram.free_pages(4 * GIB + 1, 3 * 4096).unwrap();
        assert_eq!(ram.resident_bytes().unwrap(), 2 * 4096);
        assert_eq!(ram.memory().read_obj::<u64>(GuestAddress(4 * GIB)).unwrap(), 7);
        assert_eq!(ram.memory().read_obj::<u64>(GuestAddress(4 * GIB + 4096)).unwrap(), 0);
        ram.free_pages(u64::MAX, u64::MAX).unwrap();
        for (address, length) in [(3 * GIB - 4096, 8192), (5 * GIB, 4096), (4096, u64::MAX)] {
            assert!(ram.free_pages(address, length).is_err(), "{address:#x}");
        }
    }

    #[test]
    fn the_memfd_cannot_be_resized() {
        let ram = GuestRam::new(MEMORY_STEP).unwrap();
        assert!(ram.memfd.set_len(0).is_err());
        assert!(ram.memfd.set_len(2 * MEMORY_STEP).is_err());
    }

    #[test]
    fn impossible_regions_are_refused() {
        let region = |start, length| MemoryRegion { start, length };
        assert!(GuestRam::with_regions(&[region(0, 4095)]).is_err());
        assert!(GuestRam::with_regions(&[region(0, 8192), region(4096, 4096)]).is_err());
        assert!(GuestRam::with_regions(&[]).is_err());
        assert!(GuestRam::with_regions(&[region(u64::MAX - 4095, 8192)]).is_err());
    }
}
