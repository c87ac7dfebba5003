//! Guest memory without a guest.

use std::io;

use bellwether_memory::{DirtyLog, DirtyWords};

/// Nobody but the VMM writes: what changed is in the bit map of guest memory.
pub struct NoGuest;

impl DirtyLog for NoGuest {
    fn collect(&self, _: usize) -> io::Result<DirtyWords> {
        Ok(vec![])
    }

    fn clear(&self, _: usize, _: usize, _: &[u64]) -> io::Result<()> {
        Ok(())
    }
}
