//! Orders the steps so that a VM releases a disk or a MAC address before another VM takes it.

use std::ops::RangeInclusive;

use bellwether_proto::v1;

use super::devices::{Claim, Devices, Removal};
use super::preflight::holds;
use super::step::{Step, VmChange, Work};
use super::vms::next_spec;
use crate::client::Cluster;
use crate::commands::vm;
use crate::exit::{Exit, Failure};

/// The dependencies between a step that creates, changes or deletes a VM and the steps of other VMs.
#[derive(Default)]
pub struct Ties {
    pub takes: Vec<Claim>,
    pub releases: Vec<Removal>,
    /// Whether the cluster would refuse the VM without the disks that it releases, since it has nothing to boot from.
    pub releases_all_disks: bool,
    /// Whether the step writes `start_after`.
    pub sets_start_order: bool,
    /// The VM's `start_after` before the step. These VMs cannot be deleted until then.
    pub started_after: Vec<String>,
}

/// Keeps the order of `waiting`, except that a step is put ahead of one that needs it. Where VMs exchange devices, one
/// of them releases its devices in a step of its own.
pub fn order(mut waiting: Vec<Step>) -> Result<Vec<Step>, Failure> {
    let mut ordered = Vec::new();
    while !waiting.is_empty() {
        let mut chain = vec![0];
        let mut last = 0;
        let step = loop {
            let Some(needed) = first_needed(&waiting, last) else { break waiting.remove(last) };
            if let Some(start) = chain.iter().position(|it| *it == needed) {
                break break_cycle(&mut waiting, &chain[start..])?;
            }
            chain.push(needed);
            last = needed;
        };
        ordered.push(step);
    }
    Ok(ordered)
}

fn hands_over(giver: &Step, taker: &Step) -> bool {
    let is_released =
        |claim: &Claim| giver.ties.releases.iter().any(|it| it.device == claim.device);
    taker.ties.takes.iter().any(is_released)
}

/// The position of the first step that must come before the step at `index`.
fn first_needed(waiting: &[Step], index: usize) -> Option<usize> {
    let step = &waiting[index];
    for (at, other) in waiting.iter().enumerate() {
        let shapes_start_order =
            other.ties.sets_start_order || matches!(other.work, Work::CreateVm(_));
        let keeps_its_place = step.ties.sets_start_order && at < index && shapes_start_order;
        let blocks_deletion =
            matches!(step.work, Work::DeleteVm) && other.ties.started_after.contains(&step.name);
        if at != index && (hands_over(other, step) || keeps_its_place || blocks_deletion) {
            return Some(at);
        }
    }
    None
}

/// Takes the releases out of one step of a cycle, and returns them as a step that needs no other.
fn break_cycle(waiting: &mut [Step], cycle: &[usize]) -> Result<Step, Failure> {
    for &index in cycle {
        let giver = &waiting[index];
        let is_awaited = cycle.iter().any(|&it| it != index && hands_over(giver, &waiting[it]));
        if is_awaited && !giver.ties.releases_all_disks {
            return Ok(split_off_releases(&mut waiting[index]));
        }
    }
    let names = Vec::from_iter(cycle.iter().map(|&it| waiting[it].name.as_str())).join(", ");
    let why =
        format!("the VMs {names} wait for each other, and none can be without its disks meanwhile");
    Err(Failure::new(Exit::Conflict, why)
        .remedy("first apply a file that gives one of them another disk"))
}

fn split_off_releases(giver: &mut Step) -> Step {
    let releases = std::mem::take(&mut giver.ties.releases);
    let details = Vec::from_iter(releases.iter().map(|it| it.description.clone()));
    giver.details.retain(|line| !details.contains(line));
    if let Work::ChangeVm(change) = &mut giver.work {
        change.devices.removals.clear();
    }
    let ties = Ties { releases: releases.clone(), ..Ties::default() };
    let change = VmChange { devices: Devices::removing(releases), ..VmChange::default() };
    let step = Step::new("change", "VM", &giver.name, Work::ChangeVm(change.into()));
    step.on_vm(giver.vm_id.clone()).with(details).tied(ties).disruptive_if(true)
}

/// A device that passes from one VM to another.
pub struct Handover {
    claim: Claim,
    giver: String,
    taker: String,
    /// The positions of the steps that release and take the device.
    steps: RangeInclusive<usize>,
}

/// The handovers among steps that are in order.
pub fn list(steps: &[Step]) -> Vec<Handover> {
    let mut handovers = Vec::new();
    for (taken_at, taker) in steps.iter().enumerate() {
        for claim in &taker.ties.takes {
            for (released_at, giver) in steps[..taken_at].iter().enumerate() {
                if giver.ties.releases.iter().any(|it| it.device == claim.device) {
                    handovers.push(Handover {
                        claim: claim.clone(),
                        giver: giver.name.clone(),
                        taker: taker.name.clone(),
                        steps: released_at..=taken_at,
                    });
                }
            }
        }
    }
    handovers
}

