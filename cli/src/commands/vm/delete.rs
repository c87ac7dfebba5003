//! `bell vm delete` and `bell vm discard`.

use std::time::Duration;

use bellwether_proto::v1;
use bellwether_types::text::shell_word;
use serde_json::{Value, json};

use super::batch::{self, Report};
use super::resolve::{delete_disk, managed_disks};
use super::{act, finish, get, get_to, if_implemented, name_of, outcome_json};
use crate::args::{ConfirmArgs, ConfirmedSelection};
use crate::client::{Client, Cluster, Machines};
use crate::command_line::cluster_options;
use crate::commands::Session;
use crate::exit::{Exit, Failure, Subject};
use crate::output::escape;

/// How long `bell vm discard` waits for the state file to be deleted.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);
const MEMORY_IS_LOST: &str = "Data that the guest had not written to disk will be lost.";

/// The outcome for one VM and its managed disks.
#[derive(Default)]
struct Deletion {
    /// The VM as the output names it.
    name: String,
    is_deleted: bool,
    deleted_disks: Vec<String>,
    kept_disks: Vec<String>,
    failure: Option<Failure>,
}

pub async fn delete(
    session: &Session<'_>,
    args: &ConfirmedSelection,
    delete_disks: bool,
) -> Result<(), Failure> {
    let cluster = session.cluster()?;
    let single = args.vms.single();
    let vms = match single {
        Some(vm) => vec![get_to(&cluster, "delete", vm).await?],
        None => batch::select(&cluster, "delete", &args.vms).await?,
    };
    if let Some(vm) = vms.iter().find(|vm| lacks_blocks(vm) && !delete_disks) {
        let name = name_of(vm);
        let why = format!(
            "cannot keep the disks of VM {name}: their copy from a backup or an image is not complete"
        );
        return Err(Failure::new(Exit::Conflict, why).remedy(
            "let the VM run until `bell backup status` shows no restore, or add --delete-disks",
        ));
    }
    let has_disks = vms.iter().any(|vm| !vm.managed_disks.is_empty() || !vm.checkpoints.is_empty());
    let doomed =
        if delete_disks && has_disks { unshared_disks(&cluster, &vms).await? } else { Vec::new() };
    let to_delete = if delete_disks { Some(doomed.as_slice()) } else { None };
    confirm(session, args, &vms, to_delete)?;
    let mut deletions = Vec::new();
    let mut gone = Vec::new();
    for vm in &vms {
        let name = single.unwrap_or(name_of(vm));
        let failure = delete_vm(&cluster, name, vm, to_delete, &mut gone).await.err();
        let name = name.to_owned();
        let is_deleted = failure.is_none();
        deletions.push(Deletion { name, is_deleted, failure, ..Deletion::default() });
    }
    // Handle the disks last: a disk that several of these VMs share is in use until the last one is deleted.
    for (vm, deletion) in vms.iter().zip(&mut deletions).filter(|(_, it)| it.is_deleted) {
        settle_disks(&cluster, vm, &doomed, &mut gone, deletion).await;
    }
    let mut reports: Vec<Report> =
        deletions.into_iter().map(|it| it.report(session, delete_disks)).collect();
    match reports.pop_if(|_| single.is_some()) {
        Some(Report { failure: Some(failure), text, .. }) if text.is_empty() => Err(failure),
        Some(Report { json, text, failure, .. }) => {
            let shown = session.output.result(&json, || text);
            failure.map_or(shown, Err)
        }
        None => batch::report(session, reports),
    }
}

/// Whether the VM or one of its checkpoints has the disk.
fn uses(vm: &v1::Vm, disk: &v1::Volume) -> bool {
    vm.managed_disks.contains_key(&disk.path) || disk.used_by.iter().any(|user| user == name_of(vm))
}

/// The managed disks that these VMs use, and no other VM does.
async fn unshared_disks(cluster: &Cluster, vms: &[v1::Vm]) -> Result<Vec<v1::Volume>, Failure> {
    let is_selected = |user: &String| vms.iter().any(|vm| name_of(vm) == user);
    let is_unshared = |disk: &v1::Volume| {
        vms.iter().any(|vm| uses(vm, disk)) && disk.used_by.iter().all(is_selected)
    };
    Ok(managed_disks(cluster).await?.into_iter().filter(is_unshared).collect())
}

