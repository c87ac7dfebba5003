//! The server side: accepts TCP connections, performs TLS handshakes, and passes the peer's identity to handlers.
//!
//! ```text
//! listener ──accept──> handshakes (bounded, each with a deadline, each its own task)
//!                          │ done                        │ failed, late, or pushed out
//!                          v                             v
//!                     TlsConnection ──> tonic        logged at debug, dropped
//! ```
//!
//! At the handshake limit, the oldest handshake is dropped to make room for the newest. A legitimate peer needs only
//! milliseconds, so the oldest handshake is an idle one. Idle connections therefore cannot lock members out, however
//! many there are. On the join port, where the handshake authenticates nobody, established connections are limited in
//! the same way ([`StayLimits`]).

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::{self, Abortable, BoxFuture};
use futures::{FutureExt, Stream, stream};
use rustls_pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, Id, JoinSet};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tonic::transport::server::Connected;

use crate::cutoff::Cutoff;
use crate::identity::{Identity, PeerError, peer_identity, spki_of};
use crate::tls::{Reloadable, ServerTls};

/// Limits on the resources that unauthenticated peers can use.
#[derive(Clone, Copy, Debug)]
pub struct ServeLimits {
    /// A handshake that takes longer is dropped.
    pub handshake_timeout: Duration,
    /// The most concurrent handshakes.
    pub handshakes_max: usize,
    /// The connection limits for a port that accepts unauthenticated peers. `None` for a port that accepts only cluster
    /// members, whose connections are not limited.
    pub stay: Option<StayLimits>,
}

/// Limits on the connections of unauthenticated peers. Without limits, such peers could use up the file descriptors
/// that the ports for members need.
#[derive(Clone, Copy, Debug)]
pub struct StayLimits {
    /// A connection is closed after this time, even if it is active.
    pub time: Duration,
    /// The maximum number of open connections. At the limit, the oldest is closed, because a legitimate peer needs its
    /// connection only briefly.
    pub connections_max: usize,
}

impl Default for ServeLimits {
    fn default() -> Self {
        Self { handshake_timeout: Duration::from_secs(5), handshakes_max: 256, stay: None }
    }
}

/// How long to pause accepting when the process has run out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// How long and how much is read from a refused client before its connection is closed.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
const DRAIN_LEN_MAX: u64 = 64 * 1024;

/// A stream of accepted connections for tonic's `serve_with_incoming`. It never ends and yields no errors, because
/// neither a bad connection nor a temporary failure to accept should stop the server.
pub fn serve_tls(
    listener: TcpListener,
    tls: impl Into<Reloadable<ServerTls>>,
    limits: ServeLimits,
) -> impl Stream<Item = io::Result<TlsConnection>> + Send + 'static {
    stream::unfold(TlsIncoming::new(listener, tls, limits), |mut incoming| async move {
        let connection = incoming.accept().await;
        Some((Ok(connection), incoming))
    })
}

type Exemption = Box<dyn Fn(&ConnectInfo) -> Option<BoxFuture<'static, ()>> + Send + Sync>;

/// A listener that yields connections after their handshakes. Dropping it aborts the handshakes in progress.
pub struct TlsIncoming {
    listener: TcpListener,
    tls: Reloadable<ServerTls>,
    limits: ServeLimits,
    handshakes: JoinSet<Option<TlsConnection>>,
    /// The handshakes in progress, oldest first.
    oldest: VecDeque<(Id, AbortHandle)>,
    /// If the number of connections is limited: a handle for closing each recent connection, oldest first.
    staying: VecDeque<future::AbortHandle>,
    exemption: Option<Exemption>,
}

impl TlsIncoming {
    pub fn new(
        listener: TcpListener,
        tls: impl Into<Reloadable<ServerTls>>,
        limits: ServeLimits,
    ) -> Self {
        let (handshakes, oldest, staying) = (JoinSet::new(), VecDeque::new(), VecDeque::new());
        Self { listener, tls: tls.into(), limits, handshakes, oldest, staying, exemption: None }
    }

    /// Exempts some peers from the [`StayLimits`]: those for which the callback `until` returns a future. Such a peer's
    /// connection is closed when that future completes.
    pub fn exempting(
        self,
        until: impl Fn(&ConnectInfo) -> Option<BoxFuture<'static, ()>> + Send + Sync + 'static,
    ) -> Self {
        Self { exemption: Some(Box::new(until)), ..self }
    }

    /// Accepts the next connection. This is cancel-safe.
    pub async fn accept(&mut self) -> TlsConnection {
        loop {
            tokio::select! {
                Some(done) = self.handshakes.join_next_with_id() => {
                    if let Some(connection) = self.finished(done) {
                        return self.limit_stay(connection);
                    }
                }
                accepted = self.listener.accept() => match accepted {
                    Ok((stream, remote)) => self.start(stream, remote),
                    Err(error) => self.accept_failed(&error).await,
                },
            }
        }
    }

    fn finished(
        &mut self,
        done: Result<(Id, Option<TlsConnection>), tokio::task::JoinError>,
    ) -> Option<TlsConnection> {
        let (id, connection) = match done {
            Ok(done) => done,
            Err(error) => (error.id(), None),
        };
        self.oldest.retain(|(other, _)| *other != id);
        connection
    }

    fn limit_stay(&mut self, connection: TlsConnection) -> TlsConnection {
        if let Some(end) = self.exemption.as_ref().and_then(|until| until(&connection.info)) {
            return TlsConnection { cutoff: Cutoff::after(end), is_exempt: true, ..connection };
        }
        let Some(limits) = self.limits.stay else { return connection };
        if self.staying.len() >= limits.connections_max
            && let Some(oldest) = self.staying.pop_front()
        {
            oldest.abort();
        }
        let (handle, registration) = future::AbortHandle::new_pair();
        self.staying.push_back(handle);
        let stay = Abortable::new(tokio::time::sleep(limits.time), registration);
        TlsConnection { cutoff: Cutoff::after(stay.map(drop)), ..connection }
    }

