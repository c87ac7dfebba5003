//! `bell vm create` and `bell vm clone`.

use bellwether_proto::v1;
use bellwether_types::network::Cidr;
use bellwether_types::text::shell_word;
use bellwether_types::vm::Display;

use super::power::Verb;
use super::{create_request, finish, finish_with, get, name_of, summary};
use crate::args::{CreateArgs, VmCloneArgs};
use crate::client::{Cluster, Machines};
use crate::command_line::cluster_options;
use crate::commands::disk::keys::require_encryption;
use crate::commands::{Session, work};
use crate::exit::{Exit, Failure, Subject};
use crate::output::{escape, ip_addresses};
use crate::spec_file::{Draft, draft, seed_warning, static_network};

pub async fn create(session: &Session<'_>, args: &CreateArgs) -> Result<(), Failure> {
    // An invalid specification is refused before the cluster is asked.
    let draft = draft(args)?;
    let cluster = session.cluster()?;
    let name = draft.spec.name.clone();
    // Prefer the plain `CreateVm` RPC, which old controllers have too. Do not use it for a PC, because old controllers
    // would silently ignore the PC's hardware.
    let is_plain =
        draft.cloud_init.is_none() && draft.edit.is_none() && !draft.spec.options.hardware.is_pc();
    if draft.new_disks().is_empty() && is_plain && !draft.encrypt {
        let request = create_request(session, &cluster, &draft).await?;
        let request = v1::CreateVmRequest { start: args.start, ..request };
        let what = format!("create VM {name}");
        let subject = Subject::NewVm(name);
        let reply =
            cluster.act(&what, &subject, async |mut c| c.create_vm(request.clone()).await).await?;
        // An older leader silently ignores `affinity`, so check that it was applied.
        let rules = reply.vm.as_ref().and_then(|vm| vm.rules.clone()).unwrap_or_default();
        if draft.rules.affinity.is_some_and(|wanted| wanted.groups != rules.affinity) {
            session.output.warning("the leader is too old for affinity groups; the VM has none");
        }
        warn_of_quarantine(session, &reply);
        return finish(session, &cluster, reply).await;
    }
    let settings = draft.cloud_init.clone().unwrap_or_default();
    let done = provision(
        session,
        &cluster,
        draft,
        ProvisionOptions { start: args.start, detach: session.global.detach },
    )
    .await?;
    conclude(session, &cluster, &name, &done, args.start, &settings).await
}

/// Warns if the new VM is quarantined. A VM inherits a quarantine from its disks, or from the VM that it was cloned
/// from.
fn warn_of_quarantine(session: &Session<'_>, reply: &v1::VmReply) {
    if let Some(name) = reply.vm.as_ref().filter(|vm| vm.quarantined).map(super::name_of) {
        session.output.warning(&format!(
            "VM {name} is quarantined, because its disks are; `bell vm quarantine {name} --release` ends that."
        ));
    }
}

#[derive(Clone, Copy, Default)]
pub struct ProvisionOptions {
    pub start: bool,
    pub detach: bool,
}

/// Creates a VM with its managed disks.
pub async fn provision(
    session: &Session<'_>,
    cluster: &Cluster,
    draft: Draft,
    options: ProvisionOptions,
) -> Result<v1::WorkProgress, Failure> {
    let ProvisionOptions { start, detach } = options;
    if let Some(warning) = draft.cloud_init.as_ref().and_then(seed_warning) {
        session.output.warning(&warning);
    }
    require_encryption(cluster, draft.encrypt).await?;
    let request = v1::ProvisionRequest {
        vm: Some(create_request(session, cluster, &draft).await?),
        new_disks: draft.new_disks(),
        cloud_init: draft.cloud_init,
        edit: draft.edit,
        encrypt: draft.encrypt,
        start,
        keep_running: true,
        detach,
    };
    let name = &draft.spec.name;
    let what = format!("create VM {name}");
    let subject = Subject::NewVm(name.to_owned());
    let call = async |mut client: Machines| client.provision_vm(request.clone()).await;
    let provision = async {
        let stream = cluster.change(&what, &subject, call).await?;
        work::follow(session, cluster, &what, &subject, stream).await
    };
    let done = provision.await.map_err(|failure| name_lists(failure, "image"))?;
    // Skip the cluster's copy of the cloud-init warning, because `bell` has already printed it. `bell` warns by itself
    // so that the warning appears before the disks are copied, and also with a controller that sends no notes.
    let printed = request.cloud_init.as_ref().and_then(seed_warning);
    let notes = done.notes.iter().filter(|note| Some(*note) != printed.as_ref());
    notes.for_each(|note| session.output.warning(note));
    Ok(done)
}

