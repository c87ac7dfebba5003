//! Random faults in random order, then a fault-free period: VMs never run twice, and always recover.

use bellwether_types::vm::DiskSpec;
use bellwether_types::{NodeId, TaskId, VmId, VmPatch};

use super::model::{Delivery, Model, Phase};
use crate::command::Change;
use crate::state::Desired;
use crate::tasks::task::TaskRequest;
use crate::vm::hardware::Plugged;
use crate::{HardwareChange, Outcome, Place, TaskKind};

/// A small RNG (xorshift64*), so that the seed determines a run.
pub struct Rng(pub u64);

impl Rng {
    fn next(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_F491_4F6C_DD1D) >> 33
    }
    pub fn below(&mut self, n: u64) -> u64 {
        self.next() % n
    }
    fn pick<T: Copy>(&mut self, from: &[T]) -> Option<T> {
        let len = u64::try_from(from.len()).unwrap();
        (len > 0).then(|| from[usize::try_from(self.below(len)).unwrap()])
    }
}

fn delivery(rng: &mut Rng) -> Delivery {
    match rng.below(12) {
        0 => Delivery::Lost,
        1 => Delivery::AnswerLost,
        2 => Delivery::Refused,
        3 => Delivery::Slow,
        _ => Delivery::Done,
    }
}

fn fault(model: &mut Model, rng: &mut Rng) {
    let nodes: Vec<NodeId> = model.hosts.keys().copied().collect();
    let node = rng.pick(&nodes).unwrap();
    match rng.below(11) {
        0 => model.power_off(node),
        1 | 2 => model.power_on(node),
        3 => model.hosts.get_mut(&node).unwrap().agent ^= true,
        4 => model.hosts.get_mut(&node).unwrap().connected ^= true,
        5 => {
            let vmms: Vec<_> = model.hosts[&node].vmms.keys().copied().collect();
            if let Some((vm, epoch)) = rng.pick(&vmms) {
                model.kill_vmm(node, vm, epoch);
            }
        }
        6 => model.hosts.get_mut(&node).unwrap().orders ^= true,
        7 => model.deliver_late_seal(),
        8 => end_a_seal(model, rng, node),
        _ => {}
    }
}

fn end_a_seal(model: &mut Model, rng: &mut Rng, node: NodeId) {
    let vmms = model.hosts[&node].vmms.iter();
    let sealing: Vec<_> =
        vmms.filter(|(_, vmm)| vmm.phase == Phase::Sealing).map(|(key, _)| *key).collect();
    if let Some((vm, epoch)) = rng.pick(&sealing) {
        let good = rng.below(4) > 0;
        model.end_seal(node, vm, epoch, good);
    }
}

fn request(model: &mut Model, rng: &mut Rng, vms: &[VmId]) {
    let kinds = [
        TaskKind::Start,
        TaskKind::Migrate,
        TaskKind::Migrate,
        TaskKind::Migrate,
        TaskKind::Save,
        TaskKind::Restore,
        TaskKind::Discard,
        TaskKind::Stop,
        TaskKind::Shutdown,
    ];
    let (vm, kind) = (rng.pick(vms).unwrap(), rng.pick(&kinds).unwrap());
    if rng.below(6) == 0 {
        let hardware = vec![HardwareChange::MemoryMib(256 << rng.below(3))];
        model.apply(Change::Reconfigure { vm, name: None, patch: VmPatch::default(), hardware });
        return;
    }
    if rng.below(3) == 0 {
        return plug(model, rng, vm);
    }
    if rng.below(8) < model.keeping {
        return checkpoint(model, rng, vm);
    }
    model.begin(vm, kind);
}

/// Takes, restores or deletes one of a VM's two checkpoints. A restore stops the VM first.
fn checkpoint(model: &mut Model, rng: &mut Rng, vm: VmId) {
    let kinds = [
        TaskKind::Checkpoint,
        TaskKind::Checkpoint,
        TaskKind::Restore,
        TaskKind::Restore,
        TaskKind::Restore,
        TaskKind::DeleteCheckpoint,
    ];
    let kind = rng.pick(&kinds).unwrap();
    let name = if rng.below(3) > 0 { "a" } else { "b" };
    if kind == TaskKind::Restore && model.place(vm).runner().is_some() {
        model.begin(vm, TaskKind::Stop);
        model.settle(2);
    }
    about_checkpoint(model, vm, kind, name);
}

fn about_checkpoint(model: &mut Model, vm: VmId, kind: TaskKind, name: &str) {
    let request = TaskRequest { vm, kind, node: None, by: "admin".into() };
    model.apply(Change::BeginCheckpoint { request, name: name.into() });
}

