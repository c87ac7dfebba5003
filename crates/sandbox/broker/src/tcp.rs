//! The TCP sockets of a migration over the network. A jailed VMM cannot bind or connect, so its jailer does.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::net::sockopt;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};
use serde::{Deserialize, Serialize};

use crate::host::{Request, socket};
use crate::is_jailed;

/// A local address and a range of ports to listen on. The first free port is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ports {
    pub ip: IpAddr,
    pub first: u16,
    pub last: u16,
}

/// Listens for an incoming migration. The listener is non-blocking.
pub fn listen(ports: Ports) -> io::Result<TcpListener> {
    let bound = if is_jailed() { socket(&Request::ListenTcp(ports)) } else { listen_here(ports) };
    bound.map(TcpListener::from)
}

/// Starts a connection without waiting for it. A failure to connect is reported by the first write. The stream is
/// non-blocking.
pub fn connect(peer: SocketAddr) -> io::Result<TcpStream> {
    let begun = if is_jailed() { socket(&Request::ConnectTcp(peer)) } else { connect_here(peer) };
    begun.map(TcpStream::from)
}

pub(crate) fn listen_here(Ports { ip, first, last }: Ports) -> io::Result<OwnedFd> {
    let is_taken = |bound: &io::Result<_>| {
        bound.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
    };
    let bound = (first..=last).map(|port| TcpListener::bind((ip, port))).find(|it| !is_taken(it));
    let listener = bound.ok_or(Errno::ADDRINUSE)??;
    // Accepted connections inherit the options.
    set_options(&listener)?;
    listener.set_nonblocking(true)?;
    Ok(listener.into())
}

/// Starts a non-blocking connection. It must not block, because the jailer also renews the claim.
pub(crate) fn connect_here(peer: SocketAddr) -> io::Result<OwnedFd> {
    let family = if peer.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(family, SocketType::STREAM, flags, None)?;
    set_options(&socket)?;
    match rustix::net::connect(&socket, &peer) {
        Ok(()) | Err(Errno::INPROGRESS) => Ok(socket),
        Err(error) => Err(error.into()),
    }
}

/// Keepalives stop a firewall from forgetting an idle connection, and end one whose peer is gone.
fn set_options(socket: &impl std::os::fd::AsFd) -> rustix::io::Result<()> {
    let interval = std::time::Duration::from_secs(15);
    sockopt::set_tcp_nodelay(socket, true)?;
    sockopt::set_tcp_keepidle(socket, interval)?;
    sockopt::set_tcp_keepintvl(socket, interval)?;
    sockopt::set_socket_keepalive(socket, true)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::host::HostService;
    use crate::{Grants, Serve};

    #[test]
    fn only_the_granted_addresses_are_reached() {
        let ports = Ports { ip: Ipv4Addr::LOCALHOST.into(), first: 0, last: 0 };
        let ask = |grants: &Grants, request| {
            HostService.serve(grants, request, Vec::new()).map(|mut reply| reply.1.remove(0))
        };
        let is_refused = |grants: &Grants, request| {
            ask(grants, request).is_err_and(|it| it.kind() == io::ErrorKind::PermissionDenied)
        };
        assert!(is_refused(&Grants::default(), Request::ListenTcp(ports)));
        let grants = Grants { listen: Some(ports), ..Grants::default() };
        assert!(is_refused(&grants, Request::ListenTcp(Ports { last: 1, ..ports })));
        let listener = TcpListener::from(ask(&grants, Request::ListenTcp(ports)).unwrap());

        let peer = listener.local_addr().unwrap();
        assert!(is_refused(&grants, Request::ConnectTcp(peer)));
        ask(&Grants { peer: Some(peer), ..grants }, Request::ConnectTcp(peer)).unwrap();
        let taken = Ports { first: peer.port(), last: peer.port(), ..ports };
        assert_eq!(listen(taken).unwrap_err().kind(), io::ErrorKind::AddrInUse);
    }
}
