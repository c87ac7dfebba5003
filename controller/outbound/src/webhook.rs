//! Posts events as JSON. The format is in `docs/howto/monitoring.md`.

use std::cmp::Reverse;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bellwether_proto::v1::{self, WebhookSettings};
use bellwether_proxy::ProxySettings;
use bellwether_types::hex;
use bellwether_types::text::shorten;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderMap, HeaderName, HeaderValue, Request};
use openidconnect::url::Url;
use percent_encoding::percent_decode_str;
use ring::hmac;
use serde_json::{Value, json};

use crate::https::Https;
use crate::{Error, Notice, Result, has_credentials};

const SIGNATURE_HEADER: &str = "x-bellwether-signature";
/// The headers that decide where a request goes and where it ends, and the signature.
const RESERVED_HEADERS: [&str; 7] = [
    "host",
    "content-length",
    "transfer-encoding",
    "connection",
    "upgrade",
    "expect",
    SIGNATURE_HEADER,
];
const REASON_CHARS_MAX: usize = 300;
/// A shorter word of a secret is hidden only where it is a whole word of a reply, which would otherwise be unreadable.
const LONG_WORD_BYTES_MIN: usize = 4;
const TIMEOUT: Duration = Duration::from_secs(10);
/// The most events that the field `text` lists, because chat services refuse or truncate long messages. The field
/// `events` has all of them.
const TEXT_EVENTS_MAX: usize = 10;

/// The scheme, host and port of a URL. Unlike the rest of a webhook's URL, they are not secret.
pub fn origin(url: &str) -> String {
    Url::parse(url).map(|url| url.origin().ascii_serialization()).unwrap_or_default()
}

pub fn has_login(url: &str) -> bool {
    Url::parse(url).is_ok_and(|url| has_credentials(&url))
}

/// The part of `Name: value` that is not secret.
pub fn header_name(header: &str) -> &str {
    header.split_once(':').map_or("", |(name, _)| name.trim())
}

/// Checks the settings without connecting.
pub fn check(settings: &WebhookSettings, ca_pem: &str) -> Result<()> {
    request(settings, &Notice::default())?;
    crate::tls::config(ca_pem).map(drop)
}

pub async fn send(
    settings: &WebhookSettings,
    ca_pem: &str,
    proxy: &ProxySettings,
    notice: &Notice,
) -> Result<()> {
    let client = Https::new(ca_pem, proxy, TIMEOUT)?;
    let reply = client.status(request(settings, notice)?).await?;
    let status = reply.status();
    if status.is_success() {
        return Ok(());
    }
    let mut text = format!("the server answered {status}");
    let reason = without_secrets(reply.body(), settings);
    if status.is_redirection() {
        text += "; redirects are not followed, so give the final URL";
    } else if !reason.is_empty() {
        text += &format!(": {}", shorten(&reason, REASON_CHARS_MAX));
    }
    Err(Error::Failed(text))
}

/// A reply as one line. A server may quote the request, and errors are shown to users who must not see its secrets.
fn without_secrets(reply: &str, settings: &WebhookSettings) -> String {
    let mut secrets = vec![settings.secret.clone()];
    for header in &settings.headers {
        secrets.extend(header.split_once(':').map(|(_, value)| value.trim().to_owned()));
    }
    if let Ok(url) = Url::parse(&settings.url) {
        let parts = [Some(url.username()), url.password(), Some(url.path()), url.query()];
        for part in parts.into_iter().flatten() {
            secrets.push(part.to_owned());
            secrets.push(percent_decode_str(part).decode_utf8_lossy().into_owned());
        }
        secrets.extend(basic_login(&url));
    }
    // JSON and URLs escape the characters between words, so each word of a secret is hidden by itself too.
    for secret in secrets.clone() {
        let words = secret.split(|it: char| !it.is_ascii_alphanumeric());
        secrets.extend(words.map(str::to_owned));
    }
    // Every URL has at least the path `/`.
    secrets.retain(|secret| !secret.is_empty() && secret != "/");
    secrets.sort_by_key(|secret| Reverse(secret.len()));
    let mut text = reply.to_owned();
    for secret in secrets {
        let is_word = secret.bytes().all(|it| it.is_ascii_alphanumeric());
        text = if is_word && secret.len() < LONG_WORD_BYTES_MIN {
            without_word(&text, &secret)
        } else {
            text.replace(&secret, "***")
        };
    }
    Vec::from_iter(text.split_whitespace()).join(" ")
}

