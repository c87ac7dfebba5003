//! Disaster recovery between two modelled clusters. This file has the steps that their leaders would take.

mod bars;
mod failover;
mod features;
mod groups;
mod lifecycle;
mod recovery;
mod switchover;

use std::collections::BTreeMap;

use bellwether_types::{ClusterId, VmId};
use uuid::Uuid;

use super::catalog::provision;
use super::model::{Delivery, Model};
use crate::command::Change;
use crate::dr::{
    DrChange, Duty, Install, Memory, Prepared, ReplicaFile, ReplicaVm, Replication, Settings, Site,
    duty,
};
use crate::state::Level;
use crate::storage::catalog::{Volume, VolumeKind, VolumeState};
use crate::{Outcome, Place, Step, TaskKind, Vm};

const ID: &str = "00000000-0000-0000-0000-0000000000aa";
const GIB: u64 = 1 << 30;
/// The path of the VM's disk at the first site, and at the second.
const DISK_AT_A: &str = "/s/web.raw";
const DISK_AT_B: &str = "/s/replicas/web.disk-0";

fn id() -> String {
    ID.to_owned()
}

fn cluster(number: u8) -> ClusterId {
    ClusterId::from_uuid(Uuid::from_u128(0xc00 + u128::from(number)))
}

pub(super) fn site(number: u8, name: &str) -> Site {
    Site {
        id: cluster(number),
        name: name.into(),
        ca_pin: format!("pin-{number}"),
        public_key: vec![number],
        addresses: vec![format!("{name}:7402")],
        has_fixed_addresses: false,
        quota_bytes: 0,
        bytes_per_s: 0,
        storages: BTreeMap::new(),
        networks: BTreeMap::new(),
        only_mapped_networks: false,
    }
}

fn files(vm: VmId, path: &str, bytes: u64) -> BTreeMap<VmId, ReplicaVm> {
    let file = ReplicaFile { storage: "default".into(), path: path.into(), bytes };
    let files = [("disk-0".into(), file)].into();
    [(vm, ReplicaVm { name: "web".into(), files, ..ReplicaVm::default() })].into()
}

fn create(id: String, peer: u8, is_home: bool, vms: BTreeMap<VmId, ReplicaVm>) -> DrChange {
    let (name, peer, settings) = ("web".into(), cluster(peer), Settings::default());
    DrChange::Create { id, name, peer, is_home, vms, settings, seed_repository: String::new() }
}

/// Cluster 1, `a`, which runs the VM `web`, and cluster 2, `b`, which has its replica.
fn two_sites() -> (Model, Model, VmId) {
    let (mut a, mut b) = (Model::new(2), Model::new(2));
    for (model, own, peer) in [(&mut a, 1, site(2, "b")), (&mut b, 2, site(1, "a"))] {
        model.state.cluster.as_mut().unwrap().id = cluster(own);
        model.once(DrChange::Pair { site: peer, invitation: None });
    }
    let disk = super::catalog::add_volume(&mut a, VolumeKind::Disk, "web");
    let (vm, _) = provision(&mut a, "web", &[disk.as_str()], None);
    a.begin(vm, TaskKind::Start);
    a.settle(3);
    a.once(create(id(), 2, true, files(vm, DISK_AT_A, GIB)));
    assert_eq!(a.duty(), Duty::Announce);
    b.once(create(id(), 1, false, files(vm, DISK_AT_B, GIB)));
    a.once(DrChange::Announced { id: id() });
    (a, b, vm)
}

/// [`two_sites`], at the latest cluster version.
fn upgraded_sites() -> (Model, Model, VmId) {
    let (mut a, mut b, vm) = two_sites();
    (a.state.version, b.state.version) = (crate::version::LATEST, crate::version::LATEST);
    (a, b, vm)
}

impl Model {
    fn dr(&mut self, change: DrChange) -> Outcome {
        self.apply(Change::Dr(change))
    }

    /// Commits a change, and checks that its repetition changes nothing.
    #[track_caller]
    fn once(&mut self, change: DrChange) {
        let outcome = self.dr(change.clone());
        assert!(matches!(outcome, Outcome::Done | Outcome::Task(_)), "{change:?}: {outcome:?}");
        let before = self.state.clone();
        assert_eq!(self.dr(change), Outcome::Unchanged);
        assert_eq!(self.state, before);
    }

    fn replication(&self) -> &Replication {
        &self.state.dr.replications[ID]
    }

    fn duty(&self) -> Duty {
        duty(&self.state, self.replication())
    }

    /// Commits the leader's next replication actions (`Duty`) and runs the tasks, for as long as no I/O is needed.
    /// Returns the action that remains.
    #[track_caller]
    fn do_duties(&mut self) -> Duty {
        for _ in 0..20 {
            if let Duty::Commit(change) = self.duty() {
                let outcome = self.apply(change.clone());
                assert!(!matches!(outcome, Outcome::Rejected(_)), "{change:?}: {outcome:?}");
            }
            self.settle(1);
        }
        self.duty()
    }

    fn learn(&mut self, from: &Self) -> Outcome {
        self.dr(DrChange::Learn { id: id(), view: from.replication().view(), is_fresh: true })
    }

