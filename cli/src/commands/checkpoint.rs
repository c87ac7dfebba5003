//! `bell vm checkpoint …`.

use bellwether_proto::v1;

use super::Session;
use super::node::look;
use super::vm::{act, finish, get, wait_for};
use crate::args::{CheckpointCommand, RestoreCheckpoint, SureArgs};
use crate::client::Cluster;
use crate::exit::{Exit, Failure};
use crate::output::{ToJson, checkpoints, escape, local};

pub async fn run(session: &Session<'_>, command: CheckpointCommand) -> Result<(), Failure> {
    let cluster = session.cluster()?;
    let about = |vm, name| v1::CheckpointRequest { vm, name, node: String::new() };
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
        CheckpointCommand::Create { vm, name } => {
            let request = about(vm.clone(), name.unwrap_or_default());
            let what = "take a checkpoint of";
            let call = async |mut c: crate::client::Client, r| c.take_checkpoint(r).await;
            let reply = act(&cluster, what, &vm, request, call).await?;
            finish(session, &cluster, reply).await
        }
        CheckpointCommand::Delete { vm: SureArgs { vm, yes }, name } => {
            let question = format!("Delete checkpoint {name}? VM {vm} cannot go back to it then.");
            let instead = format!("`bell vm checkpoint list {vm}` shows what there is");
            let command = format!("vm checkpoint delete {vm} {name}");
            session.confirm(yes, &command, &question, &instead)?;
            let request = about(vm.clone(), name);
            let what = "delete a checkpoint of";
            let call = async |mut c: crate::client::Client, r| c.delete_checkpoint(r).await;
            let reply = act(&cluster, what, &vm, request, call).await?;
            finish(session, &cluster, reply).await
        }
        CheckpointCommand::Restore(args) => restore(session, &cluster, args).await,
    }
}

/// The stop is a task of its own: should the restore be refused then, the VM is off.
async fn restore(
    session: &Session<'_>,
    cluster: &Cluster,
    args: RestoreCheckpoint,
) -> Result<(), Failure> {
    if args.stop && session.global.no_wait {
        return Err(Failure::usage("--stop has to wait until the VM is off")
            .remedy(format!("`bell vm stop {}` first", args.vm.vm)));
    }
    // A slip in its name would be told when the VM is off already.
    if let Some(node) = args.on.as_ref().filter(|_| args.stop) {
        look(cluster, node).await?;
    }
    let known = get(cluster, &args.vm.vm).await?;
    // Of one that is not there the cluster says so, and nothing is lost.
    let named = known.checkpoints.iter().find(|it| it.name == args.name && it.state != "taking");
    if let Some(taken) = named {
        // The cluster would refuse it too, after the question.
        if !args.stop && !known.node.is_empty() {
            let message = format!("VM {} is running on node {}", args.vm.vm, known.node);
            return Err(Failure::new(Exit::Conflict, message).remedy(format!(
                "add --stop: it is switched off first, and all that its disks got since checkpoint {} is lost",
                args.name
            )));
        }
        confirm_restore(session, &args, taken)?;
        if args.stop {
            switch_off(session, cluster, &args.vm.vm).await?;
        }
    }
    let RestoreCheckpoint { vm: SureArgs { vm, .. }, name, on, .. } = args;
    let request = v1::CheckpointRequest { vm: vm.clone(), name, node: on.unwrap_or_default() };
    let call = async |mut c: crate::client::Client, r| c.restore_checkpoint(r).await;
    let reply = act(cluster, "restore a checkpoint of", &vm, request, call).await?;
    finish(session, cluster, reply).await
}

fn confirm_restore(
    session: &Session<'_>,
    args: &RestoreCheckpoint,
    checkpoint: &v1::Checkpoint,
) -> Result<(), Failure> {
    let RestoreCheckpoint { vm: SureArgs { vm, yes }, name, stop, on } = args;
    let (off, option) = if *stop { ("Switch off and bring", " --stop") } else { ("Bring", "") };
    let question = format!(
        "{off} VM {vm} back to checkpoint {name} of {}? All that its disks got since is lost.",
        local(checkpoint.at_ms)
    );
    let place = on.as_ref().map(|node| format!(" --on {node}")).unwrap_or_default();
    let command = format!("vm checkpoint restore {vm} {name}{option}{place}");
    let instead = format!("`bell vm checkpoint list {vm}` shows what there is");
    // Also with --yes, so that a script's log shows it.
    if !checkpoint.restore_changes.is_empty() {
        session.output.note("Restoring this checkpoint also changes the VM:");
    }
    for change in &checkpoint.restore_changes {
        session.output.note(&format!("  {}", escape(change)));
    }
    session.confirm(*yes, &command, &question, &instead)
}

async fn switch_off(session: &Session<'_>, cluster: &Cluster, vm: &str) -> Result<(), Failure> {
    let request = v1::StopVmRequest { vm: vm.to_owned() };
    let call = async |mut c: crate::client::Client, r| c.stop_vm(r).await;
    let reply = act(cluster, "stop", vm, request, call).await?;
    wait_for(session, cluster, &reply).await
}
