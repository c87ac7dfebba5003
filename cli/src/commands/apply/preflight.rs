//! Finds, before the first change, why the cluster would refuse a VM the disks and MAC addresses that it takes. A
//! refusal after another VM has released a disk would leave that disk with neither. Also asks the cluster whether it
//! would refuse to delete a VM, which is shut down first, and finds the VMs whose task or state rules out a step.

use bellwether_planner::spelled_out;
use bellwether_proto::v1;

use super::devices::{Claim, Device};
use super::file::{Wanted, about};
use super::step::{Step, VmChange, Work};
use super::vms::next_spec;
use crate::client::{Cluster, Machines, Pools};
use crate::commands::{node, task, vm};
use crate::exit::{Exit, Failure, Subject};
use crate::spec_file::{Draft, owner_numbers};

/// The kinds of task that the cluster ends for another one, so they delay no start or shutdown.
const REPLACEABLE_TASKS: [&str; 3] = ["discard", "delete-checkpoint", "protect"];

/// `steps` are not yet ordered, so each VM has one step with all that it takes and releases.
pub async fn check(cluster: &Cluster, wanted: &Wanted, steps: &[Step]) -> Result<(), Failure> {
    if steps.iter().all(|step| step.ties.takes.is_empty()) {
        return Ok(());
    }
    let vms = vm::list::find(cluster, &v1::FindVmsRequest::default()).await?;
    check_claims(steps, &vms)?;
    let nodes = match node::all(cluster).await {
        // A user with a role only on a pool sees no nodes.
        Err(failure) if failure.exit == Exit::Forbidden => Vec::new(),
        nodes => nodes?,
    };
    for (draft, _) in &wanted.vms {
        let name = &draft.spec.name;
        if !steps.iter().any(|step| step.name == *name && !step.ties.takes.is_empty()) {
            continue;
        }
        check_fits(draft, &nodes).map_err(|failure| about("VM", name, failure))?;
        check_start_after(draft, wanted, &vms).map_err(|failure| about("VM", name, failure))?;
        check_pool(cluster, draft).await.map_err(|failure| about("VM", name, failure))?;
    }
    Ok(())
}

/// Fails if the cluster would refuse to delete one of the VMs. Controllers of release 0.3 cannot tell.
pub async fn check_deletions(
    cluster: &Cluster,
    wanted: &Wanted,
    steps: &[Step],
    is_dry_run: bool,
) -> Result<(), Failure> {
    for step in steps {
        let (Work::DeleteVm, Some(id)) = (&step.work, &step.vm_id) else { continue };
        check_not_awaited(wanted, &step.name, id)?;
        let request = v1::CheckDeleteVmRequest {
            vm: id.clone(),
            ignored_dependents: former_dependents(steps, &step.name),
        };
        let call = async |mut client: Machines| {
            vm::if_implemented(client.check_delete_vm(request.clone()).await)
        };
        let checked = cluster.query(&step.title(), &Subject::Vm(step.name.clone()), call).await;
        if let Err(failure) = checked {
            // A dry run needs no permission to delete.
            if !is_dry_run || failure.exit != Exit::Forbidden {
                return Err(failure);
            }
        }
    }
    Ok(())
}

/// Fails if the cluster would refuse a part of a step because its VM is busy, paused or saved, or has incomplete
/// disks.
pub async fn check_ready(cluster: &Cluster, steps: &[Step]) -> Result<(), Failure> {
    for step in steps.iter().filter(|step| depends_on_state(step, &[])) {
        let Some(id) = &step.vm_id else { continue };
        let vm = vm::get(cluster, id).await?;
        // An earlier shutdown does not complete the disks, so check them in either case.
        check_disks_complete(step, &vm)?;
        if !depends_on_state(step, steps) {
            continue;
        }
        let task = if vm.task == 0 { None } else { Some(task::get(cluster, vm.task).await?) };
        check_vm_ready(step, &vm, task.as_ref())?;
    }
    Ok(())
}

/// Whether the present task or state of the step's VM can make the cluster refuse the step.
fn depends_on_state(step: &Step, steps: &[Step]) -> bool {
    match &step.work {
        Work::ShutDownVm | Work::StartVm => true,
        Work::ChangeVm(change) => {
            // A shutdown comes first, and leaves the VM stopped and without a task.
            let stops_it =
                |it: &Step| it.vm_id == step.vm_id && matches!(it.work, Work::ShutDownVm);
            let grows = !change.devices.grow_disks.is_empty();
            (grows || change.changes_hardware()) && !steps.iter().any(stops_it)
        }
        _ => false,
    }
}

