//! The cluster's certificate authority.

use std::fmt;
use std::path::Path;
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bellwether_types::{ClusterId, hex};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType, SerialNumber,
    SubjectPublicKeyInfo,
};
use ring::digest::{SHA256, digest};
use ring::hmac;
use rustls_pki_types::CertificateDer;
use zeroize::Zeroizing;

use crate::csr::{CsrError, VerifiedCsr, parse_key};
use crate::disk::{self, CA_CERT, CA_KEY};
use crate::files::FilesError;
use crate::identity::{
    Identity, IdentityError, PeerError, Role, ca_identity, ca_uri, check_name, parse, spki_of,
};
use crate::trust::TrustedCas;

/// The lifetime of a CA: ten years, because a rotation needs an operator, and every browser must then trust the new CA.
const CA_DAYS: u64 = 3650;
/// Operators are warned this many days before a certificate expires. A certificate gets that close to expiry only if
/// its automatic renewal has failed.
const RENEWAL_DAYS: u64 = 90;
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// The first line of the PEM block that holds the key for state files, in base64. In a CA that has replaced an earlier
/// one, this block follows the private key.
const BEGIN_STATE_KEY: &str = "-----BEGIN BELLWETHER STATE KEY-----";
const END_STATE_KEY: &str = "-----END BELLWETHER STATE KEY-----";

/// Why a CA cannot be created, read or used.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    #[error("{operation}: {source}")]
    Make { operation: &'static str, source: rcgen::Error },
    #[error("this is not the certificate of a Bellwether CA: {0}")]
    NotCa(#[source] PeerError),
    #[error("the CA certificate is not signed by its own key")]
    NotSelfSigned,
    #[error("the CA's key does not belong to its certificate")]
    KeyMismatch,
    #[error("the CA's key: {0}")]
    Key(#[source] CsrError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("the CA of cluster {ours} cannot issue for cluster {theirs}")]
    OtherCluster { ours: ClusterId, theirs: ClusterId },
    #[error("the time is outside the range that a certificate can hold")]
    Time,
    #[error("the system's random number generator failed")]
    Random,
}

/// The validity period of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    pub not_before: SystemTime,
    pub not_after: SystemTime,
}

impl Validity {
    /// The validity of each readable certificate in a PEM text.
    pub fn of_each(pem: &str) -> Vec<Self> {
        use rustls_pki_types::pem::PemObject;

        let mut all = Vec::new();
        for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()).map_while(Result::ok) {
            if let (Ok(not_before), Ok(not_after)) =
                (not_before(&certificate), not_after(&certificate))
            {
                all.push(Self { not_before, not_after });
            }
        }
        all
    }

    /// Valid for `days` days from `now`, and backdated by one day: a host whose clock is hours slow must still be
    /// able to join and to find its time server.
    pub fn days(now: SystemTime, days: u64) -> Self {
        let length = DAY.saturating_mul(u32::try_from(days).unwrap_or(u32::MAX));
        Self {
            not_before: now.checked_sub(DAY).unwrap_or(UNIX_EPOCH),
            not_after: now.checked_add(length).unwrap_or(now),
        }
    }
}

/// The days until a certificate expires, if it is close enough to expiry for a warning.
pub fn days_to_renewal(not_after: SystemTime, now: SystemTime) -> Option<u64> {
    let days = not_after.duration_since(now).unwrap_or_default().as_secs() / DAY.as_secs();
    (days < RENEWAL_DAYS).then_some(days)
}

/// SHA-256 of the SubjectPublicKeyInfo of a CA: what a join token pins.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct CaPin([u8; 32]);

/// The error for a string that is not a valid pin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a CA pin has 64 hexadecimal digits")]
pub struct PinParseError;

impl CaPin {
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// The pin of a CA's certificate. It covers only the key, so that a renewed CA keeps its pin.
    pub fn of(certificate: &CertificateDer<'_>) -> Result<Self, PeerError> {
        Ok(Self(sha256(&spki_of(certificate)?)))
    }
}

impl fmt::Display for CaPin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(&self.0))
    }
}

