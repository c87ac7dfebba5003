//! The source of requests for a disk that is not a virtio device.
//!
//! An emulated controller puts requests into the inbox, and the worker tells it when each has ended. The inbox is
//! never saved: the controller knows which of its commands are incomplete, and submits them again after a restore.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::{Block, Origin, Request, Source};
use crate::base::barrier::{Barrier, Ticket};

/// An emulated controller, such as AHCI, which serves the disks of a bus other than virtio.
pub trait DiskController: Send + Sync {
    /// Called when a disk is added to the bus.
    fn attach(&self, disk: &Arc<Block>);
    /// Called when a disk replaces the one in its slot, as after a disk move. The gate is closed and nothing is in
    /// flight. The guest must not notice.
    fn replace(&self, disk: &Arc<Block>);
    /// Called when a disk is removed. When this returns, none of its requests may be queued or in flight.
    fn detach(&self, disk: &Block);
}

/// An emulated disk controller, such as AHCI, that submits requests to a disk.
pub trait Client: Send + Sync {
    /// The request with this tag has ended. Called by the worker, inside the gate.
    fn complete(&self, tag: u32, is_ok: bool);
}

#[derive(Default)]
pub(super) struct Inbox {
    requests: Mutex<VecDeque<(Origin, Request, Ticket)>>,
    client: Mutex<Option<Weak<dyn Client>>>,
}

impl Inbox {
    /// The next request, unless it is a change that the barrier holds back.
    pub fn pop(&self, barrier: &Barrier) -> Option<(Origin, Request)> {
        let mut requests = self.requests.lock();
        requests
            .front()
            .filter(|(_, it, ticket)| !it.kind.is_change() || barrier.admits(*ticket))?;
        requests.pop_front().map(|(origin, request, _)| (origin, request))
    }

    pub fn complete(&self, tag: u32, is_ok: bool) {
        let client = self.client.lock().as_ref().and_then(Weak::upgrade);
        if let Some(client) = client {
            client.complete(tag, is_ok);
        }
    }
}

/// The interface for emulated controllers. These methods do nothing on a virtio disk.
impl Block {
    /// Sets the emulated disk controller that is notified of completed requests.
    pub fn set_client(&self, client: Weak<dyn Client>) {
        if let Source::Inbox(inbox) = &self.shared.source {
            *inbox.client.lock() = Some(client);
        }
    }

    /// Queues a request. The caller has checked it against the disk's size, and bounds how many it queues.
    pub fn submit(&self, tag: u32, request: Request) {
        if let Source::Inbox(inbox) = &self.shared.source {
            let ticket = self.shared.faults.gate().barrier.ticket();
            inbox.requests.lock().push_back((Origin::Inbox { tag }, request, ticket));
            self.shared.lanes.ring();
        }
    }

    /// Drops the queued requests, and waits for those in flight. Requests in flight still call [`Client::complete`], so
    /// the caller must not hold any lock that `complete` takes.
    pub fn cancel(&self) {
        let Source::Inbox(inbox) = &self.shared.source else { return };
        inbox.requests.lock().clear();
        self.shared.is_resetting.store(true, Ordering::SeqCst);
        if let Some(active) = self.shared.lanes.active(0).as_mut() {
            active.again.clear();
        }
        self.shared.is_resetting.store(false, Ordering::SeqCst);
    }
}
