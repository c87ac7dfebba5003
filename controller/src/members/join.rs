//! The `Join` service, which admits a host to the cluster. The token is redeemed in the replicated log before a
//! certificate is signed, so one token can never admit two hosts. Only the holder of the key that has redeemed it
//! can ask for that certificate again.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bellwether_core::command::{Change, Redemption};
use bellwether_core::members::JoinAttempt;
use bellwether_core::storage::ceph::keys::check_joining_agent;
use bellwether_core::{Outcome, version};
use bellwether_member::{CERTIFICATE_DAYS, check_name};
use bellwether_pki::{ConnectInfo, Identity, IdentityFiles, JoinSecret, Validity, VerifiedCsr};
use bellwether_proto::v1;
use bellwether_proto::v1::join_server::Join;
use bellwether_types::{MemberRole, Ports};
use sha2::{Digest, Sha256};
use tonic::Status;
use tonic::{Request, Response};

use crate::base::commit::{commit, confirm, rejected};
use crate::base::controller::Controller;
use crate::base::error::{Error, not_started};
use crate::base::view;

/// How long a join request waits during an election for this controller to become the leader.
const ELECTION_WAIT_MAX: Duration = Duration::from_secs(5);

pub struct JoinApi {
    controller: Arc<Controller>,
}

impl JoinApi {
    pub fn new(controller: Arc<Controller>) -> Self {
        Self { controller }
    }

    /// Fails unless this controller leads. A new member has no certificate yet, so its request is not forwarded: it is
    /// told to try the next endpoint of its token.
    async fn require_leader(&self) -> Result<(), Error> {
        let mut watch = self.controller.raft.watch_status();
        let known = watch.wait_for(|status| status.leader.is_some());
        match tokio::time::timeout(ELECTION_WAIT_MAX, known).await {
            // Confirm the leadership, so that the state includes the newest tokens.
            Ok(Ok(status)) if status.is_leader() => confirm(&self.controller).await.map(drop),
            _ => Err(not_started("this controller is not the leader")),
        }
    }

    fn check_version(&self, request: &v1::JoinRequest) -> Result<(), Error> {
        let supported = request.max_cluster_version.max(version::FIRST);
        match self.controller.state().version {
            needed if needed > supported => Err(Error::refused(format!(
                "controller {} is too old: it supports cluster version {supported}, and the cluster has {needed}; \
                 upgrade it, and join with the same token",
                request.name
            ))),
            _ => Ok(()),
        }
    }

    fn sign(
        files: &IdentityFiles,
        identity: &Identity,
        csr: &VerifiedCsr,
    ) -> Result<String, Error> {
        let ca = files.ca().ok_or_else(|| {
            Error::internal("this controller does not hold the CA's key; restore ca-key.pem")
        })?;
        let validity = Validity::days(SystemTime::now(), CERTIFICATE_DAYS);
        let issued = ca.issue(identity, csr, validity);
        let issued =
            issued.map_err(|error| Error::internal(format!("sign the certificate: {error}")))?;
        Ok(issued.pem().to_owned())
    }
}

#[tonic::async_trait]
impl Join for JoinApi {
    async fn join(
        &self,
        request: Request<v1::JoinRequest>,
    ) -> Result<Response<v1::JoinReply>, Status> {
        let peer = request.extensions().get::<ConnectInfo>().cloned();
        let message = request.into_inner();
        let csr = VerifiedCsr::parse(&message.certificate_request)
            .map_err(|error| Error::invalid(format!("certificate request: {error}")))?;
        let peer =
            peer.ok_or_else(|| Error::unauthenticated("the connection has no client key"))?;
        csr.check_peer(&peer).map_err(|error| Error::unauthenticated(error.to_string()))?;
        let secret = JoinSecret::from_wire(&message.secret)
            .map_err(|_| Error::denied("the join token does not belong to this cluster"))?;
        let role = member_role(&message.role)?;
        self.require_leader().await?;
        check_name(&message.name).map_err(|error| Error::invalid(error.to_string()))?;
        // Hold this lock until the commit, so that neither the cluster version nor the join token changes after the
        // checks below.
        let _turn = self.controller.version_turn.lock().await;
        let address = address(&message.address)?;
        let join = JoinAttempt {
            token_hash: *secret.hash().as_bytes(),
            key_hash: Sha256::digest(csr.spki()).into(),
            role,
            name: &message.name,
            address: &address,
            ports: ports(message.ports)?,
        };
        let repeated = self.controller.state().repeated_join(self.controller.clock.now_ms(), &join);
        let id = match repeated {
            Some(id) => id,
            None => self.admit(&join, &message).await?,
        };
        Ok(Response::new(self.welcome(role, id, message.name, &csr)?))
    }
}

