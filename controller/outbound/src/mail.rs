//! Sends events by SMTP.

use std::time::Duration;

use bellwether_proto::v1::MailSettings;
use bellwether_types::text::{excerpt, needs_escape};
use lettre::message::Mailbox;
use lettre::message::header::{ContentType, HeaderName, HeaderValue};
use lettre::transport::smtp::authentication::Credentials;
use lettre::transport::smtp::client::{Certificate, CertificateStore, Tls, TlsParameters};
use lettre::transport::smtp::extension::ClientId;
use lettre::{AsyncSmtpTransport, AsyncTransport, Message, Tokio1Executor};

use crate::{Error, Notice, Result, Server, tls, within};

const TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for a test mail. It is shorter than `TIMEOUT`, because an operator waits for the result.
const TEST_TIMEOUT: Duration = Duration::from_secs(12);

/// Checks the settings without connecting.
pub fn check(settings: &MailSettings, ca_pem: &str) -> Result<()> {
    message(settings, &Notice::default())?;
    transport(settings, ca_pem, true).map(drop)
}

pub async fn send(settings: &MailSettings, ca_pem: &str, notice: &Notice) -> Result<()> {
    let message = message(settings, notice)?;
    let transport = transport(settings, ca_pem, notice.is_test())?;
    let operation = format!("send mail through {}", settings.server);
    let send =
        async { transport.send(message).await.map_err(|error| Error::failed(&operation, &error)) };
    within(if notice.is_test() { TEST_TIMEOUT } else { TIMEOUT }, send).await.map(drop)
}

fn transport(
    settings: &MailSettings,
    ca_pem: &str,
    needs_all_recipients: bool,
) -> Result<AsyncSmtpTransport<Tokio1Executor>> {
    let server = Server::parse(&settings.server, "smtp")?;
    let (tls, port) = match (server.is_tls, settings.insecure) {
        (true, _) => (Tls::Wrapper(tls_parameters(&server.host, ca_pem)?), 465),
        (false, false) => (Tls::Required(tls_parameters(&server.host, ca_pem)?), 587),
        (false, true) => (Tls::None, 25),
    };
    let (host, from) = (rustix::system::uname(), mailbox(&settings.from)?);
    let name = hello_name(&host.nodename().to_string_lossy(), from.email.domain());
    let builder = AsyncSmtpTransport::<Tokio1Executor>::builder_dangerous(server.host)
        .hello_name(ClientId::Domain(name))
        .port(server.port.unwrap_or(port))
        .tls(tls)
        // One rejected recipient must not prevent delivery to the others.
        .allow_partial_recipients(!needs_all_recipients);
    match (settings.user.as_str(), settings.password.as_str()) {
        ("", "") => Ok(builder.build()),
        ("", _) | (_, "") => {
            Err(Error::Invalid("give both a user and a password, or neither".into()))
        }
        (user, password) => {
            Ok(builder.credentials(Credentials::new(user.into(), password.into())).build())
        }
    }
}

/// The name for EHLO. Some relays refuse `localhost` and `[127.0.0.1]`, and others any name without a domain.
fn hello_name(host: &str, sender_domain: &str) -> String {
    let is_valid = host.chars().all(|it| it.is_ascii_alphanumeric() || "-.".contains(it));
    if host.is_empty() || host.starts_with("localhost") || !is_valid {
        sender_domain.to_owned()
    } else if host.contains('.') {
        host.to_owned()
    } else {
        format!("{host}.{sender_domain}")
    }
}

fn tls_parameters(host: &str, ca_pem: &str) -> Result<TlsParameters> {
    let failed = |error: lettre::transport::smtp::Error| Error::failed("set up TLS", &error);
    let mut builder = TlsParameters::builder(host.to_owned());
    if !ca_pem.is_empty() {
        tls::roots(ca_pem)?;
        let ca = Certificate::from_pem(ca_pem.as_bytes()).map_err(failed)?;
        builder = builder.certificate_store(CertificateStore::None).add_root_certificate(ca);
    }
    builder.build_rustls().map_err(failed)
}

fn message(settings: &MailSettings, notice: &Notice) -> Result<Message> {
    let from = mailbox(&settings.from)?;
    let id =
        format!("<{}@{}>", openidconnect::CsrfToken::new_random().secret(), from.email.domain());
    // This header suppresses out-of-office replies.
    let automatic = HeaderName::new_from_ascii_str("Auto-Submitted");
    let mut builder = Message::builder()
        .from(from)
        .subject(notice.summary())
        .message_id(Some(id))
        .header(ContentType::TEXT_PLAIN)
        .raw_header(HeaderValue::new(automatic, "auto-generated".to_owned()));
    for recipient in &settings.to {
        builder = builder.to(mailbox(recipient)?);
    }
    let body = notice.lines(usize::MAX).join("\n") + "\n";
    builder.body(body).map_err(|error| Error::Invalid(format!("cannot compose the mail: {error}")))
}

fn mailbox(text: &str) -> Result<Mailbox> {
    text.parse::<Mailbox>().ok().filter(|_| !text.contains(needs_escape)).ok_or_else(|| {
        Error::Invalid(format!(
            "`{}` is not a mail address; write ops@example.com or Name <ops@example.com>",
            excerpt(text)
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::notice::tests::notice;

    #[tokio::test]
    async fn ehlo_sends_a_fully_qualified_host_name() {
        use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

        let names = ["n1", "n1.lab.example", "localhost"].map(|it| hello_name(it, "example.com"));
        assert_eq!(names, ["n1.example.com", "n1.lab.example", "example.com"]);

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let settings = MailSettings {
            server: format!("smtp://{}", listener.local_addr().unwrap()),
            insecure: true,
            from: "lab@example.com".into(),
            to: vec!["ops@example.com".into()],
            ..MailSettings::default()
        };
        let serve = async {
            let mut client = BufReader::new(listener.accept().await.unwrap().0);
            client.write_all(b"220 ready\r\n").await.unwrap();
            client.lines().next_line().await.unwrap().unwrap()
        };
        let notice = Notice::default();
        let (greeting, _refused) = tokio::join!(serve, send(&settings, "", &notice));
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        assert_eq!(greeting, format!("EHLO {}", hello_name(&host, "example.com")));
    }

    #[test]
    fn event_text_and_addresses_cannot_inject_mail_headers() {
        let injected = "a@example.com\r\nBcc: b@example.com";
        let to = vec!["Ops <ops@example.com>".to_owned()];
        let settings =
            MailSettings { from: "lab@example.com".into(), to, ..MailSettings::default() };
        let mail = message(&settings, &notice(&[("warn", injected)])).unwrap();
        assert_eq!(mail.envelope().to().len(), 1);
        assert!(!String::from_utf8(mail.formatted()).unwrap().contains("\nBcc:"));
        assert!(mailbox(injected).is_err());
    }
}
