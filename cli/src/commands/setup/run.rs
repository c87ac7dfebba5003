//! One run of `bell setup` or `bell join`. It records its changes, undoes them if it fails, and waits for services to
//! come up.

use std::fs::{DirBuilder, File, Permissions, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bellwether_member::MemberRole;
use bellwether_types::ClusterId;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::checks::check_cluster_storage;
use super::host::Host;
use super::not_ready::NotReady;
use super::services::Services;
use super::{admin, conflict, io_failure, network, process};
use crate::client::{Cluster, RETRY_INTERVAL};
use crate::commands::Session;
use crate::exit::{Exit, Failure};

/// How long a service may take to come up, unless `--timeout` is longer. It usually takes a few seconds.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// A change that is undone if the run fails.
pub enum Made {
    /// A file, or a directory with all that is in it.
    Path(PathBuf),
    /// A parent directory that the run has created. The undo removes it only if it is empty.
    Parent(PathBuf),
    Service(MemberRole),
    /// A `bell` context that this run has made, and the name of the context that was current before.
    Context {
        name: String,
        previous: Option<String>,
    },
    /// The network `default` was created in this cluster.
    Network(Cluster),
}

pub struct Run<'a> {
    pub session: &'a Session<'a>,
    pub host: &'a Host,
    pub services: Services,
    made: Vec<Made>,
    /// The lock that prevents a concurrent run.
    lock: Option<File>,
}

impl<'a> Run<'a> {
    pub const fn new(session: &'a Session<'a>, host: &'a Host, services: Services) -> Self {
        Self { session, host, services, made: Vec::new(), lock: None }
    }

    /// Creates and locks the host's directory. Unless the host is already set up, also creates the marker file for an
    /// unfinished setup.
    pub fn begin(&mut self, is_finished: bool, uses_ceph: bool) -> Result<(), Failure> {
        let layout = &self.host.layout;
        // Ceph and, under systemd, the controller have users of their own, who must be able to traverse this directory.
        self.create_dirs(
            &layout.base,
            if layout.is_private && !uses_ceph { 0o700 } else { 0o755 },
        )?;
        let failed = |error| io_failure("lock", &layout.base, &error);
        let lock = File::open(&layout.base).map_err(failed)?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::Error(error) => failed(error),
            TryLockError::WouldBlock => {
                conflict("another bell is setting up this host", "wait until it has finished")
            }
        })?;
        self.lock = Some(lock);
        if is_finished {
            return Ok(());
        }
        self.will_create([layout.unfinished_mark()]);
        process::write(&layout.unfinished_mark(), "")
    }

    /// Creates a directory and its missing parents, with this mode whatever the umask is.
    pub fn create_dirs(&mut self, path: &Path, mode: u32) -> Result<(), Failure> {
        let missing: Vec<_> = path.ancestors().take_while(|dir| !dir.exists()).collect();
        for dir in missing.into_iter().rev() {
            let failed = |error| io_failure("create", dir, &error);
            DirBuilder::new().mode(mode).create(dir).map_err(failed)?;
            self.record(Made::Parent(dir.to_owned()));
            std::fs::set_permissions(dir, Permissions::from_mode(mode)).map_err(failed)?;
        }
        Ok(())
    }

    pub fn record(&mut self, made: Made) {
        self.made.push(made);
    }

    /// Records the paths that do not exist yet, so that a failed run removes them.
    pub fn will_create(&mut self, paths: impl IntoIterator<Item = PathBuf>) {
        self.made.extend(paths.into_iter().filter(|path| is_missing(path)).map(Made::Path));
    }

    /// Keeps the changes made so far, even if the run fails later.
    pub fn keep(&mut self) {
        self.made.clear();
    }

    /// Starts a service, unless it is already running.
    pub async fn start(&mut self, role: MemberRole) -> Result<(), Failure> {
        if self.services.is_running(role) {
            return Ok(());
        }
        self.session.output.note(&format!("Starting the {role}"));
        self.will_create(self.services.files(role));
        self.record(Made::Service(role));
        self.services.start(role).await
    }

    /// Polls until the probe succeeds. The probe's error says why it has not succeeded yet.
    pub async fn wait<T>(
        &mut self,
        role: MemberRole,
        probe: impl AsyncFn() -> Result<T, NotReady>,
    ) -> Result<T, Failure> {
        // Use the longer of the two timeouts. A short `--timeout` still applies, because `Interrupt` enforces it by
        // ending the whole command.
        let limit = self.session.global.timeout.map_or(WAIT_TIMEOUT, |it| it.max(WAIT_TIMEOUT));
        let deadline = Instant::now() + limit;
        let mut reason = NotReady::NoResponse;
        while let Ok(answer) = timeout_at(deadline, probe()).await {
            self.services.check_alive()?;
            match answer {
                Ok(found) => return Ok(found),
                Err(latest) => reason = latest,
            }
            if Instant::now() >= deadline {
                break;
            }
            sleep(RETRY_INTERVAL).await;
        }
        let message = format!("the {role} is not ready after {} s: {reason}", limit.as_secs());
        Err(Failure::new(Exit::Unreachable, message)
            .details(self.services.log_tail(role))
            .remedy("check that the hosts reach each other on TCP ports 7400 to 7402 and 7410"))
    }

    /// Checks that this host sees the cluster's storage. Managed Ceph appears only after the agent has started.
    pub async fn await_storage(
        &mut self,
        path: &Path,
        cluster: ClusterId,
        is_lun: bool,
    ) -> Result<(), Failure> {
        if is_lun || self.host.layout.has_luns() || crate::commands::luns::is_mount_point(path) {
            self.start(MemberRole::Agent).await?;
            let probe = async || check_cluster_storage(path, cluster).map_err(NotReady::LunStorage);
            return self.wait(MemberRole::Agent, probe).await;
        }
        if !self.host.layout.ceph_dir().path().exists() {
            return check_cluster_storage(path, cluster);
        }
        self.start(MemberRole::Agent).await?;
        // Ceph may come to depend on this host's daemons.
        self.keep();
        let probe = async || check_cluster_storage(path, cluster).map_err(NotReady::CephStorage);
        self.wait(MemberRole::Agent, probe).await
    }

    /// On success, removes the marker file for an unfinished setup. On failure, undoes this run's changes.
    pub async fn finish<T>(&mut self, outcome: Result<T, Failure>) -> Result<T, Failure> {
        // Only this cluster can use a LUN that it has reserved.
        if self.host.layout.has_luns() {
            self.keep();
        }
        if outcome.is_ok() {
            remove(&self.host.layout.unfinished_mark())?;
        } else if !self.made.is_empty() {
            self.session.output.note("Undoing the unfinished steps");
            self.undo_all().await;
        }
        outcome
    }

    async fn undo_all(&mut self) {
        while let Some(made) = self.made.pop() {
            let is_service = matches!(made, Made::Service(_));
            let Err(failure) = self.undo(made).await else { continue };
            self.session.output.warning(&format!("Not undone: {}", failure.message));
            if is_service {
                // The service still uses its files, so leave them. The next run finishes the setup.
                return;
            }
        }
    }

    async fn undo(&mut self, made: Made) -> Result<(), Failure> {
        match made {
            Made::Path(path) => remove(&path),
            Made::Parent(dir) => match std::fs::remove_dir(&dir) {
                Err(error) if error.kind() != ErrorKind::DirectoryNotEmpty => {
                    Err(io_failure("remove", &dir, &error))
                }
                _ => Ok(()),
            },
            Made::Service(role) => self.services.stop(role).await,
            Made::Context { name, previous } => {
                admin::remove_context(self.session, &name, previous)
            }
            Made::Network(cluster) => network::delete(&cluster).await,
        }
    }
}

