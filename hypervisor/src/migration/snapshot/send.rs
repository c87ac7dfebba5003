//! The final phase of a migration over the network: pausing the guest, and then sending its remaining state. The reply
//! to the save is sent between these two steps, so that the leader's commit overlaps with the transfer.

use bellwether_memory::{Copier, PageSet, PreCopyError, StopSignal, collect_dirty};

use super::{SaveError, SaveTimes};
use crate::base::clock;
use crate::machine::Machine;
use crate::migration::network::Outgoing;
use crate::migration::precopy::{Output, SpentResources, UnsealedPreCopy};

impl Machine {
    /// Waits until the vCPUs and disks are idle, and syncs the disks. The caller must have closed the gate.
    pub fn pause_for_network(&self, warm: &mut UnsealedPreCopy) -> Result<SaveTimes, SaveError> {
        let begun = clock::boottime_ns();
        let stopped_at_ns = self.quiesce()?;
        warm.throttle_guard = None;
        warm.hinting = None;
        self.serial.console().flush();
        Ok(SaveTimes { stop_us: clock::us_since(begun), stopped_at_ns, ..Default::default() })
    }

    /// Sends the remaining dirty memory and the device state. On failure, sends the reason instead.
    pub fn send_remainder(&self, warm: UnsealedPreCopy, token: [u8; 32]) -> SpentResources {
        let UnsealedPreCopy { output, mut rest, mut spent, .. } = warm;
        if let Output::Network(mut outgoing) = output {
            let begun = clock::boottime_ns();
            match self.send_last(&mut outgoing, &mut rest, &spent, token) {
                Ok(bytes) => tracing::info!(bytes, took_us = clock::us_since(begun), "sent the VM"),
                Err(error) => {
                    tracing::warn!(%error, "cannot send the rest of the VM");
                    outgoing.fail(error.to_string());
                }
            }
            spent.outgoing = Some(outgoing);
        }
        spent
    }

    fn send_last(
        &self,
        outgoing: &mut Outgoing,
        rest: &mut PageSet,
        spent: &SpentResources,
        token: [u8; 32],
    ) -> Result<u64, SaveError> {
        outgoing.hurry();
        let sections = self.sections()?;
        // Saving a vCPU or a device may write to guest memory, so collect the dirty pages only after the sections have
        // been saved.
        collect_dirty(&self.ram, &spent.log, rest).map_err(PreCopyError::Log)?;
        let never = StopSignal::default();
        let stats = outgoing.round(&Copier::of_still(&self.ram, &spent.buffers, &never), rest)?;
        outgoing.end(token, sections)?;
        Ok(stats.bytes)
    }
}
