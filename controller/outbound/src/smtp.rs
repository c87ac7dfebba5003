//! The conversation with a mail server. It uses lettre's commands but not its transport, which cannot verify a server
//! with [`Trust`].

use bellwether_proto::v1::MailSettings;
use bellwether_proxy::Trust;
use lettre::Message;
use lettre::transport::smtp::authentication::{Credentials, DEFAULT_MECHANISMS};
use lettre::transport::smtp::client::{AsyncSmtpConnection, CertificateStore, TlsParameters};
use lettre::transport::smtp::commands::{Data, Mail, Rcpt};
use lettre::transport::smtp::extension::{ClientId, MailBodyParameter, MailParameter};
use lettre::transport::smtp::response::{Response, Severity};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};

use crate::{Error, Result, Server, tls};

pub type Failure = Box<dyn std::error::Error + Send + Sync>;

/// The recipients that the server must accept.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Recipients {
    All,
    /// One rejected recipient does not prevent delivery to the others.
    Any,
}

pub struct Client {
    server: Server,
    /// `None` if the connection is not encrypted.
    trust: Option<Trust>,
    hello: ClientId,
    credentials: Option<Credentials>,
}

impl Client {
    /// Checks the settings without connecting.
    pub fn new(settings: &MailSettings, ca_pem: &str, hello_name: String) -> Result<Self> {
        let server = Server::parse(&settings.server, "smtp")?;
        let uses_tls = server.is_tls || !settings.insecure;
        let trust = if uses_tls { Some(tls::trust(ca_pem)?) } else { None };
        let credentials = match (settings.user.as_str(), settings.password.as_str()) {
            ("", "") => None,
            ("", _) | (_, "") => {
                return Err(Error::Invalid("give both a user and a password, or neither".into()));
            }
            (user, password) => Some(Credentials::new(user.into(), password.into())),
        };
        Ok(Self { server, trust, hello: ClientId::Domain(hello_name), credentials })
    }

    pub async fn send(&self, message: &Message, needed: Recipients) -> Result<(), Failure> {
        let mut connection = match &self.trust {
            Some(trust) => self.connect_with_tls(trust).await?,
            None => self.connect(25, None).await?,
        };
        if let Some(credentials) = &self.credentials {
            connection.auth(DEFAULT_MECHANISMS, credentials).await?;
        }
        transfer(&mut connection, message, needed).await?;
        connection.abort().await;
        Ok(())
    }

    async fn connect(
        &self,
        default_port: u16,
        tls: Option<TlsParameters>,
    ) -> Result<AsyncSmtpConnection, Failure> {
        let address = (self.server.host.as_str(), self.server.port.unwrap_or(default_port));
        Ok(AsyncSmtpConnection::connect_tokio1(address, None, &self.hello, tls, None).await?)
    }

    /// In the handshake, lettre checks only that the server has the key of its certificate. The certificate is verified
    /// here, when the server has received nothing but EHLO.
    async fn connect_with_tls(&self, trust: &Trust) -> Result<AsyncSmtpConnection, Failure> {
        let parameters = TlsParameters::builder(self.server.host.clone())
            .certificate_store(CertificateStore::None)
            .dangerous_accept_invalid_certs(true)
            .dangerous_accept_invalid_hostnames(true)
            .build_rustls()?;
        let connection = if self.server.is_tls {
            self.connect(465, Some(parameters)).await?
        } else {
            let mut connection = self.connect(587, None).await?;
            connection.starttls(parameters, &self.hello).await?;
            connection
        };
        let chain = connection.certificate_chain()?;
        let chain = Vec::from_iter(chain.into_iter().map(CertificateDer::from));
        let (own, issuers) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        let name = ServerName::try_from(self.server.host.as_str())?;
        trust.verify(own, issuers, &name, UnixTime::now())?;
        Ok(connection)
    }
}

async fn transfer(
    connection: &mut AsyncSmtpConnection,
    message: &Message,
    needed: Recipients,
) -> Result<(), Failure> {
    let (envelope, text) = (message.envelope(), message.formatted());
    let mut options = Vec::new();
    // All other text is encoded as ASCII, so this is the case only for an international address.
    if !text.is_ascii() {
        options.push(MailParameter::SmtpUtfEight);
        options.push(MailParameter::Body(MailBodyParameter::EightBitMime));
    }
    connection.command(Mail::new(envelope.from().cloned(), options)).await?;
    let mut rejected = 0;
    for recipient in envelope.to() {
        let Err(error) = connection.command(Rcpt::new(recipient.clone(), Vec::new())).await else {
            continue;
        };
        rejected += 1;
        let is_rejection = error.is_transient() || error.is_permanent();
        if !is_rejection || needed == Recipients::All || rejected == envelope.to().len() {
            return Err(error.into());
        }
    }
    let ready = connection.command(Data).await?;
    require(&ready, Severity::PositiveIntermediate)?;
    let accepted = connection.message(&text).await?;
    require(&accepted, Severity::PositiveCompletion)
}

/// A positive reply of another class belongs to another command, so the server has not accepted this one.
fn require(reply: &Response, class: Severity) -> Result<(), Failure> {
    if reply.code().severity == class {
        Ok(())
    } else {
        Err(format!("the server answered with the unexpected code {}", reply.code()).into())
    }
}
