//! The jailed side of the broker. Each call has a channel to itself, so a hung file delays no other call.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::OnceLock;

use parking_lot::{Condvar, Mutex};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::Service;
use crate::server::CHANNELS_MAX;
use crate::wire::{self, WireError};

/// The version of the broker protocol. Versions can differ: after an upgrade, an agent that is still running starts the
/// new VMM under the old jailer. Raise the version when a VMM may send something new. A jailer must keep serving
/// children that use an earlier version.
const VERSION: u32 = 6;
/// The oldest jailer under which this program runs. A request of a later version must check [`jailer_serves`] first.
const VERSION_MIN: u32 = 1;

static CLIENT: OnceLock<Client> = OnceLock::new();

/// The jailer's first message to its child, sent once the child is in its cgroup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confinement {
    pub uid: u32,
    /// The child's PID outside its PID namespace.
    pub host_pid: u32,
    /// Whether the child is a VMM, which is so if its grants have a `runner` entry.
    pub is_runner: bool,
}

impl Confinement {
    /// Sends the jailer's first message, which begins with its version.
    pub fn send(self, child: &UnixStream) -> io::Result<()> {
        wire::send(child, &(VERSION, self), &[])
    }

    /// Returns the jailer's version and its message.
    fn receive(jailer: &UnixStream) -> io::Result<(u32, Self)> {
        let (message, _) = wire::receive_bytes(jailer, usize::MAX).map_err(lost)?;
        let version: u32 = wire::decode(&message)?;
        if version < VERSION_MIN {
            return Err(io::Error::other(format!(
                "the jailer has protocol version {version}, but this program needs {VERSION_MIN}; \
                 restart the agent to finish its upgrade"
            )));
        }
        wire::decode(&message)
    }
}

struct Client {
    jailer_version: u32,
    confinement: Confinement,
    pool: Mutex<Pool>,
    returned: Condvar,
}

struct Pool {
    /// The inherited socket. Over it, the jailer hands out channels: further sockets that each carry one call at a
    /// time.
    root: UnixStream,
    idle: Vec<UnixStream>,
    opened: usize,
}

/// Connects to the jailer, if one started this process. Call it first in `main`.
pub fn connect_from_env() -> io::Result<Option<Confinement>> {
    if let Some(client) = CLIENT.get() {
        return Ok(Some(client.confinement));
    }
    let Some(root) = crate::inherited_socket()? else { return Ok(None) };
    let (jailer_version, confinement) = Confinement::receive(&root)?;
    let pool = Mutex::new(Pool { root, idle: Vec::new(), opened: 0 });
    CLIENT.get_or_init(|| Client { jailer_version, confinement, pool, returned: Condvar::new() });
    Ok(Some(confinement))
}

/// Whether this process has a jailer.
pub fn is_jailed() -> bool {
    CLIENT.get().is_some()
}

/// False if this process has a jailer that is older than this version of the protocol.
pub fn jailer_serves(version: u32) -> bool {
    CLIENT.get().is_none_or(|client| client.jailer_version >= version)
}

/// Whether this process is a jailed VMM, whose jailer holds its claim.
pub fn is_runner() -> bool {
    CLIENT.get().is_some_and(|client| client.confinement.is_runner)
}

/// This process's PID as the agent sees it.
pub fn host_pid() -> u32 {
    CLIENT.get().map_or_else(std::process::id, |client| client.confinement.host_pid)
}

/// Sends a request to the jailer and waits for its reply.
pub fn call<Request: Serialize, Reply: DeserializeOwned>(
    service: Service,
    request: &Request,
    fds: &[BorrowedFd],
) -> io::Result<(Reply, Vec<OwnedFd>)> {
    let client = CLIENT.get().ok_or_else(|| io::Error::other("this process has no jailer"))?;
    let request = wire::encode(&(service, request))?;
    if request.len() > wire::REQUEST_BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "the request is too long"));
    }
    let channel = client.take().map_err(lost)?;
    let exchanged = wire::send_bytes(&channel, &request, fds)
        .and_then(|()| wire::receive_bytes(&channel, usize::MAX));
    client.return_to_pool(exchanged.is_ok().then_some(channel));
    let (reply, fds) = exchanged.map_err(lost)?;
    Ok((wire::decode::<Result<Reply, WireError>>(&reply)??, fds))
}

impl Client {
    fn take(&self) -> io::Result<UnixStream> {
        let mut pool = self.pool.lock();
        while pool.idle.is_empty() && pool.opened >= CHANNELS_MAX / 2 {
            self.returned.wait(&mut pool);
        }
        if let Some(channel) = pool.idle.pop() {
            return Ok(channel);
        }
        wire::send(&pool.root, &(), &[])?;
        let (outcome, mut fds) = wire::receive::<Result<(), WireError>>(&pool.root)?;
        outcome?;
        let channel = fds.pop().ok_or_else(|| io::Error::other("too many open files"))?;
        pool.opened += 1;
        Ok(channel.into())
    }

    /// Returns a channel to the pool. A channel that failed is not reused.
    fn return_to_pool(&self, channel: Option<UnixStream>) {
        let mut pool = self.pool.lock();
        match channel {
            Some(channel) => pool.idle.push(channel),
            None => pool.opened -= 1,
        }
        self.returned.notify_one();
    }
}

fn lost(error: io::Error) -> io::Error {
    io::Error::other(format!("cannot reach the jailer: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_jailer_below_the_minimum_version_is_refused() {
        let (jailer, child) = UnixStream::pair().unwrap();
        let sent = Confinement { uid: 7, host_pid: 8, is_runner: true };
        sent.send(&jailer).unwrap();
        assert_eq!(Confinement::receive(&child).unwrap(), (VERSION, sent));
        wire::send(&jailer, &(1u32, sent), &[]).unwrap();
        assert_eq!(Confinement::receive(&child).unwrap(), (1, sent), "the jailer of release 0.2");
        wire::send(&jailer, &(VERSION + 1, sent, "a later field"), &[]).unwrap();
        assert_eq!(Confinement::receive(&child).unwrap(), (VERSION + 1, sent));
        wire::send(&jailer, &(VERSION_MIN - 1, sent), &[]).unwrap();
        let error = Confinement::receive(&child).unwrap_err();
        assert!(error.to_string().contains("restart the agent"), "{error}");
    }
}
