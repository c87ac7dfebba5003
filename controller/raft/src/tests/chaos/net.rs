//! An in-memory network for the product's gRPC, whose connections can be delayed, partitioned and broken.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, duplex};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;

use super::Rng;
use crate::ConnectError;

const PIPE_BYTES: usize = 64 << 10;
/// How often a sender checks whether the partition that blocks it has healed.
const RECHECK_INTERVAL: Duration = Duration::from_millis(20);

struct Inner {
    inboxes: BTreeMap<u64, mpsc::UnboundedSender<DuplexStream>>,
    /// For each controller, a number that identifies its current run. A connection to an earlier run is dead.
    lives: BTreeMap<u64, u64>,
    cut: BTreeSet<(u64, u64)>,
    /// The directions in which a firewall drops connections. Those in the opposite direction work.
    blocked: BTreeSet<(u64, u64)>,
    /// The time that a packet takes to or from a distant controller.
    latencies: BTreeMap<u64, Duration>,
    delay_ms_max: u64,
    rng: Rng,
}

#[derive(Clone)]
pub struct Net(Arc<Mutex<Inner>>);

/// The controllers at both ends of a connection, and the life that each was in when it was opened.
#[derive(Clone, Copy)]
struct Connection {
    ends: [u64; 2],
    lives: [u64; 2],
}

impl Net {
    pub fn new(seed: u64) -> Self {
        let (inboxes, lives, cut, blocked, latencies) = Default::default();
        let rng = Rng::of(seed, 1);
        Self(Arc::new(Mutex::new(Inner {
            inboxes,
            lives,
            cut,
            blocked,
            latencies,
            delay_ms_max: 2,
            rng,
        })))
    }

    /// Registers a controller's listener, replacing any earlier one.
    pub fn listen(&self, id: u64) -> mpsc::UnboundedReceiver<DuplexStream> {
        let (sender, receiver) = mpsc::unbounded_channel();
        let mut inner = self.0.lock();
        inner.inboxes.insert(id, sender);
        *inner.lives.entry(id).or_default() += 1;
        receiver
    }

    /// Removes a controller's listener, and ends its connections.
    pub fn close(&self, id: u64) {
        let mut inner = self.0.lock();
        inner.inboxes.remove(&id);
        *inner.lives.entry(id).or_default() += 1;
    }

    /// Blocks the traffic in one direction.
    pub fn cut(&self, from: u64, to: u64) {
        self.0.lock().cut.insert((from, to));
    }

    /// Drops the packets of all connections that `from` has opened to `to`, or will open.
    pub fn block_connections(&self, from: u64, to: u64) {
        self.0.lock().blocked.insert((from, to));
    }

    pub fn set_latency(&self, id: u64, one_way: Duration) {
        self.0.lock().latencies.insert(id, one_way);
    }

    pub fn set_delay_ms_max(&self, delay_ms_max: u64) {
        self.0.lock().delay_ms_max = delay_ms_max;
    }

    pub fn heal(&self) {
        let mut inner = self.0.lock();
        inner.cut.clear();
        inner.blocked.clear();
        inner.delay_ms_max = 2;
    }

    fn is_cut(&self, from: u64, to: u64) -> bool {
        self.0.lock().cut.contains(&(from, to))
    }

    fn is_blocked(&self, [from, to]: [u64; 2]) -> bool {
        self.0.lock().blocked.contains(&(from, to))
    }

    fn lives(&self, ends: [u64; 2]) -> [u64; 2] {
        let inner = self.0.lock();
        ends.map(|id| inner.lives.get(&id).copied().unwrap_or(0))
    }

    fn delay(&self, ends: [u64; 2]) -> Duration {
        let mut inner = self.0.lock();
        let most = inner.delay_ms_max * 1_000;
        let latency: Duration = ends.iter().filter_map(|id| inner.latencies.get(id)).sum();
        latency + Duration::from_micros(inner.rng.below(most.max(1)))
    }

    /// A gRPC channel from one controller to another.
    pub async fn connect(self, from: u64, to: u64) -> Result<Channel, ConnectError> {
        let connector = service_fn(move |_| {
            let net = self.clone();
            async move { net.dial(from, to).await.map(TokioIo::new) }
        });
        Ok(Endpoint::from_static("http://peer").connect_with_connector(connector).await?)
    }

    async fn dial(&self, from: u64, to: u64) -> io::Result<DuplexStream> {
        while self.is_cut(from, to) || self.is_cut(to, from) || self.is_blocked([from, to]) {
            tokio::time::sleep(RECHECK_INTERVAL).await;
        }
        let inbox = self.0.lock().inboxes.get(&to).cloned();
        let inbox = inbox.ok_or(io::ErrorKind::ConnectionRefused)?;
        let (near, near_end) = duplex(PIPE_BYTES);
        let (far, far_end) = duplex(PIPE_BYTES);
        inbox.send(far).map_err(|_| io::ErrorKind::ConnectionRefused)?;
        tokio::spawn(self.clone().carry(from, to, near_end, far_end));
        Ok(near)
    }

    /// Carries bytes both ways until one end is gone.
    async fn carry(self, from: u64, to: u64, near: DuplexStream, far: DuplexStream) {
        let ends = [from, to];
        let connection = Connection { ends, lives: self.lives(ends) };
        let (near_read, near_write) = tokio::io::split(near);
        let (far_read, far_write) = tokio::io::split(far);
        tokio::select! {
            () = self.copy(from, to, connection, near_read, far_write) => {}
            () = self.copy(to, from, connection, far_read, near_write) => {}
        }
    }

    async fn copy(
        &self,
        from: u64,
        to: u64,
        connection: Connection,
        mut reader: impl AsyncRead + Unpin,
        mut writer: impl AsyncWrite + Unpin,
    ) {
        let Connection { ends, lives } = connection;
        // Packets travel at the same time, so their delays do not add up.
        let (sender, mut in_flight) = mpsc::unbounded_channel::<(Instant, Vec<u8>)>();
        let send = async move {
            let mut buffer = vec![0; 16 << 10];
            while let Ok(length @ 1..) = reader.read(&mut buffer).await {
                let due = Instant::now() + self.delay(ends);
                if sender.send((due, buffer[..length].to_vec())).is_err() {
                    break;
                }
            }
            drop(sender);
            std::future::pending::<()>().await;
        };
        let deliver = async move {
            while let Some((due, bytes)) = in_flight.recv().await {
                tokio::time::sleep_until(due).await;
                while self.is_cut(from, to) || self.is_blocked(ends) {
                    // A connection that stays partitioned eventually breaks.
                    if self.0.lock().rng.below(100) == 0 {
                        return;
                    }
                    tokio::time::sleep(RECHECK_INTERVAL).await;
                }
                let gone = self.lives(ends) != lives;
                if gone || writer.write_all(&bytes).await.is_err() {
                    return;
                }
            }
        };
        tokio::select! {
            () = send => {}
            () = deliver => {}
        }
    }
}
