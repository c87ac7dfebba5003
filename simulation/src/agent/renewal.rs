//! The task that registers the node with the controllers and renews its lease.

use std::collections::BTreeMap;

use bellwether_agent_core::{LeaseAnswer, Observation, PROBE_TIMEOUT_DIVISOR, Pulse, Rotation};
use bellwether_core::command::Registration;
use bellwether_core::observe::VmReport;
use bellwether_types::{BootId, VmId};

use super::This;
use crate::kernel::{MS, Nanos, SECOND, nanos};
use crate::net::Address;
use crate::sync::first;
use crate::wire::{Api, ApiCall, ApiReply, Request, Response};

/// The lower and upper limits of the timeout for one controller's reply. After the timeout, the next controller is
/// tried.
const ANSWER_MIN: Nanos = 500 * MS;
const ANSWER_MAX: Nanos = 2 * SECOND;
/// The delay before registering again at a controller's request.
const REGISTER_PAUSE: Nanos = 50 * MS;

/// Registers the node and renews its lease, for as long as the agent runs.
pub async fn run(agent: This) {
    let controllers = (1..=agent.world.cluster.controllers).collect();
    let rotation = Rotation::new(controllers, agent.node);
    let mut renewal = Renewal { agent: agent.clone(), rotation, lease_ms: 0, replaces: None };
    let mut registered = false;
    loop {
        let seen = renewal.agent.hurry.version();
        let answer = if registered {
            renewal.renew().await.map(|again| !again)
        } else {
            renewal.register().await
        };
        let has_renewed = registered && answer == Some(true);
        let pause = match answer {
            Some(still) => {
                renewal.rotation.succeeded();
                let before = std::mem::replace(&mut registered, still);
                renewal.pause_after(before, still)
            }
            None => nanos(renewal.rotation.failed()),
        };
        let probe = async {
            if has_renewed && agent.world.cluster.tries_home {
                renewal.try_home().await;
            }
            std::future::pending::<()>().await;
        };
        let hurry = agent.hurry.changed_since(seen);
        first(first(agent.world.sleep(agent.host(), pause), hurry), probe).await;
    }
}

struct Renewal {
    agent: This,
    rotation: Rotation<u64>,
    lease_ms: u64,
    replaces: Option<BootId>,
}

impl Renewal {
    fn pause_after(&self, was_registered: bool, is_registered: bool) -> Nanos {
        match (was_registered, is_registered) {
            (false, true) => 0,
            (_, false) => REGISTER_PAUSE,
            (true, true) => (self.lease_ms / 6).max(10) * MS,
        }
    }

    fn reports(&self) -> Vec<VmReport> {
        let board = self.agent.board.borrow();
        let report = |(vm, seen): (&VmId, &Observation)| VmReport {
            vm: *vm,
            epoch: seen.epoch,
            state: seen.state,
            reason: seen.reason.clone().unwrap_or_default(),
            memory_loaded_bytes: seen.memory_loaded_bytes,
            memory_total_bytes: seen.memory_total_bytes,
            guest_agent: seen.guest_agent,
            balloon: seen.balloon,
            standby: seen.standby.clone(),
        };
        board.iter().map(report).collect()
    }

    fn answer_max(&self) -> Nanos {
        match self.lease_ms {
            0 => ANSWER_MAX,
            lease_ms => (lease_ms / 6 * MS).clamp(ANSWER_MIN, ANSWER_MAX),
        }
    }

    async fn ask(&self, controller: u64, at_most: Nanos, call: ApiCall) -> Option<ApiReply> {
        let request = Request::Api(Box::new(Api { forwarded: false, operation: None, call }));
        let net = self.agent.world.net.clone();
        let to = Address::Controller(controller);
        match net.call(self.agent.host(), to, request, at_most).await {
            Ok(Response::Api(reply)) => Some(reply),
            _ => None,
        }
    }

