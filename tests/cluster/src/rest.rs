//! A client of the REST API that verifies the controller's certificate as any other program would.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use http::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use http::{HeaderMap, Request};
use http_body_util::{BodyExt, Full};
use hyper::body::Bytes;
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};

use crate::Cluster;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

/// A client of one controller. Each request has its own connection.
#[derive(Clone)]
pub struct Rest {
    address: SocketAddr,
    tls: ClientConfig,
    headers: Vec<(String, String)>,
}

#[derive(Debug)]
pub struct Reply {
    pub status: u16,
    pub headers: HeaderMap,
    pub bytes: Bytes,
    pub text: String,
    /// The parsed body, or null if the body is not JSON.
    pub json: Value,
}

impl Rest {
    pub fn new(cluster: &Cluster, node: usize) -> Result<Self> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(cluster.ca_file())?)?;
        let tls = ClientConfig::builder_with_provider(bellwether_pki::provider())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Self { address: cluster.nodes()[node - 1].web(), tls, headers: Vec::new() })
    }

    pub fn with_token(&self, token: &str) -> Self {
        self.with_header(AUTHORIZATION.as_str(), &format!("Bearer {token}"))
    }

    /// The same client with a header that replaces any of that name.
    pub fn with_header(&self, name: &str, value: &str) -> Self {
        let mut client = self.clone();
        client.headers.retain(|(old, _)| !old.eq_ignore_ascii_case(name));
        client.headers.push((name.to_owned(), value.to_owned()));
        client
    }

    pub async fn get(&self, path: &str) -> Result<Reply> {
        self.send("GET", path, None).await
    }

    pub async fn post(&self, path: &str, body: Value) -> Result<Reply> {
        self.send("POST", path, Some(body)).await
    }

    pub async fn send(&self, method: &str, path: &str, body: Option<Value>) -> Result<Reply> {
        let is_typed =
            body.is_none() || self.headers.iter().any(|(name, _)| CONTENT_TYPE == name.as_str());
        let client = if is_typed {
            self.clone()
        } else {
            self.with_header("content-type", "application/json")
        };
        client
            .send_bytes(method, path, body.map(|json| json.to_string()).unwrap_or_default().into())
            .await
    }

    pub async fn send_bytes(&self, method: &str, path: &str, body: Vec<u8>) -> Result<Reply> {
        let mut request = Request::builder().method(method).uri(path);
        request = request.header(HOST, self.address.to_string());
        for (name, value) in &self.headers {
            request = request.header(name, value);
        }
        let request = request.body(Full::new(Bytes::from(body)))?;
        let exchange = async {
            let stream = self.connect(b"http/1.1").await?;
            let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
            tokio::spawn(connection);
            let (head, body) = sender.send_request(request).await?.into_parts();
            let bytes = body.collect().await?.to_bytes();
            let text = String::from_utf8_lossy(&bytes).into_owned();
            let json = serde_json::from_str(&text).unwrap_or_default();
            anyhow::Ok(Reply {
                status: head.status.as_u16(),
                headers: head.headers,
                bytes,
                text,
                json,
            })
        };
        let reply = tokio::time::timeout(ANSWER_TIMEOUT, exchange).await;
        reply.map_err(anyhow::Error::from).flatten().with_context(|| format!("{method} {path}"))
    }

    /// Returns a gRPC channel to the same port. It does not send the client's headers.
    pub fn channel(&self) -> Channel {
        let client = self.clone();
        let connector = tower::service_fn(move |_| {
            let client = client.clone();
            async move { client.connect(b"h2").await }
        });
        Endpoint::from_static("http://controller").connect_with_connector_lazy(connector)
    }

    async fn connect(&self, protocol: &[u8]) -> std::io::Result<TokioIo<TlsStream<TcpStream>>> {
        let mut tls = self.tls.clone();
        tls.alpn_protocols = vec![protocol.to_vec()];
        let stream = TcpStream::connect(self.address).await?;
        stream.set_nodelay(true)?;
        let name = ServerName::from(self.address.ip());
        Ok(TokioIo::new(TlsConnector::from(Arc::new(tls)).connect(name, stream).await?))
    }
}
