//! Sends events by SMTP.

use std::time::Duration;

use bellwether_proto::v1::MailSettings;
use bellwether_types::text::{excerpt, needs_escape};
use lettre::Message;
use lettre::message::Mailbox;
use lettre::message::header::{ContentType, HeaderName, HeaderValue};

use crate::smtp::{Client, Recipients};
use crate::{Error, Notice, Result, within};

const TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for a test mail. It is shorter than `TIMEOUT`, because an operator waits for the result.
const TEST_TIMEOUT: Duration = Duration::from_secs(12);

/// Checks the settings without connecting.
pub fn check(settings: &MailSettings, ca_pem: &str) -> Result<()> {
    message(settings, &Notice::default())?;
    client(settings, ca_pem).map(drop)
}

pub async fn send(settings: &MailSettings, ca_pem: &str, notice: &Notice) -> Result<()> {
    let message = message(settings, notice)?;
    let client = client(settings, ca_pem)?;
    let needed = if notice.is_test() { Recipients::All } else { Recipients::Any };
    let operation = format!("send mail through {}", settings.server);
    let send = async {
        client.send(&message, needed).await.map_err(|error| Error::failed(&operation, &*error))
    };
    within(if notice.is_test() { TEST_TIMEOUT } else { TIMEOUT }, send).await
}

fn client(settings: &MailSettings, ca_pem: &str) -> Result<Client> {
    let (host, from) = (rustix::system::uname(), mailbox(&settings.from)?);
    let name = hello_name(&host.nodename().to_string_lossy(), from.email.domain());
    Client::new(settings, ca_pem, name)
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

fn message(settings: &MailSettings, notice: &Notice) -> Result<Message> {
    let from = mailbox(&settings.from)?;
    let id =
        format!("<{}@{}>", openidconnect::CsrfToken::new_random().secret(), from.email.domain());
    // This header suppresses out-of-office replies.
    let automatic = HeaderName::new_from_ascii_str("Auto-Submitted");
    let mut builder = Message::builder()
        .from(from)
        .subject(notice.subject())
        .message_id(Some(id))
        .header(ContentType::TEXT_PLAIN)
        .raw_header(HeaderValue::new(automatic, "auto-generated".to_owned()));
    for recipient in &settings.to {
        builder = builder.to(mailbox(recipient)?);
    }
    builder
        .body(notice.body())
        .map_err(|error| Error::Invalid(format!("cannot compose the mail: {error}")))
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
    use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};

    use super::*;
    use crate::notice::tests::notice;
    use crate::tls::tests::self_signed;

    #[tokio::test]
    async fn ehlo_sends_a_fully_qualified_host_name() {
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

    /// Answers as a mail server that has no mailbox `gone`, until STARTTLS or QUIT. Returns what it has received.
    async fn converse(stream: impl AsyncRead + AsyncWrite + Unpin) -> String {
        let (mut stream, mut received) = (BufReader::new(stream), String::new());
        let mut is_in_text = false;
        loop {
            let mut line = String::new();
            if stream.read_line(&mut line).await.unwrap_or(0) == 0 {
                return received;
            }
            received += &line;
            let reply = match line.trim_end() {
                "." => "250 queued",
                _ if is_in_text => continue,
                "STARTTLS" => "220 ready",
                "DATA" => "354 ready",
                "QUIT" => "221 bye",
                "RCPT TO:<gone@example.com>" => "550 no such mailbox",
                line if line.starts_with("EHLO") => "250-test\r\n250-STARTTLS\r\n250 AUTH PLAIN",
                line if line.starts_with("AUTH") => "235 welcome",
                _ => "250 ok",
            };
            is_in_text = reply.starts_with("354");
            stream.write_all(format!("{reply}\r\n").as_bytes()).await.unwrap();
            stream.flush().await.unwrap();
            if reply.starts_with("22") {
                return received;
            }
        }
    }

    #[tokio::test]
    async fn only_a_trusted_server_gets_the_password_and_the_mail() {
        let (own, acceptor) = self_signed();
        let (other, _) = self_signed();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        for scheme in ["smtp", "smtps"] {
            let settings = MailSettings {
                server: format!("{scheme}://{}", listener.local_addr().unwrap()),
                user: "lab".into(),
                password: "hunter2".into(),
                from: "lab@example.com".into(),
                to: vec!["gone@example.com".into(), "ops@example.com".into()],
                ..MailSettings::default()
            };
            let serve = async || {
                let mut plain = listener.accept().await.unwrap().0;
                if scheme == "smtp" {
                    plain.write_all(b"220 ready\r\n").await.unwrap();
                    converse(&mut plain).await;
                }
                let mut stream = acceptor.accept(plain).await.unwrap();
                if scheme == "smtps" {
                    stream.write_all(b"220 ready\r\n").await.unwrap();
                    stream.flush().await.unwrap();
                }
                converse(stream).await
            };
            let (event, test) = (notice(&[("warn", "lost")]), Notice::default());
            let (received, sent) = tokio::join!(serve(), send(&settings, &own, &event));
            assert_eq!(sent, Ok(()));
            assert!(received.contains("AUTH") && received.contains("warn lost"), "{received}");
            let (_, sent) = tokio::join!(serve(), send(&settings, &own, &test));
            assert!(sent.unwrap_err().to_string().contains("no such mailbox"));
            for ca_pem in [other.as_str(), ""] {
                let (received, sent) = tokio::join!(serve(), send(&settings, ca_pem, &event));
                assert!(sent.unwrap_err().to_string().contains("--ca-file"));
                assert!(received.lines().all(|line| line.starts_with("EHLO")), "{received}");
            }
        }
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
