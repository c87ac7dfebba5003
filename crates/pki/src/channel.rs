//! The client side: tonic channels over this crate's TLS.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use hyper_util::rt::TokioIo;
use rustls::{AlertDescription, CertificateError, ClientConfig};
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, ToSocketAddrs};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;

use crate::ca::not_after;
use crate::cutoff::Cutoff;
use crate::identity::{PeerError, ServerIdentity};
use crate::tls::Reloadable;

/// The HTTP/2 flow-control window of a whole connection between members, for both of its ends.
///
/// A receiver may stop reading a stream, such as the console of a hung guest. Each such stream uses up 1 or 2 MiB of
/// the connection's window. With the default window, one to three such streams stall every other call on the
/// connection. With this window it takes hundreds. The window is only a limit; no memory is allocated for it.
pub const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;

/// The largest HTTP/2 frame that the ports for uploads accept. The default of 16 KiB costs a system call for each.
pub const UPLOAD_FRAME_BYTES: u32 = 256 << 10;

/// The HTTP/2 flow-control window of one stream between sites. A link of 1 Gbit/s with a round trip of 50 ms has 6 MiB
/// in flight. The window is over twice that, because HTTP/2 reopens it only when half of it is used.
pub const SITE_STREAM_WINDOW_BYTES: u32 = 16 << 20;

/// An attempt to connect that ends this long after its timeout has been suspended. Both together are shorter than
/// `ServeLimits::handshake_timeout`.
const SUSPENDED_AFTER: Duration = Duration::from_millis(100);

/// The timeouts that decide how soon a channel notices that its peer is gone.
#[derive(Clone, Copy, Debug)]
pub struct ChannelTimes {
    /// The timeout for TCP and TLS together.
    pub connect_timeout: Duration,
    /// An HTTP/2 ping is sent after the connection has been idle for this long.
    pub keep_alive_interval: Duration,
    /// A peer that does not answer a ping within this time counts as gone.
    pub keep_alive_timeout: Duration,
}

impl ChannelTimes {
    /// The timeouts for a connection that carries bulk data. The ping timeout is longer, because pings queue behind the
    /// data, and can be delayed for long on a slow link.
    pub fn bulk() -> Self {
        Self { keep_alive_timeout: Duration::from_secs(60), ..Self::default() }
    }
}

impl Default for ChannelTimes {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(2),
            keep_alive_interval: Duration::from_secs(2),
            keep_alive_timeout: Duration::from_secs(3),
        }
    }
}

/// A channel that connects when it is first used, and again after each loss.
pub fn connect_channel(
    addr: SocketAddr,
    tls: impl Into<Reloadable<Arc<ClientConfig>>>,
    server: ServerIdentity,
) -> Channel {
    connect_channel_with(addr, tls, server, ChannelTimes::default())
}

/// Like [`connect_channel`], with custom timeouts.
pub fn connect_channel_with(
    addr: SocketAddr,
    tls: impl Into<Reloadable<Arc<ClientConfig>>>,
    server: ServerIdentity,
    times: ChannelTimes,
) -> Channel {
    let tls = tls.into();
    let timeout = times.connect_timeout;
    let connector = service_fn(move |_uri| {
        let tls = tls.clone();
        connect_within(timeout, move || connect(addr, tls.current(), server, Cutoff::default()))
    });
    endpoint(times).connect_with_connector_lazy(connector)
}

/// A channel to a controller of another site, at `HOST:PORT`. All its calls fail once the sender of `open` is dropped.
pub fn connect_site(
    address: String,
    tls: Arc<ClientConfig>,
    times: ChannelTimes,
    open: watch::Receiver<()>,
) -> Channel {
    let connector = service_fn(move |_uri| {
        let (address, tls, open) = (address.clone(), Arc::clone(&tls), open.clone());
        connect_within(times.connect_timeout, move || {
            let mut open = open.clone();
            let cutoff = Cutoff::after(async move { while open.changed().await.is_ok() {} });
            connect(address.clone(), Arc::clone(&tls), ServerIdentity::AnyController, cutoff)
        })
    });
    endpoint(times)
        .initial_stream_window_size(SITE_STREAM_WINDOW_BYTES)
        .connect_with_connector_lazy(connector)
}

fn endpoint(times: ChannelTimes) -> Endpoint {
    // Use `http`, because the connector has already set up TLS, and tonic would add its own for `https`. The URI serves
    // only as the HTTP/2 authority.
    Endpoint::from_static("http://bellwether.internal")
        .http2_keep_alive_interval(times.keep_alive_interval)
        .keep_alive_timeout(times.keep_alive_timeout)
        .keep_alive_while_idle(true)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
}

/// Connects with a timeout. tonic's own `connect_timeout` is unsuitable: its error is not a [`tonic::ConnectError`],
/// so a caller could not tell that nothing was sent.
///
/// If the call that needs a connection is cancelled, tonic suspends the attempt until the next call, which may come days
/// later. The server has closed that socket by then, so an attempt that ends long after its timeout is repeated.
async fn connect_within<T, F: Future<Output = io::Result<T>>>(
    timeout: Duration,
    attempt: impl Fn() -> F,
) -> io::Result<T> {
    let outcome = loop {
        let began = Instant::now();
        let outcome = tokio::time::timeout(timeout, attempt()).await;
        if began.elapsed() < timeout + SUSPENDED_AFTER {
            break outcome;
        }
    };
    outcome.unwrap_or_else(|_| {
        let reason = format!(
            "no connection within {} s: the host is down or unresponsive, or a firewall drops the packets",
            timeout.as_secs_f64()
        );
        Err(io::Error::new(io::ErrorKind::TimedOut, reason))
    })
}