/// Fails if an unfinished revert or restore of the VM's disks rules out the step. Neither shows in `Vm.task`.
fn check_disks_complete(step: &Step, vm: &v1::Vm) -> Result<(), Failure> {
    let title = step.title();
    let name = &step.name;
    let (grows, starts_or_reconfigures) = match &step.work {
        Work::StartVm => (false, true),
        Work::ChangeVm(change) => (grows_own_disk(change, vm), change.changes_hardware()),
        _ => return Ok(()),
    };
    let reverting = vm.checkpoints.iter().find(|it| it.disks_only && it.state == "restoring");
    if let Some(v1::Checkpoint { name: checkpoint, invalid, .. }) = reverting
        && (grows || starts_or_reconfigures)
    {
        let why =
            format!("cannot {title}: its disks are not fully reverted to checkpoint {checkpoint}");
        let remedy = if invalid.is_empty() {
            format!(
                "wait for the revert, or finish it with `bell vm checkpoint restore {name} {checkpoint}`"
            )
        } else {
            format!("restore another checkpoint or a backup; see `bell vm checkpoint list {name}`")
        };
        return Err(Failure::new(Exit::Conflict, why).remedy(remedy));
    }
    if grows && vm::lacks_blocks(vm) {
        let why = format!(
            "cannot {title}: its disks cannot grow until their copy from a backup or an image is complete"
        );
        return Err(Failure::new(Exit::Conflict, why).remedy("let the VM run until it is complete"));
    }
    Ok(())
}

/// Whether the cluster refuses a part of the step while the VM has a task of this kind.
fn is_blocked(step: &Step, vm: &v1::Vm, kind: &str) -> bool {
    let Work::ChangeVm(change) = &step.work else { return !REPLACEABLE_TASKS.contains(&kind) };
    match kind {
        "protect" => false,
        "move-disk" if change.changes_hardware() => true,
        _ => {
            grows_own_disk(change, vm)
                || (has_runner(vm) && changes_running_guest(change, vm))
                // A VM that is starting may run by the time of the step.
                || (vm.desired == "running" && change.devices.adds_or_removes())
        }
    }
}

fn has_runner(vm: &v1::Vm) -> bool {
    !vm.node.is_empty() || matches!(vm.state.as_str(), "running" | "paused")
}

/// Whether a disk grows while the VM has it. A disk whose addition waits for the next stop grows without the VM.
fn grows_own_disk(change: &VmChange, vm: &v1::Vm) -> bool {
    let devices = &change.devices;
    let attaches_at_once = !has_runner(vm) && vm.state != "saved";
    if attaches_at_once && !devices.grow_attached.is_empty() {
        return true;
    }
    let disks = vm.spec.iter().flat_map(|spec| &spec.disks);
    let mut names = disks.filter_map(|disk| vm.managed_disks.get(&disk.path));
    names.any(|name| devices.grow_disks.iter().any(|it| it.name == *name))
}

/// Whether a running VM takes a part of the change at once: a device, a CD, or growth within its maximum.
fn changes_running_guest(change: &VmChange, vm: &v1::Vm) -> bool {
    let Some(is) = &vm.spec else { return false };
    let hardware = &change.hardware;
    change.devices.adds_or_removes()
        || hardware.cdrom.is_some()
        || hardware.second_cdrom.is_some()
        || hardware.vcpus.is_some_and(|it| it > is.vcpus && it <= is.max_vcpus)
        || hardware.memory_mib.is_some_and(|it| it > is.memory_mib && it <= is.max_memory_mib)
}

