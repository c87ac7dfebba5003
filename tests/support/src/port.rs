//! Reserves a loopback port for a server that starts later, restarts, or must stay absent.

use std::net::{Ipv4Addr, SocketAddr};

use tokio::net::TcpSocket;

/// A TCP port on 127.0.0.1 that no other test can get while this value lives.
///
/// It is a socket that is bound with `SO_REUSEADDR` and never listens. Linux does not choose such a port for a `bind`
/// to port 0 or for a `connect`. A server that sets `SO_REUSEADDR`, as std, tokio and Go do, can still listen on it.
/// While none does, connections are refused.
pub struct ReservedPort(TcpSocket);

impl ReservedPort {
    /// Reserves any free port. It needs no tokio runtime.
    pub fn any() -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        Self(socket)
    }

    pub fn address(&self) -> SocketAddr {
        self.0.local_addr().unwrap()
    }
}
