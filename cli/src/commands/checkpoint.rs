//! `bell vm checkpoint …`.

use bellwether_proto::v1;

use super::node::query_node;
use super::vm::{act, finish, finish_with, get, get_to, if_implemented, wait_for};
use super::{Session, work};
use crate::args::{CheckpointCommand, ConfirmArgs, RestoreCheckpoint};
use crate::client::{Client, Cluster, Machines};
use crate::exit::{Exit, Failure, Subject};
use crate::output::{ToJson, checkpoints, escape, local};

pub async fn run(session: &Session<'_>, command: CheckpointCommand) -> Result<(), Failure> {
    let cluster = session.cluster()?;
    match command {
        CheckpointCommand::List(name) => {
            let vm = get(&cluster, &name.vm).await?;
            let empty = format!(
                "no checkpoints of VM {0}; `bell vm checkpoint create {0}` takes one",
                name.vm
            );
            let table = checkpoints(&vm.checkpoints);
            session.output.table(&vm.checkpoints.to_json(), &table, &empty)
        }
        CheckpointCommand::Create { vm, name, thin, full } => {
            let thin = if thin || full { Some(thin) } else { None };
            create(session, &cluster, &vm, name, thin).await
        }
        CheckpointCommand::Delete { vm, name } => delete(session, &cluster, vm, &name).await,
        CheckpointCommand::Restore(args) => restore(session, &cluster, args).await,
    }
}

fn about(vm: &str, name: &str) -> v1::CheckpointRequest {
    v1::CheckpointRequest { vm: vm.to_owned(), name: name.to_owned(), ..Default::default() }
}

/// Builds a checkpoint request that copies disks, and so runs as a task that outlives this command.
fn about_disks(session: &Session<'_>, vm: &str, name: &str) -> v1::CheckpointRequest {
    v1::CheckpointRequest { keep_running: true, detach: session.global.detach, ..about(vm, name) }
}

async fn create(
    session: &Session<'_>,
    cluster: &Cluster,
    vm: &str,
    name: Option<String>,
    thin: Option<bool>,
) -> Result<(), Failure> {
    let verb = "take a checkpoint of";
    let known = get_to(cluster, verb, vm).await?;
    if matches!(known.state.as_str(), "stopped" | "failed") {
        let name = name.clone().unwrap_or_else(|| unused_name(&known));
        let what = format!("{verb} VM {vm}");
        let subject = Subject::Vm(vm.to_owned());
        let call = async |mut c: Machines| {
            let request = v1::CheckpointRequest { thin, ..about_disks(session, &known.id, &name) };
            if_implemented(c.take_disk_checkpoint(request).await)
        };
        // If the controllers are too old for `take_disk_checkpoint`, fall through to `take_checkpoint` below. They
        // refuse `take_checkpoint` for a stopped VM, which gives the exit code that scripts expect.
        if let Some(stream) = cluster.change(&what, &subject, call).await? {
            work::follow(session, cluster, &what, &subject, stream).await?;
            let text = format!("checkpoint {name} of the disks of VM {vm} was created");
            return report(session, cluster, known, &text).await;
        }
    }
    let request = v1::CheckpointRequest { thin, ..about(&known.id, &name.unwrap_or_default()) };
    let reply =
        act(cluster, verb, vm, request, async |mut c, r| c.take_checkpoint(r).await).await?;
    finish(session, cluster, reply).await
}

/// Chooses an unused name of the form `checkpoint-N` for a stopped VM's checkpoint. The cluster would give such a
/// checkpoint a name with a random suffix instead.
fn unused_name(vm: &v1::Vm) -> String {
    let mut names = (vm.checkpoints.len() + 1..).map(|number| format!("checkpoint-{number}"));
    names.find(|name| vm.checkpoints.iter().all(|it| it.name != *name)).unwrap_or_default()
}

