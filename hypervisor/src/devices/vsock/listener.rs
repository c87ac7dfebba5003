//! The unix sockets for vsock connections from host to guest and from guest to host. They follow the convention of
//! Firecracker and Cloud Hypervisor.
//!
//! | socket | use |
//! |---|---|
//! | `vsock.sock` | a client writes `CONNECT 52\n` and reads `OK 1073741824\n`; then it talks to port 52 of the guest |
//! | `vsock.sock_52` | a host process that listens here receives the guest's connections to host port 52 |

use std::io;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};

/// The longest request line: `CONNECT`, a space, the largest port number, and a newline.
const LINE_BYTES_MAX: usize = 8 + 10 + 1;

/// The bound socket, and its path.
pub struct Listener {
    pub socket: UnixListener,
    pub path: PathBuf,
}

impl Listener {
    /// Accepts the next client. Fails with `WouldBlock` if no client is waiting.
    pub fn accept(&self) -> io::Result<UnixStream> {
        let (client, _) = self.socket.accept()?;
        client.set_nonblocking(true)?;
        Ok(client)
    }

    /// Connects to the host process that listens for this port, without blocking.
    pub fn reach(&self, port: u32) -> io::Result<UnixStream> {
        let mut path = self.path.as_os_str().to_owned();
        path.push(format!("_{port}"));
        bellwether_broker::host::connect(Path::new(&path))
    }
}

/// Reads the port number from a client's `CONNECT` line, or returns `None` while the line is incomplete. Any data after
/// the line stays in the socket.
pub fn asked_port(client: &UnixStream) -> io::Result<Option<u32>> {
    let mut line = [0; LINE_BYTES_MAX];
    let len = match recv(client, &mut line, RecvFlags::PEEK) {
        Ok((_, 0)) => return Err(io::ErrorKind::UnexpectedEof.into()),
        Ok((_, len)) => len,
        Err(Errno::AGAIN) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let Some(end) = line[..len].iter().position(|byte| *byte == b'\n') else {
        let is_too_long = len == LINE_BYTES_MAX;
        return if is_too_long { Err(io::ErrorKind::InvalidData.into()) } else { Ok(None) };
    };
    let (_, taken) = recv(client, &mut line[..=end], RecvFlags::empty())?;
    let text = if taken == end + 1 { str::from_utf8(&line[..end]).ok() } else { None };
    let port = text.and_then(|text| text.strip_prefix("CONNECT ")?.trim_end().parse().ok());
    port.map(Some).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};

    use super::*;

    #[test]
    fn connect_line_is_parsed_without_consuming_later_data() {
        let (mut client, ours) = UnixStream::pair().unwrap();
        ours.set_nonblocking(true).unwrap();
        assert_eq!(asked_port(&ours).unwrap(), None);
        client.write_all(b"CONNECT 10").unwrap();
        assert_eq!(asked_port(&ours).unwrap(), None);
        client.write_all(b"24\nhello").unwrap();
        assert_eq!(asked_port(&ours).unwrap(), Some(1024));
        let mut rest = [0; 8];
        assert_eq!((&ours).read(&mut rest).unwrap(), 5);
    }

    #[test]
    fn malformed_connect_lines_are_refused() {
        for line in
            ["\n", "CONNECT\n", "CONNECT x\n", "CONNECT 4294967296\n", "GET / HTTP/1.1 and more"]
        {
            let (mut client, ours) = UnixStream::pair().unwrap();
            client.write_all(line.as_bytes()).unwrap();
            assert!(asked_port(&ours).is_err(), "{line}");
        }
        let (client, ours) = UnixStream::pair().unwrap();
        drop(client);
        assert!(asked_port(&ours).is_err());
    }
}
