//! Connections to other controllers: opened once, shared, and reopened when they break.

use std::error::Error;
use std::fmt::Display;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::Mutex;
use tokio::task::{JoinError, JoinHandle};
use tonic::transport::Channel;

use crate::types::ControllerNode;

/// The number of consecutive timeouts after which a connection counts as dead. Reconnecting after every timeout would
/// cost a TLS handshake per heartbeat to a peer with a slow disk. Never reconnecting would keep a connection that
/// silently drops everything.
const TIMEOUTS_MAX: u32 = 3;
/// The number of consecutive failed calls that counts as an outage in the log. A busy peer misses single heartbeats.
const OUTAGE_FAILURES: u32 = 3;

/// Why connecting failed.
pub type ConnectError = Box<dyn Error + Send + Sync>;

/// Why a link has no connection.
#[derive(Debug, thiserror::Error)]
pub(super) enum LinkError {
    #[error("connect to {peer}: {error}")]
    Failed { peer: String, error: ConnectError },
    #[error("connect to {peer}: no connection after {timeout:?}")]
    TimedOut { peer: String, timeout: Duration },
    #[error(transparent)]
    Interrupted(JoinError),
    #[error("cannot establish the connection")]
    NotEstablished,
}

/// Connects to a controller. The implementer is responsible for TLS and for authenticating the peer as that
/// controller. It should enable HTTP/2 keep-alive, which detects a dead connection sooner than timeouts of calls do.
pub trait Connect: Send + Sync + 'static {
    /// Connects to controller `id`. The caller bounds the time that this takes.
    fn connect(
        &self,
        id: u64,
        node: ControllerNode,
    ) -> BoxFuture<'static, Result<Channel, ConnectError>>;
}

impl<F, Fut> Connect for F
where
    F: Fn(u64, ControllerNode) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<Channel, ConnectError>> + Send + 'static,
{
    fn connect(
        &self,
        id: u64,
        node: ControllerNode,
    ) -> BoxFuture<'static, Result<Channel, ConnectError>> {
        Box::pin(self(id, node))
    }
}

/// One connection, or the attempt to make one.
pub(super) struct Link {
    pub id: u64,
    pub node: ControllerNode,
    connector: Arc<dyn Connect>,
    connect_timeout: Duration,
    state: Mutex<State>,
    timeouts: AtomicU32,
    failures: AtomicU32,
}

enum State {
    Idle,
    Connecting(Attempt),
    Ready { generation: u64, channel: Channel },
}

/// A connection attempt. An RPC's timeout may be shorter than a handshake, so the attempt outlives the RPC that started
/// it. The next RPC waits for the same attempt.
struct Attempt {
    generation: u64,
    task: JoinHandle<Result<Channel, LinkError>>,
}

impl Drop for Attempt {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A gRPC channel, with a generation number that tells its connection from earlier and later ones. It is unrelated to a
/// node's lease.
#[derive(Clone)]
pub(super) struct Lease {
    generation: u64,
    pub channel: Channel,
}

impl Link {
    pub fn new(
        id: u64,
        node: ControllerNode,
        connector: Arc<dyn Connect>,
        connect_timeout: Duration,
    ) -> Self {
        let (state, timeouts) = (Mutex::new(State::Idle), AtomicU32::new(0));
        Self { id, node, connector, connect_timeout, state, timeouts, failures: 0.into() }
    }

    /// Returns the connection, connecting first if there is none.
    pub async fn lease(&self) -> Result<Lease, LinkError> {
        let mut state = self.state.lock().await;
        if let State::Idle = *state {
            *state = State::Connecting(self.attempt());
        }
        if let State::Connecting(attempt) = &mut *state {
            let generation = attempt.generation;
            let result = (&mut attempt.task).await;
            match result.unwrap_or_else(|error| Err(LinkError::Interrupted(error))) {
                Ok(channel) => *state = State::Ready { generation, channel },
                Err(error) => {
                    *state = State::Idle;
                    return Err(error);
                }
            }
        }
        match &*state {
            State::Ready { generation, channel } => {
                Ok(Lease { generation: *generation, channel: channel.clone() })
            }
            State::Idle | State::Connecting(_) => Err(LinkError::NotEstablished),
        }
    }

    fn attempt(&self) -> Attempt {
        static GENERATION: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
        let connecting = self.connector.connect(self.id, self.node.clone());
        let (timeout, peer) = (self.connect_timeout, format!("{} {}", self.id, self.node));
        let task = tokio::spawn(async move {
            match tokio::time::timeout(timeout, connecting).await {
                Ok(result) => result.map_err(|error| LinkError::Failed { peer, error }),
                Err(_) => Err(LinkError::TimedOut { peer, timeout }),
            }
        });
        Attempt { generation: GENERATION.fetch_add(1, Ordering::Relaxed), task }
    }

    /// Records that a call was answered.
    pub fn succeeded(&self) {
        self.timeouts.store(0, Ordering::Relaxed);
        if self.failures.swap(0, Ordering::Relaxed) >= OUTAGE_FAILURES {
            tracing::info!(controller = %self.node, "a controller answers again");
        }
    }

    /// Records that a call failed, and logs the start of an outage.
    pub fn failed(&self, error: &impl Display) {
        if self.failures.fetch_add(1, Ordering::Relaxed) == OUTAGE_FAILURES - 1 {
            tracing::warn!(controller = %self.node, %error, "a controller does not answer; retrying");
        }
    }

    /// Records that a call timed out.
    pub fn timed_out(&self, lease: &Lease) {
        if self.timeouts.fetch_add(1, Ordering::Relaxed) + 1 >= TIMEOUTS_MAX {
            self.broken(lease);
        }
    }

    /// Discards a broken connection, so that the next call reconnects.
    pub fn broken(&self, lease: &Lease) {
        self.timeouts.store(0, Ordering::Relaxed);
        // If the lock is held, another call is already reconnecting.
        let Ok(mut state) = self.state.try_lock() else { return };
        if matches!(&*state, State::Ready { generation, .. } if *generation == lease.generation) {
            *state = State::Idle;
        }
    }
}
