//! Holds one value of each type, so that the `base` module need not know the types of the features above it.

use std::any::Any;
use std::sync::OnceLock;

/// A linked list with one value of each type. It only grows, so reading needs no lock.
#[derive(Default)]
pub struct Parts(OnceLock<Box<(Box<dyn Any + Send + Sync>, Parts)>>);

impl Parts {
    pub fn get<T: Default + Send + Sync + 'static>(&self) -> &T {
        let mut list = self;
        loop {
            let (part, rest) =
                &**list.0.get_or_init(|| Box::new((Box::new(T::default()), Self::default())));
            match part.downcast_ref() {
                Some(part) => return part,
                None => list = rest,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU8, AtomicU16, Ordering};

    use super::*;

    #[test]
    fn parts_stores_one_value_per_type() {
        let parts = Parts::default();
        parts.get::<AtomicU8>().store(1, Ordering::Relaxed);
        parts.get::<AtomicU16>().store(2, Ordering::Relaxed);
        assert_eq!(parts.get::<AtomicU8>().load(Ordering::Relaxed), 1);
        assert_eq!(parts.get::<AtomicU16>().load(Ordering::Relaxed), 2);
    }
}
