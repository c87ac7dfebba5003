//! The agent's part in the recovery from a lost quorum.

use bellwether_claim::record;
use bellwether_core::Runner;
use bellwether_core::recovery::{
    ClaimSeen, Claimed, FoundFile, Incarnation, NodeSurvey, StorageSurvey,
};
use bellwether_types::VmId;

use crate::agent::Agent;
use crate::kernel::SECOND;
use crate::provisioning::VOLUME_BYTES;
use crate::storage::Server;
use crate::wire::{Code, Response, Status};

/// A disk that stands for those which were created in the lost part of the log.
const UNRECORDED_DISK: &str = "/s/disks/unrecorded-0000000a.raw";

#[derive(Clone, Copy, Debug)]
pub enum Call {
    Announce { term: u64 },
    SurveyNode,
    SurveyStorage,
}

#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "few are under way at a time")]
pub enum Reply {
    Announced,
    Node(NodeSurvey),
    Storage(StorageSurvey),
}

impl Agent {
    /// The term of the latest recovery that the agent knows of. The agent refuses leaders of lower terms.
    pub fn recovery_term(&self) -> u64 {
        self.world.recovery.borrow().known.get(&self.node).copied().unwrap_or(0)
    }

    pub async fn record_recovery(&self, term: u64) {
        if term > 0 {
            self.world.recovery.borrow_mut().known.insert(self.node, term);
            // The agent enforces the new term even if writing it to disk fails.
            let _logged = self.record_term(term).await;
        }
    }

    /// Reads the notice that a recovery leaves on the storage. If there is no new notice, this does no simulated I/O,
    /// so that it does not change the timing of runs without a recovery.
    pub async fn read_notice(&self) {
        let term = self.world.recovery.borrow().on_storage;
        if term > self.recovery_term() && self.on_storage(|_| ()).await.is_ok() {
            self.world.hit("recovery", "notice read from the storage");
            self.record_recovery(term).await;
        }
    }

    pub async fn watch_notice(&self) {
        loop {
            self.read_notice().await;
            self.world.sleep(self.host(), SECOND).await;
        }
    }

    pub async fn serve_recovery(&self, call: Call) -> Result<Response, Status> {
        let reply = match call {
            Call::Announce { term } => {
                self.record_recovery(term).await;
                self.on_storage(|_| ()).await?;
                self.world.recovery.borrow_mut().on_storage = term;
                Reply::Announced
            }
            Call::SurveyNode => Reply::Node(self.survey()),
            Call::SurveyStorage => Reply::Storage(self.on_storage(survey_storage).await?),
        };
        Ok(Response::Recovery(reply))
    }

    async fn on_storage<T: 'static>(&self, look: fn(&Server) -> T) -> Result<T, Status> {
        let read = self.world.storage.ask(self.host(), move |it| (!it.failing).then(|| look(it)));
        read.await.ok_or_else(|| Status::new(Code::FailedPrecondition, "the storage fails"))
    }

    fn survey(&self) -> NodeSurvey {
        let runtime = self.world.runtime(self.node, |runtime| runtime.clone());
        let (board, recovery) = (self.board.borrow(), self.world.recovery.borrow());
        let incarnations = runtime.incarnations.iter().filter_map(|((vm, _), record)| {
            let seen = board.get(vm)?;
            let incarnation = Incarnation {
                epoch: seen.epoch,
                state: seen.state,
                reason: seen.reason.clone().unwrap_or_default(),
                may_have_run: record.may_have_run,
                sealed: record.sealed.clone().filter(|_| record.claiming.is_none()),
                arbiter: Some(record.arbiter),
                spec: recovery.specs.get(&(*vm, seen.epoch)).cloned(),
                moving: None,
            };
            Some((*vm, incarnation))
        });
        NodeSurvey {
            boot_id: self.boot,
            incarnations: incarnations.collect(),
            floors: runtime.floors.iter().map(|(vm, it)| (*vm, it.floor)).collect(),
            last_task: runtime
                .floors
                .values()
                .filter_map(|it| it.seal_task)
                .max()
                .map_or(0, u64::from),
        }
    }
}

fn survey_storage(server: &Server) -> StorageSurvey {
    let claims = server.claims.iter().filter_map(|(path, bytes)| {
        let vm: VmId = path.strip_prefix("claims/")?.strip_suffix(".claim")?.parse().ok()?;
        let seen = match record::current(bytes) {
            None => ClaimSeen::Damaged,
            Some((slot, _)) if !slot.claimed => ClaimSeen::Unclaimed,
            Some((slot, _)) => {
                let record::ClaimRecord { node, epoch, boot_id, .. } = slot.record;
                let (by, is_locked) = (Runner { node, epoch, boot_id }, server.is_locked(path));
                let has_shut_down = slot.shut_down == Some(epoch);
                ClaimSeen::Claimed(Claimed {
                    by,
                    is_locked,
                    has_shut_down,
                    handover: slot.handover,
                })
            }
        };
        Some((vm, seen))
    });
    let state_files = server.states.keys().map(Into::into).collect();
    let mut survey =
        StorageSurvey { claims: claims.collect(), state_files, ..StorageSurvey::default() };
    let file = FoundFile { bytes: VOLUME_BYTES, is_incomplete: false };
    survey.contents.files.insert("default".into(), [(UNRECORDED_DISK.to_owned(), file)].into());
    survey
}
