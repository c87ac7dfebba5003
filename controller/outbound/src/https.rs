//! An HTTP client that talks only to the host in the URL: it follows no redirect.

use std::time::Duration;

use bellwether_proxy::{Connector, ProxySettings};
use bytes::Bytes;
use http::header::{CONTENT_TYPE, USER_AGENT};
use http::{HeaderValue, Request, Response};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;

use crate::{Error, Result, tls, within};

const REPLY_BYTES_MAX: usize = 1 << 20;
const REASON_BYTES_MAX: usize = 4 << 10;
const REASON_TIMEOUT: Duration = Duration::from_secs(2);
const AGENT: &str = concat!("Bellwether/", env!("CARGO_PKG_VERSION"));

pub struct Https {
    client: Client<HttpsConnector<Connector>, Full<Bytes>>,
    timeout: Duration,
}

impl Https {
    pub fn new(ca_pem: &str, proxy: &ProxySettings, timeout: Duration) -> Result<Self> {
        let connector = HttpsConnectorBuilder::new().with_tls_config(tls::config(ca_pem)?);
        let connector =
            connector.https_or_http().enable_http1().wrap_connector(Connector(proxy.clone()));
        // Keep no idle connections: requests are rare, and a firewall may drop an idle connection.
        let client =
            Client::builder(TokioExecutor::new()).pool_max_idle_per_host(0).build(connector);
        Ok(Self { client, timeout })
    }

    /// Sends a request. Reads the reply's text only if it reports an error and is not a web page, and only its start.
    pub async fn status(&self, request: Request<Vec<u8>>) -> Result<Response<String>> {
        let (head, mut body) = within(self.timeout, self.send(request)).await?.into_parts();
        let is_error = head.status.is_client_error() || head.status.is_server_error();
        let content_type = head.headers.get(CONTENT_TYPE);
        let is_page = content_type.is_some_and(|it| it.as_bytes().starts_with(b"text/html"));
        if !is_error || is_page {
            return Ok(Response::from_parts(head, String::new()));
        }
        let mut start = Vec::new();
        let read = async {
            while start.len() < REASON_BYTES_MAX {
                match body.frame().await {
                    Some(Ok(frame)) => {
                        start.extend_from_slice(&frame.into_data().unwrap_or_default())
                    }
                    Some(Err(_)) => return false,
                    None => return true,
                }
            }
            false
        };
        let is_whole = tokio::time::timeout(REASON_TIMEOUT, read).await.unwrap_or(false);
        let mut text = String::from_utf8_lossy(&start).into_owned();
        if !is_whole {
            // The last word may be a part of a secret, which the caller would not recognise.
            text.truncate(text.trim_end_matches(char::is_alphanumeric).len());
        }
        Ok(Response::from_parts(head, text))
    }

    pub async fn fetch(&self, request: Request<Vec<u8>>) -> Result<Response<Vec<u8>>> {
        let exchange = async {
            let (head, body) = self.send(request).await?.into_parts();
            match Limited::new(body, REPLY_BYTES_MAX).collect().await {
                Ok(body) => Ok(Response::from_parts(head, body.to_bytes().to_vec())),
                Err(error) => Err(Error::failed("read the reply", &*error)),
            }
        };
        within(self.timeout, exchange).await
    }

    async fn send(&self, mut request: Request<Vec<u8>>) -> Result<Response<Incoming>> {
        request.headers_mut().entry(USER_AGENT).or_insert(HeaderValue::from_static(AGENT));
        let operation = format!("reach {}", request.uri().host().unwrap_or_default());
        let reply = self.client.request(request.map(Full::from)).await;
        reply.map_err(|error| Error::failed(&operation, &error))
    }
}
