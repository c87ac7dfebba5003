//! Stands in for the shared storage of the simulated hosts. It tracks the holder of each VM's claim, and checks that no
//! VM is started while another runner is alive.

use std::collections::BTreeMap;

use bellwether_types::{Epoch, NodeId, VmId};
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::Status;

/// The last holder of a VM's claim.
#[derive(Clone, Copy, Debug)]
struct Claim {
    node: NodeId,
    epoch: Epoch,
    /// Whether the holder's VMM is alive, and so still holds the lock.
    held: bool,
    runs: bool,
}

#[derive(Debug, Default)]
struct Inner {
    by_vm: BTreeMap<VmId, Claim>,
    running: usize,
    /// The first command that would have run a VM twice.
    broken: Option<String>,
}

impl Inner {
    fn put(&mut self, vm: VmId, claim: Claim) {
        let before = self.by_vm.insert(vm, claim);
        self.running += usize::from(claim.runs);
        self.running -= usize::from(before.is_some_and(|claim| claim.runs));
    }
}

/// The claims of all VMs.
#[derive(Debug, Default)]
pub struct Claims {
    inner: Mutex<Inner>,
    running: watch::Sender<usize>,
}

/// The node that holds a claim.
#[derive(Debug)]
pub struct Holder {
    pub node: NodeId,
    pub epoch: Epoch,
}

impl Claims {
    /// Takes a claim if its last holder is gone. Otherwise returns the holder.
    pub fn take(&self, vm: VmId, epoch: Epoch, node: NodeId) -> Result<(), Holder> {
        let mut inner = self.inner.lock();
        match inner.by_vm.get(&vm) {
            Some(claim) if claim.held && claim.node != node => {
                Err(Holder { node: claim.node, epoch: claim.epoch })
            }
            Some(claim) if claim.held => Ok(()),
            _ => {
                inner.put(vm, Claim { node, epoch, held: true, runs: false });
                Ok(())
            }
        }
    }

    /// Records that a guest starts to run.
    pub fn run(&self, vm: VmId, epoch: Epoch, node: NodeId) -> Result<(), Status> {
        let mut inner = self.inner.lock();
        match inner.by_vm.get(&vm).copied() {
            Some(claim) if claim.held && claim.node != node => {
                let text = format!(
                    "VM {vm} was started on node {node} while it runs on node {}",
                    claim.node
                );
                inner.broken.get_or_insert_with(|| text.clone());
                return Err(Status::aborted(text));
            }
            Some(claim) if epoch < claim.epoch => {
                return Err(Status::aborted(format!("the claim has epoch {}", claim.epoch)));
            }
            _ => inner.put(vm, Claim { node, epoch, held: true, runs: true }),
        }
        self.tell(&inner);
        Ok(())
    }

    /// Records that the VMM has exited.
    pub fn record_exit(&self, vm: VmId, up_to: Epoch, node: NodeId) {
        let mut inner = self.inner.lock();
        let known = inner.by_vm.get(&vm).copied();
        if let Some(claim) = known.filter(|claim| claim.node == node && claim.epoch <= up_to) {
            inner.put(vm, Claim { held: false, runs: false, ..claim });
            self.tell(&inner);
        }
    }

    /// Records that these hosts have lost power, and so all their locks. Returns how many VMs ran there.
    pub fn lose(&self, nodes: &[NodeId]) -> usize {
        let mut inner = self.inner.lock();
        let before = inner.running;
        let lost = inner.by_vm.iter().filter(|(_, claim)| nodes.contains(&claim.node));
        let lost: Vec<(VmId, Claim)> = lost.map(|(vm, claim)| (*vm, *claim)).collect();
        for (vm, claim) in lost {
            inner.put(vm, Claim { held: false, runs: false, ..claim });
        }
        self.tell(&inner);
        before - inner.running
    }

    /// Subscribes to the number of running VMs.
    pub fn running(&self) -> watch::Receiver<usize> {
        self.running.subscribe()
    }

    /// The first command that would have run a VM twice, if there was one.
    pub fn broken(&self) -> Option<String> {
        self.inner.lock().broken.clone()
    }

    fn tell(&self, inner: &Inner) {
        let now = inner.running;
        self.running.send_if_modified(|known| std::mem::replace(known, now) != now);
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    #[test]
    fn a_vm_that_runs_is_not_started_elsewhere_before_its_host_is_lost() {
        let (claims, vm) = (Claims::default(), VmId::from_uuid(Uuid::from_u128(1)));
        claims.run(vm, Epoch(1), NodeId(1)).unwrap();
        assert_eq!(*claims.running().borrow(), 1);
        claims.take(vm, Epoch(2), NodeId(2)).unwrap_err();
        assert_eq!(claims.broken(), None, "it was only asked");
        claims.run(vm, Epoch(2), NodeId(2)).unwrap_err();
        assert!(claims.broken().is_some());
        assert_eq!(claims.lose(&[NodeId(1)]), 1);
        claims.take(vm, Epoch(2), NodeId(2)).unwrap();
        assert_eq!(*claims.running().borrow(), 0);
        claims.run(vm, Epoch(2), NodeId(2)).unwrap();
        claims.run(vm, Epoch(1), NodeId(2)).unwrap_err();
        assert_eq!(*claims.running().borrow(), 1);
        claims.record_exit(vm, Epoch(2), NodeId(2));
        assert_eq!(*claims.running().borrow(), 0);
    }
}
