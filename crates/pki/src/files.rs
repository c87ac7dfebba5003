//! The identity of one process on disk.
//!
//! ```text
//! ca.pem       the cluster's CA
//! ca-key.pem   its key (0600), on controllers only
//! rotation.pem both CAs (0600), only while the CA is rotated
//! key.pem      the key of this process (0600)
//! cert.pem     the certificate for it, always written last
//! ```
//!
//! Because `cert.pem` is written last, a directory without it indicates an interrupted set-up. Loading it fails,
//! and it may be written again. A renewal keeps the key, so it replaces only one file.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use bellwether_types::ClusterId;
use bellwether_types::text::shell_word;
use rcgen::{KeyPair, PublicKeyData};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use zeroize::Zeroizing;

use crate::ca::{Ca, CaError, CaPin, Validity, check_ca, not_after, not_before, verify_issued};
use crate::csr::{CsrError, key_der, parse_key};
use crate::disk::{self, CA_CERT, CA_KEY, CERT, KEY, ROTATION};
use crate::identity::{Identity, PeerError, Role, parse, peer_identity, spki_of};
use crate::trust::{TrustedCa, TrustedCas};

/// A problem with an identity file. Each message names the file and the remedy.
#[derive(Debug, thiserror::Error)]
pub enum FilesError {
    #[error("{operation} `{}`: {source}", path.display())]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
    #[error("`{}` is missing: the identity was never set up or its set-up was interrupted; run the \
             command that creates it (`bell cluster init` or a join with a new token) again", path.display())]
    Missing { path: PathBuf },
    #[error("`{}` is readable by other users (mode {mode:04o}): treat the key as leaked if others use \
             this machine; otherwise run `chmod 600 {}`", path.display(), shell_word(path))]
    Permissions { path: PathBuf, mode: u32 },
    #[error("`{}` is too long for a certificate or a key", path.display())]
    TooLong { path: PathBuf },
    #[error("`{}` exists and belongs to another identity: remove the directory if that one is \
             no longer wanted", path.display())]
    AlreadyThere { path: PathBuf },
    #[error("`{}`: {source}; restore it from a backup or join again", path.display())]
    Certificate { path: PathBuf, source: PeerError },
    #[error("`{}`: {source}; restore it from a backup or join again", path.display())]
    Key { path: PathBuf, source: CsrError },
    #[error("`{}`: {source}; restore `ca.pem` and `ca-key.pem` from one controller", path.display())]
    Ca { path: PathBuf, source: CaError },
    #[error("`{}` does not belong to `{}`: restore both from one backup or join again", key.display(), certificate.display())]
    KeyMismatch { key: PathBuf, certificate: PathBuf },
    #[error("`{}` was issued by another CA than `{}`: restore both from one backup or join again", certificate.display(), ca.display())]
    OtherCa { certificate: PathBuf, ca: PathBuf },
    #[error("`{}` expired at {not_after}: renew it on a controller's host; see \
        `bellwether-controller renew --help`", path.display())]
    Expired { path: PathBuf, not_after: String },
    #[error("`{}` is only valid from {not_before}: check this machine's clock", path.display())]
    NotYetValid { path: PathBuf, not_before: String },
    #[error("`{}` is the key of another CA than `{}`: restore both from one controller", key.display(), ca.display())]
    OtherCaKey { key: PathBuf, ca: PathBuf },
    #[error(
        "the CA's certificate has the pin {actual}; the join token says {expected}: the token \
         belongs to another cluster"
    )]
    Pin { expected: CaPin, actual: CaPin },
    #[error("`{}` holds the certificate of {there}; the new one belongs to {new}", path.display())]
    OtherIdentity { path: PathBuf, there: String, new: String },
}

impl FilesError {
    pub(crate) fn io(operation: &'static str, path: &Path, source: io::Error) -> Self {
        Self::Io { operation, path: path.to_owned(), source }
    }
}

