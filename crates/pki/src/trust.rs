//! The CAs that a member trusts: one, or two while the cluster's CA is rotated.
//!
//! During a rotation the CAs are in `rotation.pem`, which takes precedence over `ca.pem` and `ca-key.pem`.
//! `rotation.pem` is written before `cert.pem` changes and removed last, so the directory loads after a crash between
//! any two writes:
//!
//! ```text
//! rotation.pem = issuer of the old certificate + new CAs --> cert.pem --> ca-key.pem --> ca.pem
//!     --> rotation.pem = new CAs, or removed if there is only one
//! ```

use std::fmt;
use std::path::Path;

use rustls_pki_types::CertificateDer;
use zeroize::Zeroizing;

use crate::ca::{Ca, CaError, CaPin, check_ca, verify_issued};
use crate::disk::{self, CA_CERT, CA_KEY, CERT, ROTATION};
use crate::files::{FilesError, IdentityFiles};
use crate::identity::{PeerError, Role};

const BEGIN_CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----";
const END_CERTIFICATE: &str = "-----END CERTIFICATE-----";
/// The maximum number of trusted CAs. A rotation needs two. While `rotation.pem` is being updated, that file may also
/// hold the issuer of the member's old certificate.
const CAS_MAX: usize = 3;

#[derive(Clone)]
pub(crate) struct TrustedCa {
    pub(crate) certificate: CertificateDer<'static>,
    pub(crate) pin: CaPin,
    pub(crate) key_pem: Option<Zeroizing<String>>,
}

impl TrustedCa {
    fn parse(text: &str) -> Result<Self, CaError> {
        let end = text.find(END_CERTIFICATE).ok_or(CaError::NotCa(PeerError::Malformed))?;
        let (certificate_pem, key_pem) = text.split_at(end + END_CERTIFICATE.len());
        let certificate = disk::one_certificate(certificate_pem).map_err(CaError::NotCa)?;
        check_ca(&certificate)?;
        let key_pem = match key_pem.trim() {
            "" => None,
            key_pem => Some(Ca::from_pem(certificate_pem, key_pem)?.key_pem()),
        };
        Ok(Self { pin: CaPin::of(&certificate).map_err(CaError::NotCa)?, certificate, key_pem })
    }

    pub(crate) fn certificate_pem(&self) -> String {
        disk::certificate_to_pem(&self.certificate)
    }

    pub(crate) fn signer(&self) -> Option<Ca> {
        Ca::from_pem(&self.certificate_pem(), self.key_pem.as_ref()?).ok()
    }
}

/// The trusted CAs, oldest first; never empty. On controllers each has its private key.
#[derive(Clone)]
pub struct TrustedCas(pub(crate) Vec<TrustedCa>);

impl fmt::Debug for TrustedCas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.pins()).finish()
    }
}

impl TrustedCas {
    /// Reads CA certificates, each of which may be followed by its key.
    pub fn from_pem(text: &str) -> Result<Self, CaError> {
        let starts: Vec<usize> = text.match_indices(BEGIN_CERTIFICATE).map(|(at, _)| at).collect();
        if !(1..=CAS_MAX).contains(&starts.len()) {
            return Err(CaError::NotCa(PeerError::Malformed));
        }
        let ends = starts.iter().skip(1).copied().chain([text.len()]);
        let cas = starts.iter().zip(ends).map(|(start, end)| TrustedCa::parse(&text[*start..end]));
        cas.collect::<Result<_, _>>().map(Self)
    }

    /// Loads the trusted CAs from a member's directory, even if the member's own certificate there is invalid.
    pub fn load(dir: &Path) -> Result<Self, FilesError> {
        if let Some(trusted) = Self::of_rotation(dir)? {
            return Ok(trusted);
        }
        let mut text = Zeroizing::new(disk::read_text(dir, CA_CERT)?);
        if disk::exists(dir, CA_KEY) {
            text.push_str(&disk::read_secret(dir, CA_KEY)?);
        }
        Self::from_pem(&text).map_err(|source| FilesError::Ca { path: dir.join(CA_CERT), source })
    }