/// Asks for confirmation if saved state, TPM state, disks or checkpoints would be lost. Also asks if the VMs were
/// selected by tag, because the operator has not seen their names.
fn confirm(
    session: &Session<'_>,
    args: &ConfirmedSelection,
    vms: &[v1::Vm],
    doomed: Option<&[v1::Volume]>,
) -> Result<(), Failure> {
    let loses_checkpoints = doomed.is_some() && vms.iter().any(|vm| !vm.checkpoints.is_empty());
    let doomed = doomed.unwrap_or_default();
    let is_saved = vms.iter().any(|vm| vm.state_file.is_some());
    let has_tpm = |vm: &v1::Vm| vm.spec.iter().flat_map(|spec| &spec.hardware).any(|it| it.tpm);
    let loses_tpm = vms.iter().any(has_tpm);
    if !is_saved
        && !loses_tpm
        && !loses_checkpoints
        && doomed.is_empty()
        && args.vms.tags.is_empty()
    {
        return Ok(());
    }
    let mut command = format!("vm delete {}", batch::words(&args.vms));
    let mut instead = "`bell vm list` shows the VMs".to_owned();
    let mut question = match args.vms.single().map(shell_word) {
        Some(vm) if is_saved => {
            instead = resume_instead(&vm);
            format!("Delete VM {vm} and its saved state? {MEMORY_IS_LOST}")
        }
        Some(vm) => format!("Delete VM {vm}?"),
        None if is_saved => {
            format!("Delete {} and their saved states? {MEMORY_IS_LOST}", batch::describe(vms))
        }
        None => format!("Delete {}?", batch::describe(vms)),
    };
    if loses_tpm {
        question.push_str(" The TPM state will be lost, with any disk key that is sealed to it.");
    }
    if loses_checkpoints || !doomed.is_empty() {
        command.push_str(" --delete-disks");
    }
    if loses_checkpoints {
        question.push_str(" All checkpoints will be deleted.");
    }
    if !doomed.is_empty() {
        question.push_str(&format!(
            " These disks and all their data will be deleted: {}.",
            Vec::from_iter(doomed.iter().map(|disk| disk.name.as_str())).join(", ")
        ));
        "without --delete-disks, the disks are kept".clone_into(&mut instead);
    }
    session.confirm(args.yes, &command, &question, &instead)
}

fn resume_instead(vm: &str) -> String {
    format!("`bell vm restore {vm}` resumes the VM from its saved state")
}

/// Deletes the VM by its ID, because another VM may have taken the name since the operator confirmed. `gone` collects
/// the paths of deleted disks, across all VMs of the command.
async fn delete_vm(
    cluster: &Cluster,
    name: &str,
    vm: &v1::Vm,
    doomed: Option<&[v1::Volume]>,
    gone: &mut Vec<String>,
) -> Result<(), Failure> {
    let what = format!("delete VM {name}");
    let subject = Subject::Vm(name.to_owned());
    let own = || doomed.into_iter().flatten().filter(|disk| uses(vm, disk));
    if own().next().is_some() || (doomed.is_some() && !vm.checkpoints.is_empty()) {
        // An empty `only_disks` would delete all of the VM's disks. To keep the list from being empty, add the VM's ID,
        // which matches no disk's path.
        let only_disks = own().map(|disk| disk.path.clone()).chain([vm.id.clone()]).collect();
        let request = v1::PurgeRequest { vm: vm.id.clone(), only_disks };
        let call =
            async |mut client: Machines| if_implemented(client.purge_vm(request.clone()).await);
        if let Some(reply) = cluster.change(&what, &subject, call).await? {
            gone.extend(
                own().filter(|it| reply.deleted_disks.contains(&it.name)).map(|it| it.path.clone()),
            );
            return Ok(());
        }
    }
    let call =
        async |mut client: Client| client.delete_vm(v1::VmRequest { vm: vm.id.clone() }).await;
    cluster.act(&what, &subject, call).await.map(drop)
}

