//! The VM generation ID (UAPI.14), which tells a guest that its state has gone back in time or was copied. Linux then
//! reseeds its RNG, and a Windows domain controller discards its RID pool and resynchronises its database.
//!
//! The ID occupies 16 bytes of the address space. It is not saved: the cluster gives it to each VMM.

use uuid::Uuid;

use crate::base::layout;

pub struct GenerationId {
    id: [u8; 16],
    notify: Box<dyn Fn() + Send + Sync>,
}

impl GenerationId {
    /// Without `id`, the VMM cannot know whether its guest's state was used before, and takes a random one. `notify`
    /// must interrupt the guest.
    pub fn new(id: Option<[u8; 16]>, notify: impl Fn() + Send + Sync + 'static) -> Self {
        Self { id: id.unwrap_or_else(|| Uuid::new_v4().to_bytes_le()), notify: Box::new(notify) }
    }

    /// Has the guest read the ID again.
    pub fn notify(&self) {
        (self.notify)();
    }

    /// The first half of the ID, as a number.
    pub fn counter(&self) -> u64 {
        u128::from_le_bytes(self.id) as u64
    }

    /// Serves a read of the ID. Returns false if `address` is outside it.
    pub fn read(&self, address: u64, data: &mut [u8]) -> bool {
        let offset = address.checked_sub(layout::GENERATION_ID);
        let Some(offset) = offset.filter(|at| *at < self.id.len() as u64) else { return false };
        for (at, byte) in (offset as usize..).zip(data) {
            *byte = self.id.get(at).copied().unwrap_or(0);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(given: Option<[u8; 16]>) -> [u8; 16] {
        let (generation, mut id) = (GenerationId::new(given, || {}), [0; 16]);
        let (low, high) = id.split_at_mut(8);
        assert!(generation.read(layout::GENERATION_ID, low));
        assert!(generation.read(layout::GENERATION_ID + 8, high));
        assert!(!generation.read(layout::GENERATION_ID + 16, &mut [0]));
        assert!(!generation.read(0, &mut [0]));
        id
    }

    #[test]
    fn the_id_is_the_given_one_or_random() {
        let given = *b"0123456789abcdef";
        assert_eq!(read(Some(given)), given);
        assert_ne!(read(None), read(None));
    }

    #[test]
    fn a_notification_interrupts_the_guest_once_and_keeps_the_id() {
        let (sender, interrupts) = std::sync::mpsc::channel();
        let generation = GenerationId::new(None, move || sender.send(()).unwrap());
        let before = generation.counter();
        generation.notify();
        assert_eq!((interrupts.try_iter().count(), generation.counter()), (1, before));
    }
}
