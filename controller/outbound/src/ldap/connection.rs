//! A connection to one LDAP server, with one operation at a time.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bellwether_proto::v1::LdapSettings;
use ldap3::asn1::Tag;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::message::{self, Entry, Outcome, Reply, Scope};
use crate::{Error, Result, Server, tls, within};

/// The timeout for connecting and binding.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The limit on the total size of the replies to one request. A user with 1,000 groups needs a tenth of this limit.
const REPLY_BYTES_MAX: usize = 2 << 20;
/// The attribute list that asks for no attributes.
pub const NO_ATTRIBUTES: &[&str] = &["1.1"];

// Result codes.
const SUCCESS: u32 = 0;
const SIZE_LIMIT_EXCEEDED: u32 = 4;
/// 389 Directory Server returns this code for a locked account.
const CONSTRAINT_VIOLATION: u32 = 19;
const INAPPROPRIATE_AUTHENTICATION: u32 = 48;
const INVALID_CREDENTIALS: u32 = 49;
/// 389 Directory Server and FreeIPA return this code for a disabled account.
const UNWILLING_TO_PERFORM: u32 = 53;

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

pub struct Connection {
    pub url: String,
    stream: Box<dyn Stream>,
    last_id: u32,
}

impl Connection {
    /// Connects, and binds as the search account.
    pub async fn open(url: String, settings: LdapSettings, ca_pem: String) -> Result<Self> {
        let server = Server::parse(&url, "ldap")?;
        let connector = TlsConnector::from(Arc::new(tls::config(&ca_pem)?));
        let open = async {
            let port = server.port.unwrap_or(if server.is_tls { 636 } else { 389 });
            let stream = TcpStream::connect((server.host.as_str(), port)).await;
            let stream = stream.and_then(|stream| stream.set_nodelay(true).map(|()| stream));
            let stream = stream.map_err(|error| Error::failed("connect", &error))?;
            let mut connection = Self { url, stream: Box::new(stream), last_id: 0 };
            if server.is_tls || !settings.insecure {
                let operation =
                    if server.is_tls { "connect with TLS" } else { "connect with StartTLS" };
                let encrypted = connection.encrypt(&server, &connector).await;
                connection = encrypted.map_err(|error| Error::failed(operation, &error))?;
            }
            connection.bind_for_search(&settings).await?;
            Ok(connection)
        };
        within(CONNECT_TIMEOUT, open).await
    }

    /// Switches the connection to TLS, with StartTLS if necessary. The connection has no read buffer, so bytes received
    /// before the handshake cannot be mistaken for encrypted ones.
    async fn encrypt(mut self, server: &Server, connector: &TlsConnector) -> io::Result<Self> {
        if !server.is_tls {
            let (_, outcome) = self.ask(message::start_tls(), message::EXTENDED_RESPONSE).await?;
            if outcome.code != SUCCESS {
                return Err(io::Error::other(outcome));
            }
        }
        let name = ServerName::try_from(server.host.clone()).map_err(io::Error::other)?;
        Ok(Self { stream: Box::new(connector.connect(name, self.stream).await?), ..self })
    }

    pub async fn bind_for_search(&mut self, settings: &LdapSettings) -> Result<()> {
        match self.bind(&settings.bind_dn, &settings.bind_password).await {
            Err(Error::Refused(reason)) => Err(Error::Failed(format!(
                "the search account was refused with {reason}; check the bind DN and its password"
            ))),
            other => other,
        }
    }

    pub async fn bind(&mut self, dn: &str, password: &str) -> Result<()> {
        let replied = self.ask(message::bind(dn, password), message::BIND_RESPONSE).await;
        let (_, outcome) = replied.map_err(|error| Error::failed("bind", &error))?;
        match outcome.code {
            SUCCESS => Ok(()),
            CONSTRAINT_VIOLATION
            | INAPPROPRIATE_AUTHENTICATION
            | INVALID_CREDENTIALS
            | UNWILLING_TO_PERFORM => Err(Error::Refused(outcome.to_string())),
            _ => Err(Error::failed("bind", &outcome)),
        }
    }

    /// Reads the entry with this DN. The empty DN names the server's description of itself.
    pub async fn read(&mut self, dn: &str, attributes: &[&str]) -> Result<Option<Entry>> {
        let found = self.search_in(dn, Scope::Base, "(objectClass=*)", attributes, 1).await?;
        Ok(found.and_then(|mut entries| entries.pop()))
    }

    /// The matching entries below `base`, or `None` if there are more than `entries_max`. Referrals are ignored.
    pub async fn search(
        &mut self,
        base: &str,
        filter: &str,
        attributes: &[&str],
        entries_max: u16,
    ) -> Result<Option<Vec<Entry>>> {
        self.search_in(base, Scope::Subtree, filter, attributes, entries_max).await
    }

    async fn search_in(
        &mut self,
        base: &str,
        scope: Scope,
        filter: &str,
        attributes: &[&str],
        entries_max: u16,
    ) -> Result<Option<Vec<Entry>>> {
        let operation = format!("search {base}");
        let request = message::search(base, scope, filter, attributes, u32::from(entries_max) + 1);
        let request =
            request.ok_or_else(|| Error::Failed(format!("cannot {operation}: invalid filter")))?;
        let replied = self.ask(request, message::SEARCH_RESULT_DONE).await;
        let (entries, outcome) = replied.map_err(|error| Error::failed(&operation, &error))?;
        match outcome.code {
            SUCCESS if entries.len() <= usize::from(entries_max) => Ok(Some(entries)),
            SUCCESS | SIZE_LIMIT_EXCEEDED => Ok(None),
            _ => Err(Error::failed(&operation, &outcome)),
        }
    }

    /// Sends a request, and reads its replies until one arrives whose BER tag is `last`.
    async fn ask(&mut self, request: Tag, last: u8) -> io::Result<(Vec<Entry>, Outcome)> {
        self.last_id += 1;
        self.stream.write_all(&message::encode(self.last_id, request)?).await?;
        self.stream.flush().await?;
        let (mut entries, mut bytes_left) = (Vec::new(), REPLY_BYTES_MAX);
        loop {
            let message = self.read_message(bytes_left).await?;
            bytes_left -= message.len();
            match message::decode(&message).ok_or_else(malformed)? {
                // A notice that the server is closing the connection.
                (0, Reply::Done(_, outcome)) => return Err(io::Error::other(outcome)),
                (id, _) if id != self.last_id => return Err(malformed()),
                (_, Reply::Done(tag, outcome)) if tag == last => return Ok((entries, outcome)),
                (_, Reply::Done(..)) => return Err(malformed()),
                (_, Reply::Entry(entry)) => entries.push(entry),
                (_, Reply::Reference) => {}
            }
        }
    }

    async fn read_message(&mut self, bytes_max: usize) -> io::Result<Vec<u8>> {
        let (tag, first) = (self.stream.read_u8().await?, self.stream.read_u8().await?);
        let count = message::length_bytes(first).filter(|_| tag == message::SEQUENCE);
        let mut further = vec![0; count.ok_or_else(malformed)?];
        self.stream.read_exact(&mut further).await?;
        let length = message::length(first, &further);
        if length > bytes_max {
            return Err(io::Error::other("the reply is too long"));
        }
        let mut message = vec![0; length];
        self.stream.read_exact(&mut message).await?;
        Ok(message)
    }
}

fn malformed() -> io::Error {
    io::Error::other("the reply is not valid LDAP; check the URL's scheme and port")
}
