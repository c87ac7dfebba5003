//! The use and the revocation of administrator certificates.

use bellwether_types::text::excerpt;

use super::{Applied, check_name};
use crate::access::auth::{AdminCertificate, Auth, CERTIFICATES_MAX, RevokedName};
use crate::command::{Outcome, Rejection};

impl Auth {
    pub(super) fn note_certificate(
        &mut self,
        at: u64,
        serial: String,
        certificate: AdminCertificate,
    ) -> Outcome {
        if self.certificates.contains_key(&serial) {
            return Outcome::Unchanged;
        }
        if self.certificates.len() >= CERTIFICATES_MAX {
            let valid = self.certificates.iter().filter(|(_, it)| it.revoked_ms.is_none());
            let oldest = valid.min_by_key(|(_, it)| it.first_used_ms).map(|(key, _)| key.clone());
            let Some(oldest) = oldest else { return Outcome::Unchanged };
            self.certificates.remove(&oldest);
        }
        self.certificates.insert(serial, AdminCertificate { first_used_ms: at, ..certificate });
        Outcome::Done
    }

    /// Applies a revocation, and deletes the API tokens of the revoked certificates. Refused if the caller would revoke
    /// their own certificate and leave the cluster without an administrator.
    pub(super) fn revoke(
        &mut self,
        at: u64,
        current: Option<&str>,
        revocation: impl FnOnce(&mut Self) -> Result<(), Rejection>,
    ) -> Applied {
        let mut after = self.clone();
        revocation(&mut after)?;
        let own = current.and_then(|serial| after.certificates.get(serial));
        let loses_own =
            own.is_some_and(|it| after.revoked_ms(&it.name, it.not_before_ms).is_some());
        if loses_own && !after.has_administrator(at) {
            return Err(Rejection::conflict(
                "this would revoke your own certificate and leave no other administrator; first create one with \
                 `bell user create NAME --role admin`",
            ));
        }
        *self = after.clone();
        self.tokens.retain(|_, token| !after.has_revoked_creator(token));
        Ok(Outcome::Done)
    }

    pub(super) fn revoke_serial(&mut self, at: u64, serial: &str) -> Result<(), Rejection> {
        // Only a known certificate can be revoked by serial number: its name and dates are needed to recognise its
        // renewals.
        let certificate = self.certificates.get_mut(serial).ok_or_else(|| {
            Rejection::not_found(format!(
                "no certificate with the serial number `{}` has been used; see `bell certificate list`, or \
                 revoke it by its administrator's name",
                excerpt(serial)
            ))
        })?;
        certificate.revoked_ms.get_or_insert(at);
        Ok(())
    }

    pub(super) fn revoke_name(
        &mut self,
        at: u64,
        name: String,
        not_before_ms: u64,
    ) -> Result<(), Rejection> {
        check_name("administrator", &name)?;
        let earlier = self.revoked_names.get(&name).map(|it| it.not_before_ms);
        if earlier.is_none() && self.revoked_names.len() >= CERTIFICATES_MAX {
            return Err(Rejection::conflict(format!(
                "the limit of {CERTIFICATES_MAX} revoked names is reached; revoke by serial number"
            )));
        }
        // Also revoke each known certificate of this name individually. A certificate from a host whose clock is ahead
        // may become valid after `not_before_ms`, so the revocation by name would miss it.
        for certificate in self.certificates.values_mut().filter(|it| it.name == name) {
            certificate.revoked_ms.get_or_insert(at);
        }
        let not_before_ms = not_before_ms.max(earlier.unwrap_or(0));
        self.revoked_names.insert(name, RevokedName { not_before_ms, revoked_ms: at });
        Ok(())
    }
}
