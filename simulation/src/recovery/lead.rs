//! The leader's part in the recovery from a lost quorum, as in `controller/src/recovery/reconcile.rs`.

use bellwether_controller_steps::Leader;
use bellwether_core::Place;
use bellwether_core::command::Change;
use bellwether_core::recovery::{self, RecoveryChange, Survey, WitnessRecord, nodes_to_survey};
use bellwether_types::{ClusterId, NodeId};

use super::Safeguard;
use super::agent::{Call, Reply};
use crate::controller::Leadership;
use crate::kernel::{HostId, MS, SECOND};
use crate::net::Address;
use crate::sync::all;
use crate::wire::{Request, Response};
use crate::world::Shared;

pub struct Recoverer {
    pub world: Shared,
    pub host: HostId,
    pub leader: Leadership,
}

impl Recoverer {
    /// Finishes a recovery. Returns once the cluster is no longer recovering, or this controller has lost leadership.
    pub async fn finish(&self) {
        let mut shut_out_at = None;
        while self.leader.state().is_recovering() && self.leader.still_leads() {
            if self.announce().await {
                shut_out_at.get_or_insert(self.leader.now_ms());
            }
            let (timing, now) = (self.leader.timing(), self.leader.now_ms());
            let is_ready = |ms: &u64| recovery::is_ready(&self.leader.state(), timing, *ms);
            if let Some(waited_ms) = shut_out_at.map(|at| now - at).filter(is_ready) {
                self.settle(recovery::is_overdue(timing, waited_ms)).await;
            }
            self.world.sleep(self.host, 250 * MS).await;
        }
    }

    pub async fn survey_late_nodes(self) {
        while self.leader.still_leads() && !self.leader.state().recovery.unsurveyed.is_empty() {
            let is_due = !nodes_to_survey(&self.leader.state()).is_empty();
            if is_due {
                self.announce().await;
                self.world.hit("recovery", "late node");
                self.settle(true).await;
            }
            self.world.sleep(self.host, 250 * MS).await;
        }
    }

    async fn call(&self, node: NodeId, call: Call) -> Option<Reply> {
        let (to, request) = (Address::Agent(node), Request::Recovery(call));
        match self.world.net.clone().call(self.host, to, request, 2 * SECOND).await {
            Ok(Response::Recovery(reply)) => Some(reply),
            _ => None,
        }
    }

    async fn announce(&self) -> bool {
        let (term, nodes) = {
            let state = self.leader.state();
            (state.recovery.term, Vec::from_iter(state.nodes.keys().copied()))
        };
        let calls = nodes.into_iter().map(|node| self.call(node, Call::Announce { term }));
        all(calls).await.into_iter().any(|reply| reply.is_some())
    }

    async fn survey(&self, may_skip: bool) -> Option<Survey> {
        let mut survey = Survey::default();
        let nodes = nodes_to_survey(&self.leader.state());
        for node in nodes {
            let boot_id = self.leader.state().nodes.get(&node)?.boot_id;
            match self.call(node, Call::SurveyNode).await {
                Some(Reply::Node(it)) if Some(it.boot_id) == boot_id => {
                    survey.nodes.insert(node, it);
                }
                _ if may_skip => {}
                _ => return None,
            }
        }
        for node in Vec::from_iter(survey.nodes.keys().copied()) {
            if let Some(Reply::Storage(storage)) = self.call(node, Call::SurveyStorage).await {
                return Some(Survey { storage, ..survey });
            }
        }
        None
    }

    async fn settle(&self, may_skip: bool) -> Option<()> {
        let mut survey = self.survey(may_skip).await?;
        let safeguard = self.world.recovery.borrow().safeguard;
        for &vm in survey.storage.claims.keys() {
            let contents = &mut survey.storage.contents;
            match safeguard {
                Some(Safeguard::Witness) => {
                    let (replication, witness) = ("lost".into(), ClusterId::MIN);
                    contents.witnesses.push(WitnessRecord { vm, replication, witness });
                }
                Some(Safeguard::Revert) => {
                    contents.reverts.insert(vm, Vec::new());
                }
                None => {}
            }
        }
        let changes = recovery::reconcile(&self.leader.state(), &survey);
        for change in changes {
            if let Change::Recovery(RecoveryChange::Settle(verdict)) = &change {
                let found = match verdict.place {
                    _ if !self.leader.state().vms.contains_key(&verdict.vm) => "unknown VM",
                    _ if !verdict.has_run => "as recorded",
                    Place::Runner(_) => "running",
                    Place::Revoked(_) => "revoked",
                    Place::Sealed { .. } => "sealed",
                    Place::Stopped => "stopped",
                };
                self.world.hit("recovery", found);
            }
            if matches!(change, Change::Recovery(RecoveryChange::Adopt(_))) {
                self.world.hit("recovery", "adoption");
            }
            self.leader.propose(change).await.ok()?;
        }
        Some(())
    }
}