    async fn register(&mut self) -> Option<bool> {
        let agent = &self.agent;
        let size = agent.world.cluster.size_of(agent.node.0);
        let registration = Registration {
            node: agent.node,
            name: format!("n{}", agent.node),
            boot_id: agent.boot,
            address: "127.0.0.1".into(),
            agent_port: 7410,
            memory_mib: size.memory_mib,
            vcpus: size.vcpus,
            version: "0".into(),
            replaces: self.replaces,
        };
        let vms = self.reports();
        let nonce = self.agent.request().nonce;
        let call = ApiCall::Register { registration, nonce, vms };
        match self.ask(*self.rotation.current()?, self.answer_max(), call).await? {
            ApiReply::Registered { lease_ms } => {
                self.lease_ms = lease_ms;
                let now = self.agent.stamp();
                let mut session = self.agent.session.borrow_mut();
                session.lease_ms = lease_ms;
                session.last_contact = Some(now);
                session.last_contact_at = self.agent.world.kernel.now();
                session.knows_storage = true;
                Some(true)
            }
            ApiReply::Known { boot_id } => {
                self.replaces = Some(boot_id);
                Some(false)
            }
            _ => None,
        }
    }

    /// Renews the lease. Returns true if the controller asks for a new registration.
    async fn renew(&mut self) -> Option<bool> {
        self.renew_through(*self.rotation.current()?, self.answer_max()).await
    }

    /// Periodically tries to renew the lease through this node's preferred ("home") controller. If that succeeds, the
    /// agent keeps using that controller.
    async fn try_home(&mut self) {
        let Some(&home) = self.rotation.begin_home_probe() else { return };
        let at_most = self.answer_max() / Nanos::from(PROBE_TIMEOUT_DIVISOR);
        if self.renew_through(home, at_most).await == Some(false) {
            self.rotation.pass_home_probe();
            self.agent.world.hit("home", "moved");
        } else {
            self.agent.world.hit("home", "stayed");
        }
    }

    async fn renew_through(&mut self, controller: u64, at_most: Nanos) -> Option<bool> {
        let vms = self.reports();
        let sent_at = self.agent.world.kernel.now();
        let stamped = self.agent.request();
        self.agent.world.leases_sent.borrow_mut().insert((self.agent.boot, stamped.nonce), sent_at);
        let (node, boot_id) = (self.agent.node, stamped.boot_id);
        let watchdog = self.agent.promise();
        let promised = watchdog.clone();
        let call = ApiCall::Renew { node, boot_id, nonce: stamped.nonce, vms, watchdog };
        let ApiReply::Renewed { nonce, lease_ms, term, pulse_ms, hold, grants, register } =
            self.ask(controller, at_most, call).await?
        else {
            return None;
        };
        if term < self.agent.recovery_term() {
            self.agent.world.hit("recovery", "lost leader refused");
            return None;
        }
        // The agent enforces the new term even if writing it to disk fails.
        let _logged = self.agent.record_term(term).await;
        if register {
            return Some(true);
        }
        self.lease_ms = lease_ms;
        let grants: BTreeMap<_, _> = grants.into_iter().collect();
        let answer = self.agent.answered(nonce, lease_ms, grants);
        if let LeaseAnswer::Granted { deadline_ns } = answer {
            self.check_deadline(nonce, lease_ms, deadline_ns);
            self.agent.world.oracle.borrow_mut().granted(node, boot_id, &promised);
            self.agent.world.granted.borrow_mut().insert(boot_id, sent_at);
            self.agent.grant_fencer(term, stamped.stamp);
        }
        if answer == LeaseAnswer::NotAsked {
            return None;
        }
        let pulse = Some(Pulse { term, ms: pulse_ms });
        let mut session = self.agent.session.borrow_mut();
        session.pulse = session.pulse.max(pulse);
        let (received_at, vms_ms) = (self.agent.stamp(), hold.vms.into_iter().collect());
        session.handover_hold =
            bellwether_agent_core::HandoverHold { received_at, all_ms: hold.all_ms, vms_ms };
        let saved_hold = Some(session.handover_hold.clone());
        self.agent.world.runtime(node, |runtime| runtime.saved_hold = saved_hold);
        Some(false)
    }

    /// Checks that the lease expires at most `lease_ms` after the answered request was sent.
    fn check_deadline(&self, nonce: u64, lease_ms: u64, deadline_ns: u64) {
        let world = &self.agent.world;
        let sent = world.leases_sent.borrow().get(&(self.agent.boot, nonce)).copied();
        let left = deadline_ns.saturating_sub(world.kernel.boottime(self.agent.host()));
        // Allow ten percent of clock drift, as the lease formulas do.
        let ends = world.kernel.now() + left;
        let latest = sent.unwrap_or(0) + lease_ms * MS / 10 * 11;
        if left > 0 && ends > latest {
            let node = self.agent.node;
            let text = format!("6: the lease of node {node} ends {} ms late", (ends - latest) / MS);
            world.oracle.borrow_mut().fail(text);
        }
    }
}
