//! Disk requests whose data moves directly between guest memory and the storage.

use std::io;

use bellwether_memory::{DirtyLog, DirtyWords, StopSignal, take_dirty};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tempfile::NamedTempFile;
use vm_memory::{Bytes, GuestAddress};

use crate::disk_queue::refuse;
use crate::driver::{Device, Driver, READ, WRITE};

/// Buffers out of order. The second one spans two submissions.
const PAGES: [(u64, u32); 3] = [(5 << 20, 8192), (1 << 20, 1 << 20), (3 << 20, 4096)];
const LAST_UNALIGNED: [(u64, u32); 3] = [PAGES[0], PAGES[1], ((3 << 20) + 1, 4096)];

struct IdleGuest;

impl DirtyLog for IdleGuest {
    fn collect(&self, _: usize) -> io::Result<DirtyWords> {
        Ok(DirtyWords::new())
    }

    fn clear(&self, _: usize, _: usize, _: &[u64]) -> io::Result<()> {
        Ok(())
    }
}

/// Reads a disk into `buffers` and writes it back. Returns whether the disk can do that without a copy.
fn round_trip(buffers: &[(u64, u32)]) -> bool {
    let mut data = vec![0u8; buffers.iter().map(|it| it.1 as usize).sum()];
    SmallRng::seed_from_u64(1).fill(&mut data[..]);
    let image = NamedTempFile::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    std::fs::write(&image, &data).unwrap();
    let mut driver = Driver::new(1, 5 << 20);
    let device = Device::new(image.path(), ",on-error=report", &driver.ram);
    driver.put_scattered(READ, buffers);
    device.start(&driver);
    assert_eq!(driver.wait(), (0, 0));

    let dirty = take_dirty(&driver.ram, &IdleGuest, &StopSignal::default()).unwrap();
    let (dirty, mut read) = (Vec::from_iter(dirty.pages()), Vec::new());
    for &(address, len) in buffers {
        let mut pages = address / 4096..(address + u64::from(len)).div_ceil(4096);
        assert!(pages.all(|it| dirty.contains(&it)), "a migration would miss {address:#x}");
        let memory = driver.ram.memory();
        memory.write_all_volatile_to(GuestAddress(address), &mut read, len as usize).unwrap();
    }
    assert!(read == data);

    std::fs::write(&image, vec![0; data.len()]).unwrap();
    driver.put_scattered(WRITE, buffers);
    device.ring();
    assert_eq!(driver.wait(), (0, 0));
    assert!(std::fs::read(&image).unwrap() == data);
    device.block.disk().is_vectored()
}

#[test]
fn scattered_buffers_keep_their_order_and_reads_dirty_them() {
    round_trip(&LAST_UNALIGNED);
    if round_trip(&PAGES) {
        // Only a write from a bounce buffer needs this system call.
        refuse(libc::SYS_pwrite64);
    }
    refuse(libc::SYS_io_uring_setup);
    round_trip(&PAGES);
}

#[test]
fn a_failed_transfer_is_repeated_with_a_copy() {
    [libc::SYS_io_uring_setup, libc::SYS_preadv, libc::SYS_pwritev].into_iter().for_each(refuse);
    round_trip(&PAGES);
}
