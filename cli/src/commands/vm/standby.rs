//! `bell vm protect` and `bell vm unprotect`.
//!
//! The cluster may need several tasks to make a standby, so this watches the VM rather than a task.

use std::time::Duration;

use bellwether_proto::v1;
use tokio::time::sleep;

use super::configure::edit_vm;
use super::{Session, get, get_to, name_of};
use crate::args::ProtectArgs;
use crate::client::{Cluster, Standbys};
use crate::exit::{Exit, Failure, Subject};
use crate::output::{Progress, ToJson, escape, standby};
use crate::watch::{across_outage, before};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub async fn protect(session: &Session<'_>, args: ProtectArgs) -> Result<(), Failure> {
    let cluster = &session.cluster()?;
    if args.dry_run {
        let call =
            async |mut api: Standbys| api.plan_standby(v1::VmRequest { vm: args.vm.clone() }).await;
        let what = format!("plan a standby of VM {}", args.vm);
        let plan = cluster.query(&what, &Subject::Vm(args.vm.clone()), call).await?;
        return session.output.result(&plan.to_json(), || standby::plan(&plan));
    }
    let vm = get_to(cluster, "protect", &args.vm).await?;
    let current = if vm.standby.is_some() { Some(vm.fault_tolerance) } else { None };
    let policy = args.when_outrun.or(current).unwrap_or_else(|| "slow-down".into());
    let mut vm = set(session, cluster, &args.vm, policy).await?;
    if !session.global.no_wait {
        let name = name_of(&vm).to_owned();
        let mut progress = Progress::new(session.output);
        let settled = tokio::select! {
            vm = before(cluster.deadline(), watch(cluster, vm, &mut progress)) => {
                vm.unwrap_or_else(|| Err(stopped_waiting("timed out", &name)))
            }
            _ = tokio::signal::ctrl_c() => Err(stopped_waiting("stopped waiting", &name)),
        };
        progress.finish();
        vm = settled?;
    }
    let name = name_of(&vm);
    let shown = vm.standby.clone().unwrap_or_default();
    if shown.state == "blocked" {
        session.output.warning(&format!(
            "the standby would not take over from a lost host: {}",
            shown.reason
        ));
    }
    let text = match shown.state.as_str() {
        "ready" | "blocked" if shown.node.is_empty() => format!("VM {name} has a standby"),
        "ready" | "blocked" => format!("VM {name} has a standby on {}", shown.node),
        "waiting" => format!("VM {name} gets a standby when it runs"),
        "starting" => {
            format!("VM {name} is getting a standby; `bell vm show {name}` shows its state")
        }
        "failed" => {
            let remedy = format!(
                "the cluster keeps trying; fix the cause, or run `bell vm unprotect {name}`"
            );
            return Err(Failure::new(
                Exit::Refused,
                format!("VM {name} has no standby: {}", shown.reason),
            )
            .remedy(remedy));
        }
        _ => {
            return Err(Failure::new(
                Exit::Conflict,
                format!("the fault tolerance of VM {name} was turned off meanwhile"),
            ));
        }
    };
    session.output.result(&vm.to_json(), || escape(&text))
}

pub async fn unprotect(session: &Session<'_>, vm: &str) -> Result<(), Failure> {
    let vm = set(session, &session.cluster()?, vm, "off".into()).await?;
    session
        .output
        .result(&vm.to_json(), || format!("the fault tolerance of VM {} is off", name_of(&vm)))
}

async fn set(
    session: &Session<'_>,
    cluster: &Cluster,
    vm: &str,
    setting: String,
) -> Result<v1::Vm, Failure> {
    let request = v1::EditVmRequest {
        vm: vm.to_owned(),
        fault_tolerance: Some(setting),
        ..Default::default()
    };
    let reply = edit_vm(cluster, request).await?;
    reply.notes.iter().for_each(|note| session.output.warning(note));
    Ok(reply.vm.unwrap_or_default())
}

/// Returns the VM once its standby is no longer starting.
async fn watch(
    cluster: &Cluster,
    mut vm: v1::Vm,
    progress: &mut Progress,
) -> Result<v1::Vm, Failure> {
    while let Some(starting) = vm.standby.as_ref().filter(|it| it.state == "starting") {
        progress.show_text(&format!("VM {}: {}", name_of(&vm), starting.reason));
        sleep(POLL_INTERVAL).await;
        // Use the ID, because the VM may be renamed meanwhile.
        vm = across_outage(|| get(cluster, &vm.id), |why| stopped_waiting(why, name_of(&vm)))
            .await?;
    }
    Ok(vm)
}

fn stopped_waiting(why: &str, name: &str) -> Failure {
    Failure::new(Exit::Unknown, format!("{why}; the cluster still makes a standby of VM {name}"))
        .remedy(format!(
            "check it with `bell vm show {name}`, or turn it off with `bell vm unprotect {name}`"
        ))
}
