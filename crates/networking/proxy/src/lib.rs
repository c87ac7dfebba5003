//! The section `[proxy]` of a host's settings, connections that follow it, and the servers that they trust.
//!
//! Only HTTPS goes through the proxy, in a CONNECT tunnel, so the proxy sees neither requests nor credentials.
#![forbid(unsafe_code)]

mod trust;

use std::fmt;
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bellwether_types::network::Cidr;
use http::{HeaderValue, Uri};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::rt::TokioIo;
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use tokio::net::TcpStream;
use tower::{BoxError, Service, ServiceExt};
pub use trust::Trust;

/// The settings for an outbound HTTPS proxy. By default there is no proxy.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ProxySettings {
    pub url: Option<ProxyUrl>,
    /// The domains, addresses and subnets that are reached directly. A domain includes those below it.
    pub except: Vec<String>,
}

impl ProxySettings {
    /// The proxy for a destination, or `None` if that is reached directly.
    pub fn for_destination(&self, destination: &Uri) -> Option<&ProxyUrl> {
        let host = destination.host()?.trim_matches(['[', ']']).to_ascii_lowercase();
        let is_direct = destination.scheme_str() != Some("https")
            || self.except.iter().any(|exception| covers(exception.trim(), &host));
        if is_direct { None } else { self.url.as_ref() }
    }
}

/// Whether the variable `no_proxy` or `NO_PROXY` exempts a host. Only the programs on an operator's machine ask this.
pub fn is_exempt_by_environment(host: &str) -> bool {
    let mut lists = ["no_proxy", "NO_PROXY"].into_iter().filter_map(|it| std::env::var(it).ok());
    lists.any(|list| is_listed(&list, host))
}

/// Whether a list of exceptions covers a host. As for curl, commas and spaces separate them, and `*` covers all.
fn is_listed(list: &str, host: &str) -> bool {
    let host = host.trim_matches(['[', ']']).to_ascii_lowercase();
    let mut exceptions = list.split([',', ' ', '\t']).filter(|it| !it.is_empty());
    exceptions.any(|exception| exception == "*" || covers(exception, &host))
}

fn covers(exception: &str, host: &str) -> bool {
    if let Ok(address) = host.parse() {
        return exception.parse().is_ok_and(|subnet| contains(subnet, address));
    }
    let domain = exception.trim_start_matches(['*', '.']).to_ascii_lowercase();
    host.strip_suffix(&domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

/// Whether the address is in the subnet.
pub fn contains(subnet: Cidr, address: IpAddr) -> bool {
    let common_bits = match (subnet.address(), address) {
        (IpAddr::V4(base), IpAddr::V4(other)) => (base.to_bits() ^ other.to_bits()).leading_zeros(),
        (IpAddr::V6(base), IpAddr::V6(other)) => (base.to_bits() ^ other.to_bits()).leading_zeros(),
        _ => return false,
    };
    common_bits >= u32::from(subnet.prefix())
}

/// `http://[USER:PASSWORD@]HOST:PORT`. Its `Debug` form leaves the credentials out.
#[derive(Clone, Deserialize)]
#[serde(try_from = "String")]
pub struct ProxyUrl {
    text: String,
    address: Uri,
    port: u16,
    authorization: Option<HeaderValue>,
}

#[derive(Debug, thiserror::Error)]
#[error("write the proxy as http://HOST:PORT or http://USER:PASSWORD@HOST:PORT")]
pub struct InvalidProxy;

impl ProxyUrl {
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// The URL with its credentials.
    pub fn secret_text(&self) -> &str {
        &self.text
    }
}

impl TryFrom<String> for ProxyUrl {
    type Error = InvalidProxy;

    fn try_from(text: String) -> Result<Self, InvalidProxy> {
        let rest = text.strip_prefix("http://").ok_or(InvalidProxy)?;
        let (credentials, server) = rest.rsplit_once('@').unwrap_or(("", rest));
        let address: Uri = format!("http://{server}").parse().map_err(|_| InvalidProxy)?;
        let is_bare = address.path() == "/" && address.query().is_none();
        if !is_bare {
            return Err(InvalidProxy);
        }
        let port = address.port_u16().ok_or(InvalidProxy)?;
        let mut authorization = None;
        if !credentials.is_empty() {
            let encoded = BASE64_STANDARD.encode(Vec::from_iter(percent_decode_str(credentials)));
            authorization = HeaderValue::try_from(format!("Basic {encoded}")).ok();
        }
        Ok(Self { text, address, port, authorization })
    }
}

impl fmt::Debug for ProxyUrl {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.address)
    }
}

/// Opens the TCP connections of an HTTP client.
#[derive(Clone, Debug)]
pub struct Connector(pub ProxySettings);

impl Service<Uri> for Connector {
    type Response = TokioIo<TcpStream>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, BoxError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, destination: Uri) -> Self::Future {
        Box::pin(connect(self.0.for_destination(&destination).cloned(), destination))
    }
}

async fn connect(
    proxy: Option<ProxyUrl>,
    destination: Uri,
) -> Result<TokioIo<TcpStream>, BoxError> {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    let Some(ProxyUrl { address, authorization, .. }) = proxy else {
        return Ok(tcp.oneshot(destination).await?);
    };
    let mut tunnel = Tunnel::new(address.clone(), tcp);
    if let Some(authorization) = authorization {
        tunnel = tunnel.with_auth(authorization);
    }
    tunnel.oneshot(destination).await.map_err(|error| {
        let causes =
            std::iter::successors(Some(&error as &dyn std::error::Error), |&it| it.source());
        let cause = causes.last().map(ToString::to_string).unwrap_or_default();
        format!("the proxy {address} opened no tunnel: {cause}").into()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_https_to_hosts_without_an_exception_uses_the_proxy() {
        let url = ProxyUrl::try_from("http://proxy.invalid:3128".to_owned()).ok();
        let except = [".Example.com", "10.0.0.0/8", "::1", "fd00::/64"].map(String::from).into();
        let settings = ProxySettings { url, except };
        let is_proxied = |url: &str| settings.for_destination(&url.parse().unwrap()).is_some();
        let proxied =
            ["https://notexample.com", "https://11.0.0.1:9000", "https://[fd00:0:0:1::1]"];
        assert!(proxied.into_iter().all(is_proxied));
        for direct in [
            "http://other.invalid",
            "https://example.com",
            "https://s3.example.com",
            "https://10.1.2.3",
            "https://[::1]:9000",
            "https://[fd00::7]",
        ] {
            assert!(!is_proxied(direct), "{direct}");
        }
    }

    #[test]
    fn no_proxy_may_have_spaces_domains_and_subnets() {
        let list = "a.test, b.test ,, 10.0.0.0/8 ::1";
        for host in ["a.test", "B.test", "www.b.test", "10.1.2.3", "[::1]"] {
            assert!(is_listed(list, host), "{host}");
        }
        for host in ["c.test", "ab.test", "c.test.", "11.0.0.1"] {
            assert!(!is_listed(list, host), "{host}");
        }
        assert!(is_listed(" * ", "c.test"));
    }

    #[test]
    fn a_proxy_has_a_port_and_hides_its_password() {
        let parse = |text: &str| ProxyUrl::try_from(text.to_owned());
        let proxy = parse("http://ann:p%40ss@proxy.invalid:3128/").unwrap();
        assert_eq!(proxy.authorization.as_ref().unwrap(), "Basic YW5uOnBAc3M=");
        assert_eq!(format!("{proxy:?}"), "http://proxy.invalid:3128/");
        for bad in ["", "proxy:3128", "http://proxy", "https://proxy:1", "http://proxy:1/a.pac"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}