/// A verified identity: the CA's certificate, this process's certificate and key, and on controllers also the CA's
/// private key.
pub struct IdentityFiles {
    ca_certificate: CertificateDer<'static>,
    certificate: CertificateDer<'static>,
    key: KeyPair,
    identity: Identity,
    cluster_name: String,
    pin: CaPin,
    ca: Option<Ca>,
    trusted: TrustedCas,
}

impl fmt::Debug for IdentityFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = f.debug_struct("IdentityFiles");
        out.field("identity", &self.identity).field("pin", &self.pin).finish_non_exhaustive()
    }
}

/// The contents of the files, before verification.
struct Texts<'a> {
    ca: &'a str,
    certificate: &'a str,
    key: &'a str,
    ca_key: Option<&'a str>,
}

impl IdentityFiles {
    /// Reads and checks the identity in a directory.
    pub fn load(dir: &Path) -> Result<Self, FilesError> {
        Self::load_at(dir, SystemTime::now())
    }

    /// Like [`IdentityFiles::load`], with a given current time.
    pub fn load_at(dir: &Path, now: SystemTime) -> Result<Self, FilesError> {
        // Read the certificate first. It is written last, so after an interrupted set-up it is missing, and the error
        // then says that the set-up may have been interrupted.
        let certificate = disk::read_text(dir, CERT)?;
        if let Some(trusted) = TrustedCas::of_rotation(dir)? {
            let key = disk::read_secret(dir, KEY)?;
            return Self::check_trusted(dir, &trusted, &certificate, &key, now);
        }
        let ca = disk::read_text(dir, CA_CERT)?;
        let key = disk::read_secret(dir, KEY)?;
        let ca_key =
            if disk::exists(dir, CA_KEY) { Some(disk::read_secret(dir, CA_KEY)?) } else { None };
        let ca_key = ca_key.as_ref().map(|text| text.as_str());
        Self::check(dir, Texts { ca: &ca, certificate: &certificate, key: &key, ca_key }, now)
    }

    /// Builds an identity from the PEM texts of a join reply or a new CA, with the same checks as for files. Errors
    /// name the files in which the texts would be stored.
    pub fn from_pem(
        ca_pem: &str,
        certificate_pem: &str,
        key_pem: &str,
        ca_key_pem: Option<&str>,
    ) -> Result<Self, FilesError> {
        let texts =
            Texts { ca: ca_pem, certificate: certificate_pem, key: key_pem, ca_key: ca_key_pem };
        Self::check(Path::new(""), texts, SystemTime::now())
    }

    /// Like [`IdentityFiles::from_pem`], for a certificate of any of these CAs.
    pub fn from_trusted(
        trusted: &TrustedCas,
        certificate_pem: &str,
        key_pem: &str,
    ) -> Result<Self, FilesError> {
        Self::check_trusted(Path::new(""), trusted, certificate_pem, key_pem, SystemTime::now())
    }

    fn check_trusted(
        dir: &Path,
        trusted: &TrustedCas,
        certificate: &str,
        key: &str,
        now: SystemTime,
    ) -> Result<Self, FilesError> {
        let issuer = trusted.require_issuer(dir, certificate)?;
        let (ca, ca_key) =
            (issuer.certificate_pem(), issuer.key_pem.as_ref().map(|it| it.as_str()));
        let files = Self::check(dir, Texts { ca: &ca, certificate, key, ca_key }, now)?;
        Ok(Self { trusted: trusted.clone(), ..files })
    }