    fn events(&self, level: Level, text: &str) -> usize {
        self.state.events.iter().filter(|it| it.level == level && it.text.contains(text)).count()
    }

    /// Runs a VM's task up to a step.
    #[track_caller]
    fn step_until(&mut self, vm: VmId, is_there: fn(&Step) -> bool) {
        let task = self.state.vms[&vm].task.unwrap();
        while !is_there(&self.state.tasks[&task].step) {
            assert!(self.step(task, Delivery::Done), "{:?}", self.state.tasks[&task]);
        }
    }

    /// Begins a switchover, and seals the VM. Returns the attempt.
    fn seal_for_switchover(&mut self, vm: VmId) -> u64 {
        let attempt = self.replication().attempt + 1;
        self.once(DrChange::BeginSwitchover { id: id(), attempt, by: "admin".into() });
        self.begin(vm, TaskKind::Save);
        self.step_until(vm, |step| matches!(step, Step::Release(_)));
        attempt
    }

    fn surrender(&self, vm: VmId) -> DrChange {
        let epochs = [(vm, self.state.vms[&vm].epoch)].into();
        DrChange::Surrender { id: id(), attempt: self.replication().attempt, epochs }
    }

    /// Commits the steps of a forced failover, up to but not including the creation of the VM.
    fn promote(&mut self) {
        self.once(failover(self.replication().generation));
        assert_eq!(self.duty(), Duty::Promote);
        let base_tokens = [("disk-0".into(), "token".into())].into();
        let generation = self.replication().generation;
        self.once(DrChange::Promoted { id: id(), generation, point: vec![1], base_tokens });
    }

    fn install(&self, vm: Install) -> DrChange {
        DrChange::Install { id: id(), generation: self.replication().generation, vm: Box::new(vm) }
    }

    /// Creates a VM that arrives from the other site, and lets it start.
    fn arrive(&mut self, vm: Install) {
        assert_eq!(self.duty(), Duty::Install(vm.id));
        self.once(self.install(vm));
        assert_eq!(self.do_duties(), Duty::Send);
    }

    /// Stops the VM, and makes its disk a replica.
    fn leave(&mut self, vm: VmId, disk: &str) {
        assert_eq!(self.do_duties(), Duty::Demote);
        let generation = self.replication().generation;
        self.once(DrChange::Left { id: id(), generation, vms: files(vm, disk, GIB) });
    }
}

fn prepare(generation: u64, attempt: u64) -> DrChange {
    DrChange::Prepare { id: id(), generation, prepared: Prepared { attempt, point: vec![1] } }
}

fn accept(generation: u64, attempt: u64) -> DrChange {
    DrChange::Accept { id: id(), generation, attempt, objection: None }
}

fn failover(generation: u64) -> DrChange {
    DrChange::Failover {
        id: id(),
        generation,
        number: 0,
        start: true,
        by: "admin".into(),
        quarantines: BTreeMap::new(),
        vms: <_>::default(),
    }
}

/// The `Install` for a VM that arrives at the site where its disk is `disk`. It includes the memory of a sealed VM.
fn arriving(vm: &Vm, disk: &str) -> Install {
    let mut spec = vm.spec.clone();
    spec.disks[0].path = disk.into();
    let volume = Volume {
        name: "web".into(),
        kind: VolumeKind::Disk,
        storage: "default".into(),
        bytes: GIB,
        state: VolumeState::Ready,
        created_at: 0,
        source: String::new(),
        pool: String::new(),
        peak_bytes: 0,
        is_from_host: false,
        exported_vm: None,
        has_large_sectors: false,
        export_number: None,
    };
    let memory = match &vm.place {
        Place::Sealed { file, .. } => {
            Some(Memory { file: file.clone(), shown: vm.shown.clone(), needs: vm.needs.clone() })
        }
        _ => None,
    };
    Install {
        id: vm.id,
        spec,
        changes: vm.changes.clone(),
        rules: vm.rules.clone(),
        arbiter: vm.arbiter,
        profile: vm.profile.clone(),
        volumes: [(disk.into(), volume)].into(),
        epoch: vm.epoch,
        memory,
        start: true,
    }
}

/// Runs a whole warm switchover.
fn switch(from: &mut Model, to: &mut Model, vm: VmId, [old_disk, new_disk]: [&str; 2]) {
    let (generation, attempt) = (from.replication().generation, from.seal_for_switchover(vm));
    let new = arriving(&from.state.vms[&vm], new_disk);
    to.receive(from, vm, new.memory.as_ref().unwrap().file.epoch);
    to.once(prepare(generation, attempt));
    from.once(from.surrender(vm));
    assert_eq!(from.duty(), Duty::Offer);
    to.once(accept(generation, attempt));
    to.arrive(new);
    assert_eq!((from.running(vm).len(), to.running(vm).len()), (0, 1));
    assert_eq!(from.learn(to), Outcome::Done);
    from.leave(vm, old_disk);
}

/// Site `b` fails the VM over without the knowledge of site `a`.
fn take_over(a: &Model, b: &mut Model, vm: VmId) {
    b.promote();
    b.arrive(Install { memory: None, ..arriving(&a.state.vms[&vm], DISK_AT_B) });
}