fn is_missing(path: &Path) -> bool {
    path.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

fn remove(path: &Path) -> Result<(), Failure> {
    let removed = match path.is_dir() {
        _ if is_missing(path) => Ok(()),
        true => std::fs::remove_dir_all(path),
        false => std::fs::remove_file(path),
    };
    removed.map_err(|error| io_failure("remove", path, &error))
}

/// Catches Ctrl-C, SIGTERM, a closed terminal and `--timeout`. Once this value exists, these events interrupt only work
/// that runs in [`Self::guard`].
pub struct Interrupt {
    signals: [Signal; 3],
    deadline: Option<Instant>,
}

impl Interrupt {
    pub fn listen(timeout: Option<Duration>) -> Result<Self, Failure> {
        let listen = |kind| {
            signal(kind).map_err(|error| {
                Failure::new(Exit::Refused, format!("cannot handle signals: {error}"))
            })
        };
        let signals = [
            listen(SignalKind::interrupt())?,
            listen(SignalKind::terminate())?,
            listen(SignalKind::hangup())?,
        ];
        Ok(Self { signals, deadline: timeout.map(|timeout| Instant::now() + timeout) })
    }

    /// Runs `work` until it ends, a signal arrives or the deadline of `--timeout` passes.
    pub async fn guard<T>(
        &mut self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let deadline = self.deadline;
        let [interrupt, terminate, hangup] = &mut self.signals;
        tokio::select! {
            biased;
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {
                return Err(Failure::new(Exit::Unknown, "timed out").remedy("increase --timeout"));
            }
            done = work => return done,
        }
        Err(Failure::new(Exit::Refused, "interrupted"))
    }
}