impl JoinApi {
    /// Redeems the token, and returns the new member's ID.
    async fn admit(&self, join: &JoinAttempt<'_>, message: &v1::JoinRequest) -> Result<u64, Error> {
        let JoinAttempt { token_hash: hash, key_hash, role, name, address, ports } = *join;
        // Validate before proposing, so that rejected requests cannot fill the log.
        let now = self.controller.clock.now_ms();
        let host = JoinSecret::from_wire(&message.host_secret).ok().map(|it| *it.hash().as_bytes());
        let (checked, is_for_host) = {
            let state = self.controller.state();
            let checked = state.check_newcomer(now, &hash, role, name, address);
            let is_for_host = state.tokens.get(&hash).is_some_and(|token| token.for_host);
            (checked.and_then(|()| state.check_same_host(&hash, host)), is_for_host)
        };
        checked.map_err(|refused| rejected(&refused))?;
        if message.max_cluster_version < version::MAINTENANCE
            && self.controller.state().authorities.rotation.is_some()
        {
            return Err(Error::refused(format!(
                "{name} is too old to join while the CA is being rotated; upgrade it, and join with the same token"
            )));
        }
        if role == MemberRole::Controller {
            self.check_version(message)?;
        } else {
            check_joining_agent(&self.controller.state(), name, message.max_cluster_version)
                .map_err(|refused| rejected(&refused))?;
        }
        // A host token admits both the agent and the controller of one host. The agent sends a *host secret*, which
        // keeps the token valid for a controller that sends the same one. An agent of an earlier release sends none,
        // and so uses the token up. That loses nothing, because such a host is too old to be a controller in a cluster
        // that has host tokens.
        let host_secret_hash = if role == MemberRole::Agent && is_for_host { host } else { None };
        let (name, address) = (name.to_owned(), address.to_owned());
        let change = if self.controller.state().version >= version::REPEATABLE_JOINS {
            let redemption =
                Redemption { hash, role, name, address, ports, host_secret_hash, key_hash };
            Change::RedeemTokenWithKey(redemption)
        } else if let Some(host_secret_hash) = host_secret_hash {
            Change::RedeemTokenForBoth { hash, name, address, ports, host_secret_hash }
        } else {
            Change::RedeemToken { hash, role, name, address, ports }
        };
        match commit(&self.controller, change).await? {
            Outcome::Member(id) => Ok(id),
            _ => Err(Error::internal("the token was redeemed, but no member was created")),
        }
    }

    fn welcome(
        &self,
        role: MemberRole,
        id: u64,
        name: String,
        csr: &VerifiedCsr,
    ) -> Result<v1::JoinReply, Error> {
        let member = &self.controller.member;
        let identity = Identity { cluster: member.cluster_id, role: role.into(), id, name };
        let files = self.controller.files();
        let certificate = Self::sign(&files, &identity, csr)?;
        let state = self.controller.state();
        // Give the CA's key to a joining controller, because every controller signs the certificates of later members.
        let ca_key = match (role, files.ca()) {
            (MemberRole::Controller, Some(ca)) => ca.key_pem().to_string(),
            _ => String::new(),
        };
        Ok(v1::JoinReply {
            cluster_id: member.cluster_id.to_string(),
            cluster_name: member.cluster_name.clone(),
            id,
            certificate,
            ca_certificate: files.ca_pem(),
            trusted_cas: match files.trusted().pins().len() {
                1 => String::new(),
                _ => files.trusted().to_pem(role.into()).to_string(),
            },
            ca_key,
            controllers: state.controllers.values().map(view::member).collect(),
            storage: state
                .cluster
                .as_ref()
                .map_or(&member.storage, |cluster| &cluster.storage)
                .display()
                .to_string(),
        })
    }
}

fn member_role(word: &str) -> Result<MemberRole, Error> {
    MemberRole::from_word(word)
        .ok_or_else(|| Error::invalid(format!("`{word}` is not controller or agent")))
}

fn address(text: &str) -> Result<String, Error> {
    match text.parse::<std::net::IpAddr>() {
        Ok(ip) => Ok(ip.to_string()),
        Err(_) => Err(Error::invalid(format!("`{text}` is not an IP address"))),
    }
}

fn ports(ports: Option<v1::Ports>) -> Result<Ports, Error> {
    let ports = ports.ok_or_else(|| Error::invalid("the field `ports` is missing"))?;
    Ok(Ports::try_from(ports)?)
}