    fn check(dir: &Path, texts: Texts<'_>, now: SystemTime) -> Result<Self, FilesError> {
        let path = |name: &str| dir.join(name);
        let ca_certificate = disk::one_certificate(texts.ca)
            .map_err(|source| FilesError::Certificate { path: path(CA_CERT), source })?;
        let (cluster, cluster_name) = check_ca(&ca_certificate)
            .map_err(|source| FilesError::Ca { path: path(CA_CERT), source })?;
        let (certificate, identity) =
            check_certificate(dir, texts.certificate, &ca_certificate, cluster)?;
        check_times(&path(CERT), &certificate, now)?;
        check_times(&path(CA_CERT), &ca_certificate, now)?;
        let key = check_key(dir, texts.key, &certificate)?;
        let ca = texts.ca_key.map(|text| check_ca_key(dir, texts.ca, text)).transpose()?;
        let pin = CaPin::of(&ca_certificate)
            .map_err(|source| FilesError::Certificate { path: path(CA_CERT), source })?;
        let key_pem = ca.as_ref().map(Ca::key_pem);
        let trusted =
            TrustedCas(vec![TrustedCa { certificate: ca_certificate.clone(), pin, key_pem }]);
        Ok(Self { ca_certificate, certificate, key, identity, cluster_name, pin, ca, trusted })
    }

    /// Writes the identity into a directory that holds none. `cert.pem` comes last.
    pub fn save(&self, dir: &Path) -> Result<(), FilesError> {
        disk::ensure_dir(dir)?;
        disk::refuse_other(dir, CERT, &self.certificate_pem())?;
        disk::refuse_other(dir, CA_CERT, &self.ca_pem())?;
        match &self.ca {
            Some(ca) => ca.save(dir)?,
            None => disk::write_public(dir, CA_CERT, &self.ca_pem())?,
        }
        if self.trusted.0.len() > 1 {
            disk::write_secret(dir, ROTATION, &self.trusted.to_pem(self.role()))?;
        }
        disk::write_secret(dir, KEY, &self.key_pem())?;
        disk::write_public(dir, CERT, &self.certificate_pem())
    }

    /// Replaces `cert.pem` by a newer certificate for the same key and the same identity.
    pub fn renew(dir: &Path, certificate_pem: &str) -> Result<Self, FilesError> {
        let ca = match TrustedCas::of_rotation(dir)? {
            Some(trusted) => trusted.require_issuer(dir, certificate_pem)?.certificate_pem(),
            None => disk::read_text(dir, CA_CERT)?,
        };
        let key = disk::read_secret(dir, KEY)?;
        let new = Self::from_pem(&ca, certificate_pem, &key, None)?;
        let there = disk::read_text(dir, CERT)?;
        let there = disk::one_certificate(&there)
            .and_then(|old| peer_identity(&[old], new.cluster()))
            .map_err(|source| FilesError::Certificate { path: dir.join(CERT), source })?;
        if there != new.identity {
            return Err(FilesError::OtherIdentity {
                path: dir.join(CERT),
                there: there.to_string(),
                new: new.identity.to_string(),
            });
        }
        disk::write_public(dir, CERT, &new.certificate_pem())?;
        Self::load(dir)
    }

    /// Renews the certificate in `dir`, even if it has already expired.
    pub fn renew_with(ca: &Ca, dir: &Path, validity: Validity) -> Result<Self, FilesError> {
        let renewed = ca.renew(&disk::read_text(dir, CERT)?, validity);
        let new = renewed.map_err(|source| FilesError::Ca { path: dir.join(CERT), source })?;
        Self::renew(dir, new.pem())
    }

    /// Whether a directory holds a finished identity (which may still be expired or damaged).
    pub fn exist(dir: &Path) -> bool {
        disk::exists(dir, CERT)
    }

    /// Fails unless this identity trusts the CA whose key hash is `expected`, which comes from a join token.
    pub fn require_pin(&self, expected: CaPin) -> Result<(), FilesError> {
        if self.trusted.pins().contains(&expected) {
            return Ok(());
        }
        Err(FilesError::Pin { expected, actual: self.pin })
    }

    /// The identity of this process.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The role of this process.
    pub fn role(&self) -> Role {
        self.identity.role
    }

    /// The cluster of this process.
    pub fn cluster(&self) -> ClusterId {
        self.identity.cluster
    }

    /// The name of the cluster.
    pub fn cluster_name(&self) -> &str {
        &self.cluster_name
    }

