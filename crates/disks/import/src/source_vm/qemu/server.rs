//! Runs an NBD server in the source's QEMU for the length of one operation.
//!
//! A QEMU has at most one NBD server, and does not tell its address. Ours listens beside the monitor's socket. QEMU can
//! create a socket there even under libvirt's AppArmor and SELinux rules, and only those who could use the monitor can
//! reach it. So the server is ours exactly if that socket answers. A lock file beside it tells a `bell` that is at work
//! from one that was killed, whose server, export and node the next one removes.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Read};
use std::net::Shutdown;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Instant;

use rustix::fs::{FlockOperation, Mode, OFlags, flock};
use rustix::io::Errno;
use serde::Deserialize;
use serde_json::json;

use super::monitor::ROOT;
use super::nodes::{self, Identity};
use super::{Monitor, socket};
use crate::Error;
use crate::qemu::{NBD_TIMEOUT, descriptor_path};

/// The ID and the name of our one export.
pub(super) const EXPORT: &str = "bellwether-import";
pub(super) const NULL_NODE: &str = "bellwether-watermark";
/// More than the rest of any reply.
const DRAIN_BYTES_MAX: u64 = 64 << 20;

pub(super) struct Server<'a> {
    pub monitor: &'a Monitor,
    socket: PathBuf,
    _lock: Lock,
}

/// QEMU's `BlockExportInfo`.
#[derive(Deserialize)]
struct Export {
    id: String,
    #[serde(rename = "type")]
    kind: String,
}

impl<'a> Server<'a> {
    /// Starts the server, calls `work`, and removes all that was added to QEMU but persistent bitmaps.
    pub fn with<T>(
        monitor: &'a Monitor,
        work: impl FnOnce(&Self) -> Result<T, Error>,
    ) -> Result<T, Error> {
        refuse_migration(monitor)?;
        let socket = monitor.path()?.with_added_extension("bell");
        let lock = Lock::take(socket.with_added_extension("lock"))?;
        let server = Self { monitor, socket, _lock: lock };
        server.start()?;
        let outcome = match server.prepare().and_then(|()| work(&server)) {
            // A QEMU that has restarted refuses our commands.
            Err(Error::Qemu { .. }) if matches!(server.is_listening(), Ok(false)) => {
                Err(Error::QemuEnded)
            }
            outcome => outcome,
        };
        let stopped = server.stop().and_then(|()| server.remove_null_node());
        match stopped {
            Ok(()) | Err(Error::QemuEnded) => outcome,
            Err(error) => outcome.and(Err(error)),
        }
    }

    /// Exports a node read-only, and connects to the server.
    pub fn export(&self, node: &str) -> Result<Connection, Error> {
        self.add_export(node, false)
    }

    /// Adds a node that discards all writes, exports it writable, and connects to the server.
    pub fn export_null_node(&self, bytes: u64) -> Result<Connection, Error> {
        let node = json!({ "driver": "null-co", "node-name": NULL_NODE, "size": bytes });
        self.monitor.execute("blockdev-add", node)?;
        self.add_export(NULL_NODE, true)
    }

    fn add_export(&self, node: &str, writable: bool) -> Result<Connection, Error> {
        let export = json!({ "type": "nbd", "id": EXPORT, "name": EXPORT, "node-name": node, "writable": writable });
        self.monitor.execute("block-export-add", export)?;
        self.connect().map_err(|error| self.unreachable(error))
    }

    fn start(&self) -> Result<(), Error> {
        self.stop()?;
        if self.is_listening()? {
            return Ok(());
        }
        let address = json!({ "type": "unix", "data": { "path": self.socket.to_string_lossy() } });
        match self.monitor.try_execute("nbd-server-start", json!({ "addr": address }))? {
            Ok(_) => Ok(()),
            Err(refusal) if refusal.desc.contains("already running") => Err(Error::Qemu {
                reason: "another program is using the NBD server of the source's QEMU".into(),
                remedy: "wait until its backup or migration has ended, and try again",
            }),
            Err(refusal) => Err(refusal.into_error("nbd-server-start")),
        }
    }

    fn prepare(&self) -> Result<(), Error> {
        let private = Permissions::from_mode(0o600);
        let restricted =
            self.open_socket().and_then(|it| fs::set_permissions(descriptor_path(&it), private));
        restricted.map_err(|error| self.unreachable(error))?;
        self.remove_null_node()
    }

    /// Removes our export. It also stops the server if that is ours, and nobody else has added an export to it.
    fn stop(&self) -> Result<(), Error> {
        if !self.is_listening()? {
            return Ok(());
        }
        if self.exports()?.iter().all(|id| id == EXPORT) {
            // This returns once the export is gone.
            return self.monitor.execute("nbd-server-stop", json!({})).map(drop);
        }
        let deadline = Instant::now() + self.monitor.timeout();
        let arguments = json!({ "id": EXPORT, "mode": "hard" });
        let _may_be_gone = self.monitor.try_execute("block-export-del", arguments)?;
        while self.exports()?.iter().any(|id| id == EXPORT) {
            if Instant::now() > deadline {
                let reason = format!("the source's QEMU does not remove the export `{EXPORT}`");
                return Err(Error::Qemu { reason, remedy: "check its storage, and try again" });
            }
        }
        Ok(())
    }

