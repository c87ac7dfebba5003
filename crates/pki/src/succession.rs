//! Certificate helpers that clients and the leader need during a rotation of the CA.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use bellwether_types::{ClusterId, hex};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::ca::{not_after, verify_issued};
use crate::disk;
use crate::files::IdentityFiles;
use crate::identity::{Identity, PeerError, parse, peer_identity};
use crate::tls::{TlsError, client_config, provider, roots_of};

/// A certificate is renewed this long before it expires, so that a host can be off for months and still return.
const RENEW_BEFORE: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Whether a certificate should be renewed: it expires soon, and its CA stays valid long enough for a renewal to extend
/// the certificate.
pub fn is_renewal_due(certificate_pem: &str, ca_pem: &str, now: SystemTime) -> bool {
    let end = |pem| disk::one_certificate(pem).and_then(|it| not_after(&it)).ok();
    let ends = end(certificate_pem).zip(end(ca_pem));
    ends.is_some_and(|(own, ca)| own < now + RENEW_BEFORE && own < ca)
}

/// The identity in a certificate. Its signature is not checked.
pub fn identity_of(certificate_pem: &str, cluster: ClusterId) -> Result<Identity, PeerError> {
    peer_identity(&[disk::one_certificate(certificate_pem)?], cluster)
}

/// The serial number of a certificate, in lower-case hexadecimal.
pub fn serial_of(certificate_pem: &str) -> Result<String, PeerError> {
    let certificate = disk::one_certificate(certificate_pem)?;
    let bytes = parse(&certificate)?.serial.to_bytes_be();
    Ok(hex::encode(&bytes))
}

/// Like [`client_config`], but sets `has_successor` when a server presents a certificate from a newer CA that replaces
/// the one the client trusts.
pub fn observing_client_config(
    files: &IdentityFiles,
    has_successor: Arc<AtomicBool>,
) -> Result<Arc<ClientConfig>, TlsError> {
    let roots = Arc::new(roots_of(files)?);
    let inner = WebPkiServerVerifier::builder_with_provider(roots, provider()).build()?;
    let observer = Observer { inner, ca: files.ca_certificate().clone(), has_successor };
    let mut config = Arc::unwrap_or_clone(client_config(files)?);
    config.dangerous().set_certificate_verifier(Arc::new(observer));
    Ok(Arc::new(config))
}

/// A verifier that sets `has_successor` if a server's certificate comes from the CA that replaces `ca`. Only `inner`
/// decides whether to accept the certificate.
#[derive(Debug)]
struct Observer {
    inner: Arc<WebPkiServerVerifier>,
    ca: CertificateDer<'static>,
    has_successor: Arc<AtomicBool>,
}

impl ServerCertVerifier for Observer {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified = self.inner.verify_server_cert(leaf, chain, name, ocsp, now)?;
        if !chain.is_empty() && verify_issued(leaf, &self.ca).is_err() {
            self.has_successor.store(true, Ordering::Relaxed);
        }
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, leaf, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, leaf, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}
