//! An administrator who moves the disks of running VMs during the faults, in every eighth seed.
//!
//! After each write and each commit, the oracle checks that the disk file in the VM's specification has every
//! acknowledged record. When the faults have ended, no disk move may be left undecided.

use bellwether_core::command::Change;
use bellwether_core::storage::catalog::{
    CatalogChange, DEFAULT_STORAGE, Volume, VolumeKind, VolumeState,
};
use bellwether_core::storage::disk_move::{DiskMoveChange, Relocation};
use bellwether_core::{State, StepEvent, TaskKind, Vm, version};

use crate::admin::{self, AdminReply};
use crate::provisioning;
use crate::rng::Rng;
use crate::wire::ApiCall;
use crate::world::{Shared, World};

const GROUP: &str = "disk-move";

pub fn takes_part(seed: u64) -> bool {
    seed % 8 == 5
}

/// Sends random disk move requests until `until_ms`. First puts all hosts on the current release.
pub async fn run(world: Shared, until_ms: u64) {
    let hosts = 1..=world.cluster.nodes.max(world.cluster.controllers);
    world.installed.borrow_mut().extend(hosts.map(|host| (host, version::LATEST)));
    provisioning::send(world, until_ms, GROUP, request).await;
}

/// Carries out `bell vm disk move` of a scenario.
pub async fn move_disk(world: &Shared, name: &str) -> AdminReply {
    let number = world.kernel.now();
    let changes = world.committed(|state| {
        let vm = state.find_vm(name)?;
        let to = target_path(vm, number);
        Some([add_target(to.clone(), number), begin(vm, to, false)?])
    });
    let Some([add, begin]) = changes else {
        return AdminReply::Refused("there is no such VM".into());
    };
    match admin::ask(world, ApiCall::Change(add)).await {
        AdminReply::Done(_) => admin::ask(world, ApiCall::Change(begin)).await,
        other => other,
    }
}

fn request(state: &State, rng: &mut Rng) -> Option<(&'static str, Change)> {
    let running = Vec::from_iter(state.vms.values().filter(|vm| vm.place.runner().is_some()));
    let vm = *rng.pick(&running)?;
    let prefix = format!("/s/disks/{}.", vm.id);
    let mut volumes = state.catalog.volumes.iter().filter(|(path, _)| path.starts_with(&prefix));
    let unready = volumes.find(|(_, it)| it.state != VolumeState::Ready);
    Some(match (vm.task.filter(|_| vm.profile.disk_move.is_some()), unready) {
        (Some(task), _) if rng.permille(100) => {
            ("cancel", Change::CancelTask { task, by: "admin".into() })
        }
        (Some(_), _) => return None,
        (None, Some((path, volume))) if volume.state == VolumeState::Creating => {
            ("begin", begin(vm, path.clone(), rng.permille(200))?)
        }
        (None, Some((path, _))) => {
            ("forget", Change::Catalog(CatalogChange::ForgetVolume { path: path.clone() }))
        }
        (None, None) => {
            let number = rng.next();
            ("add-target", add_target(target_path(vm, number), number))
        }
    })
}

fn target_path(vm: &Vm, number: u64) -> String {
    format!("/s/disks/{}.{number:x}.raw", vm.id)
}

fn add_target(path: String, number: u64) -> Change {
    let volume = Volume {
        name: format!("moved-{number:x}"),
        kind: VolumeKind::Disk,
        storage: DEFAULT_STORAGE.into(),
        bytes: 0,
        state: VolumeState::Creating,
        created_at: 0,
        source: String::new(),
        pool: String::new(),
        peak_bytes: 0,
        is_from_host: false,
        exported_vm: None,
        has_large_sectors: false,
        export_number: None,
    };
    Change::Catalog(CatalogChange::AddVolume { path, volume })
}

fn begin(vm: &Vm, to: String, keep_source: bool) -> Option<Change> {
    let disks = vec![Relocation { from: vm.spec.disks.first()?.path.display().to_string(), to }];
    let (vm, by) = (vm.id, "admin".into());
    Some(Change::DiskMove(DiskMoveChange::Begin { vm, disks, keep_source, bytes_per_s: 0, by }))
}

/// Counts the outcome of each step of a disk move.
pub fn count(world: &World, after: &State, change: &Change) {
    let Change::Advance { task, event, .. } = change else { return };
    let Some(task) = after.tasks.get(task).filter(|it| it.kind == TaskKind::MoveDisk) else {
        return;
    };
    let how = match event {
        StepEvent::RunnerLost { .. } => "runner lost in",
        StepEvent::GuestEnded => "VMM ended in",
        StepEvent::DiskSettled if task.by != "admin".into() => "resumed in",
        StepEvent::DiskSettled => "done in",
        _ => return,
    };
    world.hit(GROUP, format!("{how} {}", task.step.name()));
}

/// Describes an unfinished disk move, if there is one.
pub fn why_not_converged(state: &State) -> Option<String> {
    let vm = state.vms.values().find(|vm| vm.profile.disk_move.is_some())?;
    Some(format!("the disk move of {} is undecided", vm.spec.name))
}
