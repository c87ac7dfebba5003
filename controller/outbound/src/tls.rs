//! Chooses the trusted root certificates: only the configured CA if there is one, and otherwise the host's roots.

use std::sync::{Arc, LazyLock};

use bellwether_proxy::Trust;
use rustls::pki_types::{CertificateDer, pem::PemObject};
use rustls::{CertificateError, ClientConfig, RootCertStore};

use crate::{Error, Result};

/// The host's root certificates. They are read only once, because anyone can make the leader open a TLS connection by
/// trying to log in, and each attempt would otherwise read them again.
static HOST_ROOTS: LazyLock<Arc<RootCertStore>> = LazyLock::new(|| {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    Arc::new(roots)
});

pub fn config(ca_pem: &str) -> Result<ClientConfig> {
    trust(ca_pem)?.client_config().map_err(|error| Error::failed("set up TLS", &error))
}

/// Parses the CA certificates. A private key in `ca_pem` is refused, because the CA is shown in listings.
pub fn trust(ca_pem: &str) -> Result<Trust> {
    if ca_pem.is_empty() {
        return Ok(Trust::new(Arc::clone(&HOST_ROOTS), Vec::new()));
    }
    let certificates: Vec<_> =
        CertificateDer::pem_slice_iter(ca_pem.as_bytes()).map_while(|it| it.ok()).collect();
    let mut roots = RootCertStore::empty();
    let (added, _) = roots.add_parsable_certificates(certificates.iter().cloned());
    if added > 0 && added == ca_pem.matches("-----BEGIN ").count() {
        Ok(Trust::new(Arc::new(roots), certificates))
    } else {
        Err(Error::Invalid("the CA must be certificates in PEM format, and nothing else".into()))
    }
}

/// Returns advice for the operator if the error was caused by the server's certificate.
pub fn remedy(error: &(dyn std::error::Error + 'static)) -> Option<&'static str> {
    if let Some(rustls::Error::InvalidCertificate(problem)) = error.downcast_ref() {
        return match problem {
            CertificateError::UnknownIssuer => {
                Some("give the certificate of its CA with --ca-file")
            }
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
                Some(
                    "use a name from the certificate's subjectAltName, or reissue it with this name there: the common \
                 name does not count",
                )
            }
            CertificateError::Other(_) => Some(
                "the server needs an X.509 version 3 certificate; if it is self-signed, give it with --ca-file",
            ),
            _ => None,
        };
    }
    // `io::Error::source` skips the wrapped error, so get that explicitly.
    match error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref) {
        Some(wrapped) => remedy(wrapped),
        None => remedy(error.source()?),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
    use rustls::pki_types::PrivateKeyDer;
    use tokio_rustls::TlsAcceptor;

    use super::*;

    /// A certificate for 127.0.0.1 like that of `openssl req -x509`, in PEM, and a server that presents it.
    #[allow(deprecated, reason = "rustls prefers aws-lc, but ring is our only provider")]
    pub fn self_signed() -> (String, TlsAcceptor) {
        let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let certificate = params.self_signed(&key).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = rustls::ServerConfig::builder_with_provider(provider);
        let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
        let config = config.with_single_cert(vec![certificate.der().clone()], key).unwrap();
        (certificate.pem(), TlsAcceptor::from(Arc::new(config)))
    }
}
