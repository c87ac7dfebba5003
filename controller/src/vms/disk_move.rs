//! `MoveDisk`: copies the disks of a stopped VM, or creates the targets for a running one and begins its task.
//!
//! The target files are created here and not by the VM's task, because the task's commands can be repeated. A repeated
//! `CreateFile` would replace the target file, which may already have become the VM's disk.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use bellwether_core::command::Change;
use bellwether_core::storage::catalog::VolumeKind;
use bellwether_core::storage::disk_move::{DiskMoveChange, Relocation, why_immovable};
use bellwether_core::tasks::work;
use bellwether_core::vm::hardware::drives::is_cd;
use bellwether_core::{Outcome, State, Vm};
use bellwether_proto::v1;
use bellwether_types::capability::DISK_MOVE;
use bellwether_types::encryption::{KeyId, is_encrypted};
use bellwether_types::text::excerpt;
use bellwether_types::vm::LARGE_SECTOR_BYTES;
use prost::Message;

use crate::base::commit::{refusal, require_catalog};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::rpc::BoxStream;
use crate::scope::Requester;
use crate::scope::lookup::find_vm;
use crate::storage::move_records;
use crate::storage::new_volumes::{self, Content, Keying, NewVolumes, Target};
use crate::storage::storages::checked_storage;
use crate::tasks::job::run_task;
use crate::tasks::{Begin, Job, Step, Task, job};
use crate::vms::sharing::check_disk_unshared;

const BYTES_PER_S_MIN: u64 = 1 << 20;
/// The initial size of a target file. A VMM refuses to open an empty file, and sets the real length itself.
const PLACEHOLDER_BYTES: u64 = LARGE_SECTOR_BYTES;
/// The length limit for the base of a volume's name. It leaves room for a suffix.
const STEM_LEN_MAX: usize = 64;

pub const MOVE_DISK: Job = job!(MoveDisk, move_disks);

/// A checked request.
struct Plan {
    vm: Vm,
    sources: Vec<String>,
    request: v1::MoveDiskRequest,
}

impl Plan {
    fn storage_for(&self, state: &State, source: &str) -> String {
        match self.request.storage.as_str() {
            "" => state.storage_of(Path::new(source)),
            wanted => wanted,
        }
        .to_owned()
    }

    fn plain_copies(&self, state: &State) -> Vec<String> {
        let plain =
            Vec::from_iter(self.sources.iter().map(String::as_str).filter(|it| !is_encrypted(it)));
        let encrypts =
            self.request.encrypt || state.catalog.encrypting.contains(&self.request.storage);
        if plain.is_empty() || !encrypts {
            return Vec::new();
        }
        let copies = state.plain_copies(&self.vm, &plain, self.request.keep_source);
        copies.iter().map(|copy| format!("stays plain: {copy}")).collect()
    }
}

pub async fn move_disk(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::MoveDiskRequest,
) -> Result<BoxStream<v1::WorkProgress>, Error> {
    run_task(controller, requester, &MOVE_DISK, &request).await
}

async fn move_disks(
    controller: &Controller,
    requester: &Requester,
    mut request: v1::MoveDiskRequest,
    task: &Arc<Task>,
) -> Result<v1::WorkProgress, Error> {
    require_catalog(controller)?;
    let vm = find_vm(controller, &requester.scope, &request.vm)?;
    let mut done = v1::WorkProgress { vm_id: vm.id.to_string(), ..Default::default() };
    // Check for a completed move first, because a disk that the request names by path has a different path after
    // the move.
    if let Some(notes) = task.recall::<v1::WorkProgress>(&moved_step(&request.disk)) {
        return Ok(v1::WorkProgress { move_notes: notes.move_notes, ..done });
    }
    let (sources, notes) = select(&controller.state(), &vm, &request)?;
    done.move_notes = notes;
    let Some(first) = sources.first() else { return Ok(done) };
    if !request.all {
        request.disk.clone_from(first);
    }
    request.vm = vm.id.to_string();
    done.move_notes.extend(controller.state().ceph_warning(&request.storage));
    let plan = Plan { vm, sources, request };
    done.move_notes.extend(plan.plain_copies(&controller.state()));
    check_move(controller, &plan).await?;
    let mut new = NewVolumes::of_task(task);
    let moved = match plan.vm.place.runner() {
        Some(_) if task.is_resumed => Err(Error::refused(format!(
            "VM {} was started while its disks were being copied; repeat the command",
            plan.vm.spec.name
        ))),
        Some(_) => begin_move(controller, requester, &mut new, &plan, &mut done).await,
        None => move_stopped(controller, &mut new, &plan, task, &mut done).await,
    };
    new.settle(moved).await.map(|()| done)
}

