//! The host services other than file access that a VMM needs: Unix and TCP sockets, writing its exit record
//! (`exit.json`), and the properties of a disk's storage.

use std::fs::{self, File, Permissions};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use rustix::fs::{major, minor};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, socket_with};
use serde::{Deserialize, Serialize};

use crate::tcp::{self, Ports};
use crate::{Grants, Serve, Service, call, is_jailed, refused, stable_pages};

/// The names of the NBD sockets on which a VMM serves point-in-time views of its disks, for backups and replication.
const POINT_SOCKETS: [&str; 4] = ["api.nbd", "api.nb1", "api.nb2", "api.nb3"];
/// The name prefix of the Unix sockets on which host programs accept the guest's vsock connections. The port number
/// follows the prefix.
const VSOCK_PREFIX: &str = "vsock.sock_";
const EXIT_BYTES_MAX: usize = 8 << 10;

#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    Listen(PathBuf),
    Connect(PathBuf),
    SectorBytes,
    RecordExit(Vec<u8>),
    ListenTcp(Ports),
    ConnectTcp(SocketAddr),
    ToleratesUnstablePages,
}

/// Has the jailer write the VMM's exit record, `exit.json`, of at most 8 KiB. The VMM gets no descriptor for the file,
/// because it could then fill the runtime directory.
pub fn record_exit(record: Vec<u8>) -> io::Result<()> {
    call::<_, Option<u64>>(Service::Host, &Request::RecordExit(record), &[]).map(drop)
}

/// Has the jailer bind one of the VMM's NBD sockets, replacing a stale one. The listener is non-blocking.
pub fn listen(path: &Path) -> io::Result<UnixListener> {
    socket(&Request::Listen(path.into())).map(UnixListener::from)
}

/// Connects to the Unix socket of a host program that accepts the guest's vsock connections. Neither this call nor the
/// returned stream blocks.
pub fn connect(path: &Path) -> io::Result<UnixStream> {
    let connected =
        if is_jailed() { socket(&Request::Connect(path.into())) } else { connect_here(path) };
    connected.map(UnixStream::from)
}

/// The sector size of `file` if it is a block device, or else of the device that holds it. `None` on network file
/// systems and others without a single device.
///
/// `STATX_DIOALIGN` would not do: it needs Linux 6.1, and later kernels report a preferred
/// alignment in it for files that also accept single sectors.
pub fn sector_bytes(file: &File) -> Option<u64> {
    if is_jailed() {
        call::<_, Option<u64>>(Service::Host, &Request::SectorBytes, &[file.as_fd()]).ok()?.0
    } else {
        sector_bytes_here(file)
    }
}

/// Whether memory may change while direct I/O on `file` uses it. Other storage would get wrong checksums or parity.
pub fn tolerates_unstable_pages(file: &File) -> bool {
    if is_jailed() {
        let request = Request::ToleratesUnstablePages;
        call::<_, Option<u64>>(Service::Host, &request, &[file.as_fd()])
            .is_ok_and(|it| it.0 == Some(1))
    } else {
        stable_pages::is_tolerant(file)
    }
}

pub(crate) fn socket(request: &Request) -> io::Result<OwnedFd> {
    let (_, mut fds) = call::<_, Option<u64>>(Service::Host, request, &[])?;
    fds.pop().ok_or_else(|| rustix::io::Errno::MFILE.into())
}

/// The jailer's side of this module: serves a jailed process's requests, as far as its grants allow.
pub struct HostService;

impl Serve for HostService {
    type Request = Request;
    type Reply = Option<u64>;

