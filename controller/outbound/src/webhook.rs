//! Posts events as JSON. The format is in `docs/howto/monitoring.md`.

use std::time::Duration;

use bellwether_proto::v1::{self, WebhookSettings};
use bellwether_proxy::ProxySettings;
use bellwether_types::hex;
use http::Request;
use http::header::CONTENT_TYPE;
use openidconnect::url::Url;
use ring::hmac;
use serde_json::{Value, json};

use crate::https::Https;
use crate::{Error, Notice, Result, has_credentials};

const SIGNATURE_HEADER: &str = "x-bellwether-signature";
const TIMEOUT: Duration = Duration::from_secs(10);
/// The most events that the field `text` lists, because chat services refuse or truncate long messages. The field
/// `events` has all of them.
const TEXT_EVENTS_MAX: usize = 10;

/// The scheme, host and port of a URL. Unlike the rest of a webhook's URL, they are not secret.
pub fn origin(url: &str) -> String {
    Url::parse(url).map(|url| url.origin().ascii_serialization()).unwrap_or_default()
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
    match client.status(request(settings, notice)?).await? {
        status if status.is_success() => Ok(()),
        status if status.is_redirection() => Err(Error::Failed(format!(
            "the server answered {status}; redirects are not followed, so give the final URL"
        ))),
        status => Err(Error::Failed(format!("the server answered {status}"))),
    }
}

fn request(settings: &WebhookSettings, notice: &Notice) -> Result<Request<Vec<u8>>> {
    let bad = || {
        Error::Invalid(
            "the URL must begin with https:// or http://, and have no user name or password".into(),
        )
    };
    let is_valid = |url: &Url| matches!(url.scheme(), "http" | "https") && !has_credentials(url);
    let url = Url::parse(&settings.url).ok().filter(is_valid).ok_or_else(bad)?;
    let body = body(notice).to_string().into_bytes();
    let mut request = Request::post(url.as_str()).header(CONTENT_TYPE, "application/json");
    if !settings.secret.is_empty() {
        request = request.header(SIGNATURE_HEADER, signature(&settings.secret, &body));
    }
    request.body(body).map_err(|_| bad())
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

fn signature(secret: &str, body: &[u8]) -> String {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()), body);
    format!("sha256={}", hex::encode(tag.as_ref()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::notice::tests::notice;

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
        for url in ["hunter2", "ftp://localhost/hunter2", "https://a:hunter2@localhost/"] {
            let settings = WebhookSettings { url: url.into(), secret: String::new() };
            assert!(!check(&settings, "").unwrap_err().to_string().contains("hunter2"));
        }
    }
}