    /// The IDs of all NBD exports.
    fn exports(&self) -> Result<Vec<String>, Error> {
        let exports: Vec<Export> = self.monitor.query("query-block-exports", json!({}))?;
        Ok(exports.into_iter().filter(|it| it.kind == "nbd").map(|it| it.id).collect())
    }

    fn remove_null_node(&self) -> Result<(), Error> {
        if nodes::list(self.monitor)?.iter().any(|node| node.name == NULL_NODE) {
            self.monitor.execute("blockdev-del", json!({ "node-name": NULL_NODE }))?;
        }
        Ok(())
    }

    fn is_listening(&self) -> Result<bool, Error> {
        match self.connect().and_then(|it| bellwether_nbd::probe(it.stream())) {
            Ok(()) => Ok(true),
            Err(error) if socket::is_gone(&error) => Ok(false),
            Err(error) => Err(self.unreachable(error)),
        }
    }

    fn connect(&self) -> io::Result<Connection> {
        let socket = self.open_socket()?;
        socket::connect(descriptor_path(&socket).as_ref(), NBD_TIMEOUT).map(Connection)
    }

    /// QEMU may write to the socket's directory, and has fewer rights than we have. So no link is followed.
    fn open_socket(&self) -> io::Result<File> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let socket = File::from(rustix::fs::open(&self.socket, flags, Mode::empty())?);
        if socket.metadata()?.file_type().is_socket() {
            Ok(socket)
        } else {
            Err(io::Error::other("it is not a socket"))
        }
    }

    fn unreachable(&self, error: io::Error) -> Error {
        if socket::is_gone(&error) { Error::QemuEnded } else { unusable(&self.socket, error) }
    }
}

/// An export makes QEMU take over an image, which during a migration belongs to the other host's QEMU.
fn refuse_migration(monitor: &Monitor) -> Result<(), Error> {
    // qemu-storage-daemon lacks this command.
    let Ok(state) = monitor.try_execute("query-status", json!({}))? else { return Ok(()) };
    if matches!(state["status"].as_str(), Some("inmigrate" | "finish-migrate" | "postmigrate")) {
        let reason = "the source VM is being migrated".into();
        return Err(Error::Qemu { reason, remedy: "wait for that, and run bell on its new host" });
    }
    Ok(())
}

/// Returns a function for `map_err` that describes a failure of a connection to the server.
pub(super) fn nbd_failed(step: &str) -> impl Fn(io::Error) -> Error {
    move |error| if socket::is_gone(&error) { Error::QemuEnded } else { Error::during(step)(error) }
}

fn unusable(path: &Path, error: io::Error) -> Error {
    Error::Qemu { reason: format!("`{}` cannot be used: {error}", path.display()), remedy: ROOT }
}

/// A connection to the server. Dropping it waits until the server has closed its end, because a QEMU before 9.1 can
/// crash if a connection outlives its server (CVE-2024-7409).
pub(super) struct Connection(UnixStream);

impl Connection {
    pub const fn stream(&self) -> &UnixStream {
        &self.0
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        let _may_be_closed = self.0.shutdown(Shutdown::Write);
        let _may_be_reset = io::copy(&mut self.stream().take(DRAIN_BYTES_MAX), &mut io::sink());
    }
}

/// A lock file that is removed on drop.
struct Lock {
    path: PathBuf,
    _file: File,
}

impl Lock {
    fn take(path: PathBuf) -> Result<Self, Error> {
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = match rustix::fs::open(&path, flags, Mode::RUSR | Mode::WUSR) {
            Ok(file) => File::from(file),
            Err(error) => return Err(unusable(&path, error.into())),
        };
        let is_locked = match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => true,
            Err(Errno::WOULDBLOCK) => false,
            Err(error) => return Err(unusable(&path, error.into())),
        };
        // Its last holder may have removed the file after we opened it.
        let is_current = match (file.metadata(), path.symlink_metadata()) {
            (Ok(opened), Ok(named)) => Identity::of(&opened) == Identity::of(&named),
            (_, Err(error)) if error.kind() == ErrorKind::NotFound => false,
            (Err(error), _) | (_, Err(error)) => return Err(unusable(&path, error)),
        };
        if is_locked && is_current {
            return Ok(Self { path, _file: file });
        }
        let reason = "another bell is reading the disks of the source VM".into();
        Err(Error::Qemu { reason, remedy: "wait for it, or stop it" })
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        let _harmless_if_left = fs::remove_file(&self.path);
    }
}
