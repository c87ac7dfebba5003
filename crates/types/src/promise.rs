//! What a runner records in its claim about when its guest stops.

use serde::{Deserialize, Serialize};

/// A runner's promise to pause its guest when it has neither a lease nor a recent write to its claim.
///
/// A successor that shuts the runner out of the storage reads it from the claim, and can then tell when the old
/// guest has stopped. Both times are by the runner's clock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct PausePromise {
    /// How long the guest may run after the start of a successful write to the claim. Never 0.
    pub pause_ms: u32,
    /// How far that time reached beyond the runner's lease, at the write that recorded this. `u32::MAX` if the
    /// runner had no lease.
    pub beyond_lease_ms: u32,
}
