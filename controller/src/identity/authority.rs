//! The `Authority` service: the rotation of the CA, and the renewal of administrator certificates.

use std::time::SystemTime;

use bellwether_core::Outcome;
use bellwether_core::access::directories::ServerSecret;
use bellwether_core::command::Change;
use bellwether_core::members::rotation::{self, IdentityChange, RotationPhase};
use bellwether_pki::{Ca, is_renewal_due, serial_of};
use bellwether_proto::v1;
use bellwether_proto::v1::authority_server::Authority;

use super::IdentityApi;
use crate::base::caller::{Caller, Credential};
use crate::base::commit::commit;
use crate::base::error::Error;
use crate::base::rpc::serve;
use crate::certificates::{NO_CA_KEY, five_years};

serve! {
    impl Authority for IdentityApi {
        fn get_ca(v1::GetCaRequest, caller) -> v1::CaStatus;
        fn rotate_ca(v1::RotateCaRequest, caller) -> v1::CaStatus;
        fn finish_ca_rotation(v1::FinishCaRotationRequest, caller) -> v1::CaStatus;
        fn renew_certificate(v1::RenewCertificateRequest, caller) -> v1::RenewedCertificate;
    }
}

fn authority(ca: &Ca) -> rotation::Authority {
    let value = [ca.certificate_pem(), ca.key_pem().as_str()].concat();
    rotation::Authority { pin: ca.pin().to_string(), pem: ServerSecret { value } }
}

impl IdentityApi {
    async fn get_ca(&self, _: v1::GetCaRequest, caller: Caller) -> Result<v1::CaStatus, Error> {
        self.note_current(&caller).await?;
        Ok(self.ca_status())
    }

    async fn rotate_ca(
        &self,
        request: v1::RotateCaRequest,
        caller: Caller,
    ) -> Result<v1::CaStatus, Error> {
        let files = self.controller.files();
        let old = files.ca().ok_or_else(|| Error::refused(NO_CA_KEY))?;
        if request.old_fingerprint != old.pin().to_string() {
            return Err(Error::refused(
                "`old_fingerprint` is not that of the cluster's CA; see `bell cluster rotate-ca --status`",
            ));
        }
        let new = old.successor(SystemTime::now());
        let new = new.map_err(|error| Error::internal(format!("create the new CA: {error}")))?;
        let (old, new) = (authority(old), authority(&new));
        self.change_rotation(IdentityChange::BeginRotation { old, new, by: caller.by() }).await
    }

    async fn finish_ca_rotation(
        &self,
        request: v1::FinishCaRotationRequest,
        caller: Caller,
    ) -> Result<v1::CaStatus, Error> {
        self.note_current(&caller).await?;
        let change = IdentityChange::FinishRotation { by: caller.by(), force: request.force };
        self.change_rotation(change).await
    }

    async fn change_rotation(&self, change: IdentityChange) -> Result<v1::CaStatus, Error> {
        match commit(&self.controller, Change::Identity(change)).await? {
            // Take the task's ID from the outcome and not from the status, because the task may have ended already.
            Outcome::Task(task) => Ok(v1::CaStatus { task_id: task.0, ..self.ca_status() }),
            _ => Ok(self.ca_status()),
        }
    }

    fn ca_status(&self) -> v1::CaStatus {
        let (state, now_ms) = (self.controller.state(), self.controller.clock.now_ms());
        let rotation = state.authorities.rotation.as_ref();
        let Some(rotation) = rotation.filter(|it| it.phase != RotationPhase::Withdraw) else {
            let files = self.controller.files();
            let (fingerprint, certificate) = (files.ca_pin().to_string(), files.ca_pem());
            return v1::CaStatus { fingerprint, certificate, ..Default::default() };
        };
        let new = bellwether_pki::TrustedCas::from_pem(&rotation.new.pem.value);
        let public = new.map(|new| new.to_pem(bellwether_pki::Role::Admin).to_string());
        let administrators = state.administrators_of_old_ca(now_ms).into_iter();
        v1::CaStatus {
            fingerprint: rotation.new.pin.clone(),
            certificate: public.unwrap_or_default(),
            phase: rotation.phase.as_str().to_owned(),
            task_id: rotation.task.0,
            old_fingerprint: rotation.old.pin.clone(),
            waiting_for: state.rotation_waits_for(),
            old_administrators: administrators.map(str::to_owned).collect(),
            old_sites: state.sites_of_old_ca().map(|site| site.name.clone()).collect(),
        }
    }

    /// Renews an administrator certificate. The guard has already refused a revoked caller. The new certificate keeps
    /// the old one's name and `not_before` time, so that a later revocation by name covers it too.
    async fn renew_certificate(
        &self,
        request: v1::RenewCertificateRequest,
        caller: Caller,
    ) -> Result<v1::RenewedCertificate, Error> {
        let (old, files) = (request.certificate, self.controller.files());
        let is_own = matches!(&caller.credential,
            Credential::Certificate(own) if serial_of(&old).is_ok_and(|serial| serial == own.serial));
        let issuer = if is_own { files.trusted().signer_of(&old) } else { None };
        let issuer = issuer.ok_or_else(|| {
            Error::refused(
                "only the administrator certificate of this connection can be renewed; see \
                 `bellwether-controller renew --help` for others",
            )
        })?;
        // An administrator's client trusts only one CA. So issue the certificate from the new CA only once all
        // controllers present certificates from that CA.
        let successor = files.trusted().signer(self.controller.ca_pin());
        let signer = match &successor {
            Some(successor) if self.has_rotated() => successor,
            _ => &issuer,
        };
        let is_due = is_renewal_due(&old, signer.certificate_pem(), SystemTime::now());
        if !is_due && signer.pin() == issuer.pin() {
            return Ok(v1::RenewedCertificate::default());
        }
        let new = signer.renew_from(&issuer, &old, five_years());
        let new = new.map_err(|error| Error::internal(format!("sign the certificate: {error}")))?;
        Ok(v1::RenewedCertificate {
            certificate: new.pem().to_owned(),
            ca_certificate: signer.certificate_pem().to_owned(),
        })
    }

    fn has_rotated(&self) -> bool {
        let state = self.controller.state();
        state.authorities.rotation.as_ref().is_some_and(|it| it.new.pin == state.authorities.pin)
    }
}
