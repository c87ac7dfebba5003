//! VMs with the hardware of a PC, in a cluster where only some nodes can run them.
//!
//! With [`Cluster::tpm_nodes`](crate::Cluster::tpm_nodes), every second VM has a TPM and an NVRAM disk. The oracle
//! checks that such a VM keeps its machine type and its NVRAM disk, and runs only where a TPM can be emulated.

use bellwether_core::vm::hardware::drives::{self, disk_on, lacks_nvram};
use bellwether_types::capability::{MACHINE_PC_1, PC_HARDWARE, TPM};
use bellwether_types::vm::{DiskBus, Hardware, MachineType, VmSpec};

use crate::admin::HOST;
use crate::kernel::MS;
use crate::raft::Applied;
use crate::scenario::Cluster;
use crate::world::{Shared, World};

/// A host's capabilities. Every second node without a TPM also lacks the machine type `pc-1`.
pub fn capabilities(cluster: &Cluster, host: u64) -> &'static [&'static str] {
    match cluster.tpm_nodes {
        0 => &[],
        last if host <= last => &[MACHINE_PC_1, PC_HARDWARE, TPM],
        _ if host.is_multiple_of(2) => &[MACHINE_PC_1, PC_HARDWARE],
        _ => &[],
    }
}

/// Adds a TPM to a new VM if the scenario calls for one. Waits until the cluster knows a node that can run the VM.
pub async fn equip(world: &Shared, spec: &mut VmSpec) {
    let position = world.cluster.vms.iter().position(|setup| setup.name == spec.name);
    if world.cluster.tpm_nodes == 0 || position.is_none_or(|it| !it.is_multiple_of(2)) {
        return;
    }
    spec.options.hardware =
        Hardware { machine: MachineType::Pc1, tpm: true, ..Hardware::default() };
    let nvram = disk_on(DiskBus::Nvram, format!("/s/{}.nvram", spec.name));
    drives::append(spec, nvram);
    while !world.committed(|state| state.nodes.values().any(|it| it.capabilities.contains(TPM))) {
        world.sleep(HOST, 100 * MS).await;
    }
}

pub fn check(world: &World, applied: &Applied<'_>) {
    if world.cluster.tpm_nodes == 0 {
        return;
    }
    for vm in applied.after.vms.values().filter(|vm| vm.spec.options.hardware.tpm) {
        let name = &vm.spec.name;
        if lacks_nvram(&vm.spec) || !vm.spec.options.hardware.is_pc() {
            world
                .oracle
                .borrow_mut()
                .fail(format!("4: {name} has lost its NVRAM or its machine type"));
        }
        if let Some(node) = vm.runs_on().filter(|node| node.0 > world.cluster.tpm_nodes) {
            world.oracle.borrow_mut().fail(format!("4: {name} runs on n{node}, which has no TPM"));
        }
    }
}
