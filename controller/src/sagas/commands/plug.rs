//! The `plug` step: hotplugs disks and NICs while the guest runs (ADR 0020).

use std::time::Duration;

use bellwether_controller_steps::Agents;
use bellwether_core::StepEvent;
use bellwether_core::saga::answer::Failure;
use bellwether_core::state::Runner;
use bellwether_core::vm::hardware::Plugged;
use bellwether_proto::v1;
use bellwether_types::{Mac, MacError};
use tokio::time::{Instant, sleep};

use super::{Commands, Result};
use crate::base::agents::{SHORT, within};
use crate::network::nodes;
use crate::sagas::answers::unless_unknown_rpc;

/// How long a guest may take to release a device.
const EJECT_MAX: Duration = Duration::from_secs(10);
/// The interval between polls of the hotplug.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Hotplugs the pending device changes if `ask` is set, and then queries the VM's devices. The step's result is the
/// reply to that query, so it also covers changes that an earlier leader requested. The query also withdraws the
/// removals that the guest has not completed.
pub async fn plug(commands: &Commands, runner: &Runner, ask: bool) -> Result<StepEvent> {
    let problems = if ask { change(commands, runner).await? } else { Vec::new() };
    let reply = order(commands, runner, false).await?;
    let has = read(reply).map_err(|error| Failure::Unknown(error.to_string()))?;
    Ok(StepEvent::Plugged { has, problems })
}

/// Repeats the hotplug request until the guest has released the removed devices, or until the timeout. Returns the
/// reasons why changes could not be made, if any.
async fn change(commands: &Commands, runner: &Runner) -> Result<Vec<String>> {
    if let Err(problem) =
        nodes::prepare_for(&commands.controller, runner.node, commands.vm()?).await
    {
        return Ok(vec![problem.to_string()]);
    }
    let until = Instant::now() + EJECT_MAX;
    loop {
        let v1::PlugReply { waits, mut problems, .. } = match order(commands, runner, true).await {
            Err(Failure::Refused { error, .. }) => return Ok(vec![error]),
            reply => reply?,
        };
        if !waits {
            return Ok(problems);
        }
        if Instant::now() > until {
            let seconds = EJECT_MAX.as_secs();
            problems.push(format!("the guest did not release the device within {seconds} s"));
            return Ok(problems);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// If `ask` is true, tells the runner to hotplug the VM's pending device changes. Otherwise only queries which devices
/// the VM has.
async fn order(commands: &Commands, runner: &Runner, ask: bool) -> Result<v1::PlugReply> {
    let order = commands.order(runner.node, runner.epoch)?;
    let wanted = if ask { Some((&commands.vm()?.to_plug().spec).into()) } else { None };
    let request = within(SHORT, v1::PlugVmRequest { order, wanted });
    let reply = commands.agent(runner.node)?.plug_vm(request).await.map_err(unless_unknown_rpc)?;
    Ok(reply.into_inner())
}

fn read(reply: v1::PlugReply) -> std::result::Result<Plugged, MacError> {
    let nics =
        reply.nics.iter().map(|nic| nic.parse::<Mac>()).collect::<std::result::Result<_, _>>()?;
    Ok(Plugged { disks: reply.disks.into_iter().map(Into::into).collect(), nics })
}
