//! Connections between the leaders of two sites.
//!
//! A leader has two connections to each site: one for short calls and one for bulk data. Keep-alive pings on the bulk
//! connection would wait behind the data. So both sites use the `Sync` calls on the other connection to detect a broken
//! link, and then close both connections.

use std::sync::Arc;
use std::time::Duration;

use bellwether_pki::{CaPin, ChannelTimes, ConnectInfo, connect_site, join_client_config};
use bellwether_proto::v1;
use bellwether_proto::v1::site_link_client::SiteLinkClient;
use bellwether_types::ClusterId;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::Response;
use tonic::transport::Channel;

use super::{excerpt, pairing, site_with_key};
use crate::base::commit::until_true;
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};
use crate::dr::link::Links;

/// The size limit of a message between sites: a replication frame of 16 MiB, plus its envelope.
pub const MESSAGE_LEN_MAX: usize = (16 << 20) + 1_024;
/// The timeout of a short call to another site. A `Sync` call is made each second, so with this timeout a broken link
/// is noticed within [`SILENCE_MAX`].
const CALL_TIMEOUT: Duration = Duration::from_secs(4);
const SILENCE_MAX: Duration = Duration::from_secs(5);

pub type Client = SiteLinkClient<Channel>;

/// The reachability of a site.
#[derive(Clone, Default)]
pub struct Contact {
    pub reachable: bool,
    /// Why the site is unreachable; `None` if it is reachable or has not been contacted yet.
    pub problem: Option<String>,
    /// When the site last answered.
    pub last_seen_ms: Option<u64>,
    pub round_trip_us: u64,
}

/// The channels to one controller. Dropping this fails the calls on them.
pub(super) struct Connection {
    address: String,
    /// The CA that this connection trusts.
    pin: CaPin,
    pub(super) calls: Client,
    bulk: Client,
    _open: watch::Sender<()>,
}

impl Connection {
    pub(super) fn new(address: &str, pin: CaPin, tls: &Arc<ClientConfig>) -> Self {
        let (open, is_open) = watch::channel(());
        let client = |times| {
            let channel = connect_site(address.to_owned(), Arc::clone(tls), times, is_open.clone());
            Client::new(channel).max_decoding_message_size(MESSAGE_LEN_MAX)
        };
        let (calls, bulk) = (client(ChannelTimes::default()), client(ChannelTimes::bulk()));
        Self { address: address.to_owned(), pin, calls, bulk, _open: open }
    }
}

#[derive(Default)]
pub(super) struct Peer {
    known: Mutex<Known>,
    /// A lock that is held during a search for the other site's leader. It stores the failure of the last search.
    search: tokio::sync::Mutex<Option<FailedSearch>>,
}

struct FailedSearch {
    at: Instant,
    error: Error,
}

#[derive(Default)]
struct Known {
    leader: Option<Arc<Connection>>,
    /// Whether a call has failed. If so, the connection in `leader` is tested before its next use.
    is_suspect: bool,
    contact: Contact,
    /// When the site last called this controller.
    called_at: Option<Instant>,
    /// The cluster version that the site last reported.
    cluster_version: Option<u32>,
}

impl Peer {
    pub(super) fn forget_contact(&self) {
        let mut known = self.known.lock();
        known.contact = Contact::default();
        known.is_suspect = true;
    }

    /// The cached connection to the other site's leader. `None` if a call on it has failed, or if it trusts a CA other
    /// than `pin`. A connection with an outdated CA is not reused even if it works. It has two channels (short calls
    /// and bulk data), and each connects only at its first use, so an unused channel could still fail its TLS
    /// handshake.
    fn trusted_leader(&self, pin: Option<CaPin>) -> Option<Arc<Connection>> {
        let known = self.known.lock();
        let leader = known.leader.as_ref()?;
        if known.is_suspect || Some(leader.pin) != pin {
            return None;
        }
        Some(Arc::clone(leader))
    }
}

fn peer(controller: &Controller, site: ClusterId) -> Arc<Peer> {
    Arc::clone(controller.part::<Links>().peers.lock().entry(site).or_default())
}

/// A client of the site's leader, for short calls.
pub async fn client(controller: &Arc<Controller>, site: ClusterId) -> Result<Client, Error> {
    Ok(leader(controller, site).await?.calls.clone())
}

/// A client of the site's leader, for `Replicate`.
pub async fn bulk(controller: &Arc<Controller>, site: ClusterId) -> Result<Client, Error> {
    Ok(leader(controller, site).await?.bulk.clone())
}

