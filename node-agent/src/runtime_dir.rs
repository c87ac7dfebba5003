//! The runtime directory: state that must survive a crash of the agent, but not a reboot of the host.
//!
//! ```text
//! <runtime>/agent.lock                        held by the running agent
//! <runtime>/term.<cluster-id>.json            the highest term seen, synced
//! <runtime>/session.<cluster-id>.json         the storage, and suspensions of failover
//! <runtime>/floors/<vm-id>.json               the released epochs, synced before a release is acknowledged
//! <runtime>/vms/<vm-id>.<epoch>/              one incarnation, by the epoch of its Prepare
//!     incarnation.json                        written before the process is started
//!     api.sock  api.cap  lease  exit.json  vmm.log
//!     grants.json                             what a jailed VMM may reach; only the agent writes it
//! ```
//!
//! A claim-back raises the epoch in `incarnation.json` but keeps the directory's name, because the VMM's socket is
//! in it. Only floors and the term are synced: a host crash also ends the processes that the other files describe,
//! and a crash of only the agent loses no written file.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};

use bellwether_agent_core::{Durable, Released};
use bellwether_types::{Arbiter, BootId, ClusterId, Epoch, StateFileRef, VmId};
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};

/// `sun_path` has 108 bytes, the last of them NUL.
const SOCKET_PATH_MAX: usize = 107;
/// The most directory entries that are read. No host runs this many incarnations.
const ENTRIES_MAX: usize = 100_000;
const EXIT_BYTES_MAX: u64 = 64 << 10;

/// An error of the runtime directory.
#[derive(Debug, thiserror::Error)]
pub enum RuntimeError {
    #[error("{operation} `{}`: {source}", path.display())]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
    #[error(
        "`{}` is corrupt: {source}; stop all VMMs on this node (or reboot it), then remove the file",
        path.display()
    )]
    Damaged { path: PathBuf, source: serde_json::Error },
    #[error(
        "the path of the runtime directory `{}` is too long: socket paths in it need {len} bytes and the \
         kernel's limit is {SOCKET_PATH_MAX}; set `runtime_dir` in agent.toml to a shorter path",
        path.display()
    )]
    TooDeep { path: PathBuf, len: usize },
    #[error(
        "another agent is already running in `{}`; stop it first, or configure a separate `runtime_dir`",
        path.display()
    )]
    InUse { path: PathBuf },
    #[error(
        "`{}` has more than {ENTRIES_MAX} entries, more than an agent creates; reboot the node, or stop \
         its VMMs and remove the entries",
        path.display()
    )]
    TooMany { path: PathBuf },
    #[error(transparent)]
    Durable(#[from] bellwether_member::MemberError),
}

impl RuntimeError {
    fn io(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { operation, path: path.into(), source }
    }
}

/// The contents of `incarnation.json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct IncarnationRecord {
    pub vm_id: VmId,
    /// The epoch under which the incarnation was prepared. It is part of the directory's name.
    pub home: Epoch,
    /// The incarnation's current epoch.
    pub epoch: Epoch,
    pub arbiter: Arbiter,
    pub boot_id: BootId,
    /// The VMM's PID; `None` until the process has been started.
    pub pid: Option<u32>,
    pub start_ticks: Option<u64>,
    /// The jailer's PID and start time; `None` unless the VMM is jailed. The fencer parses these two fields by name.
    #[serde(default)]
    pub jailer_pid: Option<u32>,
    #[serde(default)]
    pub jailer_start_ticks: Option<u64>,
    pub loaded: Option<[u8; 32]>,
    pub loading: Option<[u8; 32]>,
    /// The path of the state file that is loaded or being loaded. The VMM may still read guest memory from it.
    #[serde(default)]
    pub loaded_file: Option<PathBuf>,
    #[serde(default)]
    pub load_us: u64,
    pub may_have_run: bool,
    pub claiming: Option<Epoch>,
    pub claimed_from: Option<Epoch>,
    pub prepare_us: u64,
    /// The sealed state file, as long as the guest has not resumed since.
    #[serde(default)]
    pub sealed: Option<StateFileRef>,
}

#[derive(Serialize, Deserialize)]
struct FloorRecord {
    floor: Epoch,
    term: u64,
    /// 0 for none.
    #[serde(default)]
    seal_task: u64,
    released: Option<ReleasedRecord>,
}

