//! A connection to one LDAP server.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bellwether_proto::v1::LdapSettings;
use ldap3::{
    Ldap, LdapConnAsync, LdapConnSettings, Scope, SearchEntry, SearchOptions, SearchResult,
    StdStream,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::{Error, Result, Server, tls, within};

/// For connecting and binding; then the next server is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The extended request of RFC 4511, section 4.14.1, as message 1.
const START_TLS: &[u8] = b"\x30\x1d\x02\x01\x01\x77\x18\x80\x161.3.6.1.4.1.1466.20037";
const START_TLS_REPLY_BYTES_MAX: u64 = 1024;
/// The attribute list that asks for no attributes.
pub const NO_ATTRIBUTES: &[&str] = &["1.1"];

// Result codes.
const SUCCESS: u32 = 0;
const SIZE_LIMIT_EXCEEDED: u32 = 4;
/// 389 Directory Server answers so for a locked account.
const CONSTRAINT_VIOLATION: u32 = 19;
const INAPPROPRIATE_AUTHENTICATION: u32 = 48;
const INVALID_CREDENTIALS: u32 = 49;

pub struct Connection {
    pub url: String,
    ldap: Ldap,
    /// Dropping it closes the socket, even if the server has stopped reading.
    _driver: JoinSet<()>,
}

impl Connection {
    /// Connects, and binds as the search account.
    pub async fn open(url: &str, settings: &LdapSettings, ca_pem: &str) -> Result<Self> {
        let server = Server::parse(url, "ldap")?;
        let options = LdapConnSettings::new().set_config(Arc::new(tls::config(ca_pem)?));
        let upgrades = !server.is_tls && !settings.insecure;
        let (scheme, operation) = match (server.is_tls, upgrades) {
            (false, false) => ("ldap", "connect"),
            (false, true) => ("ldaps", "connect with StartTLS"),
            (true, _) => ("ldaps", "connect with TLS"),
        };
        let open = async {
            let stream = socket(&server, upgrades).await;
            let stream = stream.map_err(|error| Error::failed(operation, &error))?;
            let options = options.set_std_stream(StdStream::Tcp(stream));
            let host = if server.host.contains(':') {
                format!("[{}]", server.host)
            } else {
                server.host.clone()
            };
            let opened = LdapConnAsync::with_settings(options, &format!("{scheme}://{host}")).await;
            let (io, ldap) = opened.map_err(|error| Error::failed(operation, &error))?;
            let mut driver = JoinSet::new();
            // Its error reaches the operation that is waiting.
            driver.spawn(async move { drop(io.drive().await) });
            let mut connection = Self { url: url.to_owned(), ldap, _driver: driver };
            connection.bind_for_search(settings).await?;
            Ok::<_, Error>(connection)
        };
        within(CONNECT_TIMEOUT, open).await
    }

    pub async fn bind_for_search(&mut self, settings: &LdapSettings) -> Result<()> {
        match self.bind(&settings.bind_dn, &settings.bind_password).await {
            Err(Error::Refused(_)) => Err(Error::Failed(
                "the search account was refused; check the bind DN and its password".into(),
            )),
            other => other,
        }
    }

    pub async fn bind(&mut self, dn: &str, password: &str) -> Result<()> {
        let result = self.ldap.simple_bind(dn, password).await;
        let result = result.map_err(|error| Error::failed("bind", &error))?;
        match result.rc {
            SUCCESS => Ok(()),
            CONSTRAINT_VIOLATION | INAPPROPRIATE_AUTHENTICATION | INVALID_CREDENTIALS => {
                Err(Error::Refused("the password is wrong, or the account is locked".into()))
            }
            _ => Err(Error::failed("bind", &result)),
        }
    }

    pub async fn check_base(&mut self, base: &str) -> Result<()> {
        let found = self.ldap.search(base, Scope::Base, "(objectClass=*)", NO_ATTRIBUTES).await;
        let found = found.and_then(SearchResult::success);
        found.map(drop).map_err(|error| Error::failed(&format!("read {base}"), &error))
    }

    /// The matching entries below `base`, or `None` if there are more than `entries_max`. Referrals are ignored.
    pub async fn search(
        &mut self,
        base: &str,
        filter: &str,
        attributes: &[&str],
        entries_max: u16,
    ) -> Result<Option<Vec<SearchEntry>>> {
        let operation = format!("search {base}");
        let attributes: Vec<String> = attributes.iter().map(|it| (*it).to_owned()).collect();
        self.ldap.with_search_options(SearchOptions::new().sizelimit(i32::from(entries_max) + 1));
        let found = self.ldap.search(base, Scope::Subtree, filter, attributes).await;
        let SearchResult(entries, result) =
            found.map_err(|error| Error::failed(&operation, &error))?;
        match result.rc {
            SUCCESS if entries.len() <= usize::from(entries_max) => {
                Ok(Some(entries.into_iter().map(SearchEntry::construct).collect()))
            }
            SUCCESS | SIZE_LIMIT_EXCEEDED => Ok(None),
            _ => Err(Error::failed(&operation, &result)),
        }
    }
}

async fn socket(server: &Server, upgrades: bool) -> io::Result<std::net::TcpStream> {
    let port = server.port.unwrap_or(if server.is_tls { 636 } else { 389 });
    let mut stream = TcpStream::connect((server.host.as_str(), port)).await?;
    stream.set_nodelay(true)?;
    if upgrades {
        start_tls(&mut stream).await?;
    }
    stream.into_std()
}

/// Asks for TLS, and skips the reply: if it is a refusal, the handshake fails.
///
/// ldap3 can do this too, but it panics on malformed messages, and this one comes before the server is verified.
async fn start_tls(stream: &mut TcpStream) -> io::Result<()> {
    stream.write_all(START_TLS).await?;
    let (tag, first) = (stream.read_u8().await?, stream.read_u8().await?);
    let mut length = u64::from(first);
    if (0x81..=0x84).contains(&first) {
        length = 0;
        for _ in 0x80..first {
            length = (length << 8) | u64::from(stream.read_u8().await?);
        }
    }
    if tag != 0x30 || length > START_TLS_REPLY_BYTES_MAX {
        return Err(io::Error::other("the answer is not LDAP"));
    }
    stream.take(length).read_to_end(&mut Vec::new()).await.map(drop)
}
