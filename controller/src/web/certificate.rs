//! Keeps the web port's certificate current: the operator's own if it is usable, otherwise one from the cluster's CA.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, anyhow};
use bellwether_core::access::auth::WebValidity;
use bellwether_input::read_text;
use bellwether_pki::{CaPin, Validity, WEB_CERTIFICATE_DAYS, WebCertificate};
use rustls::ServerConfig;

use super::Warning;
use crate::base::controller::Controller;
use crate::certificates::supplied::unix_ms;
use crate::config::web::WebConfig;

/// When the web certificate is renewed: after half of its lifetime.
const RENEW_AFTER: Duration = Duration::from_secs(WEB_CERTIFICATE_DAYS * 24 * 60 * 60 / 2);

pub struct Certificates<'a> {
    controller: &'a Controller,
    config: &'a WebConfig,
    /// The operator's last usable certificate.
    own: Option<OwnCertificate>,
    issued: Option<IssuedCertificate>,
    /// The CAs that were trusted when `issued` was made.
    issued_under: Vec<CaPin>,
    own_warning: Warning,
    issue_warning: Warning,
}

/// The operator's certificate, and the contents of the files that it was built from.
struct OwnCertificate {
    chain: String,
    key: String,
    certificate: WebCertificate,
}

/// A certificate from the cluster's CA.
struct IssuedCertificate {
    at: SystemTime,
    certificate: WebCertificate,
}

impl<'a> Certificates<'a> {
    pub fn new(controller: &'a Controller, config: &'a WebConfig) -> Self {
        Self {
            controller,
            config,
            own: None,
            issued: None,
            issued_under: Vec::new(),
            own_warning: Warning::default(),
            issue_warning: Warning::default(),
        }
    }

    /// Returns the TLS configuration with the operator's certificate if there is a usable one, or else with a
    /// certificate from the cluster's CA.
    pub async fn refresh(&mut self) -> Option<Arc<ServerConfig>> {
        let read = self.read_own().await;
        self.own_warning.check(read);
        if let Some(own) = &self.own {
            return Some(Arc::clone(&own.certificate.config));
        }
        let issued = self.issue_if_due(SystemTime::now());
        self.issue_warning.check(issued);
        self.issued.as_ref().map(|issued| Arc::clone(&issued.certificate.config))
    }

    /// When the operator's certificate is valid, if one is in use. A chain ends with the first of its certificates.
    pub fn own_validity(&self) -> Option<WebValidity> {
        let chain = &self.own.as_ref()?.chain;
        let first = Validity::of_each(chain).into_iter().min_by_key(|it| it.not_after)?;
        Some(WebValidity {
            controller: self.controller.member.id.0,
            not_before_ms: unix_ms(first.not_before),
            not_after_ms: unix_ms(first.not_after),
        })
    }

    async fn read_own(&mut self) -> anyhow::Result<()> {
        let (Some(chain), Some(key)) = (&self.config.certificate, &self.config.key) else {
            return Ok(());
        };
        let unusable = |cause: String| {
            anyhow!(
                "cannot use {} and {} for the web port: {cause}; correct the files, which are then read again",
                chain.display(),
                key.display()
            )
        };
        let paths = [chain, key].map(|path| self.controller.data_dir.join(path));
        let read = |path: PathBuf| {
            read_text(&path).map_err(|error| format!("read {}: {error}", path.display()))
        };
        let [chain_text, key_text] = tokio::task::spawn_blocking(move || paths.map(read)).await?;
        let chain_text = chain_text.map_err(unusable)?;
        let key_text = key_text.map_err(unusable)?;
        if self.own.as_ref().is_none_or(|old| old.chain != chain_text || old.key != key_text) {
            let certificate = WebCertificate::from_pem(&chain_text, &key_text)
                .map_err(|error| unusable(error.to_string()))?;
            self.own = Some(OwnCertificate { chain: chain_text, key: key_text, certificate });
            tracing::info!(path = %chain.display(), "loaded the web port's certificate");
        }
        let has_expired =
            self.own.as_ref().is_some_and(|own| own.certificate.not_after < SystemTime::now());
        anyhow::ensure!(
            !has_expired,
            "the certificate {} has expired; replace it",
            chain.display()
        );
        Ok(())
    }

    fn issue_if_due(&mut self, now: SystemTime) -> anyhow::Result<()> {
        // A certificate is also replaced if the clock was set back to before it was issued.
        let is_fresh = |at: SystemTime| now.duration_since(at).is_ok_and(|age| age < RENEW_AFTER);
        let files = self.controller.files();
        let pins = files.trusted().pins();
        if self.issued.as_ref().is_some_and(|issued| is_fresh(issued.at))
            && pins == self.issued_under
        {
            return Ok(());
        }
        // Sign with the oldest trusted CA, so that browsers and logins keep working until that CA is retired.
        let ca = files.trusted().oldest_signer().context(
            "the web port has no certificate, because this controller lacks the CA's key; copy `ca-key.pem` from \
             another controller and restart, or set `certificate` and `key` in the section [web] of controller.toml",
        )?;
        let issued = WebCertificate::issue(&ca, &self.names(), now);
        let certificate = issued.context("cannot issue the web port's certificate")?;
        self.issued = Some(IssuedCertificate { at: now, certificate });
        self.issued_under = pins;
        Ok(())
    }

    fn names(&self) -> Vec<String> {
        let member = &self.controller.member;
        let addresses = [member.address, self.config.reachable_address(member.address)];
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let mut names: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        names.extend([member.name.clone(), host.trim().to_owned()]);
        names.extend(self.config.names.iter().cloned().chain(self.config.url_host()));
        names.retain(|name| WebCertificate::check_name(name).is_ok());
        names.sort();
        names.dedup();
        names
    }
}
