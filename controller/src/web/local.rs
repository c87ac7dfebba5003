//! The web requests that this controller answers without asking the leader.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::access::auth::Permission;
use bellwether_core::version;
use bellwether_gateway::Local;
use tonic::Status;

use crate::base::caller::Credential;
use crate::base::controller::Controller;
use crate::{identity, monitor};

/// A follower that has not answered for this long does not count towards the quorum.
const SILENCE_MAX: Duration = Duration::from_secs(5);

pub struct LocalAnswers(pub Arc<Controller>);

impl Local for LocalAnswers {
    fn has_leader(&self) -> bool {
        let status = self.0.raft.status();
        if !status.is_leader() {
            return status.leader.is_some();
        }
        // A partitioned leader still considers itself the leader, so check that a majority has replied recently. Do not
        // ask a quorum now, because that would let unauthenticated callers cause Raft traffic.
        let follows = |id: &&u64| {
            **id == status.node_id
                || status.last_seen_ago.get(*id).is_some_and(|ago| *ago < SILENCE_MAX)
        };
        status.voters.keys().filter(follows).count() * 2 > status.voters.len()
    }

    fn may_have_older_leader(&self) -> bool {
        self.0.state().version < version::TASKS
    }

    fn knows(&self, secret: &str) -> bool {
        let (credential, nowhere) = (Credential::Bearer(secret.into()), Ipv4Addr::UNSPECIFIED);
        identity::authenticate(&self.0, credential, nowhere.into()).is_ok()
    }

    fn metrics(&self, secret: Option<&str>, address: IpAddr) -> Result<String, Status> {
        let secret = secret.ok_or_else(|| {
            Status::unauthenticated(
                "metrics need a token; create one with `bell token create prometheus --role viewer`",
            )
        })?;
        let caller = identity::authenticate(&self.0, Credential::Bearer(secret.into()), address)?;
        if caller.rights.has(Permission::ClusterView) {
            Ok(monitor::controller_metrics(&self.0))
        } else {
            Err(Status::permission_denied(format!(
                "{} lacks the permission `cluster.view`; use a token with the role `viewer`",
                caller.name
            )))
        }
    }
}
