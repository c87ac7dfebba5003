//! The section `[web]` of `controller.toml`.

use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;
use std::path::PathBuf;

use bellwether_gateway::Limits;
use bellwether_pki::WebCertificate;
use http::Uri;
use serde::Deserialize;

const DEFAULT_PORT: NonZeroU16 = NonZeroU16::new(7443).expect("it is not 0");
const NAMES_MAX: usize = 64;

#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct WebConfig {
    pub enabled: bool,
    pub port: NonZeroU16,
    /// The address to listen on. The default is the member's address.
    pub listen: Option<IpAddr>,
    /// The URL shown to users, such as that of a proxy.
    pub url: Option<String>,
    /// The proxies whose `X-Forwarded-For` is trusted.
    pub trusted_proxies: Vec<IpAddr>,
    /// Additional host names and addresses to put into the web certificate that the cluster's CA issues.
    pub names: Vec<String>,
    /// The operator's own certificate and key. A relative path is resolved against the data directory.
    pub certificate: Option<PathBuf>,
    pub key: Option<PathBuf>,
    pub limits: Limits,
}

impl Default for WebConfig {
    fn default() -> Self {
        Self {
            enabled: true,
            port: DEFAULT_PORT,
            listen: None,
            url: None,
            trusted_proxies: Vec::new(),
            names: Vec::new(),
            certificate: None,
            key: None,
            limits: Limits::default(),
        }
    }
}

/// An error in the section `[web]`.
#[derive(Debug, thiserror::Error)]
pub enum WebConfigError {
    #[error("set both `certificate` and `key`, or neither")]
    IncompleteKeyPair,
    #[error("`url` must be `https://HOST` or `https://HOST:PORT`")]
    InvalidUrl,
    #[error("`names` has more than {NAMES_MAX} entries")]
    TooManyNames,
    #[error(transparent)]
    InvalidName(#[from] bellwether_pki::WebCertificateError),
}

impl WebConfig {
    pub fn validate(&self) -> Result<(), WebConfigError> {
        if self.certificate.is_some() != self.key.is_some() {
            return Err(WebConfigError::IncompleteKeyPair);
        }
        if self.url.is_some() && self.url_host().is_none() {
            return Err(WebConfigError::InvalidUrl);
        }
        if self.names.len() > NAMES_MAX {
            return Err(WebConfigError::TooManyNames);
        }
        for name in self.names.iter().cloned().chain(self.url_host()) {
            WebCertificate::check_name(&name)?;
        }
        Ok(())
    }

    /// The host in `url`. `None` unless `url` is set and has the form `https://HOST` or `https://HOST:PORT`.
    pub fn url_host(&self) -> Option<String> {
        let url = self.url.as_ref()?;
        let authority = url.parse::<Uri>().ok()?.into_parts().authority?;
        let is_plain =
            url.trim_end_matches('/') == format!("https://{authority}") && !url.contains('@');
        if !is_plain {
            return None;
        }
        Some(authority.host().trim_matches(['[', ']']).to_owned())
    }

    /// The IP address of a member's web port: the `listen` address if that is a specific one, and otherwise the
    /// member's own address, `member`.
    pub fn reachable_address(&self, member: IpAddr) -> IpAddr {
        self.listen.filter(|listen| !listen.is_unspecified()).unwrap_or(member)
    }

    pub fn public_url(&self, member: IpAddr) -> String {
        match &self.url {
            Some(url) => url.trim_end_matches('/').to_owned(),
            None => {
                format!(
                    "https://{}",
                    SocketAddr::new(self.reachable_address(member), self.port.get())
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn url_of(text: &str) -> Result<String, String> {
        let config: WebConfig = bellwether_input::from_toml(text).map_err(|it| it.to_string())?;
        config.validate().map_err(|it| it.to_string())?;
        Ok(config.public_url([10, 0, 0, 1].into()))
    }

    #[test]
    fn the_url_follows_from_the_settings() {
        for (text, url) in [
            ("", "https://10.0.0.1:7443"),
            ("listen = '0.0.0.0'\nport = 8443", "https://10.0.0.1:8443"),
            ("listen = 'fd00::1'", "https://[fd00::1]:7443"),
            ("url = 'https://vms.example.com/'", "https://vms.example.com"),
            ("url = 'https://[fd00::1]:1'", "https://[fd00::1]:1"),
        ] {
            assert_eq!(url_of(text).as_deref(), Ok(url));
        }
    }

    #[test]
    fn wrong_settings_are_refused() {
        for text in [
            "port = 0",
            "key = 'web.key'",
            "url = 'http://vms.example.com'",
            "url = 'https://vms.example.com/console'",
            "names = ['two words']",
            "[limits]\nburst = 0",
        ] {
            assert!(url_of(text).is_err(), "{text}");
        }
    }
}