fn without_word(text: &str, word: &str) -> String {
    let is_separator = |it: char| !it.is_ascii_alphanumeric();
    let mut shown = String::new();
    for piece in text.split_inclusive(is_separator) {
        if piece.trim_end_matches(is_separator) == word {
            shown += "***";
            shown += &piece[word.len()..];
        } else {
            shown += piece;
        }
    }
    shown
}

fn request(settings: &WebhookSettings, notice: &Notice) -> Result<Request<Vec<u8>>> {
    let bad = || Error::Invalid("the URL must begin with https:// or http://".into());
    let mut url = Url::parse(&settings.url).map_err(|_| bad())?;
    if !matches!(url.scheme(), "http" | "https") {
        return Err(bad());
    }
    let mut headers = parse_headers(&settings.headers)?;
    if let Some(login) = basic_login(&url) {
        let value = HeaderValue::try_from(login).map_err(|_| bad())?;
        if headers.insert(AUTHORIZATION, value).is_some() {
            let text = "give either a login in the URL, or the header Authorization";
            return Err(Error::Invalid(text.into()));
        }
        url.set_password(None).and_then(|()| url.set_username("")).map_err(|()| bad())?;
    }
    headers.entry(CONTENT_TYPE).or_insert(HeaderValue::from_static("application/json"));
    let body = body(notice).to_string().into_bytes();
    let mut request = Request::post(url.as_str());
    if !settings.secret.is_empty() {
        request = request.header(SIGNATURE_HEADER, signature(&settings.secret, &body));
    }
    let mut request = request.body(body).map_err(|_| bad())?;
    request.headers_mut().extend(headers);
    Ok(request)
}

/// The value of the header `Authorization` for the login in a URL.
fn basic_login(url: &Url) -> Option<String> {
    if !has_credentials(url) {
        return None;
    }
    let login = format!("{}:{}", url.username(), url.password().unwrap_or_default());
    Some(format!("Basic {}", BASE64_STANDARD.encode(Vec::from_iter(percent_decode_str(&login)))))
}

/// An error gives only the header's position, because a mistyped one may have its secret anywhere.
fn parse_headers(lines: &[String]) -> Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (index, line) in lines.iter().enumerate() {
        let bad =
            || Error::Invalid(format!("header {} is not valid; write `Name: value`", index + 1));
        let (name, value) = line.split_once(':').ok_or_else(bad)?;
        let name = HeaderName::try_from(name.trim()).map_err(|_| bad())?;
        if RESERVED_HEADERS.contains(&name.as_str()) {
            return Err(Error::Invalid(format!("the header `{name}` cannot be set; leave it out")));
        }
        headers.append(name, HeaderValue::from_bytes(value.trim().as_bytes()).map_err(|_| bad())?);
    }
    Ok(headers)
}

fn body(notice: &Notice) -> Value {
    let event = |event: &v1::Event| {
        json!({
            "id": format!("{}:{}", notice.cluster_id, event.seq),
            "seq": event.seq,
            "at_ms": event.at_ms,
            "level": event.level,
            "node": event.node,
            "vm": event.vm,
            "task": event.task,
            "text": event.text,
            "incident": notice.incidents.iter().find(|it| it.id == event.incident).map(incident),
        })
    };
    let text = if notice.events.len() == 1 && notice.dropped == 0 {
        format!("[{}] {}", notice.cluster, notice.lines(1).concat())
    } else {
        format!("{}\n{}", notice.summary(), notice.lines(TEXT_EVENTS_MAX).join("\n"))
    };
    json!({
        // Escape the text, because chat services read angle brackets as links and mentions.
        "text": text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"),
        "cluster": notice.cluster,
        "test": notice.is_test(),
        "dropped": notice.dropped,
        "events": notice.events.iter().map(event).collect::<Vec<_>>(),
    })
}

fn incident(incident: &v1::Incident) -> Value {
    json!({
        "id": incident.id,
        "host": incident.host,
        "title": incident.title,
        "text": incident.text,
        "began_ms": incident.began_ms,
        "ended_ms": incident.ended_ms,
    })
}

