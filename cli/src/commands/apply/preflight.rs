//! Finds, before the first change, why the cluster would refuse a VM the disks and MAC addresses that it takes. A
//! refusal after another VM has released a disk would leave that disk with neither. Also asks the cluster whether it
//! would refuse to delete a VM, which is shut down first, and finds the VMs that are too busy for their steps.

use bellwether_proto::v1;
use bellwether_schema::compare::spelled_out;

use super::devices::{Claim, Device};
use super::file::{Wanted, about};
use super::step::{Step, Work};
use super::vms::next_spec;
use crate::client::{Cluster, Machines, Pools};
use crate::commands::{node, task, vm};
use crate::exit::{Exit, Failure, Subject};
use crate::spec_file::{Draft, owner_numbers};

/// The kinds of task that the cluster ends for another one, so they keep no VM busy.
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

/// Fails if a step needs a task for a VM that is busy with another one, or shuts a paused VM down.
pub async fn check_ready(cluster: &Cluster, steps: &[Step]) -> Result<(), Failure> {
    for step in steps {
        let Some(id) = &step.vm_id else { continue };
        let is_hotplug = match &step.work {
            Work::ShutDownVm | Work::StartVm => false,
            Work::ChangeVm(change) if change.devices.adds_or_removes() => true,
            _ => continue,
        };
        let vm = vm::get(cluster, id).await?;
        if is_hotplug && vm.desired != "running" {
            continue;
        }
        let task = if vm.task == 0 { None } else { Some(task::get(cluster, vm.task).await?) };
        check_vm_ready(step, &vm, task.as_ref())?;
    }
    Ok(())
}

fn check_vm_ready(step: &Step, vm: &v1::Vm, task: Option<&v1::Task>) -> Result<(), Failure> {
    let (title, name) = (step.title(), &step.name);
    if let Some(v1::Task { id, kind, outcome, .. }) = task
        && outcome == "running"
        && !REPLACEABLE_TASKS.contains(&kind.as_str())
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
                    let (label, first, second) = (&claim.label, &taker.name, &rival.name);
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
    let (has_now, mut has_next) = (holds(claim, vm, spec), holds(claim, vm, &next_spec(vm)));
    if !has_now && !has_next {
        return Ok(());
    }
    let (mut is_off, mut releases) = (vm.desired == "stopped", false);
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
    let (label, holder) = (&claim.label, &spec.name);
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
    Err(Failure::new(Exit::Conflict, format!("VM {holder} keeps {label} until it is stopped"))
        .remedy(format!("stop VM {holder} first")))
}

fn check_fits(draft: &Draft, nodes: &[v1::Node]) -> Result<(), Failure> {
    let owners = owner_numbers(&draft.owners, nodes)?;
    let may_run_it = |node: &&v1::Node| {
        !node.boot_id.is_empty() && (owners.is_empty() || owners.contains(&node.id))
    };
    let known = Vec::from_iter(nodes.iter().filter(may_run_it));
    let (memory_mib, vcpus) = (draft.spec.memory_mib, draft.spec.vcpus);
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
    use super::super::step::VmChange;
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

    #[test]
    fn two_vms_get_one_disk_only_to_read_it() {
        check_claims(&[take("a", true), take("b", true)], &[]).unwrap();
        assert!(refusal(&[take("a", true), take("b", false)], &[]).contains("both VM a and VM b"));
    }
}
