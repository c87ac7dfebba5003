//! The API client: choosing a controller, timeouts and retries.
//!
//! Each command tries the endpoints of its context in order, and keeps no state between runs. A query can be
//! retried on any controller. A mutation is sent to another controller only if the previous one has certainly not
//! started it; otherwise the command reports that the outcome is unknown.

pub mod login;
mod renewal;
pub mod trust;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bellwether_member::{CallFailure, LEADER_WAIT_MAX};
use bellwether_pki::{
    ChannelTimes, IdentityFiles, Reloadable, Role, ServerIdentity, connect_channel_with,
    days_to_renewal,
};
use bellwether_proto::v1;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use self::login::{Bearer, Login};
use self::renewal::Renewal;
use crate::contexts::Context;
use crate::exit::{Exit, Failure, Subject, reason_of};

pub type Audit = v1::audit_client::AuditClient<Connection>;
pub type Incidents = v1::incidents_client::IncidentsClient<Connection>;
pub type Availability = v1::availability_client::AvailabilityClient<Connection>;
pub type Authority = v1::authority_client::AuthorityClient<Connection>;
pub type BackupRecovery = v1::backup_recovery_client::BackupRecoveryClient<Connection>;
pub type Backups = v1::backups_client::BackupsClient<Connection>;
pub type Client = v1::admin_client::AdminClient<Connection>;
pub type ConfigurationBackups =
    v1::configuration_backups_client::ConfigurationBackupsClient<Connection>;
pub type Directories = v1::directories_client::DirectoriesClient<Connection>;
pub type Ceph = v1::managed_ceph_client::ManagedCephClient<Connection>;
pub type Diagnostics = v1::diagnostics_client::DiagnosticsClient<Connection>;
pub type Encryption = v1::encryption_client::EncryptionClient<Connection>;
pub type Luns = v1::luns_client::LunsClient<Connection>;
pub type Machines = v1::machines_client::MachinesClient<Connection>;
pub type Maintenance = v1::maintenance_client::MaintenanceClient<Connection>;
pub type Monitoring = v1::monitoring_client::MonitoringClient<Connection>;
pub type Networks = v1::networks_client::NetworksClient<Connection>;
pub type Notifications = v1::notifications_client::NotificationsClient<Connection>;
pub type Pools = v1::pools_client::PoolsClient<Connection>;
pub type Recovery = v1::recovery_client::RecoveryClient<Connection>;
pub type RecoveryPlans = v1::recovery_plans_client::RecoveryPlansClient<Connection>;
pub type Replications = v1::replications_client::ReplicationsClient<Connection>;
pub type Screens = v1::screens_client::ScreensClient<Connection>;
pub type Sessions = v1::sessions_client::SessionsClient<Connection>;
pub type Shutdowns = v1::shutdowns_client::ShutdownsClient<Connection>;
pub type Sites = v1::sites_client::SitesClient<Connection>;
pub type Standbys = v1::standbys_client::StandbysClient<Connection>;
pub type Storages = v1::storages_client::StoragesClient<Connection>;
pub type Tasks = v1::tasks_client::TasksClient<Connection>;
pub type Transfers = v1::transfers_client::TransfersClient<Connection>;
pub type Users = v1::users_client::UsersClient<Connection>;

/// A channel to one controller. If the context uses `bell login`, the channel adds its secret to each request.
pub type Connection = InterceptedService<Channel, Bearer>;

/// A client of one of the controllers' services.
pub trait Service {
    fn over(connection: Connection) -> Self;
    fn times() -> ChannelTimes;
}

macro_rules! services {
    ($times:expr => $($client:ty),*) => {$(
        impl Service for $client {
            fn over(connection: Connection) -> Self {
                // Raise the size limit of replies: console output can pile up behind a slow terminal, and lists may be
                // long.
                Self::new(connection).max_decoding_message_size(64 << 20)
            }

            fn times() -> ChannelTimes {
                $times
            }
        }
    )*};
}

services!(ChannelTimes::default() => Client, Machines, Networks, Replications, Shutdowns, Sites);
services!(ChannelTimes::default() => Directories, Monitoring, Notifications, Pools, Sessions, Users);
services!(ChannelTimes::default() => Availability, Incidents, Standbys, Tasks);
services!(ChannelTimes::bulk() => BackupRecovery, Ceph, ConfigurationBackups, Diagnostics, Encryption, Luns);
services!(ChannelTimes::default() => Maintenance);
services!(ChannelTimes::default() => Authority);
services!(ChannelTimes::bulk() => Audit, Backups, Recovery, RecoveryPlans, Screens, Storages, Transfers);

