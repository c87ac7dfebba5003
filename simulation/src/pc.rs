//! VMs with the hardware of a PC, in a cluster where only some nodes can run them.
//!
//! With [`Cluster::tpm_nodes`](crate::Cluster::tpm_nodes), every second VM has a TPM and an NVRAM disk. The oracle
//! checks that such a VM keeps its machine type and its NVRAM disk, and runs only where a TPM can be emulated.
//! These VMs have machine revision 2 or 3, and [`request`] makes them grow and reports on their applications.

use bellwether_core::command::Change;
use bellwether_core::vm::hardware::drives::{self, disk_on, lacks_nvram};
use bellwether_core::vm::monitor::{Monitor, Verdict};
use bellwether_core::vm::profile::{Edit, ProfileChange};
use bellwether_core::{HardwareChange, State, version};
use bellwether_types::capability::{
    MACHINE_PC_1, MACHINE_REVISION_2, MACHINE_REVISION_3, PC_HARDWARE, REVISED_HARDWARE,
    REVISED_HARDWARE_3, TPM,
};
use bellwether_types::vm::{DiskBus, Hardware, MachineType, Revision, Spec};

use crate::admin::HOST;
use crate::kernel::MS;
use crate::raft::Applied;
use crate::rng::Rng;
use crate::scenario::Cluster;
use crate::world::{Shared, World};

/// A host's capabilities. Every second node without a TPM also lacks the machine type `pc-1`.
pub fn capabilities(cluster: &Cluster, host: u64) -> &'static [&'static str] {
    match cluster.tpm_nodes {
        0 => &[],
        last if host <= last => &[
            MACHINE_PC_1,
            MACHINE_REVISION_2,
            MACHINE_REVISION_3,
            PC_HARDWARE,
            REVISED_HARDWARE,
            REVISED_HARDWARE_3,
            TPM,
        ],
        _ if host.is_multiple_of(2) => &[MACHINE_PC_1, PC_HARDWARE],
        _ => &[],
    }
}

/// Adds a TPM to a new VM if the scenario calls for one. Waits until the cluster knows a node that can run the VM.
pub async fn equip(world: &Shared, spec: &mut Spec) {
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
    if world.committed(|state| state.version >= version::REVISIONS) {
        (spec.ext.revision, spec.ext.max_memory_mib) = (Revision::Second, spec.memory_mib + 256);
    }
    if position == Some(0) && world.committed(|state| state.version >= version::THIRD_REVISION) {
        spec.ext.revision = Revision::Third;
    }
}

pub fn request(state: &State, rng: &mut Rng) -> Option<(&'static str, Change)> {
    let vm = *rng.pick(&Vec::from_iter(state.vms.values().filter(|it| it.spec.is_revised())))?;
    let (epoch, profile) =
        (vm.epoch, |name, change| Some((name, Change::Profile { vm: vm.id, change })));
    match rng.below(12) {
        0 => {
            let hardware = vec![HardwareChange::MemoryMib(vm.spec.memory_mib + 128)];
            let change =
                Change::Reconfigure { vm: vm.id, name: None, patch: <_>::default(), hardware };
            vm.runs_on().map(|_| ("grow", change))
        }
        1 => {
            let monitor = Some(Monitor { command: "x".repeat(rng.index(3)), ..Monitor::default() });
            profile("monitor", ProfileChange::Edit(Edit { monitor, ..Edit::default() }))
        }
        2 | 3 => {
            let verdict = Verdict { epoch, is_healthy: rng.permille(500) };
            profile("verdict", ProfileChange::NoteApplication { verdict, detail: String::new() })
        }
        4 => {
            let clock_offset_minutes = *rng.pick(&[0, 60])?;
            profile(
                "clock",
                ProfileChange::NoteMachine { epoch, keeps_firmware: false, clock_offset_minutes },
            )
        }
        _ => None,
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
