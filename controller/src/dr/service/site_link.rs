//! The `SiteLink` service, which the leaders of paired sites call on the join port. It authenticates the caller and
//! finds its replication; [`crate::dr`] does the work.

use std::sync::Arc;

use bellwether_controller_steps::dr as steps;
use bellwether_core::access::auth::Permission;
use bellwether_core::dr::{DrChange, Replication, Role};
use bellwether_pki::ConnectInfo;
use bellwether_proto::v1;
use bellwether_proto::v1::site_link_server::SiteLink;
use bellwether_types::ClusterId;
use tonic::Status;
use tonic::{Request, Response, Streaming};

use super::recovery::about;
use super::reported;
use crate::base::commit::{Leading, confirm};
use crate::base::controller::Controller;
use crate::base::error::{Error, not_started};
use crate::base::leadership::while_leading;
use crate::base::rpc::Replies;
use crate::dr::{change, incoming, link, outgoing};
use crate::scope::Requester;
use crate::tasks::job::run_task;
use crate::tasks::{self, Task, job};

type Reply<T> = Result<Response<T>, Status>;

pub struct SiteLinkApi {
    controller: Arc<Controller>,
    /// False for a connection from an unknown key, which has stricter limits and may only pair.
    is_paired: bool,
}

/// A call from a paired site. A quorum has confirmed this leader since the call arrived.
struct Call<T> {
    site: ClusterId,
    term: u64,
    message: T,
}

impl SiteLinkApi {
    pub fn new(controller: Arc<Controller>, is_paired: bool) -> Self {
        Self { controller, is_paired }
    }

    /// Returns the current term, or fails if this controller is not the leader. These requests are not forwarded,
    /// because the calling site tries all addresses.
    async fn leading_term(&self) -> Result<u64, Error> {
        if !self.controller.raft.status().is_leader() {
            return Err(not_started("this controller is not the leader"));
        }
        Ok(confirm(&self.controller).await?.term)
    }

    async fn accept<T>(&self, request: Request<T>) -> Result<Call<T>, Error> {
        let key = public_key(&request)?;
        let term = self.leading_term().await?;
        let site = link::site_with_key(&self.controller.state(), &key).map(|site| site.id);
        let site = site.ok_or_else(|| {
            Error::unauthenticated("it is not paired with this cluster; pair the sites again")
        })?;
        if !self.is_paired {
            return Err(not_started("this connection is older than the pairing"));
        }
        link::note_call(&self.controller, site);
        Ok(Call { site, term, message: request.into_inner() })
    }

    /// Finds a replication between this site and the calling site. Also returns the generation that the call names.
    fn shared(
        &self,
        site: ClusterId,
        of: Option<&v1::Generation>,
    ) -> Result<(Replication, u64), Error> {
        let of = of.ok_or_else(|| Error::invalid("the field `of` is missing"))?;
        let state = self.controller.state();
        let found = state.dr.replications.get(&of.id).filter(|found| found.peer == site);
        let found = found.ok_or_else(|| Error::not_found("it has no such replication"))?;
        Ok((found.clone(), of.generation))
    }

    /// Finds the replication like [`Self::shared`], but fails unless the call names its current generation.
    fn current(&self, site: ClusterId, of: Option<&v1::Generation>) -> Result<Replication, Error> {
        match self.shared(site, of)? {
            (found, generation) if found.generation == generation => Ok(found),
            (found, generation) => Err(Error::refused(format!(
                "it has generation {} of {}, not {generation}; see `bell replication status` at both sites",
                found.generation, found.name
            ))),
        }
    }
}

fn public_key<T>(request: &Request<T>) -> Result<Vec<u8>, Error> {
    let key = request.extensions().get::<ConnectInfo>().and_then(|info| info.peer_spki().ok());
    key.ok_or_else(|| Error::unauthenticated("the connection has no client key"))
}

/// Checks that the other site may delete this replica. It may not if the replica holds writes that were made at this
/// site and never replicated.
fn check_drop(replication: &Replication, points: &[v1::RecoveryPoint]) -> Result<(), Error> {
    let name = &replication.name;
    let has_own_writes = match replication.role {
        Role::Leaving { unreplicated, .. } => unreplicated,
        Role::Replica => points.iter().any(incoming::is_unreplicated),
        _ => return Err(Error::refused(format!("it owns {name}; disable it there"))),
    };
    if has_own_writes {
        Err(Error::refused(format!(
            "it has writes that were never replicated; there, delete their point with `bell replication points \
             {name} --delete NUMBER`"
        )))
    } else {
        Ok(())
    }
}

fn done<T>(_: T) -> Response<v1::Done> {
    Response::new(v1::Done::default())
}

#[tonic::async_trait]
impl SiteLink for SiteLinkApi {
    type ReplicateStream = Replies<v1::ReplicaFrame>;
    type RequestSwitchoverStream = Replies<v1::RecoveryProgress>;

    async fn pair(&self, request: Request<v1::PairRequest>) -> Reply<v1::PairReply> {
        let key = public_key(&request)?;
        self.leading_term().await?;
        Ok(Response::new(
            link::pairing::redeem(&self.controller, &key, request.into_inner()).await?,
        ))
    }

    async fn sync(&self, request: Request<v1::SiteView>) -> Reply<v1::SiteView> {
        let Call { site, term, message } = self.accept(request).await?;
        Ok(Response::new(link::answer_sync(&self.controller, term, site, &message).await?))
    }

    async fn create_replica(&self, request: Request<v1::CreateReplicaRequest>) -> Reply<v1::Done> {
        let Call { site, message, .. } = self.accept(request).await?;
        Ok(done(incoming::create(&self.controller, site, message).await?))
    }

