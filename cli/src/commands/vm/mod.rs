//! `bell vm …`.

pub(super) mod batch;
mod configure;
mod create;
mod delete;
mod disk_move;
pub(super) mod list;
mod power;
pub(super) mod resolve;
mod screen;
mod set_device;
mod standby;

use bellwether_proto::v1;
use serde_json::{Value, json};
use tonic::{Code, Response, Status};

pub(super) use self::configure::create_disk_for;
pub(super) use self::create::{ProvisionOptions, provision};
pub(super) use self::delete::lacks_blocks;
use self::power::Verb;
pub(super) use self::resolve::create_request;
use super::{Session, check_tasks, checkpoint, log, network, node, task, transfer};
use crate::args::{VmCommand, VmSelection};
use crate::client::{Client, Cluster};
use crate::console;
use crate::exit::{Failure, Subject};
use crate::output::{ToJson, checkpoint_summary, migration, vm as vm_sheet};

pub async fn run(session: &Session<'_>, command: VmCommand) -> Result<(), Failure> {
    match command {
        VmCommand::Create(args) => create::create(session, &args).await,
        VmCommand::Clone(args) => create::clone(session, args).await,
        VmCommand::Export(args) => transfer::export(session, args).await,
        VmCommand::Import(args) => transfer::import(session, *args).await,
        VmCommand::Cutover(args) => transfer::cutover(session, &args).await,
        VmCommand::Set(args) => configure::set(session, &args).await,
        VmCommand::Disk(command) => configure::disk(session, command).await,
        VmCommand::Nic(command) => configure::nic(session, command).await,
        VmCommand::Cdrom(command) => configure::cdrom(session, command).await,
        VmCommand::Firewall(args) => network::vm_firewall(session, args).await,
        VmCommand::Quarantine(args) => network::quarantine(session, args).await,
        VmCommand::List(args) => list::run(session, args).await,
        VmCommand::Show(name) => {
            let cluster = session.cluster()?;
            let vm = get(&cluster, &name.vm).await?;
            let tasks = if session.output.is_json() {
                Vec::new()
            } else {
                task::list(&cluster, false).await.unwrap_or_default()
            };
            show(session, &cluster, &vm, &tasks).await
        }
        VmCommand::Start(args) => power::run(session, &args.vms, Verb::Start(args.on)).await,
        VmCommand::Restore(args) => power::run(session, &args.vms, Verb::Restore(args.on)).await,
        VmCommand::Shutdown(vms) => power::run(session, &vms, Verb::Shutdown).await,
        VmCommand::Stop(args) => power::stop(session, &args).await,
        VmCommand::Reboot { vms, stop } => power::reboot(session, &vms, stop).await,
        VmCommand::Pause(vms) => power::run(session, &vms, Verb::Pause).await,
        VmCommand::Resume(vms) => power::run(session, &vms, Verb::Resume).await,
        VmCommand::Migrate { vms, to, via, dry_run: true } => {
            power::plan(session, &vms, to, via).await
        }
        VmCommand::Migrate { vms, to, via, .. } => {
            power::run(session, &vms, Verb::Migrate { to, via }).await
        }
        VmCommand::Protect(args) => standby::protect(session, args).await,
        VmCommand::Unprotect(name) => standby::unprotect(session, &name.vm).await,
        VmCommand::Save { vms, compress } => {
            power::run(session, &vms, Verb::Save { compress }).await
        }
        VmCommand::Discard(args) => delete::discard(session, &args).await,
        VmCommand::Delete { vms, delete_disks } => {
            delete::delete(session, &vms, delete_disks).await
        }
        VmCommand::Checkpoint(command) => checkpoint::run(session, command).await,
        VmCommand::Console(args) => console::run(session, &session.cluster()?, &args).await,
        VmCommand::Vnc(args) => screen::vnc(session, &args).await,
        VmCommand::Screenshot(args) => screen::screenshot(session, &args).await,
        VmCommand::SendKeys(args) => screen::send_keys(session, &args).await,
        VmCommand::Log(args) => log::run(session, &session.cluster()?, args).await,
    }
}

pub(super) async fn act<R: Clone>(
    cluster: &Cluster,
    verb: &str,
    vm: &str,
    request: R,
    call: impl AsyncFn(Client, R) -> Result<Response<v1::VmReply>, Status>,
) -> Result<v1::VmReply, Failure> {
    let what = format!("{verb} VM {vm}");
    cluster
        .act(&what, &Subject::Vm(vm.to_owned()), async |client| call(client, request.clone()).await)
        .await
}

/// Turns an "unimplemented" error into `None`, so that the caller can fall back to an older RPC.
pub(super) fn if_implemented<T>(
    answer: Result<Response<T>, Status>,
) -> Result<Response<Option<T>>, Status> {
    match answer {
        Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(None)),
        other => other.map(|response| response.map(Some)),
    }
}

pub(super) async fn get(cluster: &Cluster, vm: &str) -> Result<v1::Vm, Failure> {
    get_to(cluster, "show", vm).await
}