/// Reports that a disks-only checkpoint was taken, restored or deleted, which needs no VM task. The JSON has the same
/// form as for checkpoint operations that have such a task.
async fn report(
    session: &Session<'_>,
    cluster: &Cluster,
    before: v1::Vm,
    text: &str,
) -> Result<(), Failure> {
    let vm = Some(get(cluster, &before.id).await.unwrap_or(before));
    finish_with(session, cluster, v1::VmReply { vm, task: 0, notes: Vec::new() }, |_, _| {
        escape(text)
    })
    .await
}

async fn delete(
    session: &Session<'_>,
    cluster: &Cluster,
    ConfirmArgs { vm, yes }: ConfirmArgs,
    name: &str,
) -> Result<(), Failure> {
    let question =
        format!("Delete checkpoint {name}? You will not be able to revert VM {vm} to it.");
    let instead = format!("`bell vm checkpoint list {vm}` lists the checkpoints");
    session.confirm(yes, &format!("vm checkpoint delete {vm} {name}"), &question, &instead)?;
    let verb = "delete a checkpoint of";
    let known = get_to(cluster, verb, &vm).await?;
    if known.checkpoints.iter().any(|it| it.name == name && it.disks_only) {
        let call = async |mut c: Machines| c.delete_disk_checkpoint(about(&known.id, name)).await;
        let reply =
            cluster.change(&format!("{verb} VM {vm}"), &Subject::Vm(vm.clone()), call).await?;
        // A task removes the memory of a checkpoint that a recovery has adopted.
        if reply.task != 0 {
            wait_for(session, cluster, &reply).await?;
        }
        return report(
            session,
            cluster,
            known,
            &format!("checkpoint {name} of VM {vm} was deleted"),
        )
        .await;
    }
    let call = async |mut c: Client, r| c.delete_checkpoint(r).await;
    let reply = act(cluster, verb, &vm, about(&known.id, name), call).await?;
    finish(session, cluster, reply).await
}

/// Restores a checkpoint. `--stop` runs as a separate task, so the cluster checks the restore before it.
async fn restore(
    session: &Session<'_>,
    cluster: &Cluster,
    args: RestoreCheckpoint,
) -> Result<(), Failure> {
    if args.stop && session.global.no_wait {
        return Err(Failure::usage(format!(
            "cannot use --stop with {}: the VM must stop before it is reverted",
            session.global.no_wait_flag()
        ))
        .remedy(format!("run `bell vm stop {}` first", args.vm.vm)));
    }
    // Check the node's name first. Otherwise a typo would be reported only after the VM has stopped.
    if args.stop
        && let Some(node) = &args.on
    {
        query_node(cluster, node).await?;
    }
    let known = get(cluster, &args.vm.vm).await?;
    // If the checkpoint does not exist, skip the checks and the prompt: the cluster will refuse the request.
    let named = known.checkpoints.iter().find(|it| it.name == args.name && it.state != "taking");
    if let Some(taken) = named {
        if !taken.invalid.is_empty() {
            let message = format!("checkpoint {} is invalid, because {}", args.name, taken.invalid);
            return Err(Failure::new(Exit::Conflict, message)
                .remedy("delete it, and use another checkpoint or a backup"));
        }
        if taken.disks_only && args.on.is_some() {
            return Err(Failure::usage(
                "cannot use --on: this checkpoint has only disks, so the VM stays stopped",
            )
            .remedy("leave out --on, and choose the node when you start the VM"));
        }
        // The cluster would refuse this too, but only after the prompt.
        if !args.stop && (!known.node.is_empty() || known.state == "running") {
            // A user who is limited to a pool cannot see the VM's node.
            let place = if known.node.is_empty() {
                String::new()
            } else {
                format!(" on node {}", known.node)
            };
            let message = format!("VM {} is running{place}", args.vm.vm);
            return Err(Failure::new(Exit::Conflict, message).remedy(format!(
                "add --stop to power it off first; all data written to its disks since checkpoint {} will be lost",
                args.name
            )));
        }
        if args.stop {
            check_revert(cluster, &known.id, &args).await?;
        }
        confirm_restore(session, &args, taken)?;
        if args.stop {
            power_off(session, cluster, &args.vm.vm, &known.id).await?;
        }
        if taken.disks_only {
            return revert_disks(session, cluster, known, &args).await;
        }
    }
    let RestoreCheckpoint { vm: ConfirmArgs { vm, .. }, name, on, .. } = args;
    // Use the ID, because another VM may have taken the name during the prompt.
    let request = v1::CheckpointRequest { node: on.unwrap_or_default(), ..about(&known.id, &name) };
    let call = async |mut c: Client, r| c.restore_checkpoint(r).await;
    let reply = act(cluster, "restore a checkpoint of", &vm, request, call).await?;
    finish(session, cluster, reply).await
}