#[derive(Serialize, Deserialize)]
struct ReleasedRecord {
    epoch: Epoch,
    up_to: Epoch,
    reason: String,
    never_ran: Option<Epoch>,
}

/// The runtime directory of a running agent.
#[derive(Debug)]
pub struct RuntimeDir {
    root: PathBuf,
    _lock: File,
}

impl RuntimeDir {
    /// Creates the directory and its subdirectories if necessary, and locks it against a second agent.
    pub fn open(root: &Path) -> Result<Self, RuntimeError> {
        // Check the longest possible socket path now, so that no VM fails to start later because its socket path is too
        // long.
        let longest = root.join("vms").join(format!("{}.{}", "x".repeat(36), u64::MAX));
        let len = longest.join("api.sock").as_os_str().len();
        if len > SOCKET_PATH_MAX {
            return Err(RuntimeError::TooDeep { path: root.into(), len });
        }
        for dir in [root.to_owned(), root.join("vms"), root.join("floors")] {
            bellwether_member::create_private_dir(&dir)?;
        }
        let path = root.join("agent.lock");
        let lock = File::options().create(true).write(true).truncate(false).open(&path);
        let lock = lock.map_err(RuntimeError::io("open", &path))?;
        match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Self { root: root.into(), _lock: lock }),
            Err(rustix::io::Errno::WOULDBLOCK) => Err(RuntimeError::InUse { path: root.into() }),
            Err(error) => Err(RuntimeError::Io { operation: "lock", path, source: error.into() }),
        }
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The parent of all incarnations' directories.
    pub fn homes(&self) -> PathBuf {
        self.root.join("vms")
    }

    /// The directory of one incarnation.
    pub fn home(&self, vm: VmId, home: Epoch) -> Home {
        Home { dir: self.homes().join(format!("{vm}.{home}")) }
    }

    /// Reads a VM's persisted state for this boot, including its floor: the highest epoch that this node has released.
    pub fn floor(&self, vm: VmId) -> Result<Durable, RuntimeError> {
        let path = self.floor_file(vm);
        match std::fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Durable::default()),
            Err(source) => Err(RuntimeError::Io { operation: "read", path, source }),
            Ok(bytes) => {
                parse_floor(&bytes).map_err(|source| RuntimeError::Damaged { path, source })
            }
        }
    }

    /// Makes a floor durable; when it returns, it survives a crash of the agent and of the host.
    pub fn save_floor(&self, vm: VmId, durable: &Durable) -> Result<(), RuntimeError> {
        let path = self.floor_file(vm);
        let released = durable.released.as_ref().map(|it| ReleasedRecord {
            epoch: it.epoch,
            up_to: it.up_to,
            reason: it.reason.clone(),
            never_ran: it.never_ran,
        });
        let Durable { floor, term, seal_task, .. } = *durable;
        let seal_task = seal_task.map_or(0, NonZeroU64::get);
        let record = FloorRecord { floor, term, seal_task, released };
        let bytes = serde_json::to_vec(&record)
            .map_err(|source| RuntimeError::Damaged { path: path.clone(), source })?;
        Ok(bellwether_member::write_atomic(&path, &bytes, 0o600)?)
    }

    fn floor_file(&self, vm: VmId) -> PathBuf {
        self.root.join("floors").join(format!("{vm}.json"))
    }

    /// The highest Raft term of `cluster` that any agent has saved in this runtime directory, or 0 if none was saved.
    pub fn term(&self, cluster: ClusterId) -> Result<u64, RuntimeError> {
        let path = self.term_file(cluster);
        match std::fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
            Err(source) => Err(RuntimeError::Io { operation: "read", path, source }),
            Ok(bytes) => serde_json::from_slice(&bytes)
                .map_err(|source| RuntimeError::Damaged { path, source }),
        }
    }

    /// Writes the highest known Raft term to disk, and syncs it.
    pub fn save_term(&self, cluster: ClusterId, term: u64) -> Result<(), RuntimeError> {
        let text = term.to_string();
        Ok(bellwether_member::write_atomic(&self.term_file(cluster), text.as_bytes(), 0o600)?)
    }

    /// There is one file for each cluster, because the terms of a new cluster begin again at 1.
    fn term_file(&self, cluster: ClusterId) -> PathBuf {
        self.root.join(format!("term.{cluster}.json"))
    }

    /// All incarnations that earlier agents left. A directory without a record is removed, because its VMM was never
    /// started.
    pub fn incarnations(&self) -> Result<Vec<(Home, IncarnationRecord)>, RuntimeError> {
        let mut found = Vec::new();
        for dir in entries(&self.homes(), ENTRIES_MAX)? {
            let home = Home { dir };
            match home.read_record()? {
                Some(record) => found.push((home, record)),
                None => home.remove()?,
            }
        }
        Ok(found)
    }
}