fn check_vm_ready(step: &Step, vm: &v1::Vm, task: Option<&v1::Task>) -> Result<(), Failure> {
    let title = step.title();
    let name = &step.name;
    if let Some(v1::Task { id, kind, outcome, .. }) = task
        && outcome == "running"
        && is_blocked(step, vm, kind)
    {
        let why = format!("cannot {title}: it is busy with task {id} ({kind})");
        return Err(Failure::new(Exit::Conflict, why)
            .remedy(format!("wait for that with `bell task wait {id}`")));
    }
    // `pending` is set if the VMM has paused the guest by itself. The cluster accepts a shutdown then.
    if matches!(step.work, Work::ShutDownVm) && vm.state == "paused" && vm.pending.is_empty() {
        return Err(Failure::new(Exit::Conflict, format!("cannot {title}: it is paused"))
            .remedy(format!("resume it first with `bell vm resume {name}`")));
    }
    if let Work::ChangeVm(change) = &step.work
        && grows_own_disk(change, vm)
    {
        return check_disks_can_grow(step, vm);
    }
    Ok(())
}

/// A disk grows only while its VM has a runner, or is stopped on purpose.
fn check_disks_can_grow(step: &Step, vm: &v1::Vm) -> Result<(), Failure> {
    let title = step.title();
    let name = &step.name;
    if vm.state == "saved" {
        let why = format!("cannot {title}: it is saved, so its disks cannot grow");
        return Err(Failure::new(Exit::Conflict, why).remedy(format!(
            "resume it first with `bell vm restore {name}`, or discard its saved memory with `bell vm discard {name}`"
        )));
    }
    let is_down = !has_runner(vm) && matches!(vm.state.as_str(), "stopped" | "failed");
    if is_down && vm.desired == "running" {
        let why = format!("cannot {title}: it is waiting to start, so its disks cannot grow");
        return Err(Failure::new(Exit::Conflict, why)
            .remedy(format!("wait until it runs, or stop it with `bell vm stop {name}`")));
    }
    Ok(())
}

/// Fails if the file has a VM start after one that it deletes.
fn check_not_awaited(wanted: &Wanted, name: &str, id: &str) -> Result<(), Failure> {
    for (draft, _) in &wanted.vms {
        let Some(after) = &draft.rules.start_after else { continue };
        if after.vms.iter().any(|it| it == name || it == id) {
            let dependent = &draft.spec.name;
            let why = format!("the file deletes VM {name}, but VM {dependent} starts after it");
            return Err(Failure::new(Exit::Conflict, why).remedy("remove it from `start_after`"));
        }
    }
    Ok(())
}

/// The IDs of the VMs that start after the VM `name` now, and that the steps delete or give another start order.
fn former_dependents(steps: &[Step], name: &str) -> Vec<String> {
    let mut ids = Vec::new();
    for step in steps {
        let ends_order = step.ties.sets_start_order || matches!(step.work, Work::DeleteVm);
        if ends_order && step.ties.started_after.iter().any(|it| it == name) {
            ids.extend(step.vm_id.clone());
        }
    }
    ids
}

fn check_claims(steps: &[Step], vms: &[v1::Vm]) -> Result<(), Failure> {
    for taker in steps {
        for claim in &taker.ties.takes {
            let clashes = |other: &Claim| {
                other.device == claim.device && !(other.is_read_only && claim.is_read_only)
            };
            for rival in steps {
                if rival.name != taker.name && rival.ties.takes.iter().any(clashes) {
                    let label = &claim.label;
                    let first = &taker.name;
                    let second = &rival.name;
                    let why = format!("the file gives {label} to both VM {first} and VM {second}");
                    return Err(Failure::new(Exit::Conflict, why).remedy("remove it from one"));
                }
            }
            for vm in vms {
                if taker.vm_id.as_ref() != Some(&vm.id) {
                    check_released(claim, vm, steps)
                        .map_err(|failure| about("VM", &taker.name, failure))?;
                }
            }
        }
    }
    Ok(())
}

/// Whether a VM with this specification keeps another VM from getting the device.
pub fn holds(claim: &Claim, vm: &v1::Vm, spec: &v1::VmSpec) -> bool {
    match &claim.device {
        Device::Disk(path) => {
            spec.disks.iter().any(|it| it.path == *path && !(it.read_only && claim.is_read_only))
        }
        Device::Nic(mac) => spelled_out(vm, spec).nics.iter().any(|it| it.mac == *mac),
    }
}