/// The default timeout for a reply: long enough for several elections.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// The minimum time that a controller gets to answer a query before the next one is tried.
const QUERY_TIMEOUT_MIN: Duration = LEADER_WAIT_MAX.saturating_add(Duration::from_millis(500));
/// The delay between two rounds through the endpoints while the cluster elects a leader.
pub const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Whether a request may be repeated when its outcome is unknown.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Query,
    Mutation,
}

/// The controllers of one context.
pub struct Cluster {
    endpoints: Vec<SocketAddr>,
    tls: Reloadable<Arc<rustls::ClientConfig>>,
    /// Renews the administrator's certificate. `None` for a login, which has no certificate.
    renewal: Option<Box<Renewal>>,
    bearer: Bearer,
    /// When the whole command gives up, if `--timeout` was given.
    deadline: Option<Instant>,
    days_to_renewal: Option<u64>,
}

/// The action to take after one attempt.
enum Next {
    /// Try the next controller. This one did not start the request, for the given reason.
    Elsewhere(String),
    /// Like `Elsewhere`, but the controller says that it will soon be able to serve requests.
    Later(String),
    GiveUp(Failure),
}

impl Cluster {
    /// Loads the context's identity, without connecting yet.
    pub fn open(name: &str, context: &Context, timeout: Option<Duration>) -> Result<Self, Failure> {
        if let Some(login) = Login::load(&context.identity)? {
            let bearer = login.bearer(name)?;
            return Ok(Self::https(context.endpoints.clone(), login.trust.tls()?, bearer, timeout));
        }
        let bad = |reason: String| {
            Failure::new(Exit::Forbidden, format!("context `{name}`: {reason}"))
                .remedy("repair the identity files, or select other ones with `bell context add`")
        };
        let files =
            IdentityFiles::load(&context.identity).map_err(|error| bad(error.to_string()))?;
        if files.role() != Role::Admin {
            return Err(bad(format!(
                "the identity belongs to a {}; an administrator identity is required",
                files.identity()
            )));
        }
        let end = files.expires_at().map_err(|error| bad(error.to_string()))?;
        let renewal = Renewal::new(&context.identity, files);
        Ok(Self {
            endpoints: context.endpoints.clone(),
            tls: renewal.tls().map_err(|error| bad(error.to_string()))?.into(),
            renewal: Some(Box::new(renewal)),
            bearer: Bearer::default(),
            deadline: timeout.map(|time| Instant::now() + time),
            days_to_renewal: days_to_renewal(end, SystemTime::now()),
        })
    }

    /// Creates a client of the controllers' HTTPS ports, which take a session or token secret instead of a certificate.
    pub fn https(
        endpoints: Vec<SocketAddr>,
        tls: Arc<rustls::ClientConfig>,
        bearer: Bearer,
        timeout: Option<Duration>,
    ) -> Self {
        let deadline = timeout.map(|time| Instant::now() + time);
        Self { endpoints, tls: tls.into(), renewal: None, bearer, deadline, days_to_renewal: None }
    }

    /// The days until the administrator's certificate expires, or `None` if the expiry is not near.
    pub const fn days_to_renewal(&self) -> Option<u64> {
        self.days_to_renewal
    }

    /// When the whole command gives up.
    pub const fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    pub fn endpoints(&self) -> &[SocketAddr] {
        &self.endpoints
    }

    /// Gives a slow request this long, unless `--timeout` has set another limit.
    pub fn allowing(self, time: Duration) -> Self {
        Self { deadline: self.deadline.or(Some(Instant::now() + time)), ..self }
    }

    /// A copy without the deadline, for cleaning up when `--timeout` may have run out.
    pub fn without_deadline(&self) -> Self {
        let endpoints = self.endpoints.clone();
        let tls = self.tls.clone();
        let bearer = self.bearer.clone();
        Self { endpoints, tls, renewal: None, bearer, deadline: None, days_to_renewal: None }
    }

    /// An `Admin` client of one controller, connecting on first use.
    pub fn client(&self, endpoint: SocketAddr) -> Client {
        self.connect(endpoint)
    }

    fn connect<S: Service>(&self, endpoint: SocketAddr) -> S {
        S::over(self.connection(endpoint, S::times()))
    }

    pub fn connection(&self, endpoint: SocketAddr, times: ChannelTimes) -> Connection {
        let tls = self.tls.clone();
        let server = ServerIdentity::AnyController;
        InterceptedService::new(
            connect_channel_with(endpoint, tls, server, times),
            self.bearer.clone(),
        )
    }

    /// Like [`Self::ask`], but for any gRPC service. The type of the closure's parameter selects the service.
    pub async fn query<S: Service, T>(
        &self,
        what: &str,
        subject: &Subject,
        call: impl AsyncFn(S) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        self.call(Kind::Query, what, subject, call).await
    }

