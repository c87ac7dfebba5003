//! A wide-area link between two sites, as a TCP proxy on loopback.
//!
//! ```text
//! sender ──> queue ──> rate, shared by all connections of the direction ──> delay ──> receiver
//! ```
//!
//! It loses no packets, so it does not show how TCP's congestion control behaves on a real link.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

const PIECE_BYTES: usize = 32 << 10;
const PIECES_IN_FLIGHT_MAX: usize = 1024;
/// The capacity of the link's queue, as the time needed to send its contents. A sender blocks when the queue is full.
const QUEUE_TIME: Duration = Duration::from_millis(10);
/// Limits the receive buffer, or the kernel would add a queue of megabytes.
const RECEIVE_BUFFER_BYTES: u32 = 128 << 10;

#[derive(Clone, Copy, Debug)]
pub struct Shape {
    pub round_trip: Duration,
    /// The bandwidth in each direction.
    pub bytes_per_s: u64,
}

impl Shape {
    /// 50 ms and 100 Mbit/s.
    pub const DISTANT: Self =
        Self { round_trip: Duration::from_millis(50), bytes_per_s: 12_500_000 };
    /// 4 ms and 1 Gbit/s.
    pub const NEAR: Self = Self { round_trip: Duration::from_millis(4), bytes_per_s: 125_000_000 };
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cut {
    /// Open and new connections are reset.
    Reset,
    /// Data is silently held back. A connection that both ends keep open continues when the link is restored.
    BlackHole,
}

#[derive(Clone, Copy, Default, Debug)]
struct Condition {
    cut: Option<Cut>,
    /// The number of times that the link has reset its connections. A flag would not do, because a connection could
    /// miss a brief outage.
    resets: u64,
}

#[derive(Debug)]
struct Direction {
    busy_until: Mutex<Instant>,
    delivered_bytes: AtomicU64,
}

#[derive(Debug)]
struct Link {
    shape: Shape,
    condition: watch::Sender<Condition>,
    /// The two directions of the link, indexed by the receiving end.
    towards: [Direction; 2],
}

/// A link with the ends 0 and 1. Dropping it closes all connections.
#[derive(Debug)]
pub struct Wan {
    link: Arc<Link>,
    listeners: JoinSet<()>,
}

impl Wan {
    pub fn new(shape: Shape) -> Self {
        let towards = [(); 2].map(|()| Direction {
            busy_until: Mutex::new(Instant::now()),
            delivered_bytes: AtomicU64::new(0),
        });
        let link = Link { shape, condition: watch::Sender::new(Condition::default()), towards };
        Self { link: Arc::new(link), listeners: JoinSet::new() }
    }

    /// Makes `server`, which is at the link's end `end`, reachable over the link. Returns the address that the other
    /// end must connect to.
    pub fn expose(&mut self, end: usize, server: SocketAddr) -> Result<SocketAddr> {
        let socket = socket()?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into()).context("bind a port for the link")?;
        let listener = socket.listen(128)?;
        let address = listener.local_addr()?;
        self.listeners.spawn(accept(Arc::clone(&self.link), listener, end, server));
        Ok(address)
    }

    pub fn cut(&self, cut: Cut) {
        self.link.condition.send_modify(|condition| {
            condition.cut = Some(cut);
            condition.resets += u64::from(cut == Cut::Reset);
        });
    }

    pub fn heal(&self) {
        self.link.condition.send_modify(|condition| condition.cut = None);
    }

    /// The TCP payload that has arrived at one end.
    pub fn bytes_to(&self, end: usize) -> u64 {
        self.link.towards[end].delivered_bytes.load(Ordering::Relaxed)
    }

    /// The total bytes of TCP payload that were delivered in both directions.
    pub fn bytes(&self) -> u64 {
        self.bytes_to(0) + self.bytes_to(1)
    }
}

fn socket() -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
    Ok(socket)
}

async fn accept(link: Arc<Link>, listener: TcpListener, end: usize, server: SocketAddr) {
    let mut connections = JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        let link = Arc::clone(&link);
        connections.spawn(async move { link.connect(client, end, server).await });
        while connections.try_join_next().is_some() {}
    }
}

