//! The data that `bell login` stores for a context. The data is in a separate file, so that older releases can still
//! read the contexts file.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bellwether_input::read_text;
use bellwether_member::{create_private_dir, write_atomic};
use bellwether_types::text::{excerpt, shell_word};
use serde::{Deserialize, Serialize};
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::{Request, Status};

use super::trust::Trust;
use crate::contexts::ContextFile;
use crate::exit::{Exit, Failure};

/// The environment variable that overrides the stored secret of a login.
pub const TOKEN_VARIABLE: &str = "BELLWETHER_TOKEN";
const FILE: &str = "login.toml";
const DEFAULT_PORT: u16 = 7443;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Login {
    /// The address that was given to `bell login`.
    pub url: String,
    /// The user's name, or empty for a login with an API token.
    pub user: String,
    /// The secret of a session or a token. Empty after `bell logout`.
    pub secret: String,
    pub trust: Trust,
}

impl Login {
    /// Where the login of a context is kept.
    pub fn dir(file: &ContextFile, context: &str) -> PathBuf {
        // Name the directory after the contexts file, so that two such files in one directory do not share their
        // logins.
        file.path().with_extension("logins").join(context)
    }

    /// Returns `None` if the directory has no login, for example because it holds a certificate identity.
    pub fn load(dir: &Path) -> Result<Option<Self>, Failure> {
        let path = dir.join(FILE);
        if !path.exists() {
            return Ok(None);
        }
        let text = read_text(&path).map_err(|error| unusable(dir, &error))?;
        // Drop the parser's error message, because it would quote the secret.
        toml::from_str(&text).map(Some).map_err(|_| unusable(dir, &"the file is damaged"))
    }

    pub fn save(&self, dir: &Path) -> Result<(), Failure> {
        let text = toml::to_string(self).map_err(|error| unusable(dir, &error))?;
        create_private_dir(dir).map_err(|error| unusable(dir, &error))?;
        write_atomic(&dir.join(FILE), text.as_bytes(), 0o600).map_err(|error| unusable(dir, &error))
    }

    pub fn delete(dir: &Path) -> Result<(), Failure> {
        match std::fs::remove_file(dir.join(FILE)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(unusable(dir, &error)),
            _ => {
                // The directory stays if something else is in it.
                let _ = std::fs::remove_dir(dir);
                Ok(())
            }
        }
    }

    /// The secret from the environment, or else the stored one.
    pub fn bearer(&self, context: &str) -> Result<Bearer, Failure> {
        match token_in_environment() {
            Some(token) => Bearer::new(&token),
            None if self.secret.is_empty() => Err(Failure::new(
                Exit::Forbidden,
                format!("you are logged out of the context {}", shell_word(context)),
            )
            .remedy("log in with `bell login`")),
            None => Bearer::new(&self.secret),
        }
    }

    /// Resolves `self.url` and then `web_urls`, the other controllers, and returns their addresses in that order. Also
    /// adds their host names to those that a server's certificate may have.
    pub async fn learn(&mut self, web_urls: &[String]) -> Result<Vec<SocketAddr>, Failure> {
        let (host, mut endpoints) = resolve(&self.url).await?;
        self.trust.hosts = [host].into();
        for url in web_urls {
            // Skip names that resolve only inside the cluster's own network.
            let Ok((host, mut addresses)) = resolve(url).await else { continue };
            addresses.retain(|address| !endpoints.contains(address));
            endpoints.extend(addresses);
            self.trust.hosts.insert(host);
        }
        Ok(endpoints)
    }
}

pub fn token_in_environment() -> Option<String> {
    let token = std::env::var(TOKEN_VARIABLE).ok()?;
    Some(token.trim().to_owned()).filter(|token| !token.is_empty())
}

fn unusable(dir: &Path, reason: &dyn std::fmt::Display) -> Failure {
    Failure::new(Exit::Forbidden, format!("{}: {reason}", dir.join(FILE).display()))
        .remedy("check the directory's permissions, or delete the file and log in again")
}

