//! Joins a cluster with a token.
//!
//! ```text
//!  for each endpoint of the token
//!    connect, pinning the CA -- no connection ----------> next endpoint
//!    Join ---- the controller cannot serve now ---------> next endpoint
//!          --- the connection breaks, no answer in time -> next endpoint, but remember it
//!          --- refused -> the reason (or "unknown", if an earlier attempt may have used the token)
//!          --- granted -> check everything, write all, rename into place
//! ```
//!
//! Retrying after an unknown outcome is safe: a token admits one member. If the first request succeeded, the cluster
//! answers a second one with the same key as it did the first, and refuses any other.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bellwether_pki::{
    IdentityFiles, JoinToken, KeyAndCsr, Role, ServerIdentity, TrustedCas, connect_channel,
    join_client_config,
};
use bellwether_proto::v1;
use bellwether_proto::v1::join_client::JoinClient;
use bellwether_types::NodeId;
use tonic::{Code, Status};

use crate::config::check_place;
use crate::files::{StagedDir, check_data_dir_free};
use crate::init::absolute;
use crate::join_key::JoinKey;
use crate::{
    CallFailure, JoinReplyError, KnownController, MemberConfig, MemberError, MemberRole, Ports,
};

/// How long one controller may take to answer. A join is committed to the replicated log, and an election may be under
/// way, so this allows time for several elections.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);

/// The settings of a joining member.
#[derive(Clone, Debug)]
pub struct JoinOptions {
    /// The text from `bell cluster join-token`.
    pub token: String,
    /// The new member's data directory, which must be empty or not exist yet.
    pub data_dir: PathBuf,
    pub name: String,
    pub role: MemberRole,
    /// The address at which other hosts reach this one.
    pub address: IpAddr,
    pub ports: Ports,
}

/// Whether this join is one of two on a host that runs both an agent and a controller. A *host token* is a join token
/// that admits both, the agent first.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum OtherRole {
    None,
    /// This join is the agent's. The host token must stay valid, because this host's controller joins next.
    ControllerFollows,
    /// The controller is joining, and this host's agent has already joined. The path is the agent's data directory. The
    /// agent's key proves that the controller and the agent are on the same host.
    Agent(PathBuf),
}

/// Becomes a member: everything is written at once or nothing is.
pub async fn join(options: JoinOptions) -> Result<MemberConfig, MemberError> {
    join_host(options, OtherRole::None).await
}

/// Like [`join`], for a host that may join as both agent and controller with one host token (the token of `bell join`).
/// `other` describes the host's other role.
pub async fn join_host(
    options: JoinOptions,
    other: OtherRole,
) -> Result<MemberConfig, MemberError> {
    let data_dir = absolute(&options.data_dir)?;
    check_data_dir_free(&data_dir)?;
    check_place(&options.name, options.address, &options.ports)?;
    let token = read_token(&options)?;
    // Create the directory first, so that an unwritable one does not use up the token.
    let staged = StagedDir::new(&data_dir)?;
    let kept = JoinKey::open(&data_dir, &options.name)?;
    let joined = join_with_key(&options, other, &token, &kept.key, staged).await;
    kept.finish(joined.as_ref().err());
    joined
}

async fn join_with_key(
    options: &JoinOptions,
    other: OtherRole,
    token: &JoinToken,
    key: &KeyAndCsr,
    staged: StagedDir,
) -> Result<MemberConfig, MemberError> {
    let secret = match other {
        OtherRole::None => None,
        OtherRole::ControllerFollows => Some(key.host_secret()),
        OtherRole::Agent(dir) => Some(
            IdentityFiles::load(&dir)
                .map_err(MemberError::pki("read the agent's key"))?
                .host_secret(),
        ),
    };
    let host_secret = secret.map(|it| it.to_wire().to_string()).unwrap_or_default();
    let request = v1::JoinRequest { host_secret, ..request(token, key, options) };
    let (endpoint, reply) = ask_in_turn(token, key, &request).await?;
    let config = accept(staged.path(), token, key, options, reply)
        .map_err(|reason| MemberError::BadReply { endpoint, reason: Box::new(reason) })?;
    config.save(staged.path())?;
    staged.publish()?;
    Ok(config)
}

fn read_token(options: &JoinOptions) -> Result<JoinToken, MemberError> {
    let bad = |reason| MemberError::BadToken { reason };
    let token: JoinToken = options.token.parse().map_err(|error| bad(format!("{error}")))?;
    if token.role != Role::from(options.role) {
        let (theirs, ours) = (token.role, options.role);
        return Err(bad(format!(
            "it was issued for the role {theirs}, but this host joins as {ours}"
        )));
    }
    Ok(token)
}

/// The outcome of a join request to one controller that did not succeed.
enum Attempt {
    /// The request was not executed, so another controller may be asked.
    Elsewhere(String),
    /// The server at this endpoint does not belong to our cluster.
    Stranger(String),
    /// The request may have been executed.
    Unknown(String),
    /// The cluster has refused the request.
    Declined(Status),
}