impl fmt::Debug for CaPin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for CaPin {
    type Err = PinParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        hex::decode_array(text).map(Self).ok_or(PinParseError)
    }
}

/// A certificate that the CA has just signed.
#[derive(Clone, Debug)]
pub struct IssuedCertificate {
    der: CertificateDer<'static>,
    pem: String,
}

impl IssuedCertificate {
    pub fn der(&self) -> &CertificateDer<'static> {
        &self.der
    }

    pub fn pem(&self) -> &str {
        &self.pem
    }
}

/// The certificate authority of one cluster, with its private key.
pub struct Ca {
    certificate: CertificateDer<'static>,
    certificate_pem: String,
    issuer: Issuer<'static, KeyPair>,
    cluster: ClusterId,
    name: String,
    pin: CaPin,
    not_after: SystemTime,
    /// The key for state files, inherited from the cluster's first CA. `None` in the first CA itself.
    inherited_state_key: Option<Zeroizing<[u8; 32]>>,
}

impl fmt::Debug for Ca {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = f.debug_struct("Ca");
        out.field("cluster", &self.cluster).field("pin", &self.pin).finish_non_exhaustive()
    }
}

impl Ca {
    /// Creates the CA of a new cluster, valid for ten years from now.
    pub fn create(cluster: ClusterId, name: &str) -> Result<Self, CaError> {
        Self::create_at(cluster, name, SystemTime::now())
    }

    /// Like [`Ca::create`], with a given current time.
    pub fn create_at(cluster: ClusterId, name: &str, now: SystemTime) -> Result<Self, CaError> {
        check_name(name)?;
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
            .map_err(make("generate the CA's key"))?;
        let params = ca_params(cluster, name, None, now)?;
        let certificate = params.self_signed(&key).map_err(make("sign the CA's certificate"))?;
        Self::from_pem(&certificate.pem(), &key.serialize_pem())
    }