    fn serve(
        &self,
        grants: &Grants,
        request: Request,
        mut fds: Vec<OwnedFd>,
    ) -> io::Result<(Option<u64>, Vec<OwnedFd>)> {
        let is_point = |name: &str| POINT_SOCKETS.contains(&name);
        let is_port = |name: &str| {
            name.strip_prefix(VSOCK_PREFIX).is_some_and(|it| it.parse::<u32>().is_ok())
        };
        let socket = match request {
            Request::Listen(path) if name_at_home(grants, &path).is_some_and(is_point) => {
                listen_here(&path)?
            }
            Request::Connect(path) if name_at_home(grants, &path).is_some_and(is_port) => {
                connect_here(&path)?
            }
            Request::Listen(path) | Request::Connect(path) => {
                return Err(refused(format_args!("the socket `{}`", path.display())));
            }
            Request::ListenTcp(ports) if grants.listen == Some(ports) => tcp::listen_here(ports)?,
            Request::ConnectTcp(peer) if grants.peer == Some(peer) => tcp::connect_here(peer)?,
            Request::ListenTcp(_) | Request::ConnectTcp(_) => {
                return Err(refused("this TCP socket"));
            }
            Request::SectorBytes => {
                return Ok((fds.pop().and_then(|fd| sector_bytes_here(&fd.into())), Vec::new()));
            }
            Request::ToleratesUnstablePages => {
                return Ok((
                    fds.pop().map(|fd| stable_pages::is_tolerant(&fd.into()).into()),
                    Vec::new(),
                ));
            }
            Request::RecordExit(record) => {
                match home(grants) {
                    Some(home) if record.len() <= EXIT_BYTES_MAX => write_exit(home, &record)?,
                    _ => return Err(refused("this exit record")),
                }
                return Ok((None, Vec::new()));
            }
        };
        Ok((None, vec![socket]))
    }
}

/// The directory of the VMM's sockets and exit record. It is found as the parent of the lease page.
fn home(grants: &Grants) -> Option<&Path> {
    grants.runner.as_ref()?.lease_page.parent()
}

fn name_at_home<'a>(grants: &Grants, path: &'a Path) -> Option<&'a str> {
    path.strip_prefix(home(grants)?).ok()?.to_str()
}

fn write_exit(home: &Path, record: &[u8]) -> io::Result<()> {
    crate::fs::replace_with(&home.join("exit.json"), &home.join("exit.json.tmp"), 0o600, record)
}

fn listen_here(path: &Path) -> io::Result<OwnedFd> {
    let _usually_absent = fs::remove_file(path);
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o600))?;
    listener.set_nonblocking(true)?;
    Ok(listener.into())
}

fn connect_here(path: &Path) -> io::Result<OwnedFd> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    rustix::net::connect(&socket, &SocketAddrUnix::new(path)?)?;
    Ok(socket)
}

/// The sysfs directory of the whole block device that holds `file`.
pub(crate) fn device_of(file: &File) -> Option<PathBuf> {
    let metadata = file.metadata().ok()?;
    let is_device = metadata.file_type().is_block_device();
    let device = if is_device { metadata.rdev() } else { metadata.dev() };
    let directory = PathBuf::from(format!("/sys/dev/block/{}:{}", major(device), minor(device)));
    // A partition uses the queue of its disk.
    [".", ".."].into_iter().map(|it| directory.join(it)).find(|it| it.join("queue").exists())
}

fn sector_bytes_here(file: &File) -> Option<u64> {
    fs::read_to_string(device_of(file)?.join("queue/logical_block_size")).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RunnerGrant;

    #[test]
    fn a_runner_may_use_only_its_nbd_and_vsock_sockets() {
        let home = tempfile::tempdir().unwrap();
        let at = |name: &str| home.path().join(name);
        let runner = RunnerGrant::at(home.path());
        let grants = Grants { runner: Some(runner), ..Grants::default() };
        let ask = |request| HostService.serve(&grants, request, Vec::new()).map_err(|it| it.kind());

        ask(Request::Listen(at("api.nbd"))).unwrap();
        let _in_place_of_the_stale_one = ask(Request::Listen(at("api.nbd"))).unwrap();
        UnixStream::connect(at("api.nbd")).unwrap();
        let _listeners =
            ["vsock.sock_52", "api.sock"].map(|it| UnixListener::bind(at(it)).unwrap());
        assert_eq!(ask(Request::Connect(at("vsock.sock_52"))).unwrap().1.len(), 1);
        for name in ["api.sock", "lease", "below/api.nbd", "vsock.sock_52/../api.sock"] {
            for request in [Request::Listen(at(name)), Request::Connect(at(name))] {
                assert_eq!(ask(request).unwrap_err(), io::ErrorKind::PermissionDenied, "{name}");
            }
        }
    }

    #[test]
    fn an_oversized_exit_record_is_refused() {
        let home = tempfile::tempdir().unwrap();
        let grants = Grants { runner: Some(RunnerGrant::at(home.path())), ..Grants::default() };
        let record = |bytes| HostService.serve(&grants, Request::RecordExit(bytes), Vec::new());
        record(b"{}".to_vec()).unwrap();
        record(vec![0; EXIT_BYTES_MAX + 1]).unwrap_err();
        assert_eq!(fs::read(home.path().join("exit.json")).unwrap(), b"{}");
    }
}
