//! The VMClock page, from which the guest and its programs can detect a migration (Linux:
//! `include/uapi/linux/vmclock-abi.h`). It is VMM memory mapped into the guest, so reading it causes no VM exit.
//!
//! The page signals that the guest's clocks were disrupted. It does not give the time: that would need a counter whose
//! error the host knows, and a guest's TSC is not one. The page is not saved, because each restore replaces all of its
//! variable fields. That includes the sequence count, so a program whose read spans a migration sees the count change
//! and reads again. The generation counter follows the [generation ID](super::generation).

use std::sync::Arc;

use bellwether_memory::GuestRam;
use bellwether_statefile::MemoryRegion;
use uuid::Uuid;
use vm_memory::{Bytes, GuestAddress};

use crate::base::layout;

pub const REGION: MemoryRegion = MemoryRegion { start: layout::VMCLOCK, length: 4096 };

const MAGIC: &[u8; 4] = b"VCLK";
const VERSION: u16 = 1;
const COUNTER_NONE: u8 = 0xff;
/// The flags for "the VM generation counter is present" and "the guest is notified of changes".
const FLAGS: u64 = 1 << 8 | 1 << 9;

const BYTES: usize = 112;

pub struct VmClock {
    page: Arc<GuestRam>,
    generation: u64,
}

impl VmClock {
    /// `page` must be the memory of [`REGION`].
    pub fn new(page: Arc<GuestRam>, generation: u64) -> Self {
        let clock = Self { page, generation };
        clock.disrupt();
        clock
    }

    /// Signals that the guest was migrated or restored. Call this before the guest runs.
    pub fn disrupt(&self) {
        let image = image(Uuid::new_v4().as_u64_pair().0, self.generation);
        if let Err(error) = self.page.memory().write_slice(&image, GuestAddress(REGION.start)) {
            tracing::error!(%error, "cannot update the VMClock page");
        }
    }
}

/// Builds the first bytes of the VMClock page. Fields for which the VMM has no value are zero, like the rest of the
/// page.
fn image(marker: u64, generation: u64) -> [u8; BYTES] {
    let mut image = [0; BYTES];
    let mut put = |at: usize, bytes: &[u8]| image[at..at + bytes.len()].copy_from_slice(bytes);
    put(0, MAGIC);
    put(4, &(REGION.length as u32).to_le_bytes());
    put(8, &VERSION.to_le_bytes());
    put(10, &[COUNTER_NONE]);
    // The sequence count. An odd value would mean an update in progress, but the guest never runs during one.
    put(12, &(marker as u32 & !1).to_le_bytes());
    put(16, &marker.to_le_bytes());
    put(24, &FLAGS.to_le_bytes());
    put(104, &generation.to_le_bytes());
    image
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_matches_the_linux_abi_and_changes_on_disruption() {
        let clock = VmClock::new(Arc::new(GuestRam::with_regions(&[REGION]).unwrap()), 7);
        let read = || {
            let mut page = [0; BYTES];
            clock.page.memory().read_slice(&mut page, GuestAddress(REGION.start)).unwrap();
            page
        };
        let before = read();
        // Magic, 4096 bytes, version 1, no counter, UTC.
        assert_eq!(before[..12], *b"VCLK\0\x10\0\0\x01\0\xff\0");
        assert_eq!(before[12] & 1, 0, "no change is under way");
        assert_eq!(
            before[24..104],
            [&[0, 3][..], &[0; 78]].concat()[..],
            "status unknown, no time"
        );
        clock.disrupt();
        let after = read();
        for changing in [12..16, 16..24] {
            assert_ne!(before[changing.clone()], after[changing]);
        }
        assert_eq!((&before[..12], &before[24..]), (&after[..12], &after[24..]));
        assert_eq!(after[104..], 7u64.to_le_bytes());
    }
}
