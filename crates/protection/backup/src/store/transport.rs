//! HTTP for the S3 client. It talks only to the host in the URL, through the given proxy, and follows no redirect.
//! Its timeout measures silence, so a slow link is not mistaken for a stalled one.

use std::error::Error as StdError;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bellwether_proxy::{Connector, ProxySettings, Trust};
use bytes::Bytes;
use http::StatusCode;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody,
    HttpResponse, HttpService,
};
use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, pem::PemObject};
use tokio::sync::Notify;

use super::{READ_BYTES_MAX, S3Location};
use crate::{Error, Result};

const FRAME_BYTES: usize = 64 * 1024;
const EXPLANATION_CHARS_MAX: usize = 300;

pub type BoxError = Box<dyn StdError + Send + Sync>;

/// An error reply from the S3 server.
#[derive(Debug, thiserror::Error)]
#[error("the server answered {status} {code}{explanation}")]
pub struct Refusal {
    pub status: StatusCode,
    pub code: String,
    /// A colon followed by S3's message, to append to the error's text. Empty if S3 gave no message.
    explanation: String,
}

impl Refusal {
    /// Parses an error reply, and removes the access key ID if the reply quotes it.
    fn new(status: StatusCode, body: &[u8], access_key_id: &str) -> Self {
        let body = String::from_utf8_lossy(body);
        let after = |tag| body.split_once(tag).map_or("", |(_, rest)| rest);
        let code = after("<Code>").chars().take_while(char::is_ascii_alphanumeric).take(64);
        let message = after("<Message>").split('<').next().unwrap_or_default();
        let message = message.replace(access_key_id, "[access key]");
        let printable = message.chars().filter(|it| *it == ' ' || it.is_ascii_graphic());
        let message: String = printable.take(EXPLANATION_CHARS_MAX).collect();
        let explanation = match message.trim_end_matches(['.', ' ']) {
            "" => String::new(),
            message => format!(": {message}"),
        };
        Self { status, code: code.collect(), explanation }
    }
}

#[derive(Clone)]
pub struct Transport {
    client: Client<HttpsConnector<Connector>, Upload>,
    stall_timeout: Duration,
    access_key_id: Arc<str>,
    has_seen_versions: Arc<AtomicBool>,
}

impl std::fmt::Debug for Transport {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Transport").finish_non_exhaustive()
    }
}

impl Transport {
    pub fn new(uses_tls: bool, location: &S3Location, stall_timeout: Duration) -> Result<Self> {
        let tls = trust(&location.ca_pem, uses_tls)?
            .client_config()
            .map_err(|error| Error::invalid(format!("set up TLS: {error}")))?;
        let tcp = Connector(ProxySettings { url: location.proxy.clone(), except: Vec::new() });
        let https = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http();
        let client =
            Client::builder(TokioExecutor::new()).build(https.enable_http1().wrap_connector(tcp));
        let access_key_id = location.access_key_id.as_str().into();
        Ok(Self { client, stall_timeout, access_key_id, has_seen_versions: Arc::default() })
    }

    /// Whether any reply so far has shown that the bucket is versioned. A versioned bucket shows this in every reply to
    /// a PUT or DELETE.
    pub fn has_seen_versions(&self) -> bool {
        self.has_seen_versions.load(Relaxed)
    }

    async fn exchange(
        &self,
        request: HttpRequest,
        activity: Arc<Notify>,
    ) -> Result<HttpResponse, BoxError> {
        let upload = |body| Upload { body, rest: Bytes::new(), activity: activity.clone() };
        let (head, mut body) = self.client.request(request.map(upload)).await?.into_parts();
        let mut data = Vec::with_capacity(body.size_hint().lower().min(READ_BYTES_MAX) as usize);
        while let Some(frame) = body.frame().await {
            data.extend_from_slice(&frame?.into_data().unwrap_or_default());
            if data.len() as u64 > READ_BYTES_MAX {
                return Err("the reply is too long".into());
            }
            activity.notify_one();
        }
        if !head.status.is_success() {
            return Err(Refusal::new(head.status, &data, &self.access_key_id).into());
        }
        if head.headers.contains_key("x-amz-version-id") {
            self.has_seen_versions.store(true, Relaxed);
        }
        Ok(HttpResponse::from_parts(head, Bytes::from(data).into()))
    }
}

#[async_trait::async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let activity = Arc::new(Notify::new());
        let stalled = async {
            while tokio::time::timeout(self.stall_timeout, activity.notified()).await.is_ok() {}
        };
        let result = tokio::select! {
            result = self.exchange(request, activity.clone()) => result,
            () = stalled => Err(format!("no answer for {:?}", self.stall_timeout).into()),
        };
        result.map_err(|error| HttpError::new_boxed(HttpErrorKind::Unknown, error))
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

/// Trusts the certificates in `pem`, besides the system's.
fn trust(pem: &str, uses_tls: bool) -> Result<Trust> {
    let bad = || Error::invalid("the CA file for S3 must hold certificates in PEM format");
    let (mut roots, mut given) = (RootCertStore::empty(), Vec::new());
    for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        let certificate = certificate.map_err(|_| bad())?;
        roots.add(certificate.clone()).map_err(|_| bad())?;
        given.push(certificate);
    }
    if given.is_empty() && !pem.is_empty() {
        return Err(bad());
    }
    if uses_tls {
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    }
    Ok(Trust::new(Arc::new(roots), given))
}

/// A request body that is sent in small frames. Each frame that is sent shows that the connection has not stalled.
struct Upload {
    body: HttpRequestBody,
    rest: Bytes,
    activity: Arc<Notify>,
}

impl Body for Upload {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        while self.rest.is_empty() {
            match ready!(Pin::new(&mut self.body).poll_frame(context)) {
                Some(Ok(frame)) => self.rest = frame.into_data().unwrap_or_default(),
                end => return Poll::Ready(end),
            }
        }
        self.activity.notify_one();
        let length = self.rest.len().min(FRAME_BYTES);
        Poll::Ready(Some(Ok(Frame::data(self.rest.split_to(length)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.rest.len() as u64 + self.body.size_hint().lower())
    }
}
