//! The reasons for which a VM that should run is waiting.

use super::Vm;
use crate::{legacy, version};

/// The machine-readable form of the reason in [`Vm::pending`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Wait {
    /// The VMM has paused the guest, and reports this reason.
    Paused(String),
    /// The VM's failover has begun, and waits for the end of a suspension.
    Suspension,
    /// The VM's migration waits for its destination, which is already the runner but is unreachable. Failover is
    /// suspended, so the VM cannot be recovered from that node.
    Destination,
    Other,
}

impl Vm {
    pub(crate) fn set_pending(&mut self, cluster_version: u32, wait: Wait, text: String) {
        self.pending = Some(text);
        self.wait = if cluster_version >= version::FACTS { Some(wait) } else { None };
    }

    /// Clears [`Vm::pending`] if the VM is waiting for the reason `ended`.
    pub(crate) fn end_wait(&mut self, ended: &Wait) {
        self.pending.take_if(|text| match &self.wait {
            Some(wait) => wait == ended,
            None => legacy::wait(text) == *ended,
        });
    }

    /// Why the VM's VMM has paused the guest, if the state records such a pause.
    pub(crate) fn held_for(&self) -> Option<&str> {
        let text = self.pending.as_deref()?;
        match &self.wait {
            Some(Wait::Paused(reason)) => Some(reason),
            Some(_) => None,
            None => legacy::pause_reason(text),
        }
    }
}
