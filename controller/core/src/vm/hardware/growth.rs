//! Adds vCPUs and memory to a running VM (ADR 0057).
//!
//! The specification changes first, so the capacity is taken before the guest can use it. The leader then tells the VMM
//! until that reports the new size. Any later VMM is built with that size.

use super::{HardwareChange, changed};
use crate::command::Rejection;
use crate::placement::planner;
use crate::state::{State, Vm};

impl Vm {
    /// Applies those of the changes that the running guest can take. Returns whether there were any.
    pub(crate) fn grow(&mut self, wanted: &[HardwareChange]) -> Result<bool, Rejection> {
        if self.place.runner().is_none() {
            return Ok(false);
        }
        let spec = &mut self.spec;
        let before = (spec.vcpus, spec.memory_mib);
        for change in wanted {
            match *change {
                HardwareChange::Vcpus(vcpus)
                    if vcpus > spec.vcpus && vcpus <= spec.ext.max_vcpus =>
                {
                    spec.vcpus = vcpus;
                }
                HardwareChange::MemoryMib(mib)
                    if mib > spec.memory_mib && mib <= spec.ext.max_memory_mib =>
                {
                    let added = mib - spec.memory_mib;
                    let step = spec.memory_step_mib();
                    if !added.is_multiple_of(step) {
                        return Err(Rejection::invalid(format!(
                            "VM {} has {} MiB of memory, and grows in steps of {step} MiB while it runs; add a \
                             multiple of that, or stop the VM first",
                            spec.name, spec.memory_mib
                        )));
                    }
                    spec.memory_mib = mib;
                    spec.ext.added_memory_mib += added;
                }
                _ => {}
            }
        }
        Ok((spec.vcpus, spec.memory_mib) != before)
    }
}

impl State {
    /// Checks that a running VM may become `grown`: its pool, its node and the failover reserve must have room.
    pub(crate) fn check_growth(&self, vm: &Vm, grown: &Vm) -> Result<(), Rejection> {
        let name = &vm.spec.name;
        if let Some(task) = self.blocking_task(vm) {
            return Err(self.busy(name, task));
        }
        let after_stop = changed(grown, &grown.changes).spec;
        after_stop.validate()?;
        self.check_vm_quota(grown)?;
        let Some(node) = vm.runs_on().and_then(|node| self.nodes.get(&node)) else { return Ok(()) };
        // The index does not count a VM while a command changes it.
        let free = planner::free(self, node);
        let needed_mib = super::needs::reserved_mib(&grown.spec);
        if grown.spec.vcpus > free.vcpus.max(vm.spec.vcpus)
            || (grown.spec.memory_mib > vm.spec.memory_mib && needed_mib > free.memory_mib)
        {
            return Err(Rejection::conflict(format!(
                "VM {name} would need {needed_mib} MiB and {} vCPUs, and {} has room for {} MiB and {} vCPUs; \
                 migrate it to a node with more room first",
                grown.spec.vcpus, node.name, free.memory_mib, free.vcpus
            )));
        }
        planner::check_reserve(self, grown, node.id)
            .map_err(|why| Rejection::conflict(why.to_string()))
    }
}
