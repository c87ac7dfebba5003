//! The certificate and the TLS configuration of the web port.

use std::sync::Arc;
use std::time::SystemTime;

use rcgen::SanType;
use rustls::ServerConfig;
use rustls::version::{TLS12, TLS13};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};

use crate::ca::{Ca, CaError, Validity, not_after};
use crate::tls::provider;

/// The lifetime of the web certificate. Including the one day by which it is backdated, it stays within the 398 days
/// that all browsers accept.
pub const WEB_CERTIFICATE_DAYS: u64 = 365;
/// The suffix of the DNS names by which members verify each other.
const MEMBER_DOMAIN: &str = ".bellwether.internal";

/// Why there is no certificate for the web port.
#[derive(Debug, thiserror::Error)]
pub enum WebCertificateError {
    #[error("`{0}` is not a host name or an IP address that the web port can have")]
    Name(String),
    #[error(transparent)]
    Issue(#[from] CaError),
    #[error("the certificate file has no valid certificate in PEM format")]
    Certificate,
    #[error("the key file has no unencrypted private key in PEM format")]
    Key,
    #[error("the key is not that of the first certificate, or its type is not supported: {0}")]
    Unusable(#[from] rustls::Error),
}

/// A certificate with its key, ready to serve TLS 1.2 and 1.3. It asks for no client certificate.
pub struct WebCertificate {
    pub config: Arc<ServerConfig>,
    pub not_after: SystemTime,
}

impl WebCertificate {
    /// Issues a certificate from the cluster's CA. It is valid only for the web port: members accept it neither as a
    /// client nor as a server certificate.
    pub fn issue(ca: &Ca, names: &[String], now: SystemTime) -> Result<Self, WebCertificateError> {
        let names = names.iter().map(|name| alternative_name(name)).collect::<Result<_, _>>()?;
        let (certificate, key) = ca.issue_web(names, Validity::days(now, WEB_CERTIFICATE_DAYS))?;
        let key = PrivatePkcs8KeyDer::from(key.serialize_der());
        Self::new(vec![certificate, ca.certificate().clone()], key.into())
    }

    /// The operator's own certificate, followed by its intermediates.
    pub fn from_pem(chain: &str, key: &str) -> Result<Self, WebCertificateError> {
        let chain = CertificateDer::pem_slice_iter(chain.as_bytes()).collect::<Result<_, _>>();
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes());
        Self::new(
            chain.map_err(|_| WebCertificateError::Certificate)?,
            key.map_err(|_| WebCertificateError::Key)?,
        )
    }

    /// Checks a name before it is given to [`WebCertificate::issue`].
    pub fn check_name(name: &str) -> Result<(), WebCertificateError> {
        alternative_name(name).map(drop)
    }

    fn new(
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
    ) -> Result<Self, WebCertificateError> {
        let not_after = chain.first().and_then(|first| not_after(first).ok());
        let not_after = not_after.ok_or(WebCertificateError::Certificate)?;
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13, &TLS12])?
            .with_no_client_auth()
            .with_single_cert(chain, key)?;
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(Self { config: Arc::new(config), not_after })
    }
}

fn alternative_name(name: &str) -> Result<SanType, WebCertificateError> {
    let plain = name.trim_end_matches('.').to_ascii_lowercase();
    let parsed = match ServerName::try_from(plain.as_str()) {
        Ok(ServerName::IpAddress(address)) => Some(SanType::IpAddress(address.into())),
        Ok(_) if !plain.ends_with(MEMBER_DOMAIN) => {
            plain.as_str().try_into().ok().map(SanType::DnsName)
        }
        _ => None,
    };
    parsed.ok_or_else(|| WebCertificateError::Name(name.to_owned()))
}

#[cfg(test)]
mod tests {
    use bellwether_types::ClusterId;
    use rustls::RootCertStore;
    use rustls::client::WebPkiServerVerifier;
    use rustls::client::danger::ServerCertVerifier;
    use rustls::server::WebPkiClientVerifier;
    use rustls_pki_types::UnixTime;

    use super::*;
    use crate::disk::certificate_to_pem;
    use crate::{ServerIdentity, peer_identity};

    fn issue(names: &[&str]) -> (Ca, CertificateDer<'static>, String) {
        let ca = Ca::create(ClusterId::from_uuid(uuid::Uuid::now_v7()), "lab").unwrap();
        let names = names.iter().map(|name| alternative_name(name).unwrap()).collect();
        let (certificate, key) = ca.issue_web(names, Validity::days(SystemTime::now(), 1)).unwrap();
        (ca, certificate, key.serialize_pem())
    }

    #[test]
    fn web_certificate_is_valid_only_for_its_names_and_the_web_port() {
        let (ca, certificate, _) = issue(&["10.0.0.1", "Console.Example.com."]);
        let mut roots = RootCertStore::empty();
        roots.add(ca.certificate().clone()).unwrap();
        let (roots, now) = (Arc::new(roots), UnixTime::now());
        let servers = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider());
        let servers = servers.build().unwrap();
        let serves = |name: &str| {
            servers
                .verify_server_cert(&certificate, &[], &name.try_into().unwrap(), &[], now)
                .is_ok()
        };
        assert!(serves("10.0.0.1") && serves("console.example.com") && !serves("10.0.0.2"));
        for member in [ServerIdentity::AnyController, ServerIdentity::Agent(1)] {
            assert!(!serves(&member.dns_name()));
            assert!(WebCertificate::check_name(&member.dns_name().to_uppercase()).is_err());
        }
        let clients =
            WebPkiClientVerifier::builder_with_provider(roots, provider()).build().unwrap();
        assert!(clients.verify_client_cert(&certificate, &[], now).is_err());
        assert!(peer_identity(&[certificate], ca.cluster()).is_err());
    }

    #[test]
    fn operator_supplied_files_are_validated() {
        let ((_, certificate, key), (_, _, other_key)) = (issue(&["a"]), issue(&["b"]));
        let chain = certificate_to_pem(&certificate);
        let problem = |chain, key| WebCertificate::from_pem(chain, key).err();
        assert!(problem(&chain, &key).is_none());
        assert!(matches!(problem(&key, &key), Some(WebCertificateError::Certificate)));
        assert!(matches!(problem(&chain, &chain), Some(WebCertificateError::Key)));
        assert!(matches!(problem(&chain, &other_key), Some(WebCertificateError::Unusable(_))));
    }
}