fn entries(dir: &Path, max: usize) -> Result<Vec<PathBuf>, RuntimeError> {
    let read = std::fs::read_dir(dir).map_err(RuntimeError::io("read", dir))?;
    let paths = read.take(max + 1).map(|entry| entry.map(|entry| entry.path()));
    let paths: Vec<_> = paths.collect::<io::Result<_>>().map_err(RuntimeError::io("read", dir))?;
    // Fail instead of truncating: a VMM that was left out would keep running unsupervised.
    if paths.len() > max { Err(RuntimeError::TooMany { path: dir.into() }) } else { Ok(paths) }
}

/// Reads at most the last `bytes_max` bytes of a file. The limit is needed because a VMM controls the file's size.
pub(crate) fn read_tail(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let (mut file, mut tail) = (File::open(path)?, Vec::new());
    let start = file.metadata()?.len().saturating_sub(bytes_max);
    file.seek(SeekFrom::Start(start))?;
    file.take(bytes_max).read_to_end(&mut tail)?;
    Ok(tail)
}

fn parse_floor(bytes: &[u8]) -> serde_json::Result<Durable> {
    let FloorRecord { floor, term, seal_task, released } = serde_json::from_slice(bytes)?;
    let released = released.map(|ReleasedRecord { epoch, up_to, reason, never_ran }| Released {
        epoch,
        up_to,
        reason,
        never_ran,
    });
    Ok(Durable { floor, term, seal_task: NonZeroU64::new(seal_task), released })
}

/// The directory of one incarnation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Home {
    dir: PathBuf,
}

impl Home {
    pub fn dir(&self) -> &Path {
        &self.dir
    }
    pub fn socket(&self) -> PathBuf {
        self.dir.join("api.sock")
    }
    /// The VMM's socket for data movers. A jailed VMM has a separate socket for them, which serves only the `Capture`
    /// service.
    pub fn capture_socket(&self) -> PathBuf {
        if self.is_jailed() { self.dir.join("api.cap") } else { self.socket() }
    }
    pub fn lease_page(&self) -> PathBuf {
        self.dir.join("lease")
    }
    pub fn exit_file(&self) -> PathBuf {
        self.dir.join("exit.json")
    }
    pub fn grants(&self) -> PathBuf {
        self.dir.join("grants.json")
    }
    pub fn is_jailed(&self) -> bool {
        self.grants().exists()
    }
    pub fn log(&self) -> PathBuf {
        self.dir.join("vmm.log")
    }

    /// Creates the directory, empty.
    pub fn create(&self) -> Result<(), RuntimeError> {
        self.remove()?;
        Ok(bellwether_member::create_private_dir(&self.dir)?)
    }

