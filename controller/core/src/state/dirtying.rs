//! A guest's dirty rate: the load that its node's storage link must carry while the guest is migrated. The rate is
//! measured during the pre-copy of each migration and save, at no extra cost; continuous tracking would slow every
//! guest down. A VM that has never been pre-copied has no measurement, and counts as having a dirty rate of 0.

use crate::tasks::task::Measures;

/// The whole storage bandwidth, in the unit of [`Dirtying::permyriad`].
pub const ALL: u64 = 10_000;

/// The dirty rate that a VM's last pre-copy measured.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Dirtying {
    pub bytes_per_s: u64,
    /// The storage bandwidth of the VM's node during the VM's last pre-copy.
    pub bandwidth_bytes_per_s: u64,
    pub at: u64,
}

impl Dirtying {
    /// Reads the dirty rate from a task's measurements. `None` if it was not measured, as when an agent or VMM without
    /// pre-copy writes all memory in the seal.
    pub fn measured(measures: &Measures, at: u64) -> Option<Self> {
        let bytes_per_s = *measures.get("dirty_bytes_per_s")?;
        let bandwidth_bytes_per_s =
            *measures.get("bandwidth_bytes_per_s").filter(|bandwidth| **bandwidth > 0)?;
        Some(Self { bytes_per_s, bandwidth_bytes_per_s, at })
    }

    /// The dirty rate in ten-thousandths of the storage bandwidth. The result is capped at the whole bandwidth, because
    /// a pre-copy cannot converge at that rate or above.
    pub fn permyriad(&self) -> u64 {
        let part = u128::from(self.bytes_per_s) * u128::from(ALL)
            / u128::from(self.bandwidth_bytes_per_s.max(1));
        u64::try_from(part).unwrap_or(ALL).min(ALL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dirty_share_is_capped_and_needs_a_measured_bandwidth() {
        let measured = |dirty, bandwidth| {
            let parts = [("dirty_bytes_per_s", dirty), ("bandwidth_bytes_per_s", bandwidth)];
            let measures = parts.map(|(name, value)| (name.to_owned(), value));
            Dirtying::measured(&measures.into(), 7).map(|it| it.permyriad())
        };
        assert_eq!(measured(250 << 20, 1_000 << 20), Some(2_500));
        assert_eq!(measured(u64::MAX, 1), Some(ALL));
        assert_eq!(measured(0, 9), Some(0));
        assert_eq!(measured(5, 0), None);
    }
}
