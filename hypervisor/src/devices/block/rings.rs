//! Creates the io_uring instances of disks, and keeps a pool of them for a jailed VMM.
//!
//! Seccomp does not see the operations of a ring, so each ring is restricted to those that disks use. The
//! restriction is permanent. The jail forbids creating rings, because a new ring could be unrestricted.

use std::io;

use bellwether_broker::is_jailed;
use bellwether_types::DISKS_MAX;
use io_uring::register::Restriction;
use io_uring::{IoUring, opcode};
use parking_lot::{Mutex, MutexGuard};

use super::submit::REQUESTS_MAX;

/// The number of entries in a ring: one for each request in flight, plus one for a sync. Requests share that one sync.
pub const SLOTS: usize = REQUESTS_MAX + 1;
/// The size of the pool. It has spares, because a removed disk's worker may still hold its ring when another disk is
/// added.
const POOL_RINGS: usize = DISKS_MAX + 2 + (PARALLEL_DISKS + 1) * (super::QUEUES_MAX - 1);
/// The disks in this many slots get a worker for each queue. Every reserved ring costs each VM memory and start time.
pub const PARALLEL_DISKS: usize = 4;
const OPERATIONS: [u8; 6] = [
    opcode::Read::CODE,
    opcode::Write::CODE,
    opcode::Readv::CODE,
    opcode::Writev::CODE,
    opcode::Fallocate::CODE,
    opcode::Fsync::CODE,
];
const IORING_REGISTER_ENABLE_RINGS: u8 = 12;

static POOL: Mutex<Vec<IoUring>> = Mutex::new(Vec::new());

fn pool() -> MutexGuard<'static, Vec<IoUring>> {
    POOL.lock()
}

/// Whether this process can get an io_uring with all operations that disks use.
pub fn probe_io_uring() -> io::Result<()> {
    create().map(drop)
}

/// Creates rings for as many disks as a VM can have. Call this before entering the jail.
pub fn reserve_rings() -> io::Result<()> {
    for _ in 0..POOL_RINGS {
        let ring = create()?;
        pool().push(ring);
    }
    Ok(())
}

pub fn take() -> io::Result<IoUring> {
    if is_jailed() {
        pool().pop().ok_or_else(|| io::Error::other("no io_uring is reserved for this disk"))
    } else {
        create()
    }
}

/// In a jailed VMM, returns the ring to the pool for reuse. The ring must have no request in flight.
pub fn return_to_pool(ring: IoUring) {
    if is_jailed() {
        pool().push(ring);
    }
}

/// Creates a restricted ring. Any kernel that can restrict a ring (Linux 5.10) supports all the operations we use.
fn create() -> io::Result<IoUring> {
    let ring: IoUring =
        IoUring::builder().setup_r_disabled().build(SLOTS.next_power_of_two() as u32)?;
    let mut allowed = Vec::from(OPERATIONS.map(Restriction::sqe_op));
    // Allow one `io_uring_register` operation. If none were listed, recent kernels would allow all of them.
    allowed.push(Restriction::register_op(IORING_REGISTER_ENABLE_RINGS));
    ring.submitter().register_restrictions(&mut allowed)?;
    ring.submitter().register_enable_rings()?;
    Ok(ring)
}

#[cfg(test)]
#[allow(unsafe_code)]
mod tests {
    use super::*;

    #[test]
    fn a_ring_refuses_other_operations_and_registrations() {
        let mut ring = create().unwrap();
        // SAFETY: the entry refers to no memory and no file.
        unsafe { ring.submission().push(&opcode::Nop::new().build()) }.unwrap();
        ring.submit_and_wait(1).unwrap();
        assert_eq!(ring.completion().next().unwrap().result(), -libc::EACCES);
        let refused = ring.submitter().register_personality().unwrap_err();
        assert_eq!(refused.raw_os_error(), Some(libc::EACCES));
    }
}