async fn check_move(controller: &Controller, plan: &Plan) -> Result<(), Error> {
    let Plan { vm, sources, request } = plan;
    let storages = {
        let state = controller.state();
        let paths = Vec::from_iter(sources.iter().map(String::as_str));
        state.check_disk_move(vm, &paths, request.keep_source).map_err(refusal)?;
        match vm.place.runner().and_then(|runner| state.nodes.get(&runner.node)) {
            Some(node) if !node.capabilities.contains(DISK_MOVE) => {
                return Err(Error::refused(format!(
                    "node {} runs an older release, which cannot move the disk of a running VM; upgrade it, \
                     or migrate or stop the VM",
                    node.name
                )));
            }
            Some(_) => {}
            None => state.check_stopped(vm).map_err(refusal)?,
        }
        BTreeSet::from_iter(sources.iter().map(|source| plan.storage_for(&state, source)))
    };
    for storage in &storages {
        check_reachable(controller, vm, storage).await?;
    }
    for source in sources {
        check_disk_unshared(controller, vm, Path::new(source)).await?;
    }
    Ok(())
}

async fn check_reachable(controller: &Controller, vm: &Vm, name: &str) -> Result<(), Error> {
    let (storage, owners) = {
        let state = controller.state();
        let owners = vm.spec.possible_owners.iter().map(|node| state.node_name(*node));
        (state.storage(name).map_err(refusal)?, Vec::from_iter(owners))
    };
    let checks = checked_storage(controller, name, &storage).await.checks;
    let mut relevant = checks.iter().filter(|it| owners.is_empty() || owners.contains(&it.node));
    if let Some(v1::StorageCheck { node, problem }) = relevant.find(|it| !it.problem.is_empty()) {
        return Err(Error::refused(format!(
            "node {node} may have to run VM {}, but cannot use storage {name}: {problem}. Mount the storage \
             there, or restrict the VM's possible owners with `bell vm set`",
            vm.spec.name
        )));
    }
    Ok(())
}

/// Records the volume that will replace a disk. The volume joins the VM's pool only when it has replaced the disk.
async fn add_target(
    controller: &Controller,
    new: &mut NewVolumes,
    plan @ Plan { vm, request, .. }: &Plan,
    source: &str,
    role: &str,
) -> Result<Target, Error> {
    let managed = controller.state().volume_at(Path::new(source)).cloned();
    let disk = vm.spec.disks.iter().find(|disk| disk.path == Path::new(source));
    let kind = managed.as_ref().map(|it| it.kind).or(disk.map(VolumeKind::for_copy_of));
    let name = managed.as_ref().map_or(&vm.spec.name, |it| &it.name);
    let stem = String::from_iter(name.chars().take(STEM_LEN_MAX));
    let name = format!("{stem}-{}", new_volumes::random_suffix());
    let storage = plan.storage_for(&controller.state(), source);
    let volume = new_volumes::volume(kind.unwrap_or(VolumeKind::Disk), &name, &storage, "");
    // An encrypted disk keeps its key, which its checkpoints need.
    let keying =
        KeyId::of(source).map_or(Keying::new_if(request.encrypt), |key| Keying::Same(Some(key)));
    new.add_as(role, &stem, volume, keying, Some(&vm.spec)).await
}

async fn begin_move(
    controller: &Controller,
    requester: &Requester,
    new: &mut NewVolumes,
    plan: &Plan,
    done: &mut v1::WorkProgress,
) -> Result<(), Error> {
    let mut disks = Vec::new();
    for from in plan.sources.iter().cloned() {
        let target =
            add_target(controller, new, plan, &from, &format!("the mirror of {from}")).await?;
        let to =
            new.fill_for(&from, target, Content::Empty { bytes: PLACEHOLDER_BYTES }, "").await?;
        disks.push(Relocation { from, to });
    }
    for disk in &disks {
        done.move_notes.extend(move_records::begin(controller, plan.vm.id, disk).await?);
    }
    let v1::MoveDiskRequest { keep_source, bytes_per_s, .. } = plan.request;
    let begin = DiskMoveChange::Begin {
        vm: plan.vm.id,
        disks,
        keep_source,
        bytes_per_s,
        by: requester.by.clone(),
    };
    if let Outcome::Task(task) =
        new.commit(Step::result(done.clone()), Change::DiskMove(begin)).await?
    {
        done.move_task = task.0;
    }
    Ok(())
}