/// Records for each managed disk of a deleted VM whether the disk was deleted or kept. Before cluster version 3 the
/// cluster does not delete the disks, so this function does.
async fn settle_disks(
    cluster: &Cluster,
    vm: &v1::Vm,
    doomed: &[v1::Volume],
    gone: &mut Vec<String>,
    deletion: &mut Deletion,
) {
    let mut disks = vm.managed_disks.clone();
    disks.extend(
        doomed.iter().filter(|it| uses(vm, it)).map(|it| (it.path.clone(), it.name.clone())),
    );
    for (path, disk) in &disks {
        if doomed.iter().any(|it| it.path == *path) && !gone.contains(path) {
            match delete_disk(cluster, disk, path).await {
                Ok(()) => gone.push(path.clone()),
                // A disk whose restore was unfinished is already gone: the cluster deleted it together with its VM.
                Err(failure) if failure.exit == Exit::NotFound && lacks_blocks(vm) => {
                    gone.push(path.clone())
                }
                Err(failure) => _ = deletion.failure.get_or_insert(failure),
            }
        }
        let list = if gone.contains(path) {
            &mut deletion.deleted_disks
        } else {
            &mut deletion.kept_disks
        };
        list.push(disk.clone());
    }
}

impl Deletion {
    fn report(self, session: &Session<'_>, delete_disks: bool) -> Report {
        let text = if self.is_deleted { self.text(session, delete_disks) } else { String::new() };
        Report { json: self.json(), text, name: self.name, failure: self.failure }
    }

    fn json(&self) -> Value {
        let deleted = if self.is_deleted { Some(&self.name) } else { None };
        json!({
            "deleted": deleted,
            "deleted_disks": self.deleted_disks, "kept_disks": self.kept_disks,
        })
    }

    fn text(&self, session: &Session<'_>, delete_disks: bool) -> String {
        let vm = &self.name;
        let options = cluster_options(session.global);
        let headline =
            if self.deleted_disks.is_empty() && !(delete_disks && self.kept_disks.is_empty()) {
                format!("VM {vm} deleted; its disks were kept")
            } else {
                format!("VM {vm} deleted")
            };
        let deleted = self.deleted_disks.iter().map(|disk| format!("  disk {disk} was deleted"));
        let kept = self.kept_disks.iter().map(|disk| {
            if delete_disks && self.failure.is_none() {
                format!("  disk {disk} was kept, because another VM uses it")
            } else {
                format!(
                    "  disk {disk} was kept; `bell {options}disk delete {}` deletes it",
                    shell_word(disk)
                )
            }
        });
        let lines = std::iter::once(headline).chain(deleted).chain(kept);
        lines.map(|line| escape(&line)).collect::<Vec<_>>().join("\n")
    }
}

/// Runs `bell vm discard`. The VM counts as stopped as soon as the cluster replies. If deleting the state file takes
/// long, that task continues in the background.
pub async fn discard(session: &Session<'_>, args: &ConfirmArgs) -> Result<(), Failure> {
    let cluster = &session.cluster()?;
    let word = shell_word(&args.vm);
    let question = format!("Discard the saved state of VM {word}? {MEMORY_IS_LOST}");
    session.confirm(args.yes, &format!("vm discard {word}"), &question, &resume_instead(&word))?;
    let request = v1::VmRequest { vm: args.vm.clone() };
    let what = "discard the saved state of";
    let reply =
        act(cluster, what, &args.vm, request, async |mut c, r| c.discard_vm(r).await).await?;
    let vm = reply.vm.clone().unwrap_or_default();
    let task_id = reply.task;
    match tokio::time::timeout(REMOVAL_TIMEOUT, finish(session, cluster, reply)).await {
        Ok(finished) => finished,
        Err(_) => {
            let vm = get(cluster, &vm.id).await.unwrap_or(vm);
            let json = outcome_json(&vm, task_id, None);
            session.output.result(&json, || {
                format!(
                    "VM {} is {}; its state file still exists, and task {task_id} keeps trying to \
                     remove it: {}",
                    args.vm,
                    vm.state,
                    escape(&vm.pending)
                )
            })
        }
    }
}

pub fn lacks_blocks(vm: &v1::Vm) -> bool {
    !vm.restoring_backup.is_empty() || !vm.filling_image.is_empty()
}