/// Adds one of a VM's two disks, or removes it, while the VM runs or does not.
fn plug(model: &mut Model, rng: &mut Rng, vm: VmId) {
    model.clinging = rng.below(3) == 0;
    let path = format!("/{vm}-{}", rng.below(2)).into();
    let disks = &model.state.vms[&vm].to_plug().spec.disks;
    let hardware = if disks.iter().any(|disk| disk.path == path) {
        vec![HardwareChange::RemoveDisk(path)]
    } else {
        vec![HardwareChange::AddDisk(DiskSpec::raw(path))]
    };
    let request = TaskRequest { vm, kind: TaskKind::Plug, node: None, by: "admin".into() };
    let (name, patch) = (None, VmPatch::default());
    model.apply(Change::ReconfigureNow { request, name, patch, hardware });
}

fn storm(model: &mut Model, rng: &mut Rng, vms: &[VmId], steps: usize) {
    for _ in 0..steps {
        model.now += rng.below(400);
        match rng.below(20) {
            0 => fault(model, rng),
            1 => request(model, rng, vms),
            2..=5 => {
                let nodes: Vec<NodeId> = model.hosts.keys().copied().collect();
                model.report(rng.pick(&nodes).unwrap());
            }
            6 | 7 => model.plan(),
            _ => {
                let tasks: Vec<TaskId> = model.state.active_tasks().map(|task| task.id).collect();
                if let Some(task) = rng.pick(&tasks) {
                    let delivery = delivery(rng);
                    model.step(task, delivery);
                }
            }
        }
        model.check();
    }
}

fn heal(model: &mut Model) {
    let nodes: Vec<NodeId> = model.hosts.keys().copied().collect();
    for node in nodes {
        model.power_on(node);
        let host = model.hosts.get_mut(&node).unwrap();
        (host.agent, host.connected, host.orders) = (true, true, true);
        let vmms: Vec<_> = host.vmms.keys().copied().collect();
        vmms.iter().for_each(|(vm, epoch)| model.end_seal(node, *vm, *epoch, epoch.0 % 3 > 0));
    }
    model.settle(800);
}

fn check_peace(model: &Model, vms: &[VmId], seed: u64) {
    for vm in vms {
        let record = &model.state.vms[vm];
        assert_eq!(
            record.task,
            None,
            "seed {seed}: {:?}",
            model.state.tasks.get(&record.task.unwrap())
        );
        let running = model.running(*vm);
        match record.desired {
            Desired::Running => {
                let Place::Runner(runner) = &record.place else {
                    panic!("seed {seed}: wanted running, is {:?}", record.place)
                };
                assert_eq!(running, [(runner.node, runner.epoch)], "seed {seed}");
                let (mut has, mut known) = (model.devices(*vm).clone(), Plugged::of(record));
                has.disks.sort();
                known.disks.sort();
                assert_eq!(has, known, "seed {seed}: the state names other devices");
            }
            Desired::Stopped => {
                assert_eq!((&record.place, running.len()), (&Place::Stopped, 0), "seed {seed}");
            }
            Desired::Saved => {
                assert!(matches!(record.place, Place::Sealed { .. }), "seed {seed}");
                assert_eq!(running, [], "seed {seed}");
            }
        }
    }
    let vmms = model.hosts.values().flat_map(|host| host.vmms.values());
    let left = vmms.filter(|vmm| vmm.phase != Phase::Running).count();
    assert_eq!(left, 0, "seed {seed}: strays are left");
}

fn run(seed: u64) {
    let mut rng = Rng(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1);
    let mut model = Model::new(3);
    model.keeping = seed % 8;
    let vms: Vec<VmId> = ["a", "b"].iter().map(|name| model.create(name)).collect();
    for vm in &vms {
        assert!(matches!(model.begin(*vm, TaskKind::Start), Outcome::Task(_)));
    }
    model.settle(4);
    for vm in &vms {
        about_checkpoint(&mut model, *vm, TaskKind::Checkpoint, "a");
    }
    model.settle(4);
    storm(&mut model, &mut rng, &vms, 400);
    heal(&mut model);
    check_peace(&model, &vms, seed);
}

#[test]
fn vms_never_run_twice_and_always_come_back() {
    let (first, count) = match std::env::var("BELLWETHER_SEED") {
        Ok(seed) => (seed.parse().unwrap(), 1),
        Err(_) => (1, 400),
    };
    for seed in first..first + count {
        let result = std::panic::catch_unwind(|| run(seed));
        assert!(
            result.is_ok(),
            "replay: BELLWETHER_SEED={seed} cargo test -p bellwether-core random"
        );
    }
}