    /// The hash of the CA's public key, for join tokens.
    pub fn ca_pin(&self) -> CaPin {
        self.pin
    }

    /// The CA, if this process may issue certificates.
    pub fn ca(&self) -> Option<&Ca> {
        self.ca.as_ref()
    }

    /// The CAs whose certificates this process accepts.
    pub fn trusted(&self) -> &TrustedCas {
        &self.trusted
    }

    /// When the certificate expires.
    pub fn expires_at(&self) -> Result<SystemTime, PeerError> {
        not_after(&self.certificate)
    }

    pub fn ca_pem(&self) -> String {
        disk::certificate_to_pem(&self.ca_certificate)
    }

    pub fn certificate_pem(&self) -> String {
        disk::certificate_to_pem(&self.certificate)
    }

    /// The same as [`KeyAndCsr::host_secret`](crate::KeyAndCsr::host_secret), for this identity's key.
    pub fn host_secret(&self) -> crate::JoinSecret {
        crate::JoinSecret::of_key(&self.key_pem())
    }

    /// The private key as PEM. It is a secret: never show it or send it.
    pub(crate) fn key_pem(&self) -> Zeroizing<String> {
        Zeroizing::new(self.key.serialize_pem())
    }

    pub(crate) fn key_der(&self) -> PrivateKeyDer<'static> {
        key_der(&self.key)
    }

    pub fn ca_certificate(&self) -> &CertificateDer<'static> {
        &self.ca_certificate
    }

    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }
}

fn check_certificate(
    dir: &Path,
    text: &str,
    ca: &CertificateDer<'_>,
    cluster: ClusterId,
) -> Result<(CertificateDer<'static>, Identity), FilesError> {
    let bad = |source| FilesError::Certificate { path: dir.join(CERT), source };
    let certificate = disk::one_certificate(text).map_err(bad)?;
    verify_issued(&certificate, ca).map_err(|source| match source {
        PeerError::OtherCa => {
            FilesError::OtherCa { certificate: dir.join(CERT), ca: dir.join(CA_CERT) }
        }
        other => bad(other),
    })?;
    let identity = peer_identity(std::slice::from_ref(&certificate), cluster).map_err(bad)?;
    Ok((certificate, identity))
}

fn check_times(
    path: &Path,
    certificate: &CertificateDer<'_>,
    now: SystemTime,
) -> Result<(), FilesError> {
    let bad = |source| FilesError::Certificate { path: path.to_owned(), source };
    let parsed = parse(certificate).map_err(bad)?;
    if now < not_before(certificate).map_err(bad)? {
        let not_before = parsed.validity().not_before.to_string();
        return Err(FilesError::NotYetValid { path: path.to_owned(), not_before });
    }
    if now > not_after(certificate).map_err(bad)? {
        let not_after = parsed.validity().not_after.to_string();
        return Err(FilesError::Expired { path: path.to_owned(), not_after });
    }
    Ok(())
}

fn check_key(
    dir: &Path,
    text: &str,
    certificate: &CertificateDer<'_>,
) -> Result<KeyPair, FilesError> {
    let key = parse_key(text).map_err(|source| FilesError::Key { path: dir.join(KEY), source })?;
    let spki = spki_of(certificate)
        .map_err(|source| FilesError::Certificate { path: dir.join(CERT), source })?;
    if key.subject_public_key_info() != spki {
        return Err(FilesError::KeyMismatch { key: dir.join(KEY), certificate: dir.join(CERT) });
    }
    Ok(key)
}

fn check_ca_key(dir: &Path, ca: &str, key: &str) -> Result<Ca, FilesError> {
    Ca::from_pem(ca, key).map_err(|source| match source {
        CaError::KeyMismatch => {
            FilesError::OtherCaKey { key: dir.join(CA_KEY), ca: dir.join(CA_CERT) }
        }
        source => FilesError::Ca { path: dir.join(CA_KEY), source },
    })
}
