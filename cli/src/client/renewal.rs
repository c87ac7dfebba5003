//! Renews an administrator's certificate as a side effect of other commands, if the certificate expires soon or the
//! cluster has a new CA.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use bellwether_pki::{
    IdentityFiles, TlsError, TrustedCas, client_config, is_renewal_due, observing_client_config,
};
use bellwether_proto::v1;
use rustix::fs::Access;
use tokio::time::timeout;

use super::{Authority, Cluster};

const RENEWAL_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Renewal {
    dir: PathBuf,
    files: IdentityFiles,
    /// Whether the certificate needs renewal. It is also set when a TLS handshake shows that the cluster has a new CA,
    /// so detecting that needs no extra request.
    is_due: Arc<AtomicBool>,
    was_tried: AtomicBool,
}

impl Renewal {
    pub fn new(dir: &Path, files: IdentityFiles) -> Self {
        let is_due = is_renewal_due(&files.certificate_pem(), &files.ca_pem(), SystemTime::now());
        Self {
            dir: dir.to_owned(),
            files,
            is_due: Arc::new(is_due.into()),
            was_tried: false.into(),
        }
    }

    pub fn tls(&self) -> Result<Arc<rustls::ClientConfig>, TlsError> {
        observing_client_config(&self.files, Arc::clone(&self.is_due))
    }

    /// Whether to attempt a renewal now. Returns true at most once.
    fn should_try(&self) -> bool {
        self.is_due.load(Ordering::Relaxed)
            && !self.was_tried.swap(true, Ordering::Relaxed)
            && rustix::fs::access(&self.dir, Access::WRITE_OK).is_ok()
            && self.is_own()
    }

    /// Whether this user owns the private key's file. If root renewed another user's identity, that user could not read
    /// the new files.
    fn is_own(&self) -> bool {
        let key = rustix::fs::stat(self.dir.join("key.pem"));
        key.is_ok_and(|key| key.st_uid == rustix::process::geteuid().as_raw())
    }
}

impl Cluster {
    /// Renews the administrator's certificate, if that is due, through a controller that has just replied. A failure
    /// does not affect the command: the next command tries again, and `bell` warns before the certificate expires.
    pub(super) async fn renew_if_due(&self, endpoint: SocketAddr) {
        if let Some(renewal) = self.renewal.as_ref().filter(|it| it.should_try()) {
            let _ = timeout(RENEWAL_TIMEOUT, Box::pin(self.renew(renewal, endpoint))).await;
        }
    }

    async fn renew(&self, renewal: &Renewal, endpoint: SocketAddr) -> Option<()> {
        let request = v1::RenewCertificateRequest { certificate: renewal.files.certificate_pem() };
        let mut api: Authority = self.connect(endpoint);
        let new = api.renew_certificate(request).await.ok()?.into_inner();
        let trusted = TrustedCas::from_pem(&new.ca_certificate).ok()?;
        let files = renewal.files.install(&renewal.dir, &trusted, &new.certificate).ok()?;
        self.tls.replace(client_config(&files).ok()?);
        // Make one request with the new certificate, so that the cluster knows that this administrator has received it.
        let mut api: Authority = self.connect(endpoint);
        api.get_ca(v1::GetCaRequest {}).await.ok().map(drop)
    }
}