/// Fails if `vm` would still have the device after its steps.
fn check_released(claim: &Claim, vm: &v1::Vm, steps: &[Step]) -> Result<(), Failure> {
    let Some(spec) = &vm.spec else { return Ok(()) };
    let has_now = holds(claim, vm, spec);
    let mut has_next = holds(claim, vm, &next_spec(vm));
    if !has_now && !has_next {
        return Ok(());
    }
    let mut is_off = vm.desired == "stopped";
    let mut releases = false;
    for step in steps.iter().filter(|step| step.vm_id.as_ref() == Some(&vm.id)) {
        if matches!(step.work, Work::DeleteVm) {
            return Ok(());
        }
        if let Work::ChangeVm(change) = &step.work
            && claim.is_read_only
            && change.devices.makes_read_only(&claim.device)
        {
            has_next = false;
        }
        is_off |= matches!(step.work, Work::ShutDownVm);
        releases |= step.ties.releases.iter().any(|it| it.device == claim.device);
    }
    let label = &claim.label;
    let holder = &spec.name;
    if has_next && !releases {
        return Err(Failure::new(Exit::Conflict, format!("{label} belongs to VM {holder}"))
            .remedy(format!("list VM {holder} in the file without it")));
    }
    let is_pluggable = match &claim.device {
        Device::Disk(path) => spec
            .disks
            .iter()
            .any(|it| it.path == *path && ["", "virtio"].contains(&it.bus.as_str())),
        Device::Nic(_) => true,
    };
    let is_unplugged = releases && is_pluggable && vm.desired == "running";
    if !has_now || is_off || is_unplugged {
        return Ok(());
    }
    let remedy = if vm.desired == "saved" {
        format!(
            "first resume it with `bell vm restore {holder}` and shut it down, or discard its saved memory with \
             `bell vm discard {holder}`"
        )
    } else {
        format!("stop VM {holder} first")
    };
    Err(Failure::new(Exit::Conflict, format!("VM {holder} keeps {label} until it is stopped"))
        .remedy(remedy))
}

fn check_fits(draft: &Draft, nodes: &[v1::Node]) -> Result<(), Failure> {
    let owners = owner_numbers(&draft.owners, nodes)?;
    let may_run_it = |node: &&v1::Node| {
        !node.boot_id.is_empty() && (owners.is_empty() || owners.contains(&node.id))
    };
    let known = Vec::from_iter(nodes.iter().filter(may_run_it));
    let memory_mib = draft.spec.memory_mib;
    let vcpus = draft.spec.vcpus;
    let lacking = if known.is_empty() {
        return Ok(());
    } else if known.iter().all(|node| node.memory_mib < memory_mib) {
        format!("{memory_mib} MiB of memory")
    } else if known.iter().all(|node| node.vcpus < vcpus) {
        format!("{vcpus} vCPUs")
    } else {
        return Ok(());
    };
    Err(Failure::new(Exit::Refused, format!("none of its possible owners has {lacking}"))
        .remedy("`bell node list` shows the nodes"))
}

fn check_start_after(draft: &Draft, wanted: &Wanted, vms: &[v1::Vm]) -> Result<(), Failure> {
    for name in draft.rules.start_after.iter().flat_map(|list| &list.vms) {
        let is_named =
            |vm: &v1::Vm| vm.id == *name || vm.spec.as_ref().is_some_and(|it| it.name == *name);
        if !vms.iter().any(is_named) && !wanted.vms.iter().any(|it| it.0.spec.name == *name) {
            return Err(Failure::new(
                Exit::NotFound,
                format!("there is no VM `{name}` to start after"),
            )
            .remedy("`bell vm list` shows the VMs"));
        }
    }
    Ok(())
}

async fn check_pool(cluster: &Cluster, draft: &Draft) -> Result<(), Failure> {
    let name = draft.pool.as_deref().unwrap_or_default();
    if name.is_empty() {
        return Ok(());
    }
    let call = async |mut client: Pools| client.list_pools(v1::ListPoolsRequest::default()).await;
    let reply = cluster.query("list the pools", &Subject::Cluster, call).await?;
    if reply.pools.iter().any(|pool| pool.name == name) {
        return Ok(());
    }
    Err(Failure::new(Exit::NotFound, format!("there is no pool `{name}`"))
        .remedy("`bell pool list` shows the pools"))
}

#[cfg(test)]
mod tests {
    use super::super::devices::Removal;
    use super::super::handover::Ties;
    use super::*;

    fn disk() -> Device {
        Device::Disk("/x".into())
    }

