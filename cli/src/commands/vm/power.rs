//! The commands that change the state of one or several VMs: start, stop, migrate and the like.

use bellwether_proto::v1;
use bellwether_types::text::shell_word;

use super::batch::{self, Report};
use super::{act, finish, get, if_implemented, name_of, number, outcome_json, summary, task_ids};
use crate::args::{ConfirmedSelection, VmSelection};
use crate::client::{Client, Cluster, Machines};
use crate::commands::{Session, check_tasks};
use crate::exit::{Exit, Failure, Subject};
use crate::output::{ToJson, migration_plan};
use crate::watch::{Rpc, Watcher};

/// One request to change a VM's state. `Start`, `Restore` and `Migrate` can name the destination node. If they name
/// none, the cluster chooses it.
pub enum Verb {
    Start(Option<String>),
    Restore(Option<String>),
    Migrate {
        to: Option<String>,
        via: Option<String>,
    },
    Shutdown,
    Stop,
    /// Before cluster version 3, a reboot only shuts the VM down or stops it, so `Start` must follow. Such a cluster
    /// also refuses `detach`.
    Reboot {
        hard: bool,
        detach: bool,
    },
    Pause,
    Resume,
    Save {
        compress: bool,
    },
}

impl Verb {
    const fn word(&self) -> &'static str {
        match self {
            Self::Start(_) => "start",
            Self::Restore(_) => "restore",
            Self::Migrate { .. } => "migrate",
            Self::Shutdown => "shut down",
            Self::Stop => "stop",
            Self::Reboot { .. } => "reboot",
            Self::Pause => "pause",
            Self::Resume => "resume",
            Self::Save { .. } => "save",
        }
    }

    /// Sends the request. `key` is the name or ID that selects the VM, and `name` is the name to show in error
    /// messages.
    pub async fn send(
        &self,
        cluster: &Cluster,
        name: &str,
        key: &str,
    ) -> Result<v1::VmReply, Failure> {
        if let Self::Reboot { hard, detach } = *self {
            let request = v1::RebootRequest { vm: key.to_owned(), hard };
            let call = async |mut it: Machines| {
                let answer = it.reboot_vm(request.clone()).await;
                if detach { answer.map(|reply| reply.map(Some)) } else { if_implemented(answer) }
            };
            let what = format!("reboot VM {name}");
            let subject = Subject::Vm(name.to_owned());
            if let Some(reply) = cluster.change(&what, &subject, call).await? {
                return Ok(reply);
            }
        }
        let node = |node: &Option<String>| node.clone().unwrap_or_default();
        let call = async |mut client: Client, vm: String| match self {
            Self::Start(on) => client.start_vm(v1::StartVmRequest { vm, node: node(on) }).await,
            Self::Restore(on) => client.restore_vm(v1::StartVmRequest { vm, node: node(on) }).await,
            Self::Migrate { to, via } => {
                let via = via.clone().unwrap_or_default();
                client.migrate_vm(v1::MigrateVmRequest { vm, node: node(to), via }).await
            }
            Self::Shutdown | Self::Reboot { hard: false, .. } => {
                client.shutdown_vm(v1::StopVmRequest { vm }).await
            }
            Self::Stop | Self::Reboot { hard: true, .. } => {
                client.stop_vm(v1::StopVmRequest { vm }).await
            }
            Self::Pause => client.pause_vm(v1::VmRequest { vm }).await,
            Self::Resume => client.resume_vm(v1::VmRequest { vm }).await,
            Self::Save { compress } => {
                client.save_vm(v1::SaveVmRequest { vm, compress: *compress }).await
            }
        };
        act(cluster, self.word(), name, key.to_owned(), call).await
    }

    /// Sends this request as a follow-up to the task `earlier`. A reboot starts the VM by itself, so if `earlier` is a
    /// reboot, this sends nothing and returns the reboot's own start task.
    async fn send_after(
        &self,
        cluster: &Cluster,
        name: &str,
        vm: &v1::Vm,
        earlier: Option<&v1::Task>,
    ) -> Result<v1::VmReply, Failure> {
        let Some(reboot) = earlier.filter(|task| task.operation == "reboot") else {
            return self.send(cluster, name, &vm.id).await;
        };
        let result = Watcher::new(cluster, reboot.id, Rpc::AwaitTask).last().await?;
        Ok(v1::VmReply {
            vm: Some(vm.clone()),
            task: result.work.map_or(0, |it| it.start_task),
            notes: Vec::new(),
        })
    }
}

