//! The caller of a request: its credential, and the identity and rights that the leader derives from it.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use bellwether_core::Actor;
use bellwether_core::access::auth::Rights;
use bellwether_types::hex;
use x509_parser::prelude::{FromDer, X509Certificate};
use x509_parser::time::ASN1Time;

use crate::base::error::Error;

/// The proof of identity that came with a request.
#[derive(Clone, PartialEq, Eq)]
pub enum Credential {
    Anonymous,
    Certificate(Certificate),
    /// The secret of a session or an API token.
    Bearer(String),
}

impl fmt::Debug for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Anonymous => f.write_str("Anonymous"),
            Self::Certificate(certificate) => certificate.fmt(f),
            Self::Bearer(_) => f.write_str("Bearer(..)"),
        }
    }
}

/// An administrator certificate that the cluster's CA has issued.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Certificate {
    pub name: String,
    /// The serial number, in lower-case hexadecimal. It is empty, and the validity times are 0, if a controller of the
    /// first release forwarded the request.
    pub serial: String,
    /// The start and the end of its validity, in Unix milliseconds.
    pub not_before_ms: u64,
    pub not_after_ms: u64,
}

/// Reads the serial number and the validity from a certificate.
pub fn presented_certificate(name: String, der: &[u8]) -> Option<Certificate> {
    let (_, parsed) = X509Certificate::from_der(der).ok()?;
    let ms = |time: ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0).saturating_mul(1000);
    Some(Certificate {
        name,
        serial: hex::encode(&parsed.serial.to_bytes_be()),
        not_before_ms: ms(parsed.validity().not_before),
        not_after_ms: ms(parsed.validity().not_after),
    })
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CallerKind {
    Anonymous,
    Certificate,
    Token,
    Local,
    Ldap,
    Oidc,
}

impl CallerKind {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Anonymous => "anonymous",
            Self::Certificate => "certificate",
            Self::Token => "token",
            Self::Local => "local",
            Self::Ldap => "ldap",
            Self::Oidc => "oidc",
        }
    }
}

/// An authenticated caller. The guard puts one into the extensions of each request that it admits.
#[derive(Clone, Debug)]
pub struct Caller {
    /// The name in tasks, events and the audit log: a certificate's or a user's name, or `token:NAME`.
    pub name: String,
    pub kind: CallerKind,
    pub rights: Arc<Rights>,
    pub credential: Credential,
    /// The client's address, not that of a forwarding controller.
    pub address: IpAddr,
}

impl Caller {
    pub fn of<T>(request: &tonic::Request<T>) -> Result<&Self, Error> {
        let caller = request.extensions().get();
        caller.ok_or_else(|| Error::internal("the request has not been authorised"))
    }

    /// The caller's name, which `serve!` passes to a handler as its `by` argument. The text always parses as
    /// [`Actor::User`].
    pub fn by(&self) -> String {
        Actor::user(self.kind.as_str(), &self.name).into()
    }

    /// The name of the API token, if the caller has used one.
    pub fn token_name(&self) -> Option<&str> {
        if self.kind == CallerKind::Token { self.name.strip_prefix("token:") } else { None }
    }

    /// A copy of this caller, which `serve!` passes to a handler as its `caller` argument.
    pub fn caller(&self) -> Self {
        self.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_named_cluster_is_not_mistaken_for_the_cluster() {
        let by = |name: &str, kind| {
            let (credential, address) = (Credential::Anonymous, [127, 0, 0, 1].into());
            Caller { name: name.into(), kind, rights: Arc::default(), credential, address }.by()
        };
        assert_eq!(by("ann", CallerKind::Local), "ann");
        assert_eq!(by("cluster", CallerKind::Local), "local:cluster");
        assert_eq!(by("cluster", CallerKind::Certificate), "certificate:cluster");
    }
}