async fn move_stopped(
    controller: &Controller,
    new: &mut NewVolumes,
    plan: &Plan,
    task: &Task,
    done: &mut v1::WorkProgress,
) -> Result<(), Error> {
    let v1::MoveDiskRequest { keep_source, bytes_per_s, .. } = plan.request;
    let (vm, mut epoch) = (plan.vm.id, plan.vm.epoch);
    task.begin(Begin {
        subject: format!("disk move of VM {}", plan.vm.spec.name),
        pool: plan.vm.profile.pool.clone(),
        targets: vec![work::Target::Vm(vm)],
        request: plan.request.encode_to_vec(),
    })
    .await?;
    new.bytes_per_s = bytes_per_s;
    for from in &plan.sources {
        let target =
            add_target(controller, new, plan, from, &format!("{from} at epoch {}", epoch.0))
                .await?;
        crate::storage::thin::make_full(controller, Some(task), &plan.vm, |it| it == from).await?;
        let step = new_volumes::copying(controller, from);
        let to = new.fill(target, Content::CopyOf(from), &step).await?;
        let bytes = new.finished.get(&to).copied().unwrap_or_default();
        let disk = Relocation { from: from.clone(), to };
        done.move_notes.extend(move_records::begin(controller, vm, &disk).await?);
        let was_managed = controller.state().catalog.volumes.contains_key(from);
        let copied = DiskMoveChange::Copied { vm, epoch, disk: disk.clone(), bytes, keep_source };
        task.commit(Step::new(moved_step(from), &*done), Change::DiskMove(copied)).await?;
        move_records::confirm(controller, vm, &disk).await;
        // The commit has incremented the epoch.
        epoch = epoch.next();
        let state = controller.state();
        done.move_notes.push(state.describe_disk_move(&state.vm_name(vm), &disk, was_managed));
    }
    Ok(())
}

fn moved_step(disk: &str) -> String {
    format!("move {disk}")
}

/// Returns the paths of the disks to move, and a note for each disk that is skipped.
fn select(
    state: &State,
    vm: &Vm,
    request: &v1::MoveDiskRequest,
) -> Result<(Vec<String>, Vec<String>), Error> {
    let v1::MoveDiskRequest { disk: wanted, all, storage, bytes_per_s, encrypt, .. } = request;
    if *all != wanted.is_empty() {
        return Err(Error::invalid("give either one disk or `all`"));
    }
    if (1..BYTES_PER_S_MIN).contains(bytes_per_s) {
        return Err(Error::invalid("the bandwidth limit must be at least 1M (1 MiB/s)"));
    }
    let stays = *encrypt && storage.is_empty();
    let root = if stays { None } else { Some(state.storage(storage).map_err(refusal)?.path) };
    let (mut sources, mut notes) = (Vec::new(), Vec::new());
    for disk in &vm.spec.disks {
        let volume = state.volume_at(&disk.path).filter(|volume| volume.kind != VolumeKind::Nvram);
        let is_named = volume.is_some_and(|volume| volume.name == *wanted);
        if !((*all && !is_cd(disk)) || is_named || disk.path == Path::new(wanted)) {
            continue;
        }
        let path = disk.path.display().to_string();
        let is_kept = !*encrypt || is_encrypted(&path);
        let why_skipped = if *all { why_immovable(disk) } else { None };
        match why_skipped {
            _ if is_kept && stays => notes.push(format!("disk {path} is already encrypted")),
            _ if is_kept && root.as_ref().is_some_and(|root| disk.path.starts_with(root)) => {
                notes.push(format!("disk {path} is already on storage {storage}"));
            }
            Some(_) if stays && disk.read_only => {
                notes.push(format!("stays plain: the read-only disk {path}"))
            }
            Some(why) => notes.push(format!("disk {path} stays where it is: {why}")),
            None => sources.push(path),
        }
    }
    if !*all && sources.is_empty() && notes.is_empty() {
        return Err(Error::not_found(format!(
            "VM {0} has no disk `{1}`; `bell vm show {0}` shows its disks",
            vm.spec.name,
            excerpt(wanted)
        )));
    }
    Ok((sources, notes))
}