    /// The contents of `rotation.pem`, if it exists.
    pub(crate) fn of_rotation(dir: &Path) -> Result<Option<Self>, FilesError> {
        if !disk::exists(dir, ROTATION) {
            return Ok(None);
        }
        let trusted = Self::from_pem(&disk::read_secret(dir, ROTATION)?);
        trusted.map(Some).map_err(|source| FilesError::Ca { path: dir.join(ROTATION), source })
    }

    /// The CAs in PEM, for a member with this role. Only controllers get the private keys.
    pub fn to_pem(&self, role: Role) -> Zeroizing<String> {
        let mut text = Zeroizing::new(String::with_capacity(8 * 1024));
        for ca in &self.0 {
            text.push_str(&ca.certificate_pem());
            if let Some(key_pem) = ca.key_pem.as_ref().filter(|_| role == Role::Controller) {
                text.push_str(key_pem);
            }
        }
        text
    }

    pub fn pins(&self) -> Vec<CaPin> {
        self.0.iter().map(|ca| ca.pin).collect()
    }

    /// The CA whose public key has the hash `pin`, if its private key is available.
    pub fn signer(&self, pin: CaPin) -> Option<Ca> {
        self.0.iter().find(|ca| ca.pin == pin)?.signer()
    }

    /// The oldest CA, if its key is available. Clients that are unaware of a rotation trust this one.
    pub fn oldest_signer(&self) -> Option<Ca> {
        self.0.first()?.signer()
    }

    /// The CA that issued a certificate, if its key is available.
    pub fn signer_of(&self, certificate_pem: &str) -> Option<Ca> {
        self.issuer_of(certificate_pem)?.signer()
    }

    pub(crate) fn issuer_of(&self, certificate_pem: &str) -> Option<&TrustedCa> {
        let certificate = disk::one_certificate(certificate_pem).ok()?;
        self.0.iter().find(|ca| verify_issued(&certificate, &ca.certificate).is_ok())
    }

    /// Like [`Self::issuer_of`], with an error that names the files of `dir`.
    pub(crate) fn require_issuer(
        &self,
        dir: &Path,
        certificate_pem: &str,
    ) -> Result<&TrustedCa, FilesError> {
        let other = || FilesError::OtherCa { certificate: dir.join(CERT), ca: dir.join(ROTATION) };
        self.issuer_of(certificate_pem).ok_or_else(other)
    }

    pub(crate) fn certificates(&self) -> impl Iterator<Item = &CertificateDer<'static>> {
        self.0.iter().map(|ca| &ca.certificate)
    }
}