/// Fails if the cluster would refuse the restore once the VM is off. Controllers of release 0.3 cannot tell.
async fn check_revert(
    cluster: &Cluster,
    id: &str,
    args: &RestoreCheckpoint,
) -> Result<(), Failure> {
    let vm = &args.vm.vm;
    let request = v1::CheckRevertRequest {
        vm: id.to_owned(),
        name: args.name.clone(),
        node: args.on.clone().unwrap_or_default(),
    };
    let call = async |mut c: Machines| if_implemented(c.check_revert(request.clone()).await);
    let what = format!("restore a checkpoint of VM {vm}");
    cluster.query(&what, &Subject::Vm(vm.clone()), call).await?;
    Ok(())
}

async fn revert_disks(
    session: &Session<'_>,
    cluster: &Cluster,
    known: v1::Vm,
    args: &RestoreCheckpoint,
) -> Result<(), Failure> {
    let vm = &args.vm.vm;
    let name = &args.name;
    let what = format!("restore a checkpoint of VM {vm}");
    let subject = Subject::Vm(vm.clone());
    let call = async |mut c: Machines| {
        c.restore_disk_checkpoint(about_disks(session, &known.id, name)).await
    };
    let stream = cluster.change(&what, &subject, call).await?;
    if let Err(failure) = work::follow(session, cluster, &what, &subject, stream).await {
        let now = super::vm::get_to(cluster, "show", &known.id).await;
        let may_have_begun =
            !now.is_ok_and(|vm| vm.checkpoints.iter().all(|it| it.state != "restoring"));
        let warning =
            "if the disks are partly reverted, the VM cannot start until you repeat this command";
        return Err(if may_have_begun { failure.details([warning.into()]) } else { failure });
    }
    let text =
        format!("the disks of VM {vm} were reverted to checkpoint {name}; the VM is stopped");
    report(session, cluster, known, &text).await
}

fn confirm_restore(
    session: &Session<'_>,
    args: &RestoreCheckpoint,
    checkpoint: &v1::Checkpoint,
) -> Result<(), Failure> {
    let RestoreCheckpoint { vm: ConfirmArgs { vm, yes }, name, stop, on } = args;
    let (off, option) = if *stop { ("Power off and revert", " --stop") } else { ("Revert", "") };
    let question = format!(
        "{off} VM {vm} to checkpoint {name}, taken {}? All data written to its disks since then will be lost.",
        local(checkpoint.at_ms)
    );
    let place = on.as_ref().map(|node| format!(" --on {node}")).unwrap_or_default();
    let command = format!("vm checkpoint restore {vm} {name}{option}{place}");
    let instead = format!("`bell vm checkpoint list {vm}` lists the checkpoints");
    // Print this even with --yes, so that a script's log shows it.
    if !checkpoint.restore_changes.is_empty() {
        session.output.note("Restoring this checkpoint also changes the VM:");
    }
    for change in &checkpoint.restore_changes {
        session.output.note(&format!("  {}", escape(change)));
    }
    session.confirm(*yes, &command, &question, &instead)
}

async fn power_off(
    session: &Session<'_>,
    cluster: &Cluster,
    vm: &str,
    id: &str,
) -> Result<(), Failure> {
    let request = v1::StopVmRequest { vm: id.to_owned() };
    let call = async |mut c: Client, r| c.stop_vm(r).await;
    let reply = act(cluster, "stop", vm, request, call).await?;
    wait_for(session, cluster, &reply).await
}
