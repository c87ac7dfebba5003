//! Downloads a file over HTTP or HTTPS.

use std::net::{IpAddr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bellwether_proxy::ProxySettings;
use bellwether_types::network::Cidr;
use bellwether_types::text::excerpt;
use ureq::config::Config;
use ureq::http::header::{IF_RANGE, LOCATION, RANGE, TRANSFER_ENCODING};
use ureq::http::{Response, StatusCode, Uri};
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::unversioned::resolver::{ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{DefaultConnector, NextTimeout};
use ureq::{Agent, Body, Proxy};

use crate::reconnect::{BACKOFF, reconnecting};
use crate::resume::{Partial, version};
use crate::{Destination, Error, Job};

const REDIRECTS_MAX: usize = 10;
/// How long a server may be silent. The download as a whole has no time limit.
const STALL_TIMEOUT: Option<Duration> = Some(Duration::from_secs(60));
const STEP: &str = "downloading";
/// The answers of a server that is overloaded or restarting.
const TRANSIENT_STATUSES: [StatusCode; 4] = [
    StatusCode::TOO_MANY_REQUESTS,
    StatusCode::BAD_GATEWAY,
    StatusCode::SERVICE_UNAVAILABLE,
    StatusCode::GATEWAY_TIMEOUT,
];

/// How many addresses of a server are tried.
const ADDRESSES_MAX: usize = 8;
/// The IPv6 address of EC2's metadata service. Unlike the IPv4 address, it is not link-local.
const EC2_METADATA: Ipv6Addr = Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254);

/// Which servers a download may reach, and through which proxy.
pub enum Reach {
    /// For an operator's own machine: any server, through the proxy that the environment names.
    Anywhere,
    /// For downloads on a node. API callers must not be able to reach the node's local services or its cloud metadata
    /// server through a download.
    Remote { proxy: Box<ProxySettings>, allowed: Vec<Cidr> },
}

/// Downloads the rest of the file if the server still has the version that `to` holds, and otherwise the whole file.
/// Reconnects if the connection breaks.
///
/// Returns whether the protocol marked the end of the data. Without such a mark, a broken connection looks the same as
/// a complete download.
pub(crate) fn download(
    job: &Job,
    url: &Uri,
    reach: &Reach,
    to: &mut dyn Destination,
) -> Result<bool, Error> {
    job.report(STEP, 0, 0)?;
    reconnecting(job, &BACKOFF, to, |to| attempt(job, url, reach, to))
}

fn attempt(job: &Job, url: &Uri, reach: &Reach, to: &mut dyn Destination) -> Result<bool, Error> {
    let mut url = url.clone();
    for _ in 0..=REDIRECTS_MAX {
        let (response, rest) = request(&reach.agent(&url)?, &url, Partial::of(to, &url))?;
        if let Some(Range { start, end }) = rest {
            let bytes = receive(job, response.into_body(), to, start, end)?;
            if bytes != end {
                let reason = format!("it has {bytes} bytes, but the server announced {end}");
                return Err(Error::Download { reason, is_transient: bytes < end });
            }
            return Ok(true);
        }
        let status = response.status();
        let location = response.headers().get(LOCATION).and_then(|value| value.to_str().ok());
        match location {
            Some(location) if status.is_redirection() => url = redirect(&url, location)?,
            _ if status == StatusCode::OK => {
                let length = response.body().content_length();
                let is_delimited =
                    length.is_some() || response.headers().contains_key(TRANSFER_ENCODING);
                to.restart(&version(&url, response.headers())).map_err(job.unwritable())?;
                receive(job, response.into_body(), to, 0, length.unwrap_or(0))?;
                return Ok(is_delimited);
            }
            _ => {
                let reason = format!("the server answered {status}");
                let is_transient = TRANSIENT_STATUSES.contains(&status);
                return Err(Error::Download { reason, is_transient });
            }
        }
    }
    Err(failed(format!("the server redirected more than {REDIRECTS_MAX} times")))
}

/// Requests a file. If the server resumes the interrupted download `partial`, this also returns the range of bytes in
/// the response.
fn request(
    agent: &Agent,
    url: &Uri,
    partial: Option<Partial>,
) -> Result<(Response<Body>, Option<Range<u64>>), Error> {
    if let Some(partial) = partial {
        let ranged = agent.get(url).header(RANGE, format!("bytes={}-", partial.bytes));
        let ranged = ranged.header(IF_RANGE, partial.validator.as_str());
        let response = ranged.call().map_err(transient)?;
        let status = response.status();
        if status == StatusCode::OK
            || status.is_redirection()
            || TRANSIENT_STATUSES.contains(&status)
        {
            return Ok((response, None));
        }
        if status == StatusCode::PARTIAL_CONTENT
            && let Some(rest) = partial.rest(response.headers())
        {
            return Ok((response, Some(rest)));
        }
    }
    Ok((agent.get(url).call().map_err(transient)?, None))
}

/// Stores a body from the offset `start` on, and returns the size of the file.
fn receive(
    job: &Job,
    body: Body,
    to: &dyn Destination,
    start: u64,
    total_bytes: u64,
) -> Result<u64, Error> {
    let from = job.meter(STEP, start, total_bytes, body.into_reader());
    let stored = job.store_in(to.file(), start, STEP, from, |offset| to.advance(offset));
    stored.map_err(|error| match error {
        Error::Io { source, .. } => transient(format!("it is incomplete ({source})")),
        other => other,
    })
}

fn failed(reason: impl ToString) -> Error {
    Error::Download { reason: reason.to_string(), is_transient: false }
}

fn transient(reason: impl ToString) -> Error {
    Error::Download { reason: reason.to_string(), is_transient: true }
}

/// Resolves a redirect's target. Redirects are followed here and not by ureq, because ureq would allow a downgrade from
/// https to http if the first URL was http.
fn redirect(from: &Uri, location: &str) -> Result<Uri, Error> {
    let scheme = from.scheme_str().unwrap_or_default();
    let origin = format!("{scheme}://{}", from.authority().map_or("", |it| it.as_str()));
    let has_scheme = location.split(['/', '?']).next().is_some_and(|first| first.contains(':'));
    let absolute = match location {
        _ if has_scheme => location.to_owned(),
        _ if location.starts_with("//") => format!("{scheme}:{location}"),
        _ if location.starts_with('/') => format!("{origin}{location}"),
        _ if location.starts_with('?') => format!("{origin}{}{location}", from.path()),
        _ => format!("{origin}{}/{location}", from.path().rsplit_once('/').unwrap_or_default().0),
    };
    let refuse = |why| failed(format!("the server redirected to `{}`, {why}", excerpt(location)));
    let to: Uri = absolute.parse().map_err(|_| refuse("which is not a URL"))?;
    match (scheme, to.scheme_str()) {
        (_, Some("https")) | ("http", Some("http")) => Ok(to),
        _ => Err(refuse("which is not an https URL")),
    }
}

impl Reach {
    /// Creates the HTTP client for one request. Each redirect gets a new client, so that its target is checked like the
    /// first URL.
    fn agent(&self, url: &Uri) -> Result<Agent, Error> {
        let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
        let Self::Remote { proxy, allowed } = self else {
            // Bypass the proxy for local addresses, because the proxy would connect to its own loopback interface.
            let is_local =
                host == "localhost" || host.parse().is_ok_and(|it: IpAddr| it.is_loopback());
            let is_direct = is_local || bellwether_proxy::is_exempt_by_environment(host);
            return Ok(config(if is_direct { None } else { Proxy::try_from_env() }).new_agent());
        };
        let port =
            url.port_u16().unwrap_or(if url.scheme_str() == Some("https") { 443 } else { 80 });
        let resolved = (host, port).to_socket_addrs().map(Vec::from_iter);
        let addresses = resolved.iter().flatten().map(|it| it.ip().to_canonical());
        let is_allowed =
            |address| allowed.iter().any(|it| bellwether_proxy::contains(*it, address));
        if let Some(address) = addresses.into_iter().find(|it| is_local(*it) && !is_allowed(*it)) {
            return Err(Error::LocalAddress(address));
        }
        // Behind a proxy, this host may be unable to resolve outside names.
        if let Some(proxy) = proxy.for_destination(url) {
            return Ok(config(Some(Proxy::new(proxy.secret_text()).map_err(failed)?)).new_agent());
        }
        let resolved =
            resolved.map_err(|error| transient(format!("{}: {error}", excerpt(host))))?;
        Ok(Agent::with_parts(config(None), DefaultConnector::default(), Checked(resolved)))
    }
}

/// Whether the address belongs to this host itself, or can be reached only from its local link.
fn is_local(address: IpAddr) -> bool {
    match address {
        // Linux treats 0.0.0.0 as this host.
        IpAddr::V4(it) => it.is_loopback() || it.is_link_local() || it.octets()[0] == 0,
        IpAddr::V6(it) => {
            it.is_loopback()
                || it.is_unicast_link_local()
                || it.is_unspecified()
                || it == EC2_METADATA
        }
    }
}

/// A resolver that returns only the addresses that were already checked. A second DNS lookup could return others.
#[derive(Debug)]
struct Checked(Vec<SocketAddr>);

impl Resolver for Checked {
    fn resolve(
        &self,
        _: &Uri,
        _: &Config,
        _: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        let mut addresses = self.empty();
        self.0.iter().take(ADDRESSES_MAX).for_each(|address| addresses.push(*address));
        Ok(addresses)
    }
}

fn config(proxy: Option<Proxy>) -> Config {
    Agent::config_builder()
        .tls_config(tls())
        .proxy(proxy)
        .user_agent(concat!("bell/", env!("CARGO_PKG_VERSION")))
        .http_status_as_error(false)
        .max_redirects(0)
        .timeout_resolve(STALL_TIMEOUT)
        .timeout_connect(STALL_TIMEOUT)
        .timeout_per_read(STALL_TIMEOUT)
        .timeout_per_write(STALL_TIMEOUT)
        .build()
}

/// Trusts the system's roots, or those that `SSL_CERT_FILE` and `SSL_CERT_DIR` name.
#[allow(deprecated, reason = "rustls prefers aws-lc, but ring is our only provider")]
fn tls() -> TlsConfig {
    let found = rustls_native_certs::load_native_certs().certs;
    let roots: Vec<_> = found.iter().map(|der| Certificate::from_der(der).to_owned()).collect();
    TlsConfig::builder()
        .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .root_certs(RootCerts::new_with_certs(&roots))
        .build()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_refuses_local_addresses_in_any_spelling_unless_they_are_allowed() {
        let allowed = vec!["127.0.0.2/32".parse().unwrap()];
        let reach = Reach::Remote { proxy: Box::default(), allowed };
        // `agent` only creates an HTTP client, so this test connects to none of these addresses.
        let is_refused = |host: &str| {
            let agent = reach.agent(&format!("http://{host}/a").parse().unwrap());
            matches!(agent, Err(Error::LocalAddress(_)))
        };
        let local = "localhost 127.0.0.1 127.1 2130706433 0.0.0.0 [::1] [::] [::ffff:127.0.0.1] 169.254.0.1 [fe80::1]";
        local.split(' ').for_each(|host| assert!(is_refused(host), "{host}"));
        for host in ["127.0.0.2", "192.0.2.1", "[2001:db8::1]"] {
            assert!(!is_refused(host), "{host}");
        }
    }

    #[test]
    fn a_redirect_is_resolved_and_never_leaves_https() {
        let from: Uri = "https://localhost/a/b.img?x".parse().unwrap();
        for (location, to) in [
            ("c.img", "https://localhost/a/c.img"),
            ("/c.img", "https://localhost/c.img"),
            ("?y=a:b", "https://localhost/a/b.img?y=a:b"),
            ("//localhost:8/c", "https://localhost:8/c"),
            ("https://localhost:8/c", "https://localhost:8/c"),
        ] {
            assert_eq!(redirect(&from, location).unwrap().to_string(), to);
        }
        for location in ["http://localhost/c", "HTTP://localhost/c", "ftp://localhost/c"] {
            let error = redirect(&from, location).unwrap_err().to_string();
            assert!(error.contains("not an https URL"), "{error}");
        }
    }
}