/// One atomic change of a directory.
enum Write {
    Public(&'static str, String),
    Secret(&'static str, Zeroizing<String>),
    Remove(&'static str),
}

impl Write {
    fn run(&self, dir: &Path) -> Result<(), FilesError> {
        match self {
            Self::Public(name, text) => disk::write_public(dir, name, text),
            Self::Secret(name, text) => disk::write_secret(dir, name, text),
            Self::Remove(name) => disk::remove(dir, name),
        }
    }
}

impl IdentityFiles {
    /// Replaces the certificate and the trusted CAs in `dir`, and keeps the private key. `dir` must be the directory
    /// from which this identity was loaded.
    pub fn install(
        &self,
        dir: &Path,
        trusted: &TrustedCas,
        certificate_pem: &str,
    ) -> Result<Self, FilesError> {
        let new = Self::from_trusted(trusted, certificate_pem, &self.key_pem())?;
        if new.identity() != self.identity() {
            let (there, new) = (self.identity().to_string(), new.identity().to_string());
            return Err(FilesError::OtherIdentity { path: dir.join(CERT), there, new });
        }
        let _lock = disk::lock(dir)?;
        new.writes(dir)?.iter().try_for_each(|write| write.run(dir))?;
        Ok(new)
    }

    /// The writes that turn the identity in `dir` into this one.
    fn writes(&self, dir: &Path) -> Result<Vec<Write>, FilesError> {
        let (before, role) = (TrustedCas::load(dir)?, self.role());
        let certificate = Write::Public(CERT, self.certificate_pem());
        if before.pins() == self.trusted().pins() && !disk::exists(dir, ROTATION) {
            return Ok(vec![certificate]);
        }
        let mut during = self.trusted().clone();
        let issuer = before.issuer_of(&disk::read_text(dir, CERT)?).cloned();
        if let Some(issuer) = issuer.filter(|ca| !during.pins().contains(&ca.pin)) {
            during.0.insert(0, issuer);
        }
        let mut writes = vec![Write::Secret(ROTATION, during.to_pem(role)), certificate];
        let signer = self.ca().filter(|_| role == Role::Controller);
        writes.extend(signer.map(|ca| Write::Secret(CA_KEY, ca.key_pem())));
        writes.push(Write::Public(CA_CERT, self.ca_pem()));
        writes.push(match self.trusted().0.len() {
            1 => Write::Remove(ROTATION),
            _ => Write::Secret(ROTATION, self.trusted().to_pem(role)),
        });
        Ok(writes)
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use bellwether_types::ClusterId;

    use super::*;
    use crate::{Identity, KeyAndCsr, Validity, VerifiedCsr};

    fn trusting(cas: &[&Ca], role: Role) -> TrustedCas {
        let text: String =
            cas.iter().map(|ca| format!("{}{}", ca.certificate_pem(), *ca.key_pem())).collect();
        TrustedCas::from_pem(&TrustedCas::from_pem(&text).unwrap().to_pem(role)).unwrap()
    }

    /// At each stage of a CA rotation, the update of a member's files is interrupted after 0, 1, 2, … writes, and then
    /// repeated.
    #[test]
    fn a_member_starts_after_a_crash_between_any_two_writes() {
        let old = Ca::create(ClusterId::from_uuid(uuid::Uuid::now_v7()), "lab").unwrap();
        let new = old.successor(SystemTime::now()).unwrap();
        let key = KeyAndCsr::generate("n1").unwrap();
        let request = VerifiedCsr::parse(key.csr_pem()).unwrap();
        for (role, id) in [(Role::Controller, 1), (Role::Agent, 1), (Role::Admin, 0)] {
            let identity = Identity { cluster: old.cluster(), role, id, name: "n1".into() };
            let files = |cas: &[&Ca], issuer: &Ca| {
                let issued =
                    issuer.issue(&identity, &request, Validity::days(SystemTime::now(), 9));
                let trusted = trusting(cas, role);
                IdentityFiles::from_trusted(&trusted, issued.unwrap().pem(), &key.key_pem())
                    .unwrap()
            };
            let gradual = [files(&[&old, &new], &old), files(&[&old, &new], &new)];
            for (skipped, written) in [0, 2].into_iter().flat_map(|it| (0..6).map(move |n| (it, n)))
            {
                let place = tempfile::tempdir().unwrap();
                let (dir, last) = (place.path(), files(&[&new], &new));
                files(&[&old], &old).save(dir).unwrap();
                for stage in gradual.iter().skip(skipped).chain([&last]) {
                    for write in stage.writes(dir).unwrap().iter().take(written) {
                        write.run(dir).unwrap();
                    }
                    let started = IdentityFiles::load(dir).unwrap();
                    if role == Role::Controller {
                        assert_eq!(started.ca().unwrap().state_key(), old.state_key());
                        assert_eq!(Ca::load(dir).unwrap().state_key(), old.state_key());
                    }
                    started.install(dir, stage.trusted(), &stage.certificate_pem()).unwrap();
                }
                assert_eq!(IdentityFiles::load(dir).unwrap().trusted().pins(), [new.pin()]);
                assert!(!disk::exists(dir, ROTATION));
                assert_eq!(disk::exists(dir, CA_KEY), role == Role::Controller);
            }
        }
    }
}