async fn connect(
    addr: impl ToSocketAddrs,
    tls: Arc<ClientConfig>,
    server: ServerIdentity,
    cutoff: Cutoff,
) -> io::Result<TokioIo<Explained>> {
    let stream = handshake(addr, tls, server).await.map_err(explained)?;
    Ok(TokioIo::new(Explained { stream, cutoff }))
}

async fn handshake(
    addr: impl ToSocketAddrs,
    tls: Arc<ClientConfig>,
    server: ServerIdentity,
) -> io::Result<TlsStream<TcpStream>> {
    let name = ServerName::try_from(server.dns_name()).map_err(io::Error::other)?;
    let stream = TcpStream::connect(addr).await?;
    stream.set_nodelay(true)?;
    TlsConnector::from(tls).connect(name, stream).await
}

/// The expiry time of the certificate that a server presents, even if it has already expired.
pub async fn certificate_end(
    addr: SocketAddr,
    tls: Arc<ClientConfig>,
    server: ServerIdentity,
) -> io::Result<SystemTime> {
    let limit = ChannelTimes::default().connect_timeout;
    let stream = match tokio::time::timeout(limit, handshake(addr, tls, server)).await? {
        Ok(stream) => stream,
        Err(error) => return ended(&error).ok_or_else(|| explained(error)),
    };
    let shown = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    not_after(shown.ok_or(PeerError::NoCertificate).map_err(io::Error::other)?)
        .map_err(io::Error::other)
}

/// The certificate's expiry time, if the error is that it has expired.
fn ended(error: &io::Error) -> Option<SystemTime> {
    let refusal = error.get_ref()?.downcast_ref::<rustls::Error>()?;
    match refusal {
        rustls::Error::InvalidCertificate(CertificateError::ExpiredContext {
            not_after, ..
        }) => UNIX_EPOCH.checked_add(Duration::from_secs(not_after.as_secs())),
        _ => None,
    }
}

/// Explains a call's TLS error in a sentence for the operator. Returns `None` if TLS is not the cause.
///
/// tonic shows such a refusal only as "transport error"; the cause is deep in the chain of sources.
pub fn refusal_by_peer(error: &(dyn Error + 'static)) -> Option<String> {
    let mut next = Some(error);
    while let Some(error) = next {
        // `io::Error::source` skips the wrapped error and returns its source, so use `get_ref`.
        if let Some(inner) = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref)
            && let Some(sentence) = inner.to_string().strip_prefix(MARK)
        {
            return Some(sentence.to_owned());
        }
        next = error.source();
    }
    None
}

/// The prefix of every error message that TLS caused.
const MARK: &str = "TLS: ";

/// A TLS connection with readable error messages.
///
/// In TLS 1.3 the client finishes its handshake before the server has verified its certificate, so a refusal appears
/// as the error of the first read. HTTP/2 keeps only an error's text, so the text must explain it.
struct Explained {
    stream: TlsStream<TcpStream>,
    cutoff: Cutoff,
}

impl AsyncRead for Explained {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.cutoff.check(cx)?;
        Pin::new(&mut self.stream).poll_read(cx, buf).map_err(explained)
    }
}

impl AsyncWrite for Explained {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.cutoff.check(cx)?;
        Pin::new(&mut self.stream).poll_write(cx, buf).map_err(explained)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.cutoff.check(cx)?;
        Pin::new(&mut self.stream).poll_flush(cx).map_err(explained)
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
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs).map_err(explained)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

fn explained(error: io::Error) -> io::Error {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    match inner {
        Some(tls) => io::Error::new(error.kind(), format!("{MARK}{}", explain(tls))),
        None => error,
    }
}

fn explain(error: &rustls::Error) -> String {
    use AlertDescription as Alert;
    let text = match error {
        rustls::Error::AlertReceived(Alert::AccessDenied) => {
            "the server refused the role of this certificate: this port serves other roles"
        }
        rustls::Error::AlertReceived(Alert::UnknownCA) => {
            "the server does not know the CA of this certificate: it belongs to another cluster, or its CA has been \
             retired"
        }
        rustls::Error::AlertReceived(Alert::CertificateExpired) => {
            "the server refused this certificate as expired or not yet valid: check both clocks"
        }
        rustls::Error::AlertReceived(Alert::CertificateRequired) => {
            "the server requires a client certificate"
        }
        rustls::Error::InvalidCertificate(cause @ CertificateError::UnknownIssuer) => {
            return format!(
                "the server's certificate was refused: {cause}: it belongs to another cluster, or the cluster's CA \
                 has been rotated"
            );
        }
        rustls::Error::InvalidCertificate(cause) => {
            return format!("the server's certificate was refused: {cause}");
        }
        other => return other.to_string(),
    };
    text.to_owned()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::pending;
    use std::pin::pin;

    use tokio::time::{advance, sleep, timeout};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn an_attempt_that_was_suspended_is_repeated_and_one_that_timed_out_is_not() {
        let attempts = Cell::new(0);
        let mut connecting = pin!(connect_within(2 * SECOND, || async {
            attempts.set(attempts.get() + 1);
            sleep(SECOND).await;
            Ok(attempts.get())
        }));
        assert!(timeout(SECOND / 2, &mut connecting).await.is_err());
        advance(60 * SECOND).await;
        assert_eq!(connecting.await.unwrap(), 2);

        let silent = connect_within(2 * SECOND, pending::<io::Result<()>>).await;
        assert_eq!(silent.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