    fn holder(desired: &str, bus: &str) -> v1::Vm {
        let disks = vec![v1::Disk { path: "/x".into(), bus: bus.into(), ..Default::default() }];
        let spec = Some(v1::VmSpec { name: "old".into(), disks, ..Default::default() });
        v1::Vm { id: "old".into(), spec, desired: desired.into(), ..Default::default() }
    }

    fn step(name: &str, work: Work, ties: Ties) -> Step {
        Step::new("change", "VM", name, work).on_vm(Some(name.into())).tied(ties)
    }

    fn take(name: &str, is_read_only: bool) -> Step {
        let takes = vec![Claim { device: disk(), label: "disk x".into(), is_read_only }];
        step(name, Work::ChangeVm(Box::default()), Ties { takes, ..Ties::default() })
    }

    fn release() -> Step {
        let releases = vec![Removal { device: disk(), description: String::new() }];
        step("old", Work::ChangeVm(Box::default()), Ties { releases, ..Ties::default() })
    }

    fn refusal(steps: &[Step], vms: &[v1::Vm]) -> String {
        check_claims(steps, vms).unwrap_err().message
    }

    #[test]
    fn a_disk_is_taken_only_from_a_vm_that_releases_it_in_time() {
        let unlisted = refusal(&[take("new", false)], &[holder("stopped", "")]);
        assert_eq!(unlisted, "VM new: disk x belongs to VM old");

        let mut steps = vec![take("new", false), release()];
        check_claims(&steps, &[holder("running", "")]).unwrap();
        check_claims(&steps, &[holder("stopped", "sata")]).unwrap();
        assert!(refusal(&steps, &[holder("running", "sata")]).contains("until it is stopped"));
        assert!(refusal(&steps, &[holder("saved", "")]).contains("until it is stopped"));
        steps.push(step("old", Work::ShutDownVm, Ties::default()));
        check_claims(&steps, &[holder("running", "sata")]).unwrap();
    }

    #[test]
    fn a_disk_can_be_shared_by_the_file_that_makes_it_read_only() {
        let mut change = VmChange::default();
        let read_only = v1::Disk { path: "/x".into(), read_only: true, ..Default::default() };
        change.devices.set_disks.push(read_only);
        let mut steps =
            [step("old", Work::ChangeVm(change.into()), Ties::default()), take("new", true)];
        check_claims(&steps, &[holder("stopped", "")]).unwrap();
        assert!(refusal(&steps, &[holder("running", "")]).contains("until it is stopped"));
        steps[1] = take("new", false);
        assert!(refusal(&steps, &[holder("stopped", "")]).contains("belongs to VM old"));
    }

    #[test]
    fn only_a_deleted_or_reordered_vm_stops_being_a_dependent() {
        let ties = |sets_start_order| Ties {
            started_after: vec!["db".into()],
            sets_start_order,
            ..Ties::default()
        };
        let steps = [
            step("deleted", Work::DeleteVm, ties(false)),
            step("reordered", Work::ChangeVm(Box::default()), ties(true)),
            step("resized", Work::ChangeVm(Box::default()), ties(false)),
        ];
        assert_eq!(former_dependents(&steps, "db"), ["deleted", "reordered"]);
        assert!(former_dependents(&steps, "other").is_empty());
    }

    #[test]
    fn a_busy_vm_is_refused_unless_its_task_gives_way() {
        let (shutdown, vm) =
            (step("old", Work::ShutDownVm, Ties::default()), holder("running", ""));
        let check = |kind: &str, outcome: &str| {
            let (kind, outcome) = (kind.into(), outcome.into());
            let task = v1::Task { id: 7, kind, outcome, ..Default::default() };
            check_vm_ready(&shutdown, &vm, Some(&task))
        };
        assert!(check("migrate", "running").unwrap_err().message.contains("busy with task 7"));
        check("migrate", "done").unwrap();
        check("protect", "running").unwrap();
    }

    /// A VM with the managed disk `x`, 1 of at most 2 vCPUs, and 256 of at most 512 MiB.
    fn growable(desired: &str, state: &str) -> v1::Vm {
        let mut vm = holder(desired, "");
        vm.state = state.into();
        vm.managed_disks.insert("/x".into(), "x".into());
        let spec = vm.spec.as_mut().unwrap();
        (spec.vcpus, spec.max_vcpus, spec.memory_mib, spec.max_memory_mib) = (1, 2, 256, 512);
        vm
    }

