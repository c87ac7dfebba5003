//! Runs the programs of libguestfs without privileges, and serves them disks over NBD.
//!
//! A jailed mover can start no such program, and cannot signal one or remove its files. So each is started before the
//! jail, in a shell that removes its directory at the end, and is stopped by the end of its input.

mod guestfish;
mod v2v;

use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};
use std::{env, fs, io};

use bellwether_nbd::Exports;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{FlockOperation, Mode, OFlags, flock};
use rustix::net::{Shutdown, shutdown};
use rustix::process::geteuid;
use tempfile::TempDir;

pub use self::guestfish::{CommandError, Guestfish, Reply};
pub use self::v2v::V2v;
use crate::failure::{Result, no_thread};

/// The user that replaces root. No jailed process has this uid, and libguestfs caches its appliance under it.
const UID: u32 = 0x7000_0000;
const SOCKET: &str = "disks";
/// In memory, because the appliance replays journals into a plaintext overlay here.
const HOMES: &str = "/dev/shm";
const HOME_PREFIX: &str = "bellwether-files-";
/// The appliance's kernel hangs on this paravirtual KVM, so there it runs under emulation.
const PVM_MODULE: &str = "/sys/module/kvm_pvm";
/// The variables that a program inherits. The rest of the environment may hold credentials.
const KEPT_VARIABLES: [&str; 5] =
    ["PATH", "LIBGUESTFS_PATH", "LIBGUESTFS_HV", "LIBGUESTFS_BACKEND_SETTINGS", "VIRTIO_WIN"];
const EXIT_TIMEOUT: Timespec = Timespec { tv_sec: 1, tv_nsec: 0 };

/// The paths of the programs that this host has.
pub struct Installed {
    pub guestfish: Option<PathBuf>,
    pub virt_v2v: Option<PathBuf>,
}

/// Looks for the programs, once. The first call must come before the jail.
pub fn installed() -> &'static Installed {
    static INSTALLED: OnceLock<Installed> = OnceLock::new();
    INSTALLED.get_or_init(|| {
        let path = Vec::from_iter(env::split_paths(&env::var_os("PATH").unwrap_or_default()));
        let with_libexec = [&path[..], &["/usr/libexec".into()]].concat();
        let with_sbin = [&path[..], &["/usr/sbin".into()]].concat();
        Installed {
            guestfish: find_program(&path, "guestfish"),
            // It reads its disks through nbdkit, which its package only recommends.
            virt_v2v: find_program(&with_sbin, "nbdkit")
                .and(find_program(&with_libexec, "virt-v2v-in-place")),
        }
    })
}

fn find_program(directories: &[PathBuf], name: &str) -> Option<PathBuf> {
    directories.iter().map(|it| it.join(name)).find(|it| it.is_absolute() && it.is_file())
}

/// Removes the directories of movers that were killed, and whose shells have died with them.
pub fn remove_abandoned_homes() {
    let owner = if geteuid().is_root() { UID } else { geteuid().as_raw() };
    for entry in fs::read_dir(HOMES).into_iter().flatten().flatten() {
        let path = entry.path();
        let is_home = entry.file_name().to_string_lossy().starts_with(HOME_PREFIX)
            && entry.metadata().is_ok_and(|it| it.is_dir() && it.uid() == owner);
        // A new home is empty until it is locked.
        if is_home
            && fs::read_dir(&path).is_ok_and(|mut it| it.next().is_some())
            && let Ok(_lock) = lock(&path)
        {
            let _else_after_the_next_mover = fs::remove_dir_all(&path);
        }
    }
}

/// Locks a directory until the returned descriptor is closed.
fn lock(directory: &Path) -> io::Result<OwnedFd> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let opened = rustix::fs::open(directory, flags, Mode::empty())?;
    flock(&opened, FlockOperation::NonBlockingLockExclusive)?;
    Ok(opened)
}

/// The private directory of one program, with the socket of its disks.
struct Home {
    directory: TempDir,
    _lock: OwnedFd,
    listener: Arc<UnixListener>,
}

impl Home {
    fn new() -> io::Result<Self> {
        let directory = tempfile::Builder::new()
            .prefix(HOME_PREFIX)
            .permissions(fs::Permissions::from_mode(0o700))
            .tempdir_in(HOMES)?;
        let _lock = lock(directory.path())?;
        let socket = directory.path().join(SOCKET);
        let listener = Arc::new(UnixListener::bind(&socket)?);
        if geteuid().is_root() {
            chown(&socket, Some(UID), Some(UID))?;
            chown(directory.path(), Some(UID), Some(UID))?;
        }
        Ok(Self { directory, _lock, listener })
    }

    fn socket(&self) -> PathBuf {
        self.directory.path().join(SOCKET)
    }

    /// A command with pipes that runs `script` here. `wrapper` is a command prefix that keeps the mover's privileges.
    fn shell(&self, wrapper: &[&str], script: &str) -> Command {
        let mut command = Command::new("env");
        command.args(wrapper).args(["setpriv", "--no-new-privs"]);
        if geteuid().is_root() {
            let kvm = fs::metadata("/dev/kvm").ok().map(|it| it.gid()).filter(|it| *it != 0);
            let ids = [("reuid", UID), ("regid", UID), ("groups", kvm.unwrap_or(UID))];
            command.args(ids.map(|(option, id)| format!("--{option}={id}")));
        }
        command.env_clear();
        if Path::new(PVM_MODULE).exists() {
            command.env("LIBGUESTFS_BACKEND_SETTINGS", "force_tcg");
        }
        command.envs(KEPT_VARIABLES.into_iter().filter_map(|it| Some((it, env::var_os(it)?))));
        let home = self.directory.path();
        command.envs(["HOME", "XDG_RUNTIME_DIR", "TMPDIR"].map(|it| (it, home)));
        // The appliance is too large for memory, and takes long to build.
        command.env("LIBGUESTFS_CACHEDIR", "/var/tmp");
        command.env("LIBGUESTFS_BACKEND", "direct").current_dir("/");
        command.args(["sh", "-c", script, "sh"]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Serves the disks on the socket. The returned thread ends after [`Self::stop_listening`], once every client has
    /// left, and returns how many there were.
    fn serve(&self, disks: Arc<dyn Exports + Send + Sync>) -> Result<JoinHandle<usize>> {
        let listener = Arc::clone(&self.listener);
        let accept = move || {
            let mut clients = 0;
            thread::scope(|scope| {
                while let Ok((stream, _)) = listener.accept() {
                    clients += 1;
                    let serve = || bellwether_nbd::serve(stream, &*disks);
                    let _the_client_notices = thread::Builder::new().spawn_scoped(scope, serve);
                }
            });
            clients
        };
        thread::Builder::new().spawn(accept).map_err(no_thread)
    }

    fn stop_listening(&self) {
        let _stopped_already = shutdown(&*self.listener, Shutdown::Both);
    }
}

impl Drop for Home {
    fn drop(&mut self) {
        self.stop_listening();
    }
}

/// Closes the input of a shell, and gives it a moment to end. A jailed mover can only wait for its pipe to close.
fn await_exit(shell: &mut Child) {
    drop(shell.stdin.take());
    if let Some(stderr) = &shell.stderr {
        let _ends_by_itself = poll(&mut [PollFd::new(stderr, PollFlags::HUP)], Some(&EXIT_TIMEOUT));
    }
}
