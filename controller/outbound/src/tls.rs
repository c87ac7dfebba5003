//! Chooses the trusted root certificates: only the configured CA if there is one, and otherwise the host's roots.

use std::sync::{Arc, LazyLock};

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

#[allow(deprecated, reason = "rustls prefers aws-lc, but ring is our only provider")]
pub fn config(ca_pem: &str) -> Result<ClientConfig> {
    let roots = if ca_pem.is_empty() { Arc::clone(&HOST_ROOTS) } else { Arc::new(roots(ca_pem)?) };
    let builder =
        ClientConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
    let builder = builder.with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| Error::failed("set up TLS", &error))?;
    Ok(builder.with_root_certificates(roots).with_no_client_auth())
}

/// Parses the CA certificates. A private key in `ca_pem` is refused, because the CA is shown in listings.
pub fn roots(ca_pem: &str) -> Result<RootCertStore> {
    let certificates: Vec<_> =
        CertificateDer::pem_slice_iter(ca_pem.as_bytes()).map_while(|it| it.ok()).collect();
    let mut roots = RootCertStore::empty();
    let (added, _) = roots.add_parsable_certificates(certificates);
    if added > 0 && added == ca_pem.matches("-----BEGIN ").count() {
        Ok(roots)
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
                "the server needs an X.509 version 3 certificate that is not a CA's, with its name as subjectAltName",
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
