//! The async task that executes the commands for one VM on one node. It tells the oracle what each reply guarantees,
//! for example that the VMM is gone.

use std::rc::Rc;

use bellwether_agent_core::{
    AdmissionState, AgentCommand as What, Answer, Incarnation, Machine, SealedState, Stamped,
};
use bellwether_agent_steps::Done;
use bellwether_types::{Arbiter, Epoch};
use futures::future::Either;

use super::host::{Body, VmHost};
use super::{Message, STATUS_INTERVAL};
use crate::sync::first;
use crate::wire::{AgentCommand, Code, CommandReply, Response, Status};
use crate::world::Record;

pub type Owner = bellwether_agent_steps::Owner<VmHost>;

/// Serves commands for as long as the agent runs.
pub async fn run(mut owner: Owner) {
    loop {
        owner.publish();
        let (world, process) = (Rc::clone(&owner.host.agent.world), owner.host.process());
        let tick = world.sleep(owner.host.agent.host(), STATUS_INTERVAL);
        let inbox = owner.host.handle.inbox.clone();
        let exit = async {
            match process {
                Some(process) => world.exit_of(process).await,
                None => std::future::pending().await,
            }
        };
        match first(first(inbox.pop(), exit), tick).await {
            Either::Left(Either::Left(message)) => serve(&mut owner, message).await,
            Either::Left(Either::Right(())) => owner.exited().await,
            Either::Right(()) => owner.supervise().await,
        }
    }
}

async fn serve(owner: &mut Owner, Message { order, responder }: Message) {
    let result = owner.execute_command(&order).await.map(|done| match done {
        Done::Answer(Answer::Released { reason }) => {
            CommandReply::Released { reason, boot_id: owner.host.agent.boot }
        }
        Done::Answer(answer) => CommandReply::Answer(answer),
        Done::Other(reply) => reply,
    });
    owner.publish();
    owner.host.promise(&order, &result);
    responder.answer(result.map(Response::Order));
}

/// Adopts an incarnation that an earlier agent left, before any command is served.
pub async fn adopt(owner: &mut Owner, record: Record) {
    let host = &mut owner.host;
    let process = record.process.filter(|process| !host.agent.world.has_ended(*process));
    let mut found = Incarnation::preparing(record.epoch, record.arbiter);
    found.loaded = record.loaded;
    found.loading = record.loading;
    found.may_have_run = record.may_have_run;
    found.claiming = record.claiming;
    found.claimed_from = record.claimed_from;
    found.sealed = record.sealed.clone().map(SealedState::without_timings);
    found.uncertain = true;
    let home = record.home;
    host.body = Some(Body { record, process, loaded_file: None });
    match process {
        Some(_) => host.agent.add_page(host.vm, home),
        None => found.end(&host.exit_reason()),
    }
    owner.adopt(found).await;
}

impl VmHost {
    /// Reports to the oracle the guarantees that this reply gives.
    fn promise(&self, order: &AgentCommand, result: &Result<CommandReply, Status>) {
        let starts = matches!(order.stamped.order, What::Activate { .. } | What::ClaimBack { .. });
        let gone = match result {
            Ok(CommandReply::Released { .. }) => true,
            // ABORTED guarantees that this epoch will never run here, but only in reply to a command that starts a
            // guest. Otherwise it is an ordinary refusal (`agent.proto`).
            Err(status) => status.code == Code::Aborted && starts,
            _ => false,
        };
        if gone {
            let (node, boot) = (self.agent.node, self.agent.boot);
            let keeps = self.next_agent_refuses(order.stamped.epoch);
            let mut oracle = self.agent.world.oracle.borrow_mut();
            oracle.promised(node, boot, self.vm, order.stamped.epoch);
            if !keeps {
                oracle.fail(format!(
                    "4: node {node} reports epoch {} as released, but has not persisted that",
                    order.stamped.epoch
                ));
            }
        }
    }

    /// Whether the agent, if it restarted now from its state on disk, would refuse to prepare this epoch again.
    fn next_agent_refuses(&self, epoch: Epoch) -> bool {
        let durable =
            self.agent.world.runtime(self.agent.node, |it| it.floors.get(&self.vm).cloned());
        let what = What::Prepare { arbiter: Arbiter::Storage };
        let boot = self.agent.boot;
        let again = Stamped { term: u64::MAX / 2, task: None, epoch, boot, order: what };
        let admission_state = AdmissionState { lease_live: true, contact_recent: true, term: 0 };
        Machine::new(self.vm, durable.unwrap_or_default()).admit(&again, admission_state).is_err()
    }
}
