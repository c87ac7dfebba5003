//! An HTTP client that talks only to the host in the URL: it follows no redirect.

use std::time::Duration;

use bellwether_proxy::{Connector, ProxySettings};
use bytes::Bytes;
use http::header::USER_AGENT;
use http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;

use crate::{Error, Result, tls, within};

const REPLY_BYTES_MAX: usize = 1 << 20;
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

    /// Sends a request, and reads only the status of the reply.
    pub async fn status(&self, request: Request<Vec<u8>>) -> Result<StatusCode> {
        Ok(within(self.timeout, self.send(request)).await?.status())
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
        request.headers_mut().insert(USER_AGENT, HeaderValue::from_static(AGENT));
        let operation = format!("reach {}", request.uri().host().unwrap_or_default());
        let reply = self.client.request(request.map(Full::from)).await;
        reply.map_err(|error| Error::failed(&operation, &error))
    }
}
