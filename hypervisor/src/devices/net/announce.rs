//! Asks the guest driver to announce its new location to the network (virtio 1.2, 5.1.6.5.4). The guest knows
//! addresses that the host does not, such as those in its own VLANs.
//!
//! ```text
//! idle -- the guest resumes --> due -- earlier commands are processed --> asked -- acknowledged --> idle
//! ```
//!
//! If the guest was saved with an acknowledgement still queued, that acknowledgement is for an announcement on the
//! previous host. The NIC therefore processes the control queue before it requests a new announcement.

use std::sync::atomic::{AtomicBool, Ordering};

#[derive(Default)]
pub struct Announce {
    is_due: AtomicBool,
    /// The ANNOUNCE bit of the NIC's status.
    is_asked: AtomicBool,
}

impl Announce {
    /// Notes that the guest must be asked to announce its addresses to the network, because it may be on another host
    /// now.
    pub fn set_due(&self) {
        self.is_due.store(true, Ordering::SeqCst);
    }

    /// Sets the ANNOUNCE bit if an announcement is due. Returns whether the driver must be notified.
    pub fn ask(&self) -> bool {
        let is_due = self.is_due.swap(false, Ordering::SeqCst);
        if is_due {
            self.set_asked(true);
        }
        is_due
    }

    pub fn is_asked(&self) -> bool {
        self.is_asked.load(Ordering::SeqCst)
    }

    pub fn set_asked(&self, is_asked: bool) {
        self.is_asked.store(is_asked, Ordering::SeqCst);
    }

    /// Cancels any pending announcement. After a reset, the driver announces the guest's addresses without being asked.
    pub fn reset(&self) {
        self.is_due.store(false, Ordering::SeqCst);
        self.set_asked(false);
    }
}
