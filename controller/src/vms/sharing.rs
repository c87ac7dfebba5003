//! Refuses a change that would make two VMs share a MAC address or a writable disk file.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::vm::hardware::sharing::{DiskUse, conflicts};
use bellwether_core::{Node, State, Vm};
use bellwether_proto::v1;
use bellwether_types::VmId;
use bellwether_types::text::shell_word;
use bellwether_types::vm::Spec;
use parking_lot::Mutex;

use super::lifecycle::possible_node;
use crate::base::agents;
use crate::base::commit::rejected;
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};

/// The most paths in one request to an agent (`agent.proto`).
const PATHS_MAX: usize = 4096;
/// Keeps a request of long paths below gRPC's limit of 4 MiB.
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// The timeout for checking, before a start, that no saved VM uses the same disks. It is short, so that a slow node
/// does not delay a VM that may start on another one. A timeout skips the check, but the disks are checked again when a
/// saved VM is restored.
const START_CHECK_MAX: Duration = Duration::from_secs(3);

/// The specifications that have been requested and not committed yet. A request is checked against the
/// earlier ones too, so that two concurrent requests cannot take the same address or disk.
#[derive(Default)]
pub struct Requests(Mutex<Vec<Arc<(VmId, Spec)>>>);

/// Keeps a specification registered in [`Requests`] until this guard is dropped.
pub struct Requested<'a> {
    requests: &'a Requests,
    entry: Arc<(VmId, Spec)>,
}

impl Requests {
    /// Records a request in progress that gives VM `id` the specification `spec`. Returns a guard that removes the
    /// record when dropped, and the earlier requests in progress for other VMs.
    fn add(&self, id: VmId, spec: &Spec) -> (Requested<'_>, Vec<Arc<(VmId, Spec)>>) {
        let entry = Arc::new((id, spec.clone()));
        let mut all = self.0.lock();
        let earlier = all.iter().filter(|other| other.0 != id).cloned().collect();
        all.push(Arc::clone(&entry));
        (Requested { requests: self, entry }, earlier)
    }
}

impl Drop for Requested<'_> {
    fn drop(&mut self) {
        self.requests.0.lock().retain(|entry| !Arc::ptr_eq(entry, &self.entry));
    }
}

/// Checks that `spec`, the new specification of VM `id`, shares no MAC address or writable disk with another VM.
/// Hold the returned guard until the change is committed.
pub async fn check_unshared<'a>(
    controller: &'a Controller,
    id: VmId,
    spec: &Spec,
) -> Result<Requested<'a>, Error> {
    // Add this request to `Requests` before reading the state. An earlier request that is no longer in `Requests`
    // has then either been committed to the state or been refused, so none is missed.
    let (requested, earlier) = controller.part::<Requests>().add(id, spec);
    let known: Vec<DiskUse> = {
        let state = controller.state();
        let specs: Vec<&Spec> = earlier.iter().map(|it| &it.1).collect();
        state.check_macs_free(id, spec, &specs).map_err(|refusal| rejected(&refusal))?;
        state.vms.get(&id).map(|vm| state.disk_uses(vm).collect()).unwrap_or_default()
    };
    // Check only the new disks, because a VM may keep a disk that it already shares with another VM.
    let (mut others, new): (Vec<_>, Vec<_>) =
        DiskUse::of(id, spec).partition(|it| known.contains(it));
    others.extend(earlier.iter().flat_map(|it| DiskUse::of(it.0, &it.1)));
    refuse_conflict(controller, id, spec, new, others).await.map(|()| requested)
}

/// Checks that one of a VM's existing disks is not shared, unless every use is read-only. An earlier check is not
/// enough, because the disk's path may name another file by now.
pub async fn check_disk_unshared(
    controller: &Controller,
    vm: &Vm,
    path: &Path,
) -> Result<(), Error> {
    let (new, others) = DiskUse::of(vm.id, &vm.spec).partition(|used| used.path == path);
    refuse_conflict(controller, vm.id, &vm.spec, new, others).await
}

