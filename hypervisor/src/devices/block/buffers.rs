//! The buffers between guest memory and a disk.
//!
//! Each page of a new buffer costs a page fault, so buffers are reused. Direct I/O must pin and transfer each
//! physically contiguous range as a separate segment, so large buffers are slices of one arena in huge pages.
#![allow(unsafe_code)]

use std::ptr::NonNull;
use std::sync::Arc;

use bellwether_statefile::AlignedBuf;

/// The limit on the total size of the buffers in flight. It is enough to keep the storage busy with the largest
/// requests.
const BYTES_MAX: usize = 4 << 20;
const BYTES_MIN: usize = 4096;
/// The arena, one memory block that is shared by the buffers, is divided into 64 units of this size. One `u64` can then
/// record which units are in use.
const UNIT_BYTES: usize = BYTES_MAX / u64::BITS as usize;

/// A page-aligned buffer, as direct I/O requires.
pub enum Buffer {
    Own(AlignedBuf),
    Slice(Slice),
}

/// A contiguous part of an `Arena`, the memory from which buffers are allocated in units of `UNIT_BYTES`. Slices never
/// overlap.
pub struct Slice {
    arena: Arc<Arena>,
    units: u64,
}

struct Arena {
    start: NonNull<u8>,
    _memory: AlignedBuf,
}

// SAFETY: `start` points into a mapping that the arena owns. The mapping is accessed only through `Slice`s, which never
// overlap.
unsafe impl Send for Arena {}
// SAFETY: as for `Send`: the arena owns the mapping, and only slices, which do not overlap, use it.
unsafe impl Sync for Arena {}

impl Arena {
    fn new() -> Arc<Self> {
        let mut memory = AlignedBuf::for_bulk(BYTES_MAX);
        Arc::new(Self { start: NonNull::from(memory.as_mut_slice()).cast(), _memory: memory })
    }
}

impl Slice {
    fn bytes(&self) -> NonNull<[u8]> {
        let offset = self.units.trailing_zeros() as usize * UNIT_BYTES;
        // SAFETY: `units` has one bit for each unit of the arena, and a slice has at least one bit set. So the offset
        // of the slice's first unit is within the arena.
        let start = unsafe { self.arena.start.add(offset) };
        NonNull::slice_from_raw_parts(start, self.units.count_ones() as usize * UNIT_BYTES)
    }
}

impl Buffer {
    pub fn as_slice(&self) -> &[u8] {
        match self {
            Self::Own(buffer) => buffer.as_slice(),
            // SAFETY: the bytes are initialised, belong to this slice alone, and live as long as its arena.
            Self::Slice(slice) => unsafe { slice.bytes().as_ref() },
        }
    }

    pub fn as_mut_slice(&mut self) -> &mut [u8] {
        match self {
            Self::Own(buffer) => buffer.as_mut_slice(),
            // SAFETY: as above, and the slice is borrowed exclusively.
            Self::Slice(slice) => unsafe { slice.bytes().as_mut() },
        }
    }
}

/// The buffers of one disk.
#[derive(Default)]
pub struct Buffers {
    free: Vec<AlignedBuf>,
    free_bytes: usize,
    lent_bytes: usize,
    /// The huge-page memory from which large buffers are allocated. It is created for the first large request.
    arena: Option<Arc<Arena>>,
    lent_units: u64,
}

impl Buffers {
    pub fn has_room(&self) -> bool {
        self.lent_bytes < BYTES_MAX
    }

    /// Lends a buffer of at least `len` bytes, with arbitrary contents.
    pub fn lend(&mut self, len: usize) -> Buffer {
        let size = len.next_power_of_two().max(BYTES_MIN);
        self.lent_bytes += size;
        if let Some(slice) = self.slice(size) {
            return Buffer::Slice(slice);
        }
        Buffer::Own(match self.free.iter().rposition(|buffer| buffer.as_slice().len() == size) {
            Some(index) => {
                self.free_bytes -= size;
                self.free.swap_remove(index)
            }
            None => AlignedBuf::new(size),
        })
    }

    /// Allocates `size` bytes from the lowest free units of the arena, so that a light load touches only one huge page.
    fn slice(&mut self, size: usize) -> Option<Slice> {
        let count = Some(size / UNIT_BYTES).filter(|count| (1..64).contains(count))?;
        let mut places = (0..64).step_by(count).map(|first| ((1u64 << count) - 1) << first);
        let units = places.find(|units| units & self.lent_units == 0)?;
        self.lent_units |= units;
        Some(Slice { arena: Arc::clone(self.arena.get_or_insert_with(Arena::new)), units })
    }

    pub fn take_back(&mut self, buffer: Buffer) {
        let size = buffer.as_slice().len();
        self.lent_bytes -= size;
        match buffer {
            Buffer::Slice(slice) => {
                let is_ours = self.arena.as_ref().is_some_and(|it| Arc::ptr_eq(it, &slice.arena));
                assert!(is_ours, "the buffer belongs to another disk");
                self.lent_units &= !slice.units;
            }
            Buffer::Own(buffer) if self.lent_bytes + self.free_bytes + size <= BYTES_MAX => {
                self.free_bytes += size;
                self.free.push(buffer);
            }
            Buffer::Own(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn lent_buffers_are_aligned_and_never_overlap(
            steps in prop::collection::vec((1usize..=1 << 20, 0usize..16), 1..60),
        ) {
            let (mut buffers, mut lent) = (Buffers::default(), Vec::<Buffer>::new());
            for (len, returned) in steps {
                if returned < lent.len() {
                    buffers.take_back(lent.swap_remove(returned));
                }
                let buffer = buffers.lend(len);
                let new = buffer.as_slice().as_ptr_range();
                prop_assert!(buffer.as_slice().len() >= len && new.start.addr() % BYTES_MIN == 0);
                for old in lent.iter().map(|it| it.as_slice().as_ptr_range()) {
                    prop_assert!(old.end <= new.start || new.end <= old.start);
                }
                lent.push(buffer);
            }
            lent.into_iter().for_each(|buffer| buffers.take_back(buffer));
            prop_assert_eq!((buffers.lent_bytes, buffers.lent_units), (0, 0));
        }
    }
}