async fn ask_in_turn(
    token: &JoinToken,
    key: &KeyAndCsr,
    request: &v1::JoinRequest,
) -> Result<(SocketAddr, v1::JoinReply), MemberError> {
    let tls = join_client_config(token.ca_pin, key).map_err(MemberError::pki("set up TLS"))?;
    let (mut failed, mut stranger, mut unknown) = (Vec::new(), None, None);
    for &endpoint in &token.endpoints {
        let channel = connect_channel(endpoint, Arc::clone(&tls), ServerIdentity::AnyController);
        match ask(JoinClient::new(channel), request.clone()).await {
            Ok(reply) => return Ok((endpoint, reply)),
            Err(Attempt::Elsewhere(reason)) => failed.push((endpoint, reason)),
            Err(Attempt::Stranger(detail)) => {
                stranger = stranger.or(Some(MemberError::WrongCluster { endpoint, detail }));
            }
            Err(Attempt::Unknown(reason)) => {
                unknown = unknown.or(Some(MemberError::OutcomeUnknown { endpoint, reason }));
            }
            Err(Attempt::Declined(status)) => {
                let (code, message) = (status.code(), status.message().to_owned());
                return Err(unknown.unwrap_or(MemberError::Declined { endpoint, code, message }));
            }
        }
    }
    Err(unknown.or(stranger).unwrap_or(MemberError::Unreachable { attempts: failed }))
}

fn request(token: &JoinToken, key: &KeyAndCsr, options: &JoinOptions) -> v1::JoinRequest {
    v1::JoinRequest {
        max_cluster_version: bellwether_types::capability::CLUSTER_VERSION,
        secret: token.secret.to_wire().to_string(),
        certificate_request: key.csr_pem().to_owned(),
        name: options.name.clone(),
        role: options.role.as_str().to_owned(),
        address: options.address.to_string(),
        ports: Some(options.ports.into()),
        host_secret: String::new(),
    }
}

async fn ask(
    mut client: JoinClient<tonic::transport::Channel>,
    request: v1::JoinRequest,
) -> Result<v1::JoinReply, Attempt> {
    match tokio::time::timeout(ANSWER_TIMEOUT, client.join(request)).await {
        Ok(Ok(reply)) => Ok(reply.into_inner()),
        Ok(Err(status)) => Err(classify(status)),
        Err(_) => Err(Attempt::Unknown(format!("timed out after {} s", ANSWER_TIMEOUT.as_secs()))),
    }
}

fn classify(status: Status) -> Attempt {
    match CallFailure::of(&status) {
        CallFailure::NotConnected(reason) | CallFailure::NotStarted(reason) => {
            Attempt::Elsewhere(reason)
        }
        CallFailure::ServerRefused(reason) | CallFailure::ClientRefused(reason) => {
            Attempt::Stranger(reason)
        }
        CallFailure::Lost(reason) => Attempt::Unknown(reason),
        CallFailure::Answered => match status.code() {
            Code::Unavailable => Attempt::Elsewhere(status.message().to_owned()),
            Code::DeadlineExceeded | Code::Unknown | Code::Cancelled => {
                Attempt::Unknown(status.message().to_owned())
            }
            _ => Attempt::Declined(status),
        },
    }
}

/// Checks the reply against the token and our own key, and writes the identity.
fn accept(
    dir: &Path,
    token: &JoinToken,
    key: &KeyAndCsr,
    options: &JoinOptions,
    reply: v1::JoinReply,
) -> Result<MemberConfig, JoinReplyError> {
    let ca_key = match (options.role, reply.ca_key.is_empty()) {
        (MemberRole::Controller, false) => Some(reply.ca_key.as_str()),
        (MemberRole::Agent, true) => None,
        (MemberRole::Controller, true) => return Err(JoinReplyError::NoCaKey),
        // Refuse the CA's key: storing it on agents would let every host issue certificates.
        (MemberRole::Agent, false) => return Err(JoinReplyError::CaKeyForAgent),
    };
    let (certificate, key) = (&reply.certificate, key.key_pem());
    let files = match reply.trusted_cas.as_str() {
        "" => IdentityFiles::from_pem(&reply.ca_certificate, certificate, &key, ca_key),
        both => {
            let trusted = TrustedCas::from_pem(both)?;
            IdentityFiles::from_trusted(&trusted, certificate, &key)
        }
    }?;
    files.require_pin(token.ca_pin)?;
    let config = config_of(options, &reply)?;
    let given = files.identity();
    let expected = (Role::from(options.role), config.id.0, config.cluster_id);
    if (given.role, given.id, given.cluster) != expected || given.name != options.name {
        return Err(JoinReplyError::OtherIdentity(given.clone()));
    }
    files.save(dir)?;
    Ok(config)
}

fn config_of(options: &JoinOptions, reply: &v1::JoinReply) -> Result<MemberConfig, JoinReplyError> {
    let known = reply.controllers.iter().cloned().map(KnownController::try_from);
    let config = MemberConfig {
        cluster_id: reply
            .cluster_id
            .parse()
            .map_err(|_| JoinReplyError::InvalidClusterId(reply.cluster_id.clone()))?,
        cluster_name: reply.cluster_name.clone(),
        id: NodeId(reply.id),
        name: options.name.clone(),
        role: options.role,
        address: options.address,
        storage: PathBuf::from(&reply.storage),
        bootstrap: false,
        ports: options.ports,
        controllers: known.collect::<Result<_, _>>()?,
    };
    match config.problem() {
        Some(reason) => Err(JoinReplyError::InvalidConfig(reason)),
        None => Ok(config),
    }
}
