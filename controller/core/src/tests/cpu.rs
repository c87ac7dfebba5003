//! The CPU features that guests get, and the nodes that they can resume on.

use bellwether_types::{CpuModel, NodeId, Processor, VmId, VmPatch};

use super::model::Model;
use crate::command::Change;
use crate::{HardwareChange, Outcome, Place, TaskKind};

fn processor(level: CpuModel) -> Processor {
    Processor {
        vendor: "GenuineIntel".into(),
        features: level.required(),
        address_bits: 46,
        tsc_khz: 2_400_000,
        scales_tsc: false,
    }
}

/// A cluster with one node for each of these x86-64 microarchitecture levels.
fn nodes(levels: &[CpuModel]) -> Model {
    let mut model = Model::new(levels.len() as u64);
    for (node, level) in (1..).map(NodeId).zip(levels) {
        let boot_id = model.hosts[&node].boot;
        let note = Change::NoteProcessor { node, boot_id, processor: processor(*level) };
        assert_eq!(model.apply(note.clone()), Outcome::Done);
        assert_eq!(model.apply(note), Outcome::Unchanged);
    }
    model
}

fn set_cpu(model: &mut Model, vm: VmId, cpu: CpuModel) -> Outcome {
    let hardware = vec![HardwareChange::Cpu(cpu)];
    model.apply(Change::Reconfigure { vm, name: None, patch: VmPatch::default(), hardware })
}

/// A VM with this CPU model, started on the first node.
fn started(model: &mut Model, cpu: CpuModel) -> VmId {
    let vm = model.create("web");
    set_cpu(model, vm, cpu);
    let request = crate::tasks::task::TaskRequest {
        vm,
        kind: TaskKind::Start,
        node: Some(NodeId(1)),
        by: "admin".into(),
    };
    model.apply(Change::BeginTask(request));
    model.settle(3);
    assert_eq!(model.running(vm).len(), 1);
    vm
}

#[test]
fn a_vm_with_the_common_cpu_model_migrates_to_any_node() {
    let mut model = nodes(&[CpuModel::V4, CpuModel::V2]);
    let vm = started(&mut model, CpuModel::Common);
    assert_eq!(model.state.vms[&vm].shown.as_ref().unwrap().level(), "x86-64-v2");
    model.begin(vm, TaskKind::Migrate);
    model.settle(4);
    assert_eq!(model.place(vm).runner().unwrap().node, NodeId(2));
    model.begin(vm, TaskKind::Stop);
    model.settle(4);
    assert!(model.state.vms.values().all(|vm| vm.shown.is_none() && vm.to_show.is_none()));
}

#[test]
fn the_tsc_frequency_is_required_only_for_a_guest_that_resumes() {
    let mut model = nodes(&[CpuModel::V2]);
    let id = started(&mut model, CpuModel::Common);
    let mut vm = model.state.vms.get(&id).cloned().unwrap();
    assert_eq!(vm.cpu_to_prepare().unwrap().tsc_khz, 2_400_000);
    vm.place = Place::Stopped;
    let vm = crate::Vm { to_show: model.state.plan_cpu_features(&vm.spec, NodeId(1)), ..vm };
    assert_eq!(vm.cpu_to_prepare().unwrap().tsc_khz, 0);
}

#[test]
fn a_migration_to_an_incompatible_cpu_fails_early_and_names_the_features() {
    let mut model = nodes(&[CpuModel::V4, CpuModel::V2]);
    let vm = started(&mut model, CpuModel::Host);
    let Outcome::Task(task) = model.begin(vm, TaskKind::Migrate) else { panic!() };
    model.settle(4);
    let task = &model.state.tasks[&task];
    let error = task.outcome.clone().unwrap().unwrap_err();
    assert!(error.contains("n2 (lacks") && error.contains("CPU features of the guest"), "{error}");
    assert_eq!((task.step.name(), model.running(vm).len()), ("choose", 1));
    // Only a guest that resumes needs the same CPU features. After the loss of its node the VM boots, so a node with
    // other features can take it.
    model.power_off(NodeId(1));
    model.settle(20);
    assert_eq!(model.place(vm).runner().unwrap().node, NodeId(2));
    assert_eq!(model.state.vms[&vm].shown.as_ref().unwrap().level(), "x86-64-v2");
}

#[test]
fn a_saved_vm_waits_for_a_node_with_all_its_cpu_features() {
    let mut model = nodes(&[CpuModel::V3, CpuModel::V2]);
    let vm = started(&mut model, CpuModel::Host);
    model.begin(vm, TaskKind::Save);
    model.settle(4);
    model.apply(Change::Cordon { node: NodeId(1), cordoned: true });
    model.begin(vm, TaskKind::Restore);
    model.settle(4);
    let pending = model.state.vms[&vm].pending.clone().unwrap();
    assert!(pending.contains("n2 (lacks"), "{pending}");
    assert!(matches!(model.place(vm), Place::Sealed { .. }));
    model.apply(Change::Cordon { node: NodeId(1), cordoned: false });
    model.settle(8);
    assert_eq!(model.running(vm).len(), 1);
}

#[test]
fn a_cpu_model_limits_placement_and_needs_at_least_one_node() {
    let mut model = nodes(&[CpuModel::V3, CpuModel::V2, CpuModel::V4]);
    let vm = started(&mut model, CpuModel::V3);
    assert_eq!(model.state.vms[&vm].shown.as_ref().unwrap().level(), "x86-64-v3");
    model.begin(vm, TaskKind::Migrate);
    model.settle(4);
    assert_eq!(model.place(vm).runner().unwrap().node, NodeId(3), "n2 has not got it");
    let mut model = nodes(&[CpuModel::V2]);
    let vm = model.create("web");
    let Outcome::Rejected(refused) = set_cpu(&mut model, vm, CpuModel::V3) else { panic!() };
    assert!(
        refused
            .text
            .contains("none of its possible owners supports the CPU model x86-64-v3: n1 lacks"),
        "{refused}"
    );
}

#[test]
fn arch_capabilities_are_intersected_once_every_vmm_can_show_the_result() {
    use bellwether_types::feature::{self, Word};
    let (low, rsba) = (Word::ArchCapabilitiesLow, 1 << 2);
    for (version, capable_nodes, is_shown) in [(2, 2, false), (3, 1, false), (3, 2, true)] {
        let mut model = nodes(&[CpuModel::V2; 2]);
        model.state.version = version;
        for (node, value) in model.state.nodes.values_mut().zip([0b11 | rsba, 0b01]) {
            let words = &mut node.processor.as_mut().unwrap().features.0;
            words[Word::Leaf7Edx as usize] |= feature::ARCH_CAPABILITIES;
            words[low as usize] = value;
            if node.id.0 <= capable_nodes {
                node.capabilities.insert(bellwether_types::capability::ARCH_CAPABILITIES.into());
            }
        }
        let vm = started(&mut model, CpuModel::Common);
        let shown = model.state.vms[&vm].shown.clone().unwrap().features;
        let has_register = shown.word(Word::Leaf7Edx) & feature::ARCH_CAPABILITIES != 0;
        assert_eq!(has_register.then(|| shown.word(low)), is_shown.then_some(0b01 | rsba));
        model.begin(vm, TaskKind::Migrate);
        model.settle(4);
        assert_eq!(model.place(vm).runner().unwrap().node, NodeId(2));
    }
}