    fn start(&mut self, stream: TcpStream, remote: SocketAddr) {
        if self.oldest.len() >= self.limits.handshakes_max
            && let Some((_, handle)) = self.oldest.pop_front()
        {
            tracing::debug!(%remote, "dropped the oldest handshake for a new one");
            handle.abort();
        }
        let task = handshake(stream, remote, self.tls.clone(), self.limits.handshake_timeout);
        let handle = self.handshakes.spawn(task);
        self.oldest.push_back((handle.id(), handle));
    }

    /// Handles an error of `accept`. Some errors concern only one connection, which was reset before it was accepted,
    /// and are ignored. The others mean that file descriptors or memory have run out. Accepting again at once would
    /// spin, so this drops the oldest handshake and pauses.
    async fn accept_failed(&mut self, error: &io::Error) {
        use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset, Interrupted};
        if matches!(
            error.kind(),
            ConnectionAborted | ConnectionRefused | ConnectionReset | Interrupted
        ) {
            return;
        }
        tracing::warn!(%error, "cannot accept connections");
        if let Some((_, handle)) = self.oldest.pop_front() {
            handle.abort();
        }
        tokio::time::sleep(ACCEPT_PAUSE).await;
    }
}

async fn handshake(
    stream: TcpStream,
    remote_addr: SocketAddr,
    reloadable: Reloadable<ServerTls>,
    limit: Duration,
) -> Option<TlsConnection> {
    let tls = reloadable.current();
    // Commands and heartbeats are small and must not wait for more bytes.
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%remote_addr, %error, "cannot set TCP_NODELAY");
    }
    let acceptor = TlsAcceptor::from(Arc::clone(tls.config()));
    let accepted = acceptor.accept(stream).into_fallible();
    match tokio::time::timeout(limit, accepted).await {
        Ok(Ok(stream)) => {
            let mut connection = TlsConnection::new(stream, remote_addr, &tls)?;
            // Close the connection once the CA that issued the client's certificate is no longer trusted.
            if let Some(client) = tls.proven_cluster().and(connection.info.peer_certs.first()) {
                connection.cutoff = Cutoff::after(reloadable.distrusted(tls, client.clone()));
            }
            Some(connection)
        }
        Ok(Err((error, stream))) => {
            tracing::debug!(%remote_addr, %error, "the TLS handshake failed");
            // Let a refused client receive the reason, but do not wait long for it.
            let _ = tokio::time::timeout(DRAIN_TIMEOUT, drain_and_close(stream)).await;
            None
        }
        Err(_) => {
            tracing::debug!(%remote_addr, "the TLS handshake timed out");
            None
        }
    }
}

/// Closes a connection after a refusal. Closing a socket with unread bytes resets it, and the client may then lose
/// the alert that gives the reason. So this first reads what the client has already sent.
async fn drain_and_close(mut stream: TcpStream) -> io::Result<()> {
    stream.shutdown().await?;
    tokio::io::copy(&mut stream.take(DRAIN_LEN_MAX), &mut tokio::io::sink()).await?;
    Ok(())
}

/// Information about the peer, which a handler finds in the request's extensions.
#[derive(Clone, Debug)]
pub struct ConnectInfo {
    pub remote_addr: SocketAddr,
    /// The peer's identity, as certified by the cluster's CA. Always `None` on the join port.
    pub identity: Option<Identity>,
    /// The peer's certificates, its own first.
    pub peer_certs: Arc<[CertificateDer<'static>]>,
}

impl ConnectInfo {
    /// The key that the peer has proven to hold, as SubjectPublicKeyInfo in DER.
    pub fn peer_spki(&self) -> Result<Vec<u8>, PeerError> {
        spki_of(self.peer_certs.first().ok_or(PeerError::NoCertificate)?)
    }
}

/// A connection that has passed its handshake.
#[derive(Debug)]
pub struct TlsConnection {
    stream: TlsStream<TcpStream>,
    info: ConnectInfo,
    cutoff: Cutoff,
    is_exempt: bool,
}

impl TlsConnection {
    fn new(stream: TlsStream<TcpStream>, remote_addr: SocketAddr, tls: &ServerTls) -> Option<Self> {
        let peer_certs: Arc<[_]> = stream.get_ref().1.peer_certificates().unwrap_or(&[]).into();
        let identity = match tls.proven_cluster() {
            // The verifier has already parsed this certificate, so a failure here is a bug. Refuse the connection
            // rather than serve it without an identity.
            Some(cluster) => Some(peer_identity(&peer_certs, cluster).ok()?),
            None => None,
        };
        let info = ConnectInfo { remote_addr, identity, peer_certs };
        Some(Self { stream, info, cutoff: Cutoff::default(), is_exempt: false })
    }

    pub fn info(&self) -> &ConnectInfo {
        &self.info
    }

    /// Whether [`TlsIncoming::exempting`] has lifted the limits for unauthenticated peers.
    pub fn is_exempt(&self) -> bool {
        self.is_exempt
    }
}

impl Connected for TlsConnection {
    type ConnectInfo = ConnectInfo;

    fn connect_info(&self) -> ConnectInfo {
        self.info.clone()
    }
}

impl AsyncRead for TlsConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.cutoff.check(cx)?;
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for TlsConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.cutoff.check(cx)?;
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.cutoff.check(cx)?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.cutoff.check(cx)?;
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
