//! The node's heartbeat on shared storage, and the handover of its VMs when only this node is cut off from the
//! controllers. It follows the same steps and rules as `node-agent/src/heartbeat.rs`.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use bellwether_agent_core::{AgentCommand as What, Connectivity, Isolation, Stamped};
use bellwether_types::{Epoch, VmId, VmState};

use super::{Agent, This};
use crate::kernel::{MS, Nanos, SECOND};
use crate::net::Address;
use crate::sync::within;
use crate::wire::{AgentCommand, CallError, Details, Request};

/// The interval between heartbeats.
const PERIOD: Nanos = SECOND;
/// If a heartbeat takes longer than this, the storage counts as unreachable.
const STORAGE_MAX: Nanos = 5 * SECOND;
/// The delay before a failed handover is tried again.
const HANDOVER_RETRY_DELAY: Nanos = 10 * SECOND;
/// The timeout of a command that the node sends to itself. It is practically unlimited, because the product has none.
const ANSWER_MAX: Nanos = 3_600 * SECOND;

/// Writes heartbeats for as long as the agent runs, and hands VMs over when it has to.
pub async fn run(agent: This) {
    let after_ns = agent.world.cluster.handover_after_ms * MS;
    let mut watch =
        Watch { agent, isolation: Isolation::default(), verdict: Connectivity::InTouch };
    let shift = Rc::new(Shift::default());
    loop {
        watch.agent.world.sleep(watch.agent.host(), PERIOD).await;
        // A node learns of the shared storage when it registers. Until then it can neither write heartbeats nor detect
        // that it is cut off.
        if !watch.agent.session.borrow().knows_storage {
            continue;
        }
        match watch.look().await {
            Connectivity::CutOff { for_ns } if after_ns > 0 && for_ns >= after_ns => {
                watch.hand_over(&shift);
            }
            _ => {}
        }
    }
}

/// The VMs handed over since this agent started, and whether a handover is in progress.
#[derive(Default)]
struct Shift {
    is_busy: Cell<bool>,
    done: RefCell<BTreeSet<(VmId, Epoch)>>,
}

struct Watch {
    agent: This,
    isolation: Isolation,
    verdict: Connectivity,
}

impl Watch {
    async fn look(&mut self) -> Connectivity {
        let agent = &self.agent;
        let (node, pulse) = (agent.node, agent.session.borrow().pulse);
        let exchange = agent.world.storage.exchange_heartbeats(agent.host(), node, pulse);
        let seen = within(&agent.world.kernel, agent.host(), STORAGE_MAX, exchange).await;
        let pulse = seen.map_or(Err(()), |seen| seen.map_err(|_| ()));
        let (contact, lease_ms) = {
            let mut session = agent.session.borrow_mut();
            session.reaches_storage = pulse.is_ok();
            (session.last_contact, session.lease_ms)
        };
        let verdict = self.isolation.look(agent.stamp(), contact, lease_ms * MS, pulse);
        let old = std::mem::replace(&mut self.verdict, verdict);
        if std::mem::discriminant(&old) != std::mem::discriminant(&verdict) {
            agent.world.hit("isolation", word(verdict));
        }
        verdict
    }

    fn hand_over(&self, shift: &Rc<Shift>) {
        if shift.is_busy.replace(true) {
            return;
        }
        self.agent.check_verdict();
        let (agent, shift) = (Rc::clone(&self.agent), Rc::clone(shift));
        self.agent.world.kernel.spawn(self.agent.process, async move {
            if !hand_over_all(&agent, &shift.done).await {
                agent.world.sleep(agent.host(), HANDOVER_RETRY_DELAY).await;
            }
            shift.is_busy.set(false);
        });
    }
}

const fn word(verdict: Connectivity) -> &'static str {
    match verdict {
        Connectivity::InTouch => "in-touch",
        Connectivity::Blind => "blind",
        Connectivity::NoQuorum => "no-quorum",
        Connectivity::CutOff { .. } => "cut-off",
    }
}

/// Hands over every running or sealed VM of this node. Returns false if any handover failed.
async fn hand_over_all(agent: &This, done: &RefCell<BTreeSet<(VmId, Epoch)>>) -> bool {
    let mut is_done = true;
    let seen: Vec<_> =
        agent.board.borrow().iter().map(|(vm, it)| (*vm, it.epoch, it.state)).collect();
    for (vm, epoch, state) in seen {
        // No handover is needed once the node reaches the controllers again.
        if agent.is_in_touch() {
            return true;
        }
        let is_due = matches!(state, VmState::Running | VmState::Saved);
        let is_held = agent.session.borrow().handover_hold.covers(vm, agent.stamp());
        if !is_due || is_held || done.borrow().contains(&(vm, epoch)) {
            continue;
        }
        let name = agent.world.committed(|state| state.vm_name(vm));
        let node = agent.node;
        agent.world.say("agent", format!("n{node} is cut off and hands VM {name} over"));
        match agent.hand_over(vm, epoch).await {
            Ok(()) => {
                agent.world.hit("agent", "handed over");
                agent.world.say("agent", format!("n{node} has handed VM {name} over"));
                done.borrow_mut().insert((vm, epoch));
            }
            Err(_) => {
                agent.world.hit("agent", "hand-over failed");
                is_done = false;
            }
        }
    }
    is_done
}

impl Agent {
    fn is_in_touch(&self) -> bool {
        let (contact, lease_ms) = {
            let session = self.session.borrow();
            (session.last_contact, session.lease_ms)
        };
        contact.is_some_and(|at| self.stamp().since(&at) < lease_ms * MS)
    }

    async fn hand_over(&self, vm: VmId, epoch: Epoch) -> Result<(), CallError> {
        for (what, details) in [(What::Seal, Details::Seal), (What::HandOver, Details::Plain)] {
            let term = self.terms.borrow().highest();
            let stamped = Stamped { term, task: None, epoch, boot: self.boot, order: what };
            let request = Request::Order(Box::new(AgentCommand { vm, stamped, details }));
            let net = self.world.net.clone();
            net.call(self.host(), Address::Agent(self.node), request, ANSWER_MAX).await?;
        }
        Ok(())
    }

    /// Asks the oracle to check a decision to hand VMs over. The decision is valid only with evidence that the
    /// controllers had a quorum after this node last reached them.
    fn check_verdict(&self) {
        let contact = self.session.borrow().last_contact_at;
        let rose = self.world.storage.server(|server| server.pulse_rose.get(&self.node).copied());
        self.world.oracle.borrow_mut().verdict(self.node, contact, rose);
    }
}