    async fn extend_replica(&self, request: Request<v1::ExtendReplicaRequest>) -> Reply<v1::Done> {
        let Call { site, message, .. } = self.accept(request).await?;
        let (replication, generation) = self.shared(site, message.of.as_ref())?;
        Ok(done(incoming::extend(&self.controller, &replication, generation, message.vms).await?))
    }

    async fn drop_replica(&self, request: Request<v1::Generation>) -> Reply<v1::Done> {
        let Call { site, message, .. } = self.accept(request).await?;
        if self.shared(site, Some(&message)).is_err() {
            return Ok(done(()));
        }
        let replication = self.current(site, Some(&message))?;
        let points = match replication.role {
            Role::Removing { .. } => return Ok(done(())),
            Role::Replica => incoming::points(&self.controller, &replication).await?,
            _ => Vec::new(),
        };
        check_drop(&replication, &points)?;
        let Replication { id, generation, .. } = replication;
        Ok(done(change(&self.controller, DrChange::Remove { id, generation }).await?))
    }

    async fn replicate(
        &self,
        request: Request<Streaming<v1::ReplicaFrame>>,
    ) -> Reply<Self::ReplicateStream> {
        let Call { site, message, .. } = self.accept(request).await?;
        Ok(Response::new(incoming::replicate(&self.controller, site, message.into()).await?.into()))
    }

    async fn check_arrival(&self, request: Request<v1::CheckArrivalRequest>) -> Reply<v1::Done> {
        let Call { site, message, .. } = self.accept(request).await?;
        let replication = self.current(site, message.of.as_ref())?;
        Ok(done(incoming::check_arrival(&self.controller, &replication, &message).await?))
    }

    async fn take_ownership(
        &self,
        request: Request<v1::TakeOwnershipRequest>,
    ) -> Reply<v1::ReplicationView> {
        let Call { site, message, .. } = self.accept(request).await?;
        // Accept any generation (`shared`, not `current`). Taking ownership raises the generation, so a retried call
        // names an old one.
        let (replication, generation) = self.shared(site, message.of.as_ref())?;
        let site = Leading::of(&self.controller);
        let now = steps::take_ownership(&site, &replication, generation, message.attempt).await?;
        Ok(Response::new(link::view(&now)))
    }

    async fn await_arrival(&self, request: Request<v1::Generation>) -> Reply<v1::Done> {
        let Call { site, message, .. } = self.accept(request).await?;
        let (replication, generation) = self.shared(site, Some(&message))?;
        let arrival = incoming::await_arrival(&self.controller, &replication.id, generation);
        Ok(done(while_leading(&self.controller, arrival).await?))
    }

    async fn request_switchover(
        &self,
        request: Request<v1::RequestSwitchoverRequest>,
    ) -> Reply<Self::RequestSwitchoverStream> {
        let Call { site, message, .. } = self.accept(request).await?;
        let name = self.current(site, message.of.as_ref())?.id;
        let by = format!("site {}", self.controller.state().site_name(site));
        let requester = Requester::automatic(by, Permission::DrRun);
        // This site's task is tied to the call: it ends when the calling site cancels its request or disconnects. The
        // calling site has its own task, which survives a disconnect of the operator's client.
        let request = v1::SwitchoverRequest { name, cold: message.cold, ..Default::default() };
        Ok(Response::new(
            run_task(&self.controller, &requester, &REQUESTED_SWITCHOVER, &request).await?.into(),
        ))
    }

    async fn await_switchover(&self, request: Request<v1::Generation>) -> Reply<v1::Done> {
        let Call { site, message, .. } = self.accept(request).await?;
        let (replication, _) = self.shared(site, Some(&message))?;
        let ended = outgoing::await_switchover(&self.controller, &replication.id);
        Ok(done(while_leading(&self.controller, ended).await?))
    }

    async fn set_automatic(&self, request: Request<v1::SetAutomaticRequest>) -> Reply<v1::Done> {
        let Call { site, message, .. } = self.accept(request).await?;
        let replication = self.current(site, message.of.as_ref())?;
        Ok(done(link::accept_witness(&self.controller, &replication, &message).await?))
    }

    async fn witness(&self, request: Request<v1::WitnessRequest>) -> Reply<v1::WitnessReply> {
        let Call { site, term, message } = self.accept(request).await?;
        Ok(Response::new(link::answer_claims(&self.controller, term, site, message).await?))
    }
}

const REQUESTED_SWITCHOVER: tasks::Job = job!(Switchover, give_up_vms);

async fn give_up_vms(
    controller: &Controller,
    _: &Requester,
    request: v1::SwitchoverRequest,
    task: &Arc<Task>,
) -> Result<v1::RecoveryProgress, Error> {
    let replication = crate::dr::find(controller, &request.name)?;
    task.begin(about("switchover", &replication, Vec::new())).await?;
    outgoing::switchover(task, &replication, request.cold).await.map(reported)
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    #[test]
    fn a_replica_with_unreplicated_writes_is_not_dropped() {
        let check = |role, kind: &str| {
            let first =
                Replication::new("id".into(), ClusterId::from_uuid(Uuid::from_u128(1)), true);
            let point = v1::RecoveryPoint { kind: kind.into(), ..Default::default() };
            check_drop(&Replication { role, ..first }, &[point])
                .map_err(|it| it.message().to_owned())
        };
        let leaving =
            |unreplicated| Role::Leaving { unreplicated, base_tokens: Default::default() };
        check(Role::Replica, "journal").unwrap();
        check(leaving(false), "journal").unwrap();
        assert!(check(Role::Replica, "unreplicated").unwrap_err().contains("--delete"));
        assert!(check(leaving(true), "journal").unwrap_err().contains("--delete"));
        assert!(check(Role::Owner, "journal").unwrap_err().contains("it owns"));
    }
}