    /// Creates the CA that replaces this one. It has a new private key, and inherits the key for state files.
    pub fn successor(&self, now: SystemTime) -> Result<Self, CaError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
            .map_err(make("generate the CA's key"))?;
        let pin = CaPin(sha256(&rcgen::PublicKeyData::subject_public_key_info(&key)));
        let params = ca_params(self.cluster, &self.name, Some(pin), now)?;
        let certificate = params.self_signed(&key).map_err(make("sign the CA's certificate"))?;
        let successor = Self::from_pem(&certificate.pem(), &Zeroizing::new(key.serialize_pem()))?;
        Ok(Self { inherited_state_key: Some(self.state_key()), ..successor })
    }

    /// Cross-signs the key of the CA that replaces this one. With the resulting certificate in a server's chain, a
    /// client that trusts only this CA accepts server certificates from the new CA. This works because rustls ignores
    /// the path length limit of a trust anchor. Other libraries enforce that limit.
    pub(crate) fn cross_sign(&self, successor: &Self) -> Result<CertificateDer<'static>, CaError> {
        let params = ca_params(self.cluster, &self.name, Some(successor.pin), SystemTime::now())?;
        let signed = params.signed_by(successor.issuer.key(), &self.issuer);
        Ok(signed.map_err(make("sign the next CA's key"))?.der().clone())
    }

    /// Parses a CA from its certificate and key, as a join reply carries them to a controller.
    pub fn from_pem(certificate_pem: &str, key_pem: &str) -> Result<Self, CaError> {
        let certificate = disk::one_certificate(certificate_pem).map_err(CaError::NotCa)?;
        let (cluster, name) = check_ca(&certificate)?;
        let (key_pem, inherited_state_key) = split_state_key(key_pem)?;
        let key = parse_key(key_pem).map_err(CaError::Key)?;
        if spki_of(&certificate).map_err(CaError::NotCa)?
            != rcgen::PublicKeyData::subject_public_key_info(&key)
        {
            return Err(CaError::KeyMismatch);
        }
        let pin = CaPin::of(&certificate).map_err(CaError::NotCa)?;
        let not_after = not_after(&certificate).map_err(CaError::NotCa)?;
        let issuer = Issuer::from_ca_cert_der(&certificate, key)
            .map_err(make("read the CA's certificate"))?;
        let certificate_pem = disk::certificate_to_pem(&certificate);
        Ok(Self {
            certificate,
            certificate_pem,
            issuer,
            cluster,
            name,
            pin,
            not_after,
            inherited_state_key,
        })
    }

    /// Reads `ca.pem` and `ca-key.pem` from a directory. During a rotation, returns the CA that issued the
    /// directory's certificate.
    pub fn load(dir: &Path) -> Result<Self, FilesError> {
        if let Some(trusted) = TrustedCas::of_rotation(dir)? {
            let issuer = trusted.require_issuer(dir, &disk::read_text(dir, disk::CERT)?)?;
            return issuer.signer().ok_or_else(|| FilesError::Missing { path: dir.join(CA_KEY) });
        }
        let certificate = disk::read_text(dir, CA_CERT)?;
        let key = disk::read_secret(dir, CA_KEY)?;
        Self::from_pem(&certificate, &key)
            .map_err(|source| FilesError::Ca { path: dir.join(CA_KEY), source })
    }

    /// Atomically writes `ca-key.pem` (0600), and then `ca.pem`.
    ///
    /// Fails if the directory holds another CA, because overwriting its key would destroy that cluster.
    pub fn save(&self, dir: &Path) -> Result<(), FilesError> {
        disk::ensure_dir(dir)?;
        disk::refuse_other(dir, CA_CERT, self.certificate_pem())?;
        disk::write_secret(dir, CA_KEY, &self.key_pem())?;
        disk::write_public(dir, CA_CERT, self.certificate_pem())
    }

    /// Issues a certificate with `identity` for the key of a request.
    pub fn issue(
        &self,
        identity: &Identity,
        request: &VerifiedCsr,
        validity: Validity,
    ) -> Result<IssuedCertificate, CaError> {
        identity.validate()?;
        if identity.cluster != self.cluster {
            return Err(CaError::OtherCluster { ours: self.cluster, theirs: identity.cluster });
        }
        let params = self.leaf_params(identity, validity)?;
        let key = SubjectPublicKeyInfo::from_der(request.spki()).map_err(make("read the key"))?;
        let signed = params.signed_by(&key, &self.issuer).map_err(make("sign a certificate"))?;
        Ok(IssuedCertificate { der: signed.der().clone(), pem: signed.pem() })
    }

    /// Signs a new certificate for the identity and the key of one that this CA issued before.
    ///
    /// The new certificate keeps the old one's `not_before` time, for two reasons. A revocation selects administrator
    /// certificates by their `not_before`, so a new time could undo it. And a leader whose clock is ahead would
    /// otherwise issue certificates that are not valid yet.
    pub fn renew(
        &self,
        certificate_pem: &str,
        validity: Validity,
    ) -> Result<IssuedCertificate, CaError> {
        self.renew_from(self, certificate_pem, validity)
    }

    /// Like [`Ca::renew`], for a certificate that `issuer` has issued.
    pub fn renew_from(
        &self,
        issuer: &Self,
        certificate_pem: &str,
        validity: Validity,
    ) -> Result<IssuedCertificate, CaError> {
        let old = disk::one_certificate(certificate_pem).map_err(CaError::NotCa)?;
        verify_issued(&old, &issuer.certificate).map_err(CaError::NotCa)?;
        let identity = crate::identity::peer_identity(std::slice::from_ref(&old), self.cluster)
            .map_err(CaError::NotCa)?;
        let key = VerifiedCsr::of_certificate(&old).map_err(CaError::NotCa)?;
        let not_before = validity.not_before.min(not_before(&old).map_err(CaError::NotCa)?);
        self.issue(&identity, &key, Validity { not_before, ..validity })
    }

    fn leaf_params(
        &self,
        identity: &Identity,
        validity: Validity,
    ) -> Result<CertificateParams, CaError> {
        let mut params = self.end_entity_params(&identity.name, validity)?;
        params.subject_alt_names.push(SanType::URI(ia5(identity.uri())?));
        for name in identity.dns_names() {
            params.subject_alt_names.push(SanType::DnsName(ia5(name)?));
        }
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if identity.role != Role::Admin {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        Ok(params)
    }

    fn end_entity_params(
        &self,
        common_name: &str,
        validity: Validity,
    ) -> Result<CertificateParams, CaError> {
        let mut params = named_params(common_name, &self.pin.0[..4])?;
        // A certificate that outlived its CA would be rejected although its own dates look valid.
        let not_after = validity.not_after.min(self.not_after);
        set_validity(&mut params, Validity { not_after, ..validity })?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        Ok(params)
    }

    /// Generates a key, and issues a certificate for it that has no identity and is valid only for a server.
    pub(crate) fn issue_web(
        &self,
        names: Vec<SanType>,
        validity: Validity,
    ) -> Result<(CertificateDer<'static>, KeyPair), CaError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(make("generate a key"))?;
        let mut params = self.end_entity_params("Bellwether console", validity)?;
        params.subject_alt_names = names;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let signed = params.signed_by(&key, &self.issuer).map_err(make("sign a certificate"))?;
        Ok((signed.der().clone(), key))
    }

    /// The cluster that this CA belongs to.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The name of the cluster.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The hash of this CA's public key, which join tokens carry to identify the CA.
    pub fn pin(&self) -> CaPin {
        self.pin
    }

    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// The private key in PEM. It is written to `ca-key.pem`, and sent over TLS to controllers that join. If this CA
    /// has inherited the key for state files from the CA that it replaced, that key is appended to the text, so that
    /// the two keys cannot be separated.
    pub fn key_pem(&self) -> Zeroizing<String> {
        let private = Zeroizing::new(self.issuer.key().serialize_pem());
        let Some(inherited) = &self.inherited_state_key else { return private };
        let encoded = Zeroizing::new(STANDARD.encode(inherited.as_slice()));
        Zeroizing::new(
            [private.as_str(), BEGIN_STATE_KEY, "\n", encoded.as_str(), "\n", END_STATE_KEY, "\n"]
                .concat(),
        )
    }

    /// The secret from which the keys of the cluster's state files are derived. It is itself derived from the private
    /// key of the cluster's first CA, and each CA that replaces another inherits it.
    pub fn state_key(&self) -> Zeroizing<[u8; 32]> {
        if let Some(inherited) = &self.inherited_state_key {
            return inherited.clone();
        }
        let private = Zeroizing::new(self.issuer.key().serialize_der());
        let key = hmac::Key::new(hmac::HMAC_SHA256, &private);
        let tag = hmac::sign(&key, b"bellwether key of state files, 1");
        Zeroizing::new(std::array::from_fn(|at| tag.as_ref()[at]))
    }
}

