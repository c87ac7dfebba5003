//! Verifies the certificate of a server outside the cluster.
//!
//! A CA file may hold the server's own certificate instead of a CA's. `openssl req -x509` marks such a certificate as a
//! CA, and often names the server only in its common name; rustls refuses both. An exact match is therefore trusted
//! here, if it is valid now and has the server's name.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};

/// The certificates that a client trusts.
#[derive(Clone, Debug)]
pub struct Trust {
    roots: Arc<RootCertStore>,
    given: Vec<CertificateDer<'static>>,
    provider: Arc<CryptoProvider>,
}

impl Trust {
    /// Trusts the servers that one of `roots` has certified, and those that present one of the `given` certificates.
    #[allow(deprecated, reason = "rustls prefers aws-lc, but ring is our only provider")]
    pub fn new(roots: Arc<RootCertStore>, given: Vec<CertificateDer<'static>>) -> Self {
        Self { roots, given, provider: Arc::new(rustls::crypto::ring::default_provider()) }
    }

    pub fn client_config(self) -> Result<ClientConfig, Error> {
        let builder = ClientConfig::builder_with_provider(Arc::clone(&self.provider))
            .with_safe_default_protocol_versions()?;
        Ok(builder
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(self))
            .with_no_client_auth())
    }

    /// Checks a server's certificate. The handshake must also prove that the server has its key.
    pub fn verify(
        &self,
        own: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let parsed = ParsedCertificate::try_from(own)?;
        if !self.given.iter().any(|it| it[..] == own[..]) {
            let algorithms = self.provider.signature_verification_algorithms.all;
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &self.roots,
                issuers,
                now,
                algorithms,
            )?;
            return verify_server_name(&parsed, name);
        }
        let (_, certificate) =
            x509_parser::parse_x509_certificate(own).map_err(|_| CertificateError::BadEncoding)?;
        let now_s = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        if now_s < certificate.validity().not_before.timestamp() {
            return Err(CertificateError::NotValidYet.into());
        }
        if now_s > certificate.validity().not_after.timestamp() {
            return Err(CertificateError::Expired.into());
        }
        if matches!(certificate.subject_alternative_name(), Ok(None)) {
            for common_name in certificate.subject().iter_common_name() {
                if common_name.as_str().is_ok_and(|it| it.eq_ignore_ascii_case(&name.to_str())) {
                    return Ok(());
                }
            }
        }
        verify_server_name(&parsed, name)
    }
}

impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify(own, issuers, name, now).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(
            message,
            own,
            signed,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(
            message,
            own,
            signed,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair, date_time_ymd};

    use super::*;

    const YEAR_S: u64 = 365 * 86_400;

    /// A certificate like that of `openssl req -x509`, which is valid from 1980 to 2000.
    fn self_signed(names: &[&str]) -> CertificateDer<'static> {
        let names = Vec::from_iter(names.iter().map(|it| (*it).to_owned()));
        let mut params = CertificateParams::new(names).unwrap();
        params.distinguished_name.push(DnType::CommonName, "common.test");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_before = date_time_ymd(1980, 1, 1);
        params.not_after = date_time_ymd(2000, 1, 1);
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().clone()
    }

    #[test]
    fn a_servers_own_certificate_is_trusted_for_its_names_while_it_is_valid() {
        let (named, unnamed) = (self_signed(&["a.test"]), self_signed(&[]));
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates([named.clone(), unnamed.clone()]);
        let trust = Trust::new(Arc::new(roots), vec![named.clone(), unnamed.clone()]);
        let is_trusted = |own: &CertificateDer<'_>, name: &str, year: u64| {
            let now = UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * YEAR_S));
            trust.verify(own, &[], &ServerName::try_from(name).unwrap(), now).is_ok()
        };
        assert!(is_trusted(&named, "a.test", 1990) && is_trusted(&unnamed, "common.test", 1990));
        assert!(!is_trusted(&named, "common.test", 1990) && !is_trusted(&unnamed, "a.test", 1990));
        assert!(!is_trusted(&named, "a.test", 1975) && !is_trusted(&named, "a.test", 2005));
        assert!(!is_trusted(&self_signed(&["a.test"]), "a.test", 1990));
    }
}