fn signature(secret: &str, body: &[u8]) -> String {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()), body);
    format!("sha256={}", hex::encode(tag.as_ref()))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::notice::tests::notice;
    use crate::tls::tests::self_signed;

    #[test]
    fn the_signature_matches_the_rfc_4231_test_vector() {
        let expected = "sha256=5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843";
        assert_eq!(signature("Jefe", b"what do ya want for nothing?"), expected);
    }

    #[test]
    fn chat_markup_is_escaped_only_in_the_text() {
        let body = body(&notice(&[("warn", "<!channel>")]));
        assert_eq!(body["text"], "[lab] 1970-01-01T00:00:00Z warn &lt;!channel&gt;");
        assert_eq!(body["events"][0]["text"], "<!channel>");
        assert_eq!(body["events"][0]["id"], "c1:1");
    }

    #[test]
    fn only_the_origin_of_a_url_is_ever_shown() {
        assert_eq!(origin("https://localhost:8443/hunter2?a=b"), "https://localhost:8443");
        assert_eq!(origin("https://a:hunter2@localhost/"), "https://localhost");
        for url in ["hunter2", "ftp://localhost/hunter2", "ftp://a:hunter2@localhost/"] {
            assert!(!check(&settings(url, &[]), "").unwrap_err().to_string().contains("hunter2"));
        }
    }

    fn settings(url: &str, headers: &[&str]) -> WebhookSettings {
        let headers = headers.iter().map(|it| (*it).to_owned()).collect();
        WebhookSettings { url: url.into(), headers, ..WebhookSettings::default() }
    }

    #[test]
    fn short_secrets_are_hidden_and_the_rest_stays_readable() {
        let settings = settings("https://ann:an@localhost/?pin=123", &["X-Key: ä!"]);
        let reply = "cannot use /channel with an, 123 or ä!";
        assert_eq!(without_secrets(reply, &settings), "cannot use /channel with ***, *** or ***");
    }

    #[test]
    fn a_header_cannot_add_another_or_redirect_the_request() {
        for header in [
            "hunter2",
            "Bearer hunter2: a",
            "X-Key: hunter2\r\nX-Other: a",
            "Host: hunter2",
            "Content-Length: 0",
            "Authorization: hunter2",
        ] {
            let error = check(&settings("https://a:b@localhost/", &[header]), "").unwrap_err();
            assert!(!error.to_string().contains("hunter2"), "{error}");
        }
    }

    #[tokio::test]
    async fn a_login_and_headers_are_sent_and_a_refusal_is_shown_without_them() {
        let (certificate, acceptor) = self_signed();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let url = format!("https://ann:p%40ssword@{address}/hooks/hunter2");
        let settings = settings(&url, &["X-Api-Key: open:sesame", "X-Title: Büro"]);
        let serve = async {
            let mut stream = acceptor.accept(listener.accept().await.unwrap().0).await.unwrap();
            let mut received = Vec::new();
            while !received.ends_with(b"}") {
                received.push(stream.read_u8().await.unwrap());
            }
            let reason =
                "no channel\n at \\/hooks\\/hunter2 for p@ssword, YW5uOnBAc3N3b3Jk, open%3Asesame";
            let head = format!("HTTP/1.1 400 Bad Request\r\ncontent-length: {}", reason.len());
            stream.write_all(format!("{head}\r\n\r\n{reason}").as_bytes()).await.unwrap();
            stream.shutdown().await.unwrap();
            String::from_utf8(received).unwrap()
        };
        let (proxy, notice) = (ProxySettings::default(), Notice::default());
        let (received, sent) = tokio::join!(serve, send(&settings, &certificate, &proxy, &notice));
        let host = format!("host: {address}");
        for line in [
            "POST /hooks/hunter2 HTTP/1.1",
            host.as_str(),
            "authorization: Basic YW5uOnBAc3N3b3Jk",
            "x-api-key: open:sesame",
            "x-title: Büro",
            "content-type: application/json",
        ] {
            assert!(received.lines().any(|it| it == line), "{line} is not in {received}");
        }
        let error = sent.unwrap_err().to_string();
        assert!(error.starts_with("the server answered 400 Bad Request: no channel at"), "{error}");
        for secret in ["hunter2", "ssword", "YW5u", "sesame"] {
            assert!(!error.contains(secret), "{error}");
        }
    }
}