pub async fn run(session: &Session<'_>, vms: &VmSelection, verb: Verb) -> Result<(), Failure> {
    let cluster = &session.cluster()?;
    match vms.single() {
        Some(vm) => finish(session, cluster, verb.send(cluster, vm, vm).await?).await,
        None => {
            run_all(session, cluster, batch::select(cluster, verb.word(), vms).await?, &[verb])
                .await
        }
    }
}

pub async fn stop(session: &Session<'_>, args: &ConfirmedSelection) -> Result<(), Failure> {
    let cluster = &session.cluster()?;
    let command = format!("vm stop {}", batch::words(&args.vms));
    if let Some(vm) = args.vms.single() {
        confirm_stop(session, args, Target::Named(vm), &command)?;
        return finish(session, cluster, Verb::Stop.send(cluster, vm, vm).await?).await;
    }
    let vms = batch::select(cluster, "stop", &args.vms).await?;
    confirm_stop(session, args, Target::Selected(&vms), &command)?;
    run_all(session, cluster, vms, &[Verb::Stop]).await
}

/// The VMs that a confirmation prompt is about.
enum Target<'a> {
    Named(&'a str),
    Selected(&'a [v1::Vm]),
}

fn confirm_stop(
    session: &Session<'_>,
    args: &ConfirmedSelection,
    target: Target<'_>,
    command: &str,
) -> Result<(), Failure> {
    let (vms, them) = match target {
        Target::Named(vm) => (format!("VM {}", shell_word(vm)), "it"),
        Target::Selected(vms) => (batch::describe(vms), if vms.len() == 1 { "it" } else { "them" }),
    };
    let question =
        format!("Power off {vms} without shutting {them} down? Unsaved data will be lost.");
    let instead =
        format!("for a graceful shutdown, use `bell vm shutdown {}`", batch::words(&args.vms));
    session.confirm(args.yes, command, &question, &instead)
}

pub async fn reboot(
    session: &Session<'_>,
    args: &ConfirmedSelection,
    stop: bool,
) -> Result<(), Failure> {
    let cluster = &session.cluster()?;
    let words = batch::words(&args.vms);
    let detach = session.global.detach;
    if session.global.no_wait && !detach {
        return Err(Failure::usage("cannot reboot with --no-wait").remedy("give --detach instead"));
    }
    let command = format!("vm reboot {words} --stop");
    let confirm =
        |vms: Target<'_>| if stop { confirm_stop(session, args, vms, &command) } else { Ok(()) };
    let verbs = [Verb::Reboot { hard: stop, detach }, Verb::Start(None)];
    let Some(vm) = args.vms.single() else {
        let vms = batch::select(cluster, "reboot", &args.vms).await?;
        confirm(Target::Selected(&vms))?;
        return run_all(session, cluster, vms, if detach { &verbs[..1] } else { &verbs }).await;
    };
    confirm(Target::Named(vm))?;
    let reply = verbs[0].send(cluster, vm, vm).await?;
    if detach {
        return finish(session, cluster, reply).await;
    }
    let force = format!("if the guest hangs, `bell {command}` forces a reset");
    if !stop && reply.task != 0 && !session.output.is_json() {
        session.output.note(&format!("waiting for the guest to shut down; {force}"));
    }
    let ended = session.wait(cluster, &task_ids(&reply)).await?.unwrap_or_default();
    // Use the ID, because another VM may have taken the name during the shutdown.
    let found = reply.vm.unwrap_or_default();
    if let Err(failure) = check_tasks(&ended) {
        // If the VM has stopped, its start has failed, and a reset would not help.
        let has_stopped = get(cluster, &found.id).await.is_ok_and(|now| now.state == "stopped");
        return Err(if stop || has_stopped { failure } else { failure.remedy(force) });
    }
    finish(session, cluster, verbs[1].send_after(cluster, vm, &found, ended.first()).await?).await
}

/// The progress of one VM in a batch.
struct Member {
    vm: v1::Vm,
    /// The ID of the task that the latest request began; empty if that request needed no task.
    task_ids: Vec<u64>,
    task: Option<v1::Task>,
    failure: Option<Failure>,
}

/// Carries out `verbs` in order: sends one request to all VMs, and waits for their tasks before it sends the next. Once
/// a request for a VM has failed, that VM is skipped.
async fn run_all(
    session: &Session<'_>,
    cluster: &Cluster,
    vms: Vec<v1::Vm>,
    verbs: &[Verb],
) -> Result<(), Failure> {
    let member = |vm| Member { vm, task_ids: Vec::new(), task: None, failure: None };
    let mut members: Vec<Member> = vms.into_iter().map(member).collect();
    for verb in verbs {
        send_all(cluster, verb, &mut members).await;
        wait_all(session, cluster, &mut members).await;
    }
    let report = |Member { vm, task_ids, task, failure }| Report {
        json: outcome_json(&vm, task_ids.first().copied().unwrap_or(0), task.as_ref()),
        text: match failure {
            Some(_) => String::new(),
            None if session.global.no_wait => number(&task_ids),
            None => summary(&vm, task.as_ref()),
        },
        name: name_of(&vm).to_owned(),
        failure,
    };
    batch::report(session, members.into_iter().map(report).collect())
}

async fn send_all(cluster: &Cluster, verb: &Verb, members: &mut [Member]) {
    let mut is_reachable = true;
    for member in members.iter_mut().filter(|member| member.failure.is_none()) {
        let earlier = member.task.take();
        member.task_ids.clear();
        // Send nothing once the cluster is unreachable, or each further VM would wait for the same timeout.
        let reply = if is_reachable {
            verb.send_after(cluster, name_of(&member.vm), &member.vm, earlier.as_ref()).await
        } else {
            Err(Failure::new(Exit::Unreachable, "not attempted: the cluster is unavailable"))
        };
        match reply {
            Ok(reply) => {
                member.task_ids = task_ids(&reply);
                member.vm = reply.vm.unwrap_or_default();
            }
            Err(failure) => {
                is_reachable = failure.exit != Exit::Unreachable;
                member.failure = Some(failure);
            }
        }
    }
}

async fn wait_all(session: &Session<'_>, cluster: &Cluster, members: &mut [Member]) {
    let is_waiting = |member: &&mut Member| member.failure.is_none() && !member.task_ids.is_empty();
    let waiting: Vec<&mut Member> = members.iter_mut().filter(is_waiting).collect();
    let ids: Vec<u64> = waiting.iter().flat_map(|member| member.task_ids.clone()).collect();
    let ended = session.wait(cluster, &ids).await;
    for member in waiting {
        match &ended {
            Ok(None) => {}
            Ok(Some(tasks)) => {
                member.task = tasks.iter().find(|task| member.task_ids.contains(&task.id)).cloned();
                member.failure = check_tasks(member.task.as_slice()).err();
                if let Ok(vm) = get(cluster, &member.vm.id).await {
                    member.vm = vm;
                }
            }
            Err(failure) => member.failure = Some(failure.clone()),
        }
    }
}

/// `bell vm migrate --dry-run`. Each plan assumes that only its own VM migrates.
pub async fn plan(
    session: &Session<'_>,
    vms: &VmSelection,
    to: Option<String>,
    via: Option<String>,
) -> Result<(), Failure> {
    let cluster = &session.cluster()?;
    let node = to.unwrap_or_default();
    let via = via.unwrap_or_default();
    let plan_of = async |vm: &str| {
        let request =
            v1::MigrateVmRequest { vm: vm.to_owned(), node: node.clone(), via: via.clone() };
        let call = async |mut client: Client| client.plan_migration(request.clone()).await;
        cluster
            .ask(&format!("plan the migration of VM {vm}"), &Subject::Vm(vm.to_owned()), call)
            .await
    };
    if let Some(vm) = vms.single() {
        let plan = plan_of(vm).await?;
        return session.output.result(&plan.to_json(), || migration_plan(&plan));
    }
    let mut reports = Vec::new();
    for vm in batch::select(cluster, "plan the migration of", vms).await? {
        let plan = plan_of(name_of(&vm)).await;
        reports.push(Report {
            name: name_of(&vm).to_owned(),
            json: plan.as_ref().ok().map(ToJson::to_json).unwrap_or_default(),
            text: plan.as_ref().map(migration_plan).unwrap_or_default(),
            failure: plan.err(),
        });
    }
    batch::report(session, reports)
}