async fn leader(controller: &Controller, site: ClusterId) -> Result<Arc<Connection>, Error> {
    let peer = peer(controller, site);
    let asked_at = Instant::now();
    let pin = || controller.state().dr.sites.get(&site)?.ca_pin.parse::<CaPin>().ok();
    if let Some(leader) = peer.trusted_leader(pin()) {
        return Ok(leader);
    }
    let mut last_failure = peer.search.lock().await;
    if let Some(leader) = peer.trusted_leader(pin()) {
        return Ok(leader);
    }
    if let Some(failure) = &*last_failure
        && failure.at > asked_at
    {
        return Err(failure.error.clone());
    }
    let last = peer.known.lock().leader.clone();
    let found = search(controller, site, last).await;
    let found = found.map_err(|error| named(&controller.state().site_name(site), &error));
    *last_failure = match &found {
        Ok(_) => None,
        Err(error) => Some(FailedSearch { at: Instant::now(), error: error.clone() }),
    };
    let mut known = peer.known.lock();
    known.leader = found.as_ref().ok().cloned();
    known.is_suspect = false;
    found
}

/// Finds the other site's leader. It reuses the connection `last` if that controller still leads, so that one failed
/// call does not end the streams of all replications.
async fn search(
    controller: &Controller,
    site: ClusterId,
    last: Option<Arc<Connection>>,
) -> Result<Arc<Connection>, Error> {
    let site = controller.state().dr.sites.get(&site).cloned();
    let site = site.ok_or_else(|| Error::refused("it is not paired with this site"))?;
    let pin: CaPin = site.ca_pin.parse().map_err(internal)?;
    let tls = tls(controller, pin)?;
    let mut probes = Vec::new();
    for address in &site.addresses {
        let connection = match &last {
            Some(last) if last.address == *address && last.pin == pin => Arc::clone(last),
            _ => Arc::new(Connection::new(address, pin, &tls)),
        };
        let probe = async move {
            let mut client = connection.calls.clone();
            client.witness(v1::WitnessRequest::default()).await?;
            Ok(connection)
        };
        probes.push((address.clone(), probe));
    }
    first_answer(probes).await
}

pub(super) fn tls(controller: &Controller, pin: CaPin) -> Result<Arc<ClientConfig>, Error> {
    join_client_config(pin, &pairing::key(controller)?).map_err(internal)
}

pub(super) fn internal(error: impl std::fmt::Display) -> Error {
    Error::internal(error.to_string())
}

/// Calls all addresses concurrently, and returns the first success. If all calls fail, it returns a refusal if there is
/// one, because that says more than a connection error.
pub(super) async fn first_answer<T>(
    calls: Vec<(String, impl Future<Output = Result<T, Error>>)>,
) -> Result<T, Error> {
    let mut pending = FuturesUnordered::new();
    for (address, call) in calls {
        pending.push(async move { (address, timeout(CALL_TIMEOUT, call).await) });
    }
    let mut refusal = None;
    let mut problems = Vec::new();
    while let Some((address, result)) = pending.next().await {
        match result.unwrap_or_else(|_| Err(no_answer())) {
            Ok(answer) => return Ok(answer),
            Err(error) if error.is_unanswered() => {
                problems.push(format!("{address}: {}", cause(&error)));
            }
            Err(error) => refusal = Some(error),
        }
    }
    if let Some(refusal) = refusal {
        return Err(refusal);
    }
    problems.sort();
    let problems = problems.join("; ");
    Err(Error::aborted(format!("no leader answers ({problems}); check the site and the link")))
}

fn no_answer() -> Error {
    Error::timed_out(format!("no answer within {} s", CALL_TIMEOUT.as_secs()))
}

fn cause(error: &Error) -> String {
    excerpt(&error.reason())
}

/// Adds the site's name to an error, and replaces any kind that a client would mistake for a failure of this cluster.
pub(super) fn named(site: &str, error: &Error) -> Error {
    let kind = match error.kind() {
        _ if error.is_unanswered() => ErrorKind::Aborted,
        ErrorKind::Unauthenticated | ErrorKind::Denied => ErrorKind::Refused,
        kind => kind,
    };
    let cause = match kind {
        ErrorKind::Unsupported => "its controllers are too old; upgrade them".to_owned(),
        _ => cause(error),
    };
    Error::new(kind, format!("site {site}: {cause}"))
}

/// Records a failed call, and returns the error to pass on. The error is ABORTED if the call's outcome is unknown.
pub fn failed(controller: &Arc<Controller>, site: ClusterId, error: &Error) -> Error {
    if error.is_unanswered() || error.kind() == ErrorKind::Unauthenticated {
        peer(controller, site).known.lock().is_suspect = true;
    }
    named(&controller.state().site_name(site), error)
}

