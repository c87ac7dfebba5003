//! The owner of one VM on this node: a task that holds the VM's record and executes its commands.
//!
//! ```text
//!   Agent service --Message--> inbox --+
//!                                      v
//!   pidfd of the VMM ---exit-----> [ owner ] --calls--> VMM
//!   status interval ----tick-----------^  |
//!                                         +--observation--> status cache --> controllers
//! ```
//!
//! `bellwether-agent-steps` executes one command at a time. A release that is queued behind another command cancels
//! that command's wait for the VMM ([`Cancellation`](crate::vmm::Cancellation)), so a hung VMM can always be killed.

mod body;
mod command;
mod files;
mod grants;
mod host;
mod process;
mod receive;
mod shut_out;
mod start;
mod takeover;
#[cfg(test)]
mod tests;

use bellwether_agent_core::{AgentCommand, Phase};
use bellwether_agent_steps::Done;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Interval, MissedTickBehavior, interval};
use tonic::Status;

pub use body::Body;
pub use command::{Command, Details, Prepare, Reply, Secret};
pub use grants::Devices;
pub use host::VmHost;
pub use process::reap;

use crate::{failpoints, wire};

/// The part of the agent that executes the commands for one VM, one at a time.
pub type Owner = bellwether_agent_steps::Owner<VmHost>;

/// A command for the owner task, with the channel for its reply.
#[derive(Debug)]
pub struct Message {
    pub command: Command,
    pub reply: oneshot::Sender<Result<Reply, Status>>,
}

enum Event {
    Message(Option<Message>),
    Exited,
    Tick,
}

/// Runs the task that owns one VM on this node. It ends when its inbox closes, which happens when the `Registry` of all
/// owners is dropped.
pub async fn run(mut owner: Owner, mut inbox: mpsc::Receiver<Message>) {
    let mut tick = interval(owner.host.node.status_interval);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        owner.publish();
        match next(&owner.host, &mut inbox, &mut tick).await {
            Event::Message(None) => return,
            Event::Message(Some(message)) => serve(&mut owner, message).await,
            Event::Exited => owner.exited().await,
            Event::Tick => owner.supervise().await,
        }
    }
}

async fn next(host: &VmHost, inbox: &mut mpsc::Receiver<Message>, tick: &mut Interval) -> Event {
    tokio::select! {
        message = inbox.recv() => Event::Message(message),
        () = body::exit_of(host.body.as_ref()) => Event::Exited,
        // Poll only while there is a VMM. This per-VM task outlives its VMM, so a node may have many such tasks that
        // are idle.
        _ = tick.tick(), if host.body.is_some() => Event::Tick,
    }
}

async fn serve(owner: &mut Owner, Message { command, reply }: Message) {
    let order = &command.stamped.order;
    let (vm, epoch, task) = (owner.host.vm, command.stamped.epoch, command.stamped.task_number());
    failpoints::pass(order, "before").await;
    let result = owner.execute_command(&command).await;
    match &result {
        // Not logged: a migration sends hundreds of these, and none changes a state.
        Ok(_) if matches!(order, AgentCommand::LoadAhead | AgentCommand::Acknowledge) => {}
        // Not logged either: the leader polls a disk move many times a second, and the VMM already logs its steps.
        Ok(_) if matches!(command.details, Details::MirrorDisk(_)) => {}
        Ok(_) => {
            tracing::info!(vm_id = %vm, %epoch, task, order = order.word(), "command completed")
        }
        Err(status) => {
            let reason = &status.message;
            tracing::warn!(vm_id = %vm, %epoch, task, order = order.word(), reason, "command failed");
        }
    }
    owner.publish();
    failpoints::pass(order, "after").await;
    // The controller that asked may be gone; it will ask again.
    let _ = reply.send(match result {
        Ok(Done::Answer(answer)) => Ok(Reply::Answer(answer)),
        Ok(Done::Other(other)) => Ok(other),
        Err(status) => Err(wire::status_out(status)),
    });
}

/// Adopts an incarnation that an earlier agent left, before any command is served.
pub async fn adopt(owner: &mut Owner, body: Body) {
    let (node, vm) = (&owner.host.node, owner.host.vm);
    let (epoch, alive) = (body.record().epoch, body.process().is_some());
    if let Some(process) = body.process() {
        // The agent that started the VMM may have died before moving it into the cgroup, or may predate that feature.
        node.guests.take_in(process);
        if let Err(error) = node.session.add_page(vm, &body.home().lease_page()) {
            tracing::error!(vm_id = %vm, %error, "cannot open the lease page");
        }
    }
    let found = body.incarnation();
    owner.host.body = Some(body);
    owner.adopt(found).await;
    let phase = owner.machine.current().map(|current| current.phase);
    tracing::info!(vm_id = %vm, %epoch, alive, phase = phase.map(Phase::as_str), "adopted a VMM");
}