    fn changing(edit: impl FnOnce(&mut VmChange)) -> Step {
        let mut change = VmChange::default();
        edit(&mut change);
        step("old", Work::ChangeVm(change.into()), Ties::default())
    }

    fn disk_growth() -> Step {
        let growth = v1::ResizeVolumeRequest { name: "x".into(), bytes: 1 << 30 };
        changing(|it| it.devices.grow_disks.push(growth))
    }

    fn is_refused(step: &Step, vm: &v1::Vm, kind: &str) -> bool {
        let (kind, outcome) = (kind.into(), "running".into());
        let task = v1::Task { id: 7, kind, outcome, ..Default::default() };
        depends_on_state(step, &[]) && check_vm_ready(step, vm, Some(&task)).is_err()
    }

    #[test]
    fn a_busy_vm_is_refused_every_change_that_it_would_take_at_once() {
        let vm = growable("running", "running");
        let removal = Removal { device: disk(), description: String::new() };
        let at_once = [
            disk_growth(),
            changing(|it| it.devices.removals.push(removal)),
            changing(|it| it.hardware.cdrom = Some(v1::Cdrom::default())),
            changing(|it| it.hardware.second_cdrom = Some(v1::Cdrom::default())),
            changing(|it| it.hardware.vcpus = Some(2)),
            changing(|it| it.hardware.memory_mib = Some(512)),
        ];
        for (index, step) in at_once.iter().enumerate() {
            assert!(is_refused(step, &vm, "checkpoint"), "{index}");
            assert!(is_refused(step, &vm, "delete-checkpoint"), "{index}");
            assert!(!is_refused(step, &vm, "protect"), "{index}");
        }
        let pending = changing(|it| it.hardware.vcpus = Some(3));
        assert!(!is_refused(&pending, &vm, "checkpoint"));
        assert!(is_refused(&pending, &vm, "move-disk"));
        let described = changing(|it| it.edit.description = Some("new".into()));
        assert!(!is_refused(&described, &vm, "move-disk"));
        assert!(is_refused(&disk_growth(), &growable("stopped", "stopped"), "discard"));

        let shutdown = step("old", Work::ShutDownVm, Ties::default());
        assert!(!depends_on_state(&disk_growth(), &[shutdown]));
    }

    #[test]
    fn a_disk_grows_only_while_its_vm_is_up_or_stopped() {
        let check = |desired: &str, state: &str| {
            check_vm_ready(&disk_growth(), &growable(desired, state), None)
        };
        assert!(check("saved", "saved").unwrap_err().remedy.unwrap().contains("vm restore old"));
        assert!(check("running", "failed").unwrap_err().remedy.unwrap().contains("vm stop old"));
        check("running", "running").unwrap();
        check("running", "paused").unwrap();
        check("stopped", "stopped").unwrap();
        let pending = changing(|it| it.hardware.vcpus = Some(2));
        check_vm_ready(&pending, &growable("saved", "saved"), None).unwrap();
    }

    #[test]
    fn incomplete_disks_rule_out_only_the_steps_that_need_them() {
        let steps = [
            step("old", Work::StartVm, Ties::default()),
            changing(|it| it.hardware.vcpus = Some(2)),
            disk_growth(),
            step("old", Work::ShutDownVm, Ties::default()),
        ];
        let refused =
            |vm: &v1::Vm| steps.each_ref().map(|it| check_disks_complete(it, vm).is_err());

        let mut reverting = growable("stopped", "stopped");
        let state = "restoring".into();
        reverting.checkpoints.push(v1::Checkpoint {
            state,
            disks_only: true,
            ..Default::default()
        });
        assert_eq!(refused(&reverting), [true, true, true, false]);
        // A start finishes the revert to a checkpoint with memory.
        reverting.checkpoints[0].disks_only = false;
        assert_eq!(refused(&reverting), [false; 4]);

        let filling = v1::Vm { restoring_backup: "b".into(), ..growable("running", "running") };
        assert_eq!(refused(&filling), [false, false, true, false]);
    }

    #[test]
    fn two_vms_get_one_disk_only_to_read_it() {
        check_claims(&[take("a", true), take("b", true)], &[]).unwrap();
        assert!(refusal(&[take("a", true), take("b", false)], &[]).contains("both VM a and VM b"));
    }
}