impl Link {
    async fn connect(&self, mut client: TcpStream, end: usize, address: SocketAddr) {
        let (mut condition, mut server) = (self.condition.subscribe(), None);
        let resets = condition.borrow().resets;
        let is_reset = |now: &Condition| now.cut == Some(Cut::Reset) || now.resets != resets;
        let reset = async { drop(condition.wait_for(is_reset).await) };
        let carry = async {
            // Simulate the round trip of the TCP handshake.
            sleep(self.shape.round_trip).await;
            self.is_up().await;
            let server = server.insert(socket()?.connect(address).await?);
            client.set_nodelay(true)?;
            server.set_nodelay(true)?;
            let ((from_client, to_client), (from_server, to_server)) =
                (client.split(), server.split());
            tokio::try_join!(
                self.carry(from_client, to_server, &self.towards[end]),
                self.carry(from_server, to_client, &self.towards[1 - end]),
            )
        };
        let has_closed = tokio::select! {
            () = reset => false,
            carried = carry => carried.is_ok(),
        };
        if !has_closed {
            for stream in server.iter().chain([&client]) {
                let _ = rustix::net::sockopt::set_socket_linger(stream, Some(Duration::ZERO));
            }
        }
    }

    async fn is_up(&self) {
        drop(self.condition.subscribe().wait_for(|now| now.cut.is_none()).await);
    }

    async fn carry(
        &self,
        mut from: ReadHalf<'_>,
        mut to: WriteHalf<'_>,
        direction: &Direction,
    ) -> io::Result<()> {
        let (enter, mut in_flight) = mpsc::channel(PIECES_IN_FLIGHT_MAX);
        let send = async move {
            let mut buffer = vec![0; PIECE_BYTES];
            while let Ok(length @ 1..) = from.read(&mut buffer).await {
                self.is_up().await;
                let sent = direction.occupy(length as f64 / self.shape.bytes_per_s as f64);
                let piece = (sent + self.shape.round_trip / 2, buffer[..length].to_vec());
                enter.send(piece).await.map_err(io::Error::other)?;
                if sent > Instant::now() + QUEUE_TIME {
                    sleep_until(sent - QUEUE_TIME).await;
                }
            }
            io::Result::Ok(())
        };
        let deliver = async {
            while let Some((arrival, piece)) = in_flight.recv().await {
                sleep_until(arrival).await;
                self.is_up().await;
                direction.delivered_bytes.fetch_add(piece.len() as u64, Ordering::Relaxed);
                to.write_all(&piece).await?;
            }
            self.is_up().await;
            to.shutdown().await
        };
        tokio::try_join!(send, deliver).map(drop)
    }
}

impl Direction {
    /// Reserves the link for `seconds`, starting when the queued data has been sent. Returns the time at which the
    /// reservation ends.
    fn occupy(&self, seconds: f64) -> Instant {
        let mut busy_until = self.busy_until.lock();
        *busy_until = Instant::now().max(*busy_until) + Duration::from_secs_f64(seconds);
        *busy_until
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    /// Connects over the link, from its end 0 to its end 1. Returns the client's socket and the server's socket.
    struct Connection {
        client: TcpStream,
        server: TcpStream,
    }

    async fn connection(wan: &mut Wan) -> Connection {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = wan.expose(1, listener.local_addr().unwrap()).unwrap();
        let client = TcpStream::connect(address).await.unwrap();
        let (server, _) = listener.accept().await.unwrap();
        Connection { client, server }
    }

    async fn transfer(connection: &mut Connection, bytes: usize) {
        let Connection { client, server } = connection;
        let sent: Vec<u8> = (0..bytes).map(|at| (at % 251) as u8).collect();
        let mut received = vec![0; bytes];
        tokio::try_join!(client.write_all(&sent), server.read_exact(&mut received)).unwrap();
        assert!(sent == received);
    }

    #[tokio::test]
    async fn connections_share_the_rate_and_are_delayed() {
        let mut wan = Wan::new(Shape::DISTANT);
        let (mut one, mut two) = (connection(&mut wan).await, connection(&mut wan).await);
        let started = Instant::now();
        tokio::join!(transfer(&mut one, 1_250_000), transfer(&mut two, 1_250_000));
        assert!(started.elapsed() >= Duration::from_millis(224), "{:?}", started.elapsed());
        assert_eq!((wan.bytes_to(0), wan.bytes_to(1)), (0, 2_500_000));
    }

    #[tokio::test]
    async fn a_black_hole_holds_data_back_and_a_reset_ends_the_connection() {
        let mut wan = Wan::new(Shape::NEAR);
        let Connection { mut client, mut server } = connection(&mut wan).await;
        wan.cut(Cut::BlackHole);
        client.write_u8(7).await.unwrap();
        assert!(timeout(Duration::from_millis(100), server.read_u8()).await.is_err());
        wan.heal();
        assert_eq!(server.read_u8().await.unwrap(), 7);
        wan.cut(Cut::Reset);
        wan.heal();
        for stream in [&mut client, &mut server] {
            assert_eq!(stream.read_u8().await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
        }
    }
}
