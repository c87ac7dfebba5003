//! Listing and revoking administrator certificates.
//!
//! Root can issue these certificates on a controller host without telling the cluster. So the cluster learns of a
//! certificate only at its first use, and a revocation by name applies to all certificates with that name that were
//! issued before a given time.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bellwether_core::access::auth::{AdminCertificate, Auth, AuthChange};
use bellwether_core::{State, version};
use bellwether_pki::Validity;
use bellwether_proto::v1;

use super::{IdentityApi, commit, non_empty};
use crate::base::caller::{Caller, Certificate, Credential};
use crate::base::clock::wall_ms;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::identity::Logins;

/// The change that records a certificate's first use. `None` if the certificate is already known or cannot be recorded.
fn first_use(state: &State, certificate: &Certificate) -> Option<AuthChange> {
    let Certificate { name, serial, not_before_ms, not_after_ms } = certificate;
    let is_new = !serial.is_empty() && !state.auth.certificates.contains_key(serial);
    if !is_new || state.version < version::ACCESS {
        return None;
    }
    Some(AuthChange::NoteCertificate {
        serial: serial.clone(),
        certificate: AdminCertificate {
            name: name.clone(),
            not_before_ms: *not_before_ms,
            not_after_ms: *not_after_ms,
            ..AdminCertificate::default()
        },
    })
}

pub(super) fn note_in_background(
    controller: &Arc<Controller>,
    state: &State,
    certificate: &Certificate,
) {
    let Some(change) = first_use(state, certificate) else { return };
    let (controller, serial) = (Arc::clone(controller), certificate.serial.clone());
    if !controller.part::<Logins>().noting.lock().insert(serial.clone()) {
        return;
    }
    tokio::spawn(async move {
        // After a failure, the certificate's next request tries again.
        if let Err(error) = commit(&controller, change).await {
            tracing::debug!(serial, error = error.message(), "cannot record a certificate's use");
        }
        controller.part::<Logins>().noting.lock().remove(&serial);
    });
}

impl IdentityApi {
    pub(super) async fn list_certificates(
        &self,
        _: v1::ListCertificatesRequest,
        caller: Caller,
    ) -> Result<v1::ListCertificatesReply, Error> {
        let current = self.note_current(&caller).await?;
        Ok(list(&self.controller.state().auth, current.as_deref()))
    }

    pub(super) async fn revoke_certificate(
        &self,
        request: v1::RevokeCertificateRequest,
        caller: Caller,
    ) -> Result<v1::ListCertificatesReply, Error> {
        let own = self.note_current(&caller).await?;
        let current = own.clone();
        match (non_empty(request.name), non_empty(request.serial)) {
            (Some(name), None) => {
                let now_ms = wall_ms();
                let not_before_ms = not_before_of_one_issued_at(now_ms);
                self.commit(AuthChange::RevokeName { name, not_before_ms, current }).await?;
                // Certificate times have a resolution of one second. Wait for the next second, so that this revocation
                // does not cover a certificate that is issued after the reply.
                tokio::time::sleep(Duration::from_millis(1000 - now_ms % 1000)).await;
            }
            (None, Some(typed)) => {
                let serial = known_serial(&self.controller.state().auth, &typed);
                self.commit(AuthChange::RevokeSerial { serial, current }).await?;
            }
            _ => return Err(Error::invalid("give either a name or a serial number")),
        }
        Ok(list(&self.controller.state().auth, own.as_deref()))
    }

    /// Records the first use of the caller's certificate if necessary, and returns its serial number. Returns `None` if
    /// the caller did not authenticate with a certificate.
    pub(super) async fn note_current(&self, caller: &Caller) -> Result<Option<String>, Error> {
        let Credential::Certificate(certificate) = &caller.credential else { return Ok(None) };
        let change = first_use(&self.controller.state(), certificate);
        if let Some(change) = change {
            self.commit(change).await?;
        }
        Ok(Some(certificate.serial.clone()))
    }
}

/// The `not_before` time of a certificate issued at `now_ms`. It is earlier than `now_ms`, because certificates are
/// back-dated.
fn not_before_of_one_issued_at(now_ms: u64) -> u64 {
    let start = Validity::days(UNIX_EPOCH + Duration::from_millis(now_ms), 0).not_before;
    start.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() * 1000
}

/// Resolves a serial number that a user typed. It also accepts OpenSSL's formats: upper case, colons, or a different
/// number of leading zeros.
fn known_serial(auth: &Auth, typed: &str) -> String {
    let digits = typed.replace(':', "").to_ascii_lowercase();
    let is_same = |it: &&String| it.trim_start_matches('0') == digits.trim_start_matches('0');
    auth.certificates.keys().find(is_same).map_or_else(|| typed.to_owned(), String::clone)
}

fn list(auth: &Auth, current: Option<&str>) -> v1::ListCertificatesReply {
    let used = auth.certificates.iter().map(|(serial, it)| v1::AdminCertificate {
        name: it.name.clone(),
        serial: serial.clone(),
        expires_ms: it.not_after_ms,
        first_used_ms: it.first_used_ms,
        revoked_ms: auth.revoked_ms(&it.name, it.not_before_ms).unwrap_or(0),
        current: current == Some(serial.as_str()),
    });
    let mut certificates: Vec<_> = used.collect();
    for (name, revoked) in auth.revoked_names.iter() {
        if !certificates.iter().any(|it| it.name == *name && it.revoked_ms > 0) {
            let (name, revoked_ms) = (name.clone(), revoked.revoked_ms);
            certificates.push(v1::AdminCertificate { name, revoked_ms, ..Default::default() });
        }
    }
    certificates.sort_by(|a, b| (&a.name, a.first_used_ms).cmp(&(&b.name, b.first_used_ms)));
    v1::ListCertificatesReply { certificates }
}
