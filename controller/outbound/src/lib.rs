//! Clients of the servers that a cluster talks to: LDAP, OpenID Connect, mail and webhooks.
//!
//! Their settings are the messages of the API, with the secrets filled in. Every exchange has a timeout, none follows a
//! redirect or a referral, and no error contains a secret.
#![forbid(unsafe_code)]

mod https;
pub mod ldap;
pub mod mail;
mod notice;
pub mod oidc;
mod smtp;
mod tls;
pub mod webhook;

use std::time::Duration;

use bellwether_types::text::{excerpt, shorten};
pub use notice::Notice;
use openidconnect::url::Url;

const ERROR_CHARS_MAX: usize = 500;

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    /// A setting or a request cannot be used.
    #[error("{0}")]
    Invalid(String),
    /// The server does not accept the user.
    #[error("{0}")]
    Refused(String),
    /// The server cannot be reached, or its answer cannot be used.
    #[error("{0}")]
    Failed(String),
}

pub type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    fn failed(operation: &str, error: &(dyn std::error::Error + 'static)) -> Self {
        let mut text = error.to_string();
        for cause in std::iter::successors(error.source(), |&it| it.source()) {
            let cause = cause.to_string();
            if !text.contains(&cause) {
                text = format!("{text}: {cause}");
            }
        }
        let remedy = tls::remedy(error).map(|remedy| format!("; {remedy}")).unwrap_or_default();
        Self::Failed(format!("cannot {operation}: {}{remedy}", shorten(&text, ERROR_CHARS_MAX)))
    }
}

async fn within<T>(timeout: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    let late = |_| Error::Failed(format!("no answer within {} s", timeout.as_secs()));
    tokio::time::timeout(timeout, work).await.map_err(late)?
}

/// A server address, given as `SCHEME://HOST[:PORT]`, or as `SCHEMEs://HOST[:PORT]` for implicit TLS.
struct Server {
    host: String,
    port: Option<u16>,
    is_tls: bool,
}

impl Server {
    fn parse(text: &str, scheme: &str) -> Result<Self> {
        let parse = || {
            let url = Url::parse(text).ok().filter(is_bare)?;
            let suffix = url.scheme().strip_prefix(scheme)?;
            let host = url.host_str().filter(|host| !host.is_empty())?;
            let host = host.trim_matches(['[', ']']).to_owned();
            let is_valid = matches!(suffix, "" | "s") && matches!(url.path(), "" | "/");
            is_valid.then(|| Self { host, port: url.port(), is_tls: suffix == "s" })
        };
        parse().ok_or_else(|| {
            // Leave the text before an `@` out of the error, because it may be a password.
            let shown = excerpt(text.rsplit('@').next().unwrap_or_default());
            Error::Invalid(format!(
                "`{shown}` is not a server's address; write {scheme}s://HOST[:PORT] or {scheme}://HOST[:PORT]"
            ))
        })
    }
}

fn has_credentials(url: &Url) -> bool {
    !url.username().is_empty() || url.password().is_some()
}

/// Whether a URL has no credentials, query or fragment.
fn is_bare(url: &Url) -> bool {
    !has_credentials(url) && url.query().is_none() && url.fragment().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_url_may_contain_only_a_scheme_a_host_and_a_port() {
        let server = Server::parse("ldaps://[::1]:1636", "ldap").unwrap();
        assert_eq!((server.host.as_str(), server.port, server.is_tls), ("::1", Some(1636), true));
        assert!(!Server::parse("ldap://localhost/", "ldap").unwrap().is_tls);
        for bad in
            ["localhost", "ldap:", "ldap:///", "ldapi://x", "ldap://x/y", "ldap://a:hunter2@x"]
        {
            let error = Server::parse(bad, "ldap").err().unwrap().to_string();
            assert!(!error.contains("hunter2"), "{error}");
        }
    }
}
