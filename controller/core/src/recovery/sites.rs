//! Keeps a recovered cluster from running a VM that the other site may have failed over.
//!
//! The other site fails over by itself because it trusts this site to pause the VM without a site lease. A state that
//! lacks the replication or its witness asks for no such lease. So the storage records each VM's witness, and a
//! recovery stops the VMs for which the state disagrees with that record.

use std::collections::BTreeSet;

use bellwether_types::{ClusterId, VmId};

use crate::apply::{Applied, EventSubject};
use crate::command::Outcome;
use crate::dr::ReplicationId;
use crate::state::{Desired, Level, Place, State, Vm};

/// The storage's record that a VM has automatic failover between sites.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct WitnessRecord {
    pub vm: VmId,
    pub replication: ReplicationId,
    pub witness: ClusterId,
}

impl State {
    /// The records that the storage should have. A replica has them too, because its site can become the owner.
    pub fn witness_records(&self) -> BTreeSet<WitnessRecord> {
        let mut records = BTreeSet::new();
        for it in self.dr.replications.values() {
            let Some(mode) = it.automatic else { continue };
            for &vm in it.vms.keys() {
                let (replication, witness) = (it.id.clone(), mode.witness);
                records.insert(WitnessRecord { vm, replication, witness });
            }
        }
        records
    }

    /// Whether the records from before a recovery must stay on the storage: a node may still return with a VM, or a VM
    /// that the recovery halted still has its memory.
    pub fn needs_earlier_witness_records(&self) -> bool {
        if self.recovery.term == 0 {
            return false;
        }
        let has_memory = |vm: &Vm| vm.place != Place::Stopped && self.is_halted_by_recovery(vm);
        self.recovery.unsurveyed.iter().any(|node| self.nodes.contains_key(node))
            || self.vms.values().any(has_memory)
    }

    /// Whether this state would let the VM run without the site lease that the record requires. `has_run` is
    /// [`ReconstructedVm::has_run`](super::ReconstructedVm::has_run).
    pub(super) fn ignores_witness(&self, record: &WitnessRecord, has_run: bool) -> bool {
        let Some(it) = self.replication_of(record.vm) else { return true };
        if !it.may_run(record.vm) {
            // The recovery ends the replication of a VM that has run here.
            return has_run;
        }
        it.id != record.replication
            || it.automatic.is_none_or(|mode| mode.witness != record.witness)
    }

    /// Whether a halted VM is to be stopped. Its VMM gets no lease meanwhile, so a paused guest does not resume.
    pub(crate) fn is_stopped_by_recovery(&self, vm: &Vm) -> bool {
        self.is_halted_by_recovery(vm) && vm.desired == Desired::Stopped
    }

    /// Halts a VM that the other site may have failed over, and raises an event.
    pub(super) fn halt_for_other_site(&mut self, at: u64, id: VmId) {
        let Some(name) = self.vms.get(&id).map(|vm| vm.spec.name.clone()) else { return };
        let remedy = match self.replication_of(id) {
            Some(it) => format!("run `bell replication set {} --no-witness`", it.name),
            None => "remove its replica there with `bell replication disable --force`".to_owned(),
        };
        let text = format!(
            "VM {name} has an automatic failover that the recovered configuration lacks, so the other site may be \
             running it; check `bell replication status` there. If the VM is not there, {remedy}, and only then start \
             it here"
        );
        if let Some(vm) = self.vms.get_mut(&id) {
            vm.halted = Some(text.clone());
        }
        self.event(at, Level::Error, EventSubject::vm(id), text);
    }

    /// Handles a site's first answer since the recovery, which listed `unknown` replications that this state lacks.
    pub(crate) fn compare_site(&mut self, at: u64, site: ClusterId, unknown: u64) -> Applied {
        if !self.recovery.uncompared_sites.remove(&site) {
            return Ok(Outcome::Unchanged);
        }
        if unknown > 0 {
            let text = format!(
                "recovery: site {} has replications that the recovered configuration lacks: {unknown}. They protect \
                 no VM any more; see `bell replication status` there",
                self.site_name(site)
            );
            self.event(at, Level::Error, EventSubject::default(), text);
        }
        Ok(Outcome::Done)
    }
}