/// Awaits a short call. Without an answer in time, the link counts as cut and all calls to the site fail.
pub(super) async fn answer<T>(
    controller: &Arc<Controller>,
    site: ClusterId,
    call: impl Future<Output = Result<Response<T>, tonic::Status>>,
) -> Result<T, Error> {
    let peer = peer(controller, site);
    let used = peer.known.lock().leader.as_ref().map(Arc::downgrade);
    let result = timeout(CALL_TIMEOUT, call).await.unwrap_or_else(|_| {
        let is_used = |leader: &mut Arc<Connection>| {
            used.as_ref().is_some_and(|used| used.ptr_eq(&Arc::downgrade(leader)))
        };
        peer.known.lock().leader.take_if(is_used);
        Err(no_answer().into())
    });
    result.map(Response::into_inner).map_err(|status| failed(controller, site, &status.into()))
}

pub fn contact(controller: &Arc<Controller>, site: ClusterId) -> Contact {
    peer(controller, site).known.lock().contact.clone()
}

/// The cluster version that a site last reported.
pub fn cluster_version(controller: &Controller, site: ClusterId) -> Option<u32> {
    peer(controller, site).known.lock().cluster_version
}

pub(super) fn note_cluster_version(controller: &Controller, site: ClusterId, version: Option<u32>) {
    peer(controller, site).known.lock().cluster_version = version;
}

/// Records the round trip of an exchange, in microseconds, or why it has failed.
pub(super) fn note_contact(controller: &Controller, site: ClusterId, result: Result<u64, &Error>) {
    let peer = peer(controller, site);
    let last_seen_ms = Some(controller.clock.now_ms());
    let mut known = peer.known.lock();
    let contact = &mut known.contact;
    match result {
        Ok(round_trip_us) => {
            if !contact.reachable {
                tracing::info!(%site, "the site is reachable");
            }
            *contact = Contact { reachable: true, problem: None, last_seen_ms, round_trip_us };
        }
        Err(error) => {
            if contact.problem.is_none() {
                tracing::warn!(%site, problem = error.message(), "the site is unreachable");
            }
            contact.reachable = false;
            contact.problem = Some(error.message().to_owned());
        }
    }
}

/// Records that the other site has called, so that its connections are not closed as silent.
pub fn note_call(controller: &Controller, site: ClusterId) {
    peer(controller, site).known.lock().called_at = Some(Instant::now());
}

/// For a connection from a paired site, returns a future that ends when the site is removed or falls silent.
pub fn admit(controller: &Arc<Controller>, info: &ConnectInfo) -> Option<BoxFuture<'static, ()>> {
    let site = site_with_key(&controller.state(), &info.peer_spki().ok()?)?.id;
    let (controller, mut last_seen_at) = (Arc::clone(controller), Instant::now());
    Some(Box::pin(async move {
        let silent = async {
            while last_seen_at.elapsed() < SILENCE_MAX {
                sleep_until(last_seen_at + SILENCE_MAX).await;
                let called_at = peer(&controller, site).known.lock().called_at;
                last_seen_at = called_at.map_or(last_seen_at, |at| at.max(last_seen_at));
            }
        };
        let removed = until_true(&controller, |state| !state.dr.sites.contains_key(&site));
        tokio::select! {
            () = silent => {}
            _ = removed => {}
        }
    }))
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_remote_error_names_the_site_and_unavailable_becomes_aborted() {
        let error = named("west", &Error::unavailable("not\nthe leader"));
        assert_eq!(
            (error.kind(), error.message()),
            (ErrorKind::Aborted, "site west: not the leader")
        );
        assert_eq!(named("west", &Error::not_found("gone")).kind(), ErrorKind::NotFound);
    }

    #[tokio::test]
    async fn a_silent_address_does_not_hide_the_leader() {
        let calls = [pending().boxed(), ready(Ok::<u8, Error>(7)).boxed()];
        let calls = calls.into_iter().map(|call| (String::new(), call)).collect();
        assert_eq!(first_answer(calls).now_or_never().unwrap().unwrap(), 7);
    }

    #[tokio::test]
    async fn a_refusal_is_preferred_to_the_answer_of_a_follower() {
        let answers = [Error::denied("expired"), Error::unavailable("not the leader")];
        let calls = answers.map(|error| (String::new(), ready(Err::<(), _>(error))));
        assert_eq!(first_answer(calls.into()).await.unwrap_err().message(), "expired");
    }
}
