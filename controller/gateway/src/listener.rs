//! Accepts connections, and serves HTTP/1.1 and HTTP/2 on them.

use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use parking_lot::Mutex;
use rustls::ServerConfig;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tonic::body::Body;

use crate::limits::{Slot, Slots};
use crate::request::Head;
use crate::{Gateway, holding, session};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection is closed if it has no request for this long. A request's headers must also arrive within this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A connection that has never carried a valid session or token is closed at this age. Otherwise its client could keep
/// it open by never reading the responses.
const UNAUTHENTICATED_AGE_MAX: Duration = Duration::from_secs(90);
const HEADER_LEN_MAX: u32 = 32 * 1024;
const STREAMS_PER_CONNECTION_MAX: u32 = 100;
/// How long to pause accepting after an error, such as running out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 0x16;
const USE_HTTPS: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nContent-Length: 34\r\n\
    Connection: close\r\n\r\nThis port needs https:// in URLs.\n";

impl Gateway {
    pub(crate) async fn serve(
        self: Arc<Self>,
        listener: TcpListener,
        tls: watch::Receiver<Arc<ServerConfig>>,
    ) {
        let slots = Slots::new(self.limits.connections, self.limits.connections_per_address);
        let mut connections = JoinSet::new();
        loop {
            let accepted = listener.accept().await;
            while connections.try_join_next().is_some() {}
            let Ok((stream, remote)) = accepted else {
                sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let address = remote.ip().to_canonical();
            let Some(slot) = slots.take(address) else {
                tracing::debug!(%address, "refused a web connection: too many are open");
                continue;
            };
            let (gateway, tls) = (Arc::clone(&self), Arc::clone(&tls.borrow()));
            connections.spawn(async move {
                match timeout(HANDSHAKE_TIMEOUT, handshake(stream, tls)).await {
                    Ok(Ok(io)) => {
                        gateway.serve_connection(Counted { io, _slot: slot }, address).await
                    }
                    Ok(Err(error)) => tracing::debug!(%address, %error, "a web handshake failed"),
                    Err(_) => tracing::debug!(%address, "a web handshake timed out"),
                }
            });
        }
    }

    pub(crate) async fn serve_connection(
        self: Arc<Self>,
        io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        address: IpAddr,
    ) {
        // This channel tracks whether the connection is idle: each request holds a receiver until its response has been
        // sent.
        let activity = watch::Sender::new(());
        let requests = activity.clone();
        let visitor = Arc::new(Visitor { gateway: Arc::clone(&self), login: Mutex::default() });
        let noted = Arc::clone(&visitor);
        let service = service_fn(move |request: http::Request<Incoming>| {
            let (parts, body) = request.into_parts();
            let head = Head { parts, address };
            noted.note(session::secret(&head));
            let request = http::Request::from_parts(head.parts, Body::new(body));
            requests.send_replace(());
            let active = requests.subscribe();
            let response = Arc::clone(&self).handle(request, address);
            async move { Ok::<_, Infallible>(response.await.map(|body| holding(body, active))) }
        });
        let builder = builder();
        let mut connection =
            pin!(builder.serve_connection_with_upgrades(TokioIo::new(io), service));
        tokio::select! {
            _ = connection.as_mut() => return,
            () = idle(&activity) => connection.as_mut().graceful_shutdown(),
            () = visitor.still_unknown(UNAUTHENTICATED_AGE_MAX) => connection.as_mut().graceful_shutdown(),
        }
        // Let the connection finish: a request may be in flight, or the end of a response may still be buffered.
        tokio::select! {
            _ = connection => {}
            () = idle(&activity) => {}
            () = visitor.still_unknown(IDLE_TIMEOUT) => {}
        }
    }
}

/// Tracks whether a request on this connection has ever carried the secret of a valid session or API token.
struct Visitor {
    gateway: Arc<Gateway>,
    login: Mutex<Login>,
}

#[derive(Default)]
struct Login {
    is_known: bool,
    /// The latest secret that the client sent. An unknown secret is checked again later, because its session or token
    /// may not have been replicated to this controller yet.
    secret: Option<String>,
}

impl Visitor {
    /// Records the secret of a request, and returns whether the client is authenticated.
    fn note(&self, secret: Option<&str>) -> bool {
        let mut login = self.login.lock();
        if !login.is_known {
            login.secret = secret.map(str::to_owned).or(login.secret.take());
            login.is_known = self.gateway.knows(login.secret.as_deref());
        }
        login.is_known
    }

    /// Sleeps for `time`, and returns if the client is still unauthenticated. For an authenticated client it never
    /// returns.
    async fn still_unknown(&self, time: Duration) {
        sleep(time).await;
        if self.note(None) {
            std::future::pending::<()>().await;
        }
    }
}

/// Waits until no request has been under way for [`IDLE_TIMEOUT`].
async fn idle(activity: &watch::Sender<()>) {
    loop {
        activity.closed().await;
        if timeout(IDLE_TIMEOUT, activity.subscribe().changed()).await.is_err() {
            return;
        }
    }
}

fn builder() -> Builder<TokioExecutor> {
    let mut builder = Builder::new(TokioExecutor::new());
    builder.http1().header_read_timeout(None).max_buf_size(HEADER_LEN_MAX as usize);
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(IDLE_TIMEOUT)
        // The timeout is long because, on a slow link, the reply to a ping is queued behind an upload.
        .keep_alive_timeout(IDLE_TIMEOUT * 2)
        .max_header_list_size(HEADER_LEN_MAX)
        .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX);
    builder
}

async fn handshake(
    mut stream: TcpStream,
    tls: Arc<ServerConfig>,
) -> io::Result<tokio_rustls::server::TlsStream<TcpStream>> {
    stream.set_nodelay(true)?;
    let mut first = [0];
    if stream.peek(&mut first).await? == 1 && first != [TLS_HANDSHAKE] {
        stream.write_all(USE_HTTPS).await?;
        // Closing with unread input would reset the connection before the client has read the answer.
        tokio::io::copy(&mut stream.take(HEADER_LEN_MAX.into()), &mut tokio::io::sink()).await?;
        return Err(io::Error::other("the client does not use TLS"));
    }
    TlsAcceptor::from(tls).accept(stream).await
}

/// A connection that counts against the connection limits until it is closed, even after an upgrade to a WebSocket.
struct Counted<T> {
    io: T,
    _slot: Slot,
}

impl<T: AsyncRead + Unpin> AsyncRead for Counted<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(context, buffer)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Counted<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}