async fn refuse_conflict(
    controller: &Controller,
    id: VmId,
    spec: &Spec,
    new: Vec<DiskUse>,
    others: Vec<DiskUse>,
) -> Result<(), Error> {
    match first_conflict(controller, spec, new, others, |state| {
        uses_of_others(state, id, state.vms.values())
    })
    .await
    {
        None => Ok(()),
        Some((ours, theirs)) => Err(Error::refused(format!(
            "VM {}: {}; a disk can be shared only if every use is read-only. Give the VM a copy, or remove \
             the disk from VM {} first",
            spec.name,
            describe(&ours, &theirs),
            theirs.vm_name
        ))),
    }
}

/// Refuses to boot a VM on a disk that a saved VM needs unchanged. Two VMs can share such a disk if a file system
/// link was changed later, or if an earlier release allowed the sharing.
pub async fn check_no_saved_user(controller: &Controller, vm: &Vm) -> Result<(), Error> {
    if controller.state().sealed_vms().all(|other| other.id == vm.id) {
        return Ok(());
    }
    let own = DiskUse::of(vm.id, &vm.spec).collect();
    let saved = |state: &State| uses_of_others(state, vm.id, state.sealed_vms());
    let conflict = first_conflict(controller, &vm.spec, own, Vec::new(), saved);
    match tokio::time::timeout(START_CHECK_MAX, conflict).await.ok().flatten() {
        Some((ours, theirs)) if theirs.vm != vm.id => Err(Error::refused(format!(
            "{}, which is saved and could not resume if the disk were written; remove the disk with `bell vm \
             disk remove {} {}`, or give up the saved memory with `bell vm discard {}`",
            describe(&ours, &theirs),
            ours.vm_name,
            shell_word(&ours.path),
            theirs.vm_name
        ))),
        _ => Ok(()),
    }
}

/// Finds the first disk use in `new` that conflicts with another use in `new`, `others` or `in_state`, and returns
/// both.
async fn first_conflict(
    controller: &Controller,
    spec: &Spec,
    new: Vec<DiskUse>,
    mut others: Vec<DiskUse>,
    in_state: impl Fn(&State) -> Vec<DiskUse>,
) -> Option<(DiskUse, DiskUse)> {
    if new.is_empty() {
        return None;
    }
    let node = possible_node(controller, spec)?;
    // If the node cannot answer, skip this check. The disk locks still prevent two writers, and the disks are
    // checked again when a saved VM is restored.
    let warn = |error: &Error| {
        if error.kind() != ErrorKind::Unsupported {
            tracing::warn!(node_id = node.id.0, %error, "cannot compare the disks of VMs");
        }
    };
    let mut identities = identify(controller, &node, &new).await.inspect_err(warn).ok()?;
    others.extend(in_state(&controller.state()));
    identities.extend(identify(controller, &node, &others).await.inspect_err(warn).ok()?);
    let uses = [&new[..], &others].concat();
    let found = conflicts(&uses, &identities).into_iter().find(|(first, _)| new.contains(first));
    found.map(|(ours, theirs)| (ours.clone(), theirs.clone()))
}

fn uses_of_others<'a>(
    state: &'a State,
    id: VmId,
    vms: impl Iterator<Item = &'a Vm>,
) -> Vec<DiskUse> {
    vms.filter(|vm| vm.id != id).flat_map(|vm| state.disk_uses(vm)).collect()
}

/// Describes the conflict: which VM the disk `ours` belongs to.
pub fn describe(ours: &DiskUse, theirs: &DiskUse) -> String {
    let (path, owner) = (ours.path.display(), &theirs.vm_name);
    if ours.path == theirs.path {
        format!("the disk {path} belongs to VM {owner}")
    } else {
        format!("the disk {path} is the same file as {}, of VM {owner}", theirs.path.display())
    }
}

/// Asks one node for the identity of each disk.
pub async fn identify(
    controller: &Controller,
    node: &Node,
    uses: &[DiskUse],
) -> Result<Vec<String>, Error> {
    let longest = uses.iter().map(|used| used.path.as_os_str().len()).max().unwrap_or_default();
    let mut identities = Vec::with_capacity(uses.len());
    for batch in uses.chunks((REQUEST_BYTES_MAX / longest.max(1)).clamp(1, PATHS_MAX)) {
        let paths = batch.iter().map(|used| used.path.display().to_string()).collect();
        let request = v1::IdentifyDisksRequest { paths };
        identities.extend(agents::identify_disks(controller, node, request).await?);
    }
    Ok(identities)
}