/// Looks a VM up as the first step of an operation. `verb` names that operation in an error message.
pub(super) async fn get_to(cluster: &Cluster, verb: &str, vm: &str) -> Result<v1::Vm, Failure> {
    let request = v1::VmRequest { vm: vm.to_owned() };
    let reply = cluster
        .ask(&format!("{verb} VM {vm}"), &Subject::Vm(vm.to_owned()), async |mut client| {
            client.get_vm(request.clone()).await
        })
        .await?;
    Ok(reply.vm.unwrap_or_default())
}

/// The names of the given VMs, plus those of the VMs that have all the given tags, without duplicates.
pub(super) async fn names(
    cluster: &Cluster,
    verb: &str,
    names: Vec<String>,
    tags: Vec<String>,
) -> Result<Vec<String>, Failure> {
    let by_name = VmSelection { names, tags: Vec::new() };
    let by_tag = VmSelection { names: Vec::new(), tags };
    let mut found = Vec::new();
    for selection in [by_name, by_tag].iter().filter(|it| it.names.len() + it.tags.len() > 0) {
        for vm in batch::select(cluster, verb, selection).await? {
            let name = name_of(&vm).to_owned();
            if !found.contains(&name) {
                found.push(name);
            }
        }
    }
    Ok(found)
}

fn name_of(vm: &v1::Vm) -> &str {
    vm.spec.as_ref().map_or("", |spec| spec.name.as_str())
}

/// Prints a VM. Its owners are stored as node IDs, so text output also fetches the node names.
async fn show(
    session: &Session<'_>,
    cluster: &Cluster,
    vm: &v1::Vm,
    tasks: &[v1::Task],
) -> Result<(), Failure> {
    let has_owners = vm.spec.as_ref().is_some_and(|spec| !spec.possible_owners.is_empty())
        || vm.rules.as_ref().is_some_and(|rules| !rules.preferred_owners.is_empty());
    let nodes = if has_owners && !session.output.is_json() {
        // The VM has already been fetched, so do not fail if the nodes cannot be listed. Show their IDs instead.
        node::all(cluster).await.unwrap_or_default()
    } else {
        Vec::new()
    };
    session.output.result(&vm.to_json(), || vm_sheet(vm, &nodes, tasks))
}

/// The task of a reply, if it has one.
pub(super) fn task_ids(reply: &v1::VmReply) -> Vec<u64> {
    if reply.task == 0 { Vec::new() } else { vec![reply.task] }
}

/// Waits until the started task has succeeded or failed.
pub(super) async fn wait_for(
    session: &Session<'_>,
    cluster: &Cluster,
    reply: &v1::VmReply,
) -> Result<(), Failure> {
    check_tasks(&session.wait(cluster, &task_ids(reply)).await?.unwrap_or_default())
}

/// Waits for the task that a command started, and shows the VM afterwards.
pub(super) async fn finish(
    session: &Session<'_>,
    cluster: &Cluster,
    reply: v1::VmReply,
) -> Result<(), Failure> {
    finish_with(session, cluster, reply, summary).await
}

/// Like [`finish`], with another text for success.
pub(super) async fn finish_with(
    session: &Session<'_>,
    cluster: &Cluster,
    reply: v1::VmReply,
    text: impl FnOnce(&v1::Vm, Option<&v1::Task>) -> String,
) -> Result<(), Failure> {
    let ids = task_ids(&reply);
    let vm = reply.vm.unwrap_or_default();
    let Some(mut ended) = session.wait(cluster, &ids).await? else {
        return session.output.result(&outcome_json(&vm, reply.task, None), || number(&ids));
    };
    let task = ended.pop();
    // Use the ID, because another VM may have taken the name meanwhile.
    let vm = if task.is_some() { get(cluster, &vm.id).await.unwrap_or(vm) } else { vm };
    let checked = check_tasks(task.as_slice());
    // The reason for a failure goes to standard error.
    let text = || if checked.is_ok() { text(&vm, task.as_ref()) } else { String::new() };
    let shown = session.output.result(&outcome_json(&vm, reply.task, task.as_ref()), text);
    checked.and(shown)
}

fn outcome_json(vm: &v1::Vm, task_id: u64, task: Option<&v1::Task>) -> Value {
    json!({ "vm": vm.to_json(), "task_id": task_id, "task": task.map(ToJson::to_json) })
}

/// The output of `--no-wait`: the task's number, or nothing if no task was needed.
fn number(tasks: &[u64]) -> String {
    tasks.first().map(u64::to_string).unwrap_or_default()
}

fn summary(vm: &v1::Vm, task: Option<&v1::Task>) -> String {
    let place = if vm.node.is_empty() { String::new() } else { format!(" on {}", vm.node) };
    let state = || format!("VM {} is {}{place}", name_of(vm), vm.state);
    task.and_then(task_summary).unwrap_or_else(state)
}

/// The summary of a migration or checkpoint task, or `None` for tasks where the VM's state says enough.
pub(super) fn task_summary(task: &v1::Task) -> Option<String> {
    // A migration that ends at the step `release` was cut short by a request to stop the VM, so it gets no summary.
    if task.kind == "migrate" && task.step != "release" {
        return Some(migration(task));
    }
    if task.kind.ends_with("checkpoint") {
        return Some(checkpoint_summary(task));
    }
    None
}