    /// Like [`Self::act`], but for any gRPC service. The type of the closure's parameter selects the service.
    pub async fn change<S: Service, T>(
        &self,
        what: &str,
        subject: &Subject,
        call: impl AsyncFn(S) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        self.call(Kind::Mutation, what, subject, call).await
    }

    /// Sends a read-only request, retrying on other controllers if necessary.
    pub async fn ask<T>(
        &self,
        what: &str,
        subject: &Subject,
        call: impl AsyncFn(Client) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        self.call(Kind::Query, what, subject, call).await
    }

    /// Sends a request that changes something. It is carried out at most once.
    pub async fn act<T>(
        &self,
        what: &str,
        subject: &Subject,
        call: impl AsyncFn(Client) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        self.call(Kind::Mutation, what, subject, call).await
    }

    /// Sends a request, with retries. This generic function is compiled once for each call in the program, so as much
    /// of its code as possible lives in [`Attempts`].
    async fn call<S: Service, T>(
        &self,
        kind: Kind,
        what: &str,
        subject: &Subject,
        call: impl AsyncFn(S) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        let mut attempts = Attempts::new(&self.endpoints, self.deadline, kind, what, subject);
        loop {
            let (endpoint, until) = attempts.next().await?;
            let status = match timeout_at(until, call(self.connect(endpoint))).await {
                Ok(Ok(reply)) => {
                    self.renew_if_due(endpoint).await;
                    return Ok(reply.into_inner());
                }
                Ok(Err(status)) => Some(status),
                Err(_) => None,
            };
            attempts.record_failure(endpoint, status)?;
        }
    }
}

/// Decides which controller gets a request next, and when to give up.
struct Attempts<'a> {
    endpoints: &'a [SocketAddr],
    kind: Kind,
    what: &'a str,
    subject: &'a Subject,
    until: Instant,
    /// Why each controller has failed in this round.
    reasons: Vec<(SocketAddr, String)>,
    /// How many controllers replied in this round that they cannot serve the request yet, as they do during an
    /// election.
    answering: usize,
    /// See [`Failure::is_untrusted`].
    is_untrusted: bool,
    /// Whether a query was sent again after its connection had closed.
    has_repeated: bool,
}

impl<'a> Attempts<'a> {
    fn new(
        endpoints: &'a [SocketAddr],
        deadline: Option<Instant>,
        kind: Kind,
        what: &'a str,
        subject: &'a Subject,
    ) -> Self {
        let until = deadline.unwrap_or(Instant::now() + ANSWER_TIMEOUT);
        Self {
            endpoints,
            kind,
            what,
            subject,
            until,
            reasons: Vec::new(),
            answering: 0,
            is_untrusted: false,
            has_repeated: false,
        }
    }

    /// Returns the next controller to try, and the deadline for that attempt.
    async fn next(&mut self) -> Result<(SocketAddr, Instant), Failure> {
        let what = self.what;
        let all = self.endpoints.len();
        if self.reasons.len() == all || (self.answering > 0 && !self.has_time()) {
            if self.answering == 0 {
                let describe = if Instant::now() < self.until { unreachable } else { out_of_time };
                return Err(Failure {
                    is_untrusted: self.is_untrusted,
                    ..describe(what, &self.reasons)
                });
            }
            // Wait for the election to finish.
            sleep(RETRY_INTERVAL).await;
            if !self.has_time() {
                return Err(leaderless(what, self.answering, all, &self.reasons));
            }
            self.reasons = Vec::new();
            self.answering = 0;
        }
        Ok((self.endpoints[self.reasons.len()], self.share()))
    }

    /// Records a failed attempt. `status` is `None` for a timeout.
    fn record_failure(
        &mut self,
        endpoint: SocketAddr,
        status: Option<Status>,
    ) -> Result<(), Failure> {
        let failure = status.as_ref().map(CallFailure::of);
        self.is_untrusted |= matches!(failure, Some(CallFailure::ServerRefused(_)));
        // A closed connection does not mean that its controller is down, and the context may know no other.
        let is_lost = matches!(failure, Some(CallFailure::Lost(_)));
        let is_last = self.reasons.len() + 1 == self.endpoints.len();
        if is_lost && is_last && matches!(self.kind, Kind::Query) && !self.has_repeated {
            self.has_repeated = true;
            return Ok(());
        }
        let next = match status {
            Some(status) => after(self.kind, self.what, self.subject, &status),
            None => after_timeout(self.kind, self.what),
        };
        let reason = match next {
            Next::GiveUp(failure) => return Err(failure),
            Next::Later(reason) => {
                self.answering += 1;
                format!("responded: {reason}")
            }
            Next::Elsewhere(reason) => reason,
        };
        self.reasons.push((endpoint, reason));
        Ok(())
    }