    pub fn remove(&self) -> Result<(), RuntimeError> {
        match std::fs::remove_dir_all(&self.dir) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(RuntimeError::Io { operation: "remove", path: self.dir.clone(), source: error })
            }
            _ => Ok(()),
        }
    }

    /// Writes the record: a reader sees the old one or the new one, never a part.
    pub fn write_record(&self, record: &IncarnationRecord) -> Result<(), RuntimeError> {
        let path = self.dir.join("incarnation.json");
        let tmp = self.dir.join(".incarnation.json.tmp");
        let bytes = serde_json::to_vec(record)
            .map_err(|source| RuntimeError::Damaged { path: path.clone(), source })?;
        let written = bellwether_broker::fs::replace_with(&path, &tmp, 0o666, &bytes);
        written.map_err(RuntimeError::io("write", &path))
    }

    /// Writes the exit record for a VMM that has not written its own.
    pub fn write_exit_reason(&self, reason: &str) -> io::Result<()> {
        if self.exit_file().exists() {
            return Ok(());
        }
        let record = serde_json::json!({ "reason": reason }).to_string();
        let tmp = self.dir.join(".exit.json.agent");
        bellwether_broker::fs::replace_with(&self.exit_file(), &tmp, 0o600, record.as_bytes())
    }

    pub(crate) fn read_record(&self) -> Result<Option<IncarnationRecord>, RuntimeError> {
        let path = self.dir.join("incarnation.json");
        let bytes = match std::fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            other => other.map_err(RuntimeError::io("read", &path))?,
        };
        let record = serde_json::from_slice(&bytes)
            .map_err(|source| RuntimeError::Damaged { path, source })?;
        Ok(Some(record))
    }

    /// The exit reason that the VMM recorded; `killed` if it recorded none.
    pub fn exit_reason(&self) -> String {
        #[derive(Deserialize)]
        struct Exit {
            reason: String,
        }
        let exit = read_tail(&self.exit_file(), EXIT_BYTES_MAX).ok();
        let exit = exit.and_then(|bytes| serde_json::from_slice::<Exit>(&bytes).ok());
        exit.map_or_else(|| "killed".to_owned(), |exit| crate::wire::cut(&exit.reason))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vm() -> VmId {
        VmId::from_uuid(uuid::Uuid::from_u128(9))
    }

    fn record() -> IncarnationRecord {
        IncarnationRecord {
            vm_id: vm(),
            home: Epoch(3),
            epoch: Epoch(4),
            arbiter: Arbiter::Storage,
            boot_id: BootId::from_uuid(uuid::Uuid::from_u128(1)),
            pid: Some(1),
            start_ticks: Some(2),
            jailer_pid: Some(3),
            jailer_start_ticks: Some(2),
            loaded: Some([7; 32]),
            loading: None,
            loaded_file: Some("/s/state/f".into()),
            load_us: 6,
            may_have_run: true,
            claiming: None,
            claimed_from: None,
            prepare_us: 5,
            sealed: None,
        }
    }

    #[test]
    fn floors_and_incarnation_records_survive_reopening_the_runtime_directory() {
        let dir = tempfile::tempdir().unwrap();
        let released = Released {
            epoch: Epoch(2),
            up_to: Epoch(3),
            reason: "stopped".into(),
            never_ran: None,
        };
        let durable = Durable {
            floor: Epoch(3),
            term: 8,
            seal_task: NonZeroU64::new(4),
            released: Some(released),
        };
        let runtime = RuntimeDir::open(dir.path()).unwrap();
        runtime.save_floor(vm(), &durable).unwrap();
        let home = runtime.home(vm(), Epoch(3));
        home.create().unwrap();
        home.write_record(&record()).unwrap();
        runtime.home(vm(), Epoch(9)).create().unwrap();
        drop(runtime);

        let runtime = RuntimeDir::open(dir.path()).unwrap();
        assert_eq!(runtime.floor(vm()).unwrap(), durable);
        assert_eq!(runtime.incarnations().unwrap(), [(home.clone(), record())]);
        assert!(!runtime.home(vm(), Epoch(9)).dir().exists(), "never started, so removed");
        assert_eq!(home.exit_reason(), "killed");
    }

    #[test]
    fn incarnations_are_read_all_or_not_at_all() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["a", "b"] {
            std::fs::create_dir(dir.path().join(name)).unwrap();
        }
        assert_eq!(entries(dir.path(), 2).unwrap().len(), 2);
        assert!(matches!(entries(dir.path(), 1), Err(RuntimeError::TooMany { .. })));
    }

    #[test]
    fn a_second_agent_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let _first = RuntimeDir::open(dir.path()).unwrap();
        let second = RuntimeDir::open(dir.path());
        assert!(matches!(second, Err(RuntimeError::InUse { .. })));
    }

    #[test]
    fn runtime_directory_too_long_for_socket_paths_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let deep = dir.path().join("d".repeat(60));
        assert!(matches!(RuntimeDir::open(&deep), Err(RuntimeError::TooDeep { .. })));
    }

    #[test]
    fn a_mover_does_not_get_the_api_socket_of_a_jailed_vmm() {
        let dir = tempfile::tempdir().unwrap();
        let home = Home { dir: dir.path().into() };
        assert_eq!(home.capture_socket(), home.socket());
        std::fs::write(home.grants(), "{}").unwrap();
        assert_eq!(home.capture_socket(), dir.path().join("api.cap"));
    }
}
