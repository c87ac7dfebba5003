//! Parses the guest's memory statistics (virtio 1.2, 5.5.6.3). No I/O.

/// The size of an entry: a 16-bit tag and a 64-bit value, without padding.
const ENTRY_BYTES: usize = 10;
const FREE: u16 = 4;
const TOTAL: u16 = 5;
const AVAILABLE: u16 = 6;

/// Memory statistics in bytes. They come from the guest, and are not trusted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    pub free: u64,
    pub total: u64,
    /// The memory that programs could allocate without swapping.
    pub available: u64,
}

impl Stats {
    pub fn read(bytes: &[u8]) -> Self {
        let mut stats = Self::default();
        for entry in bytes.as_chunks::<ENTRY_BYTES>().0 {
            let [t0, t1, value @ ..] = *entry;
            let value = u64::from_le_bytes(value);
            match u16::from_le_bytes([t0, t1]) {
                FREE => stats.free = value,
                TOTAL => stats.total = value,
                AVAILABLE => stats.available = value,
                _ => {}
            }
        }
        stats
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_balloon_statistics_are_parsed_and_unknown_tags_are_skipped() {
        let entry = |tag: u16, value: u64| [&tag.to_le_bytes()[..], &value.to_le_bytes()].concat();
        let bytes = [entry(99, 1), entry(4, 2), entry(6, 3), vec![5, 0, 1]].concat();
        assert_eq!(Stats::read(&bytes), Stats { free: 2, total: 0, available: 3 });
    }
}
