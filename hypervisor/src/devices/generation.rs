//! The VM generation ID (Microsoft, "Virtual Machine Generation ID"), which changes whenever the guest resumes from
//! saved memory. The guest then reseeds its RNG, because the same memory may have been resumed before.
//!
//! The ID occupies 16 bytes of the address space. It is not saved: each restore generates a new one.

use std::sync::{Mutex, PoisonError};

use uuid::Uuid;

use crate::layout;

pub struct GenerationId {
    id: Mutex<[u8; 16]>,
    notify: Box<dyn Fn() + Send + Sync>,
}

impl GenerationId {
    /// Creates a random ID. `notify` must interrupt the guest.
    pub fn new(notify: impl Fn() + Send + Sync + 'static) -> Self {
        Self { id: Mutex::new(Uuid::new_v4().to_bytes_le()), notify: Box::new(notify) }
    }

    /// Generates a new ID and notifies the guest.
    pub fn renew(&self) {
        *self.id.lock().unwrap_or_else(PoisonError::into_inner) = Uuid::new_v4().to_bytes_le();
        (self.notify)();
    }

    /// Serves a read of the ID. Returns false if `address` is outside it.
    pub fn read(&self, address: u64, data: &mut [u8]) -> bool {
        let id = *self.id.lock().unwrap_or_else(PoisonError::into_inner);
        let offset = address.checked_sub(layout::GENERATION_ID).filter(|at| *at < id.len() as u64);
        let Some(offset) = offset else { return false };
        for (at, byte) in (offset as usize..).zip(data) {
            *byte = id.get(at).copied().unwrap_or(0);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_can_be_read_in_parts_and_changes_on_restore() {
        let (sender, interrupts) = std::sync::mpsc::channel();
        let generation = GenerationId::new(move || sender.send(()).unwrap());
        let read = || {
            let mut id = [0; 16];
            let (low, high) = id.split_at_mut(8);
            assert!(generation.read(layout::GENERATION_ID, low));
            assert!(generation.read(layout::GENERATION_ID + 8, high));
            id
        };
        let before = read();
        assert_eq!(read(), before);
        generation.renew();
        assert_ne!(read(), before);
        assert_eq!(interrupts.try_iter().count(), 1);
        assert!(!generation.read(layout::GENERATION_ID + 16, &mut [0]));
        assert!(!generation.read(0, &mut [0]));
    }
}