/// Says which devices no VM has, after the step at `failed_at` has failed. They are not put back, because their VM may
/// be deleted, and the next run needs them free.
pub async fn unfinished(
    cluster: &Cluster,
    handovers: &[Handover],
    failed_at: usize,
) -> Vec<String> {
    if !handovers.iter().any(|it| it.steps.contains(&failed_at)) {
        return Vec::new();
    }
    // A step can fail before or after it has changed its VM, so only the cluster knows.
    let vms = vm::list::find(cluster, &v1::FindVmsRequest::default()).await.ok();
    describe_unfinished(handovers, failed_at, vms.as_deref())
}

/// `vms` is `None` if the cluster did not answer.
fn describe_unfinished(
    handovers: &[Handover],
    failed_at: usize,
    vms: Option<&[v1::Vm]>,
) -> Vec<String> {
    let mut lines = Vec::new();
    for Handover { claim, giver, taker, steps } in handovers {
        // A VM that only reads the disk has it too.
        let claim = Claim { is_read_only: false, ..claim.clone() };
        let has_it = |vm: &v1::Vm| {
            holds(&claim, vm, &next_spec(vm))
                || vm.spec.as_ref().is_some_and(|spec| holds(&claim, vm, spec))
        };
        if !steps.contains(&failed_at) || vms.is_some_and(|vms| vms.iter().any(has_it)) {
            continue;
        }
        let label = &claim.label;
        let is = if vms.is_some() { "is" } else { "may be" };
        lines.push(format!(
            "{label} {is} with neither VM {giver} nor VM {taker}; applying the file again gives it to VM {taker}"
        ));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::super::devices::Device;
    use super::*;

    fn claim(path: &str) -> Claim {
        Claim { device: Device::Disk(path.into()), label: path.into(), is_read_only: false }
    }

    fn release(path: &str) -> Removal {
        Removal { device: Device::Disk(path.into()), description: format!("detach {path}") }
    }

    fn change(name: &str, takes: &str, releases: &str) -> Step {
        let ties = Ties {
            takes: takes.split_whitespace().map(claim).collect(),
            releases: releases.split_whitespace().map(release).collect(),
            ..Ties::default()
        };
        Step::new("change", "VM", name, Work::ChangeVm(Box::default())).tied(ties)
    }

    fn deletion(name: &str, disk: &str) -> Step {
        let ties = Ties { releases: vec![release(disk)], ..Ties::default() };
        Step::new("delete", "VM", name, Work::DeleteVm).tied(ties)
    }

    fn titles(steps: Vec<Step>) -> String {
        let title = |it: &Step| {
            format!("{} {} {}", it.verb, it.name, it.details.join(" ")).trim().to_owned()
        };
        Vec::from_iter(order(steps).unwrap().iter().map(title)).join(", ")
    }

    #[test]
    fn a_disk_is_released_before_it_is_taken() {
        let chain = vec![
            change("a", "x", ""),
            change("b", "", ""),
            change("c", "y", "x"),
            deletion("d", "y"),
        ];
        assert_eq!(titles(chain), "delete d, change c, change a, change b");
    }

    #[test]
    fn an_exchange_begins_with_a_vm_that_can_spare_its_disk() {
        let exchange = |all_of_b| {
            let mut steps = vec![change("a", "x", "y"), change("b", "y", "x")];
            steps[0].ties.releases_all_disks = true;
            steps[1].ties.releases_all_disks = all_of_b;
            steps
        };
        assert_eq!(titles(exchange(false)), "change b detach x, change a, change b");
        assert_eq!(order(exchange(true)).err().unwrap().exit, Exit::Conflict);
    }

    #[test]
    fn a_failure_names_the_disks_that_no_vm_has() {
        let exchange = order(vec![change("a", "x", "y"), change("b", "y", "x")]).unwrap();
        let handovers = list(&exchange);
        let disks = vec![v1::Disk { path: "x".into(), ..Default::default() }];
        let spec = Some(v1::VmSpec { disks, ..Default::default() });
        let vms = [v1::Vm { spec, ..Default::default() }];
        // VM a has released y, and then the change of VM b fails.
        let lines = describe_unfinished(&handovers, 1, Some(&vms));
        assert_eq!(lines.len(), 1, "{lines:?}");
        assert!(lines[0].starts_with("y is with neither VM a nor VM b"), "{lines:?}");
        let lines = describe_unfinished(&handovers, 2, None);
        assert_eq!(lines.len(), 1, "{lines:?}");
        assert!(lines[0].starts_with("x may be with neither VM b nor VM a"), "{lines:?}");
    }

    #[test]
    fn a_handover_respects_the_start_order() {
        let mut heir = change("a", "x", "");
        heir.ties.started_after = vec!["b".into()];
        assert_eq!(titles(vec![heir, deletion("b", "x")]), "change b detach x, change a, delete b");

        let mut steps = vec![change("a", "x", ""), change("b", "", ""), change("c", "", "x")];
        steps[1].ties.sets_start_order = true;
        steps[2].ties.sets_start_order = true;
        assert_eq!(titles(steps), "change b, change c, change a");
    }
}
