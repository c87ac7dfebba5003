//! Guest memory without a guest.

use std::io;

use bellwether_memory::{DirtyLog, DirtyWords};

/// An always-empty dirty log. Only the VMM writes, and guest memory's own bitmap tracks those writes.
pub struct NoGuest;

impl DirtyLog for NoGuest {
    fn collect(&self, _: usize) -> io::Result<DirtyWords> {
        Ok(vec![])
    }

    fn clear(&self, _: usize, _: usize, _: &[u64]) -> io::Result<()> {
        Ok(())
    }
}