async fn resolve(url: &str) -> Result<(String, Vec<SocketAddr>), Failure> {
    let (host, port) = host_and_port(url)?;
    let lookup = tokio::net::lookup_host((host.clone(), port));
    let reason = match tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await {
        Ok(Ok(addresses)) => return Ok((host, addresses.collect())),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "timed out".to_owned(),
    };
    Err(Failure::new(Exit::Unreachable, format!("cannot resolve {host}: {reason}"))
        .remedy("check the name, or give the controller's IP address"))
}

/// Reads `[https://]HOST[:PORT][/PATH]`.
pub fn host_and_port(url: &str) -> Result<(String, u16), Failure> {
    let bad = |what: String| {
        Failure::usage(format!("{what} is not the address of a controller"))
            .remedy(format!("write it like https://192.0.2.11:{DEFAULT_PORT}"))
    };
    if url.contains('@') {
        return Err(bad("a URL with credentials".into()));
    }
    let bad = || bad(format!("`{}`", excerpt(url)));
    let rest = match url.trim().split_once("://") {
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case("https") => rest,
        Some(_) => return Err(bad()),
        None => url.trim(),
    };
    let authority = rest.split(['/', '?', '#']).next().unwrap_or(rest);
    let (host, port) = match authority.rsplit_once(':') {
        _ if authority.parse::<std::net::Ipv6Addr>().is_ok() => (authority, DEFAULT_PORT),
        Some((host, port)) if !port.ends_with(']') => (host, port.parse().map_err(|_| bad())?),
        _ => (authority, DEFAULT_PORT),
    };
    let host = host.trim_start_matches('[').trim_end_matches(']').to_ascii_lowercase();
    if port != 0 && rustls::pki_types::ServerName::try_from(host.as_str()).is_ok() {
        Ok((host, port))
    } else {
        Err(bad())
    }
}

/// Adds `authorization: Bearer SECRET` to each request; the default adds nothing.
#[derive(Clone, Default)]
pub struct Bearer(Option<AsciiMetadataValue>);

impl Bearer {
    pub fn new(secret: &str) -> Result<Self, Failure> {
        let is_secret = secret.starts_with("bw") && secret.bytes().all(|it| it.is_ascii_graphic());
        let mut value = match format!("Bearer {secret}").parse::<AsciiMetadataValue>() {
            Ok(value) if is_secret => value,
            _ => {
                return Err(Failure::usage("the token is malformed").remedy(
                    "give the whole line that `bell token create` printed; it begins with bwt_",
                ));
            }
        };
        value.set_sensitive(true);
        Ok(Self(Some(value)))
    }
}

impl Interceptor for Bearer {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(value) = &self.0 {
            request.metadata_mut().insert("authorization", value.clone());
        }
        Ok(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_parse_in_browser_form() {
        for (url, host, port) in [
            ("https://Lab.example:443/vms?x=1", "lab.example", 443),
            ("192.0.2.1", "192.0.2.1", 7443),
            ("https://[2001:db8::1]:8443/", "2001:db8::1", 8443),
            ("[2001:db8::1]", "2001:db8::1", 7443),
            ("2001:db8::1", "2001:db8::1", 7443),
        ] {
            assert_eq!(host_and_port(url).unwrap(), (host.to_owned(), port));
        }
        for url in ["", "http://lab", "lab:0", "lab:70000", "a b", "https://ada:hunter2@lab"] {
            assert!(!host_and_port(url).unwrap_err().message.contains("hunter2"));
        }
    }

    #[test]
    fn error_for_a_damaged_login_file_does_not_quote_its_contents() {
        let dir = tempfile::tempdir().unwrap();
        assert!(Login::load(dir.path()).unwrap().is_none());
        std::fs::write(dir.path().join(FILE), "secret = \"bws_hunter2").unwrap();
        let failure = Login::load(dir.path()).err().unwrap();
        assert!(failure.message.ends_with("the file is damaged"));
    }
}