pub async fn clone(session: &Session<'_>, args: VmCloneArgs) -> Result<(), Failure> {
    let network = static_network(&args.network)?;
    let cluster = session.cluster()?;
    let what = format!("clone VM {}", args.vm);
    let subject = Subject::NewVm(args.name.clone());
    let request = v1::CloneRequest {
        vm: args.vm,
        name: args.name.clone(),
        storage: args.storage.unwrap_or_default(),
        network: Some(network.clone()),
        start: args.start,
        keep_running: true,
        detach: session.global.detach,
    };
    let call = async |mut client: Machines| client.clone_vm(request.clone()).await;
    let copy = async {
        let stream = cluster.change(&what, &subject, call).await?;
        work::follow(session, &cluster, &what, &subject, stream).await
    };
    let done = copy.await.map_err(|failure| name_lists(failure, "vm"))?;
    done.notes.iter().for_each(|note| session.output.warning(note));
    conclude(session, &cluster, &args.name, &done, args.start, &network).await
}

/// Adds a remedy to a "not found" failure. The missing name may be that of the storage, or that of the image or VM to
/// copy. `source` is `image` or `vm` accordingly.
fn name_lists(failure: Failure, source: &str) -> Failure {
    match failure.exit {
        Exit::NotFound => failure
            .remedy(format!("check the name with `bell {source} list` or `bell storage list`")),
        _ => failure,
    }
}

/// Waits for the new VM to start, if a start was requested, and prints how to reach the VM.
async fn conclude(
    session: &Session<'_>,
    cluster: &Cluster,
    name: &str,
    done: &v1::WorkProgress,
    start: bool,
    settings: &v1::CloudInit,
) -> Result<(), Failure> {
    let concluded = async {
        // A leader of release 0.2 does not start the new VM, so start it here.
        let reply = if start && done.start_task == 0 {
            session.signals.check()?;
            Verb::Start(None).send(cluster, name, &done.vm_id).await?
        } else {
            v1::VmReply {
                vm: Some(get(cluster, &done.vm_id).await?),
                task: done.start_task,
                notes: Vec::new(),
            }
        };
        warn_of_quarantine(session, &reply);
        let text = |vm: &v1::Vm, task: Option<&v1::Task>| {
            let next = next_steps(vm, settings, &cluster_options(session.global));
            next.iter().fold(summary(vm, task), |text, line| format!("{text}\n  {}", escape(line)))
        };
        finish_with(session, cluster, reply, text).await
    };
    let exists = format!("VM {name} was created, so do not create it again");
    concluded.await.map_err(|failure| failure.details([exists]))
}

/// The output lines with a new VM's address and the commands for logging in to it.
fn next_steps(vm: &v1::Vm, settings: &v1::CloudInit, options: &str) -> Vec<String> {
    let name = name_of(vm);
    let configured = settings.address.parse().ok().map(Cidr::address);
    let address = configured.or(ip_addresses(vm).next()).map(|address| address.to_string());
    let has_nic = vm.spec.as_ref().is_some_and(|spec| !spec.nics.is_empty());
    let mut lines = Vec::new();
    match &address {
        Some(address) => lines.push(format!("Address: {address}")),
        None if has_nic => lines
            .push(format!("Address: in `bell {options}vm list`, once its guest agent reports it")),
        None => {}
    }
    if vm.desired == "stopped" {
        lines.push(format!("Start:   bell {options}vm start {name}"));
    }
    let host = address.as_deref().unwrap_or("ADDRESS");
    match settings.user.as_str() {
        _ if !has_nic || settings.ssh_keys.is_empty() => {}
        "" => lines.push(format!(
            "Log in:  ssh USER@{host}  (once it has booted; USER is the image's default, such as debian or ubuntu)"
        )),
        user => lines.push(format!("Log in:  ssh {}@{host}  (once it has booted)", shell_word(user))),
    }
    let hardware = vm.spec.as_ref().and_then(|spec| spec.hardware.as_ref());
    if hardware.is_some_and(|it| it.display == Display::Vga.as_str()) {
        lines.push(format!("Screen:  bell {options}vm vnc {name}"));
    }
    lines.push(format!("Console: bell {options}vm console {name}"));
    lines
}