    /// Whether enough time is left for another attempt. A controller takes a while to reply that it has no leader, and
    /// the attempt must be able to wait that long. Otherwise the user would see a timeout instead of that reply, and
    /// the outcome of a mutation would be unknown.
    fn has_time(&self) -> bool {
        Instant::now() + QUERY_TIMEOUT_MIN < self.until
    }

    /// The deadline for the attempt on one controller. A query gets a share of the remaining time. A mutation gets all
    /// of it, because no other controller is tried after a mutation has timed out.
    fn share(&self) -> Instant {
        let left = self.until.saturating_duration_since(Instant::now());
        let others = u32::try_from(self.endpoints.len() - self.reasons.len()).unwrap_or(1);
        match self.kind {
            Kind::Mutation => self.until,
            Kind::Query => self.until.min(Instant::now() + (left / others).max(QUERY_TIMEOUT_MIN)),
        }
    }
}

fn after(kind: Kind, what: &str, subject: &Subject, status: &Status) -> Next {
    match CallFailure::of(status) {
        CallFailure::NotConnected(reason) | CallFailure::ServerRefused(reason) => {
            Next::Elsewhere(reason)
        }
        CallFailure::NotStarted(reason) => Next::Later(reason),
        CallFailure::ClientRefused(reason) => Next::GiveUp(
            Failure::new(Exit::Forbidden, format!("cannot {what}: {reason}"))
                .remedy("use another --context, or renew its identity"),
        ),
        CallFailure::Lost(_) => match kind {
            Kind::Query => Next::Elsewhere(reason_of(status)),
            Kind::Mutation => Next::GiveUp(Failure::outcome_unknown(what, &reason_of(status))),
        },
        CallFailure::Answered => match (status.code(), kind) {
            (Code::Unavailable, Kind::Query) => Next::Later(reason_of(status)),
            (Code::Unavailable, Kind::Mutation) => {
                Next::GiveUp(Failure::outcome_unknown(what, &reason_of(status)))
            }
            _ => Next::GiveUp(Failure::from_status(what, subject, status)),
        },
    }
}

fn after_timeout(kind: Kind, what: &str) -> Next {
    let reason = "timed out waiting for a response";
    match kind {
        Kind::Mutation => Next::GiveUp(Failure::outcome_unknown(what, reason)),
        Kind::Query => Next::Elsewhere(reason.into()),
    }
}

fn list(reasons: &[(SocketAddr, String)]) -> Vec<String> {
    reasons.iter().map(|(endpoint, reason)| format!("{endpoint}: {reason}")).collect()
}

/// The failure when controllers reply but have no leader. Nothing was done.
fn leaderless(
    what: &str,
    answering: usize,
    all: usize,
    reasons: &[(SocketAddr, String)],
) -> Failure {
    let message = format!(
        "cannot {what}: the cluster has no leader; {answering} of {all} controllers responded:"
    );
    Failure::new(Exit::Unreachable, message).details(list(reasons)).remedy(
        "start controllers or fix their network to restore quorum (more than half must reach each other); \
         VMs keep running meanwhile. If a majority is lost permanently, run `bellwether-controller recover` on \
         a survivor; if all are lost, `bell cluster restore`",
    )
}

/// The failure when the command's time runs out while some controllers may still reply.
fn out_of_time(what: &str, reasons: &[(SocketAddr, String)]) -> Failure {
    Failure::new(Exit::Unknown, format!("cannot {what}: timed out:"))
        .details(list(reasons))
        .remedy("increase --timeout, or check whether these controllers are hung")
}

/// The failure when no controller could serve the request. Nothing was done.
pub fn unreachable(what: &str, reasons: &[(SocketAddr, String)]) -> Failure {
    let message = if reasons.is_empty() {
        format!("cannot {what}: the context has no endpoints")
    } else {
        format!("cannot {what}: no controller is available:")
    };
    Failure::new(Exit::Unreachable, message)
        .details(list(reasons))
        .remedy("check that controllers are running at these addresses, or change them with `bell context add`; \
                 if all are lost permanently, see `bell cluster restore --help`")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How often a request is sent to the only controller, if its connection closes each time.
    async fn times_sent(kind: Kind) -> usize {
        let endpoints = [SocketAddr::from(([127, 0, 0, 1], 1))];
        let mut attempts = Attempts::new(&endpoints, None, kind, "test", &Subject::Cluster);
        let mut times = 0;
        while let Ok((endpoint, _)) = attempts.next().await {
            times += 1;
            let closed = std::io::Error::from(std::io::ErrorKind::ConnectionReset);
            if attempts.record_failure(endpoint, Some(Status::from_error(closed.into()))).is_err() {
                break;
            }
        }
        times
    }

    #[tokio::test]
    async fn only_a_query_is_repeated_after_its_connection_has_closed() {
        assert_eq!(times_sent(Kind::Query).await, 2);
        assert_eq!(times_sent(Kind::Mutation).await, 1);
    }
}
