//! Prepares an imported guest for its new devices: installs virtio drivers, and keeps the names of its NICs.
//!
//! A conversion only yields a change set, which is applied afterwards. So each step can be repeated by a new leader.

use bellwether_core::Vm;
use bellwether_core::storage::catalog::VolumeKind;
use bellwether_core::vm::portable::PortableVm;
use bellwether_proto::v1;
use bellwether_types::text::shorten;

use super::examine::Findings;
use super::run::Import;
use super::{Request, settings};
use crate::backup::mover::{Job, Output};
use crate::base::error::Error;
use crate::storage::new_volumes::{self, NewVolumes, Target};
use crate::tasks::Step;
use crate::transfer::movers::{self, stored_bytes};

/// The step that records that the conversion has been applied, and its report.
const CONVERTED: &str = "converted";
/// Limits on a mover's notes, which derive from the guest's files and end up in the replicated state.
const NOTES_MAX: usize = 16;
const NOTE_CHARS_MAX: usize = 600;

pub fn plan(request: &Request, findings: &Findings, reply: &mut v1::VmImportPlan) {
    if request.source.convert && !findings.can_convert() {
        reply.blockers.push(format!(
            "a conversion needs virt-v2v-in-place and guestfish; install virt-v2v, nbdkit and guestfish on node {}, \
             or go without",
            findings.node.name
        ));
    } else if request.source.convert && settings::sector_bytes(request, findings, 0) > 512 {
        let text = "virt-v2v cannot read a boot disk with sectors of 4 KiB; install the virtio drivers in the source, \
                    or go without";
        reply.blockers.push(text.into());
    } else if request.source.convert {
        reply.differences.push("virt-v2v installs virtio drivers in its guest".into());
    }
    if !may_rename_nics(findings) {
        return;
    }
    if request.source.skips_nic_names {
        reply
            .warnings
            .push("Linux may give its NICs other names, and then lose a static address".into());
    } else if findings.report.has_guestfish {
        reply.kept.push("Linux's names of its NICs, by a udev rule where that is needed".into());
    } else {
        reply.warnings.push(format!(
            "Linux may give its NICs other names, and then lose a static address; install the package guestfish on \
             node {} to keep them",
            findings.node.name
        ));
    }
}

fn may_rename_nics(findings: &Findings) -> bool {
    let has_names = findings.vm.nics.iter().any(|nic| !nic.linux_names.is_empty());
    has_names && !findings.vm.os.starts_with("windows")
}

fn keeps_nic_names(request: &Request, findings: &Findings) -> bool {
    may_rename_nics(findings) && findings.report.has_guestfish && !request.source.skips_nic_names
}

/// Whether [`prepare`] does anything.
pub fn may_change(request: &Request, findings: &Findings) -> bool {
    request.source.convert || keeps_nic_names(request, findings)
}

/// Changes the guest on the complete `targets` of `vm`, which does not exist yet. Returns notes for the user.
pub async fn prepare(
    import: &Import<'_>,
    new: &mut NewVolumes,
    vm: &Vm,
    targets: &[Target],
) -> Result<Vec<String>, Error> {
    let Import { request, findings, .. } = import;
    let job = job(import, vm, targets);
    let mut notes = Vec::new();
    if request.source.convert {
        notes = convert(import, new, job.clone(), targets).await?.notes;
    }
    if keeps_nic_names(request, findings) {
        notes.extend(run_job(import, job).await?.notes);
    }
    Ok(notes)
}

fn job(import: &Import<'_>, vm: &Vm, targets: &[Target]) -> v1::GuestJob {
    let spec = v1::VmSpec::from(&vm.spec);
    let firmware = spec.hardware.unwrap_or_default().firmware;
    let mut job = v1::GuestJob { firmware, ..Default::default() };
    for (target, disk) in targets.iter().zip(&spec.disks) {
        job.disks.push(v1::GuestDisk {
            file: Some(target.file.clone()),
            sector_bytes: disk.sector_bytes,
        });
    }
    let portable = PortableVm::of(&import.call.controller.state(), vm);
    for (source, nic) in import.findings.vm.nics.iter().zip(&portable.nics) {
        job.nics.push(v1::SourceNic { mac: nic.mac.to_string(), ..source.clone() });
    }
    job
}

async fn convert(
    import: &Import<'_>,
    new: &mut NewVolumes,
    job: v1::GuestJob,
    targets: &[Target],
) -> Result<v1::GuestReport, Error> {
    let task = import.call.task;
    if let Some(report) = task.recall(CONVERTED) {
        return Ok(report);
    }
    let first = targets.first().ok_or_else(|| Error::internal("the VM has no disk"))?;
    let storage = task.controller.state().storage_of(first.file.path.as_ref()).to_owned();
    let name = format!("{}-conversion", task.suffix());
    let volume = new_volumes::volume(VolumeKind::Upload, &name, &storage, "");
    let changes = new.add("the conversion", volume, None).await?;
    let mut report = v1::GuestReport::default();
    if stored_bytes(&changes).await? == 0 {
        report =
            run_job(import, v1::GuestJob { changes: Some(changes.file.clone()), ..job }).await?;
    }
    apply(import, changes.file, targets).await?;
    task.note(Step::new(CONVERTED, &report)).await?;
    Ok(report)
}

/// Writes a change set to the targets.
pub async fn apply(
    import: &Import<'_>,
    changes: v1::FileRef,
    targets: &[Target],
) -> Result<(), Error> {
    let disks = targets.iter().map(|it| it.file.clone()).collect();
    let job = Job::Apply(v1::ApplyJob { changes: Some(changes), disks });
    movers::write_on(import.call.task, &import.findings.node, job).await
}

async fn run_job(import: &Import<'_>, job: v1::GuestJob) -> Result<v1::GuestReport, Error> {
    let task = import.call.task;
    let attempt = || async {
        let mut notes = Vec::new();
        let each = |output| {
            if let Output::GuestReport(report) = output {
                notes = report.notes;
            }
        };
        let job = Job::Guest(job.clone());
        task.unless_cancelled(movers::run_on(task, &import.findings.node, job, each)).await?;
        let notes = notes.iter().take(NOTES_MAX).map(|it| shorten(it, NOTE_CHARS_MAX)).collect();
        Ok(v1::GuestReport { notes })
    };
    task.retry_while_locked(attempt).await
}
