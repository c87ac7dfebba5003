//! Verifies the certificate of a controller's HTTPS port. It is issued by the cluster's CA, or supplied by the
//! operator.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bellwether_pki::provider;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};
use serde::{Deserialize, Serialize};

use crate::exit::{Exit, Failure};

/// The certificates that a server presented, its own first.
pub type SeenChain = Arc<OnceLock<Vec<CertificateDer<'static>>>>;

/// The servers that may receive a password or a token. The default trusts none.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub struct Trust {
    /// Pinned certificates, as DER in base 64: of a CA, or of the server itself.
    pub certificates: Vec<String>,
    /// The names and addresses for which a pinned CA may have issued the server's certificate.
    pub hosts: BTreeSet<String>,
}

impl Trust {
    pub fn pin(&mut self, certificates: &[CertificateDer<'_>]) {
        self.certificates = certificates.iter().map(|it| STANDARD.encode(it)).collect();
    }

    pub fn pinned(&self) -> Vec<CertificateDer<'static>> {
        let decoded = self.certificates.iter().filter_map(|it| STANDARD.decode(it).ok());
        decoded.map(CertificateDer::from).collect()
    }

    pub fn tls(&self) -> Result<Arc<ClientConfig>, Failure> {
        self.recording_tls(SeenChain::default())
    }

    /// A TLS configuration that also records in `seen` the first chain that a server presents, trusted or not.
    pub fn recording_tls(&self, seen: SeenChain) -> Result<Arc<ClientConfig>, Failure> {
        let pinned = self.pinned();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(pinned.iter().cloned());
        // Check the host name even if the pinned CA is the cluster's. That CA also signs the agents' certificates, so
        // its signature alone does not show that the server is a controller.
        let names =
            self.hosts.iter().filter_map(|it| ServerName::try_from(it.clone()).ok()).collect();
        let algorithms = provider().signature_verification_algorithms;
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(|error| Failure::new(Exit::Refused, format!("cannot set up TLS: {error}")))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Verifier {
                pinned,
                roots,
                names,
                algorithms,
                seen,
            }))
            .with_no_client_auth();
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Arc::new(config))
    }
}

#[derive(Debug)]
struct Verifier {
    pinned: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
    names: Vec<ServerName<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
    seen: SeenChain,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let chain = std::iter::once(own).chain(issuers);
        self.seen.get_or_init(|| chain.map(|it| it.clone().into_owned()).collect());
        if self.pinned.iter().any(|it| it[..] == own[..]) {
            return Ok(ServerCertVerified::assertion());
        }
        let own = ParsedCertificate::try_from(own)?;
        let algorithms = self.algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&own, &self.roots, issuers, now, algorithms)?;
        if self.names.iter().any(|name| verify_server_name(&own, name).is_ok()) {
            Ok(ServerCertVerified::assertion())
        } else {
            Err(CertificateError::NotValidForName.into())
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
