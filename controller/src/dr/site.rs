//! The I/O of the steps of disaster recovery: gRPC calls to other sites, and jobs of the data mover.

use std::collections::BTreeMap;
use std::sync::Arc;

use bellwether_controller_steps::dr::{Answer, Claim, LastSwitch, Problems, Site, Timers};
use bellwether_core::dr::{DrChange, Encoded, PeerView, Prepared, ReplicaVm, Replication};
use bellwether_proto::v1;
use bellwether_types::{ClusterId, VmId};
use tokio::sync::OwnedRwLockReadGuard;

use super::link::Links;
use super::outgoing::{Outgoing, Pieces};
use super::{incoming, link, outgoing};
use crate::base::commit::Leading;
use crate::base::error::Error;
use crate::tasks::Progress;

impl Site for Leading {
    type Memory = Pieces;
    type ModeGuard = OwnedRwLockReadGuard<()>;

    fn problems(&self) -> &Problems {
        self.0.part()
    }

    fn timers(&self) -> &Timers {
        self.0.part()
    }

    fn last_switch(&self, own: &Replication) -> Arc<LastSwitch<Pieces>> {
        self.0.part::<Outgoing>().last_switch(own)
    }

    async fn create_replica(&self, own: &Replication) -> Result<(), Error> {
        outgoing::announce(&self.0, own).await
    }

    async fn extend_replica(&self, own: &Replication) -> Result<Option<String>, Error> {
        outgoing::offer_members(&self.0, own).await
    }

    async fn drop_replica(&self, own: &Replication) -> Result<(), Error> {
        outgoing::drop_replica(&self.0, own).await
    }

    async fn stream(&self, own: &Replication) -> Result<DrChange, Error> {
        outgoing::stream(&self.0, own).await
    }

    async fn offer(&self, own: &Replication) -> Result<PeerView, Error> {
        outgoing::offer(&self.0, own).await
    }

    async fn ask_witness(
        &self,
        witness: ClusterId,
        claims: Vec<Claim>,
    ) -> Result<Vec<Answer>, Error> {
        link::ask_witness(&self.0, witness, claims).await
    }

    async fn seed(&self, own: &Replication) -> Result<(), Error> {
        incoming::seed(&self.0, own).await
    }

    /// Whether the replica is known to have a point. A new leader has received none yet, and has to read the journal.
    async fn has_point(&self, own: &Replication) -> bool {
        incoming::status(&self.0, &own.id).has_point
            || incoming::point(&self.0, own, &v1::PointChoice::default()).await.is_ok()
    }

    async fn promote(
        &self,
        own: &Replication,
        number: u64,
    ) -> Result<(Encoded, BTreeMap<String, String>), Error> {
        incoming::promote(&self.0, own, number).await
    }

    async fn install(&self, own: &Replication, vm: VmId) -> Result<(), Error> {
        incoming::install(&self.0, own, vm).await
    }

    async fn demote(&self, own: &Replication) -> Result<BTreeMap<VmId, ReplicaVm>, Error> {
        incoming::demote(&self.0, own).await
    }

    async fn remove_files(&self, own: &Replication) -> Result<(), Error> {
        incoming::remove_files(&self.0, own).await
    }

    fn objection(&self, own: &Replication, prepared: &Prepared) -> Option<String> {
        incoming::objection(&self.0.state(), own, prepared)
    }

    async fn discard_memory(&self, prepared: &Prepared) -> Result<(), Error> {
        incoming::discard_memory(&self.0, prepared).await
    }

    async fn keep_mode(&self) -> OwnedRwLockReadGuard<()> {
        Arc::clone(&self.0.part::<Links>().mode).read_owned().await
    }

    async fn fail_over(&self, own: &Replication, by: &str) -> Result<(), Error> {
        let point = Some(v1::PointChoice { name: own.id.clone(), ..<_>::default() });
        // The owner's lease has ended, so refusing would not keep the VMs running there.
        let request = v1::FailoverRequest { point, force: true, ..<_>::default() };
        incoming::failover(&self.0, own, &request, by, None, &Progress::default()).await.map(drop)
    }
}
