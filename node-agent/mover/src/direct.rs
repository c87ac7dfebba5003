//! The direct connections from a replication's senders to its receiver (ADR 0043).
//!
//! They carry only `Pages`, framed as in [`crate::pipe`]. An empty one asks for a byte in reply, which the receiver sends
//! once it has staged all earlier pages. Everything else goes through the leaders, which still begin and end each point.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bellwether_broker::tcp::{self, Ports};
use bellwether_proto::v1;
use bellwether_ticket::Ticket;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

use crate::pipe;

const PROTOCOL: &[u8] = b"bellwether-replicate/1";
const CONNECT_MAX: Duration = Duration::from_secs(2);
const ACCEPT_PAUSE: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// A connection is not reused after this long, because a firewall may have forgotten it.
const IDLE_MAX: Duration = Duration::from_secs(30);
/// The replica's storage may be slow. A point is given up after 120 s without progress.
const STALL_MAX: Duration = Duration::from_secs(100);
/// The limit on handshakes, which anyone can begin, and separately on connections.
const CONNECTIONS_MAX: usize = 128;
const READ_BYTES: usize = 128 << 10;

pub fn ports(it: &v1::ListenPorts) -> Option<Ports> {
    Some(Ports {
        ip: it.ip.parse().ok()?,
        first: it.first.try_into().ok()?,
        last: it.last.try_into().ok()?,
    })
}

pub enum Arrival {
    Pages(v1::Pages),
    /// The job answers this, so the point's `end` cannot overtake its pages.
    Flush(oneshot::Sender<()>),
}

/// Accepts senders until `arrivals` is closed. Call it within the runtime.
pub fn listen(ports: Ports, arrivals: mpsc::Sender<Arrival>) -> io::Result<v1::MigrationTarget> {
    let listener = TcpListener::from_std(tcp::listen(ports)?)?;
    let (ticket, config) = Ticket::issue(PROTOCOL, 1)?;
    let target = v1::MigrationTarget {
        address: listener.local_addr()?.to_string(),
        ticket: ticket.encode()?,
    };
    tokio::spawn(async move {
        let (acceptor, mut handshakes, mut senders) =
            (TlsAcceptor::from(config), JoinSet::new(), JoinSet::new());
        loop {
            tokio::select! {
                () = arrivals.closed() => return,
                accepted = listener.accept(), if handshakes.len().max(senders.len()) < CONNECTIONS_MAX => match accepted {
                    Ok((stream, _)) => {
                        let handshake = acceptor.accept(BufReader::with_capacity(READ_BYTES, stream));
                        handshakes.spawn(timeout(CONNECT_MAX, handshake));
                    }
                    Err(_) => sleep(ACCEPT_PAUSE).await,
                },
                Some(ended) = handshakes.join_next() => if let Ok(Ok(Ok(stream))) = ended {
                    senders.spawn(receive(stream, arrivals.clone()));
                },
                Some(_) = senders.join_next() => {}
            }
        }
    });
    Ok(target)
}

/// Serves one sender. That sender reports a failure, because it misses a reply.
async fn receive(
    mut stream: server::TlsStream<BufReader<TcpStream>>,
    arrivals: mpsc::Sender<Arrival>,
) -> Option<()> {
    loop {
        let pages: v1::Pages = pipe::read(&mut stream).await.ok()?;
        if pages == v1::Pages::default() {
            let (flushed, answer) = oneshot::channel();
            arrivals.send(Arrival::Flush(flushed)).await.ok()?;
            answer.await.ok()?;
            stream.write_u8(0).await.ok()?;
            stream.flush().await.ok()?;
        } else {
            arrivals.send(Arrival::Pages(pages)).await.ok()?;
        }
    }
}

pub struct Connection {
    stream: client::TlsStream<TcpStream>,
    used_at: Instant,
}

impl Connection {
    async fn open(target: Arc<v1::MigrationTarget>) -> io::Result<Self> {
        let address: SocketAddr = target.address.parse().map_err(io::Error::other)?;
        let config =
            Ticket::decode(&target.ticket).ok_or(io::ErrorKind::InvalidData)?.client(PROTOCOL)?;
        let handshake = TlsConnector::from(config)
            .connect(address.ip().into(), TcpStream::from_std(tcp::connect(address)?)?);
        Ok(Self { stream: timeout(CONNECT_MAX, handshake).await??, used_at: Instant::now() })
    }

    /// Returns the size of the frame.
    pub async fn send(&mut self, pages: &v1::Pages) -> io::Result<u64> {
        let frame = pipe::encode(pages);
        timeout(STALL_MAX, self.stream.write_all(&frame)).await??;
        Ok(frame.len() as u64)
    }

    /// Waits until the receiver has staged all pages.
    pub async fn flush(&mut self) -> io::Result<()> {
        self.send(&v1::Pages::default()).await?;
        timeout(STALL_MAX, self.stream.flush()).await??;
        timeout(STALL_MAX, self.stream.read_u8()).await??;
        self.used_at = Instant::now();
        Ok(())
    }
}

/// A sender's way to the receiver, if there is one.
#[derive(Default)]
pub struct Route {
    target: Option<Arc<v1::MigrationTarget>>,
    attempt: JoinSet<io::Result<Connection>>,
    failed_at: Option<Instant>,
    pub connection: Option<Connection>,
}

impl Route {
    pub fn new(target: Option<v1::MigrationTarget>) -> Self {
        Self { target: target.map(Arc::new), ..Self::default() }
    }

    /// Tries to have a connection for the next point. A closed firewall delays only the first point, and briefly.
    pub async fn connect(&mut self) {
        self.connection.take_if(|it| it.used_at.elapsed() > IDLE_MAX);
        if self.connection.is_some() {
            return;
        }
        let Some(target) = &self.target else { return };
        if self.attempt.is_empty() && self.failed_at.is_none_or(|at| at.elapsed() > RETRY_INTERVAL)
        {
            self.attempt.spawn(Connection::open(Arc::clone(target)));
        }
        let wait = if self.failed_at.is_none() { CONNECT_MAX } else { Duration::ZERO };
        match timeout(wait, self.attempt.join_next()).await {
            Ok(Some(Ok(Ok(new)))) => {
                (self.connection, self.failed_at) =
                    (Some(new).filter(|it| it.used_at.elapsed() <= IDLE_MAX), None);
            }
            Ok(None) => {}
            _ => {
                if self.failed_at.replace(Instant::now()).is_none() {
                    tracing::info!(
                        address = target.address,
                        "cannot reach the replica's node; sending through the leaders"
                    );
                }
            }
        }
    }
}