type StateKey = Zeroizing<[u8; 32]>;

/// Splits the text of `ca-key.pem` into the private key and, if present, the key for state files that this CA inherited
/// from the cluster's first CA.
fn split_state_key(text: &str) -> Result<(&str, Option<StateKey>), CaError> {
    let Some((private, block)) = text.split_once(BEGIN_STATE_KEY) else { return Ok((text, None)) };
    let encoded = block.split_once(END_STATE_KEY).map_or("", |(encoded, _)| encoded.trim());
    let mut key = Zeroizing::new([0; 32]);
    match STANDARD.decode_slice(encoded, key.as_mut_slice()) {
        Ok(32) => Ok((private, Some(key))),
        _ => Err(CaError::Key(CsrError::Key(rcgen::Error::CouldNotParseKeyPair))),
    }
}

/// The certificate parameters of a CA. If this CA replaces an earlier one, `successor` is the hash of this CA's own
/// public key. For the cluster's first CA, `successor` is `None`.
fn ca_params(
    cluster: ClusterId,
    name: &str,
    successor: Option<CaPin>,
    now: SystemTime,
) -> Result<CertificateParams, CaError> {
    let mut params = named_params(name, &[])?;
    // Give each CA of a cluster a distinct subject. Otherwise, during a rotation, a certificate from the other CA would
    // be refused with "bad signature" instead of "unknown issuer".
    let unit = match successor {
        Some(pin) => format!("{cluster} {:.16}", pin.to_string()),
        None => cluster.to_string(),
    };
    params.distinguished_name.push(DnType::OrganizationalUnitName, unit);
    set_validity(&mut params, Validity::days(now, CA_DAYS))?;
    params.subject_alt_names = vec![SanType::URI(ia5(ca_uri(cluster, name))?)];
    // Path length 0: certificates that the CA issues cannot issue further ones.
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

/// Checks that a certificate is a Bellwether CA's, and reads the cluster's identity and name.
pub(crate) fn check_ca(certificate: &CertificateDer<'_>) -> Result<(ClusterId, String), CaError> {
    let parsed = parse(certificate).map_err(CaError::NotCa)?;
    if !parsed.is_ca() {
        return Err(CaError::NotCa(PeerError::Malformed));
    }
    parsed.verify_signature(None).map_err(|_| CaError::NotSelfSigned)?;
    ca_identity(certificate).map_err(CaError::NotCa)
}

/// Checks that the key of `ca` signed `certificate`.
pub(crate) fn verify_issued(
    certificate: &CertificateDer<'_>,
    ca: &CertificateDer<'_>,
) -> Result<(), PeerError> {
    let ca = parse(ca)?;
    let signed = parse(certificate)?.verify_signature(Some(ca.public_key()));
    signed.map_err(|_| PeerError::OtherCa)
}

/// When a certificate expires.
pub(crate) fn not_after(certificate: &CertificateDer<'_>) -> Result<SystemTime, PeerError> {
    Ok(system_time(parse(certificate)?.validity().not_after.timestamp()))
}

/// When a certificate becomes valid.
pub(crate) fn not_before(certificate: &CertificateDer<'_>) -> Result<SystemTime, PeerError> {
    Ok(system_time(parse(certificate)?.validity().not_before.timestamp()))
}

fn system_time(seconds: i64) -> SystemTime {
    let since = Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
    UNIX_EPOCH.checked_add(since).unwrap_or(UNIX_EPOCH)
}

/// Certificate parameters with a common name and a random serial number.
///
/// `mark` is the start of the hash of the issuer's key, and is embedded in the serial number after the first byte. The
/// cluster records only the serial numbers of certificates. During a CA rotation, the mark tells it which ones the old
/// CA issued.
fn named_params(common_name: &str, mark: &[u8]) -> Result<CertificateParams, CaError> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "Bellwether");
    params.distinguished_name.push(DnType::CommonName, common_name);
    // By default rcgen derives the serial number from the key, so a renewed certificate would repeat it.
    let mut serial = [0u8; 16];
    crate::token::fill_random(&mut serial).map_err(|_| CaError::Random)?;
    serial[0] = (serial[0] & 0x7f) | 0x40;
    serial[1..][..mark.len()].copy_from_slice(mark);
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    Ok(params)
}

fn set_validity(params: &mut CertificateParams, validity: Validity) -> Result<(), CaError> {
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    let since = |time: SystemTime| time.duration_since(UNIX_EPOCH).map_err(|_| CaError::Time);
    // Clamp to whole seconds below the year 9999, so that the addition cannot overflow.
    let clip = |d: Duration| Duration::from_secs(d.as_secs().min(253_000_000_000));
    params.not_before = epoch + clip(since(validity.not_before)?);
    params.not_after = epoch + clip(since(validity.not_after)?);
    Ok(())
}

fn ia5(text: String) -> Result<rcgen::string::Ia5String, CaError> {
    text.try_into().map_err(make("write a name into a certificate"))
}

fn make(operation: &'static str) -> impl FnOnce(rcgen::Error) -> CaError {
    move |source| CaError::Make { operation, source }
}

pub(crate) fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut out = [0; 32];
    out.copy_from_slice(digest(&SHA256, bytes).as_ref());
    out
}
