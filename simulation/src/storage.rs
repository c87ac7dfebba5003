//! Shared storage: locks, claims, disks and state files, with the semantics of one kernel or of an NFSv4 server.
//!
//! Each host sends its operations in order, and each operation has a latency. The two kinds differ as follows:
//!
//! | | one kernel | network |
//! |---|---|---|
//! | a host is cut off | impossible | its operations block (a `hard` mount), and arrive late |
//! | a process exits | its locks are released | its locks are released after its operations have completed |
//! | a host loses power | as if its processes exited | unsent operations are lost, those in flight may be torn; its locks remain |
//! | a lock's holder is unreachable for longer than the lease | keeps it | keeps it until another client requests it, then it is revoked; or loses it at once |
//! | a revoked holder comes back | | its operations fail, however late they arrive |
//!
//! The server applies a write only under a valid lock, and reports each write to the oracle.

mod ceph;
mod heartbeats;
mod owners;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;
use std::rc::Rc;

use bellwether_agent_core::Pulse;
use bellwether_types::{BootId, Epoch, NodeId, VmId};

use crate::kernel::{HostId, Kernel, MS, Nanos, ProcId, SECOND};
use crate::rng::Rng;
use crate::sync::Promise;

/// The kind of a cluster's storage.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StorageKind {
    /// All nodes run on one kernel, as in `bell demo`.
    OneKernel,
    /// An NFSv4 server with this lease.
    Network { lease_ms: u64 },
}

/// Why an operation failed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum IoError {
    NotFound,
    Full,
    Eio,
    /// The file has a new owner.
    Denied,
}

/// A record on the guest's disk, with the VMM that wrote it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskRecord {
    pub number: u64,
    pub epoch: Epoch,
    pub by: ProcId,
}

/// A state file. A simulated guest's whole memory is one number, `counter`: that of its last acknowledged disk record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StateFile {
    pub vm: VmId,
    pub epoch: Epoch,
    pub hash: [u8; 32],
    pub counter: u64,
    /// The memory size that the VM was created with.
    pub memory_mib: u64,
}

#[derive(Clone, Debug)]
struct Lock {
    process: ProcId,
    host: HostId,
    boot: BootId,
    stamp: u64,
    /// Whether the lock's holder uses fencing by ownership. Such a lock covers only the byte whose offset is the uid of
    /// the file's owner. Other locks cover the whole file.
    is_by_owner: bool,
}

type Job = Box<dyn FnOnce(&mut Server)>;

struct Waiting {
    job: Job,
    /// The partial write that a power cut leaves behind.
    torn: Option<Job>,
}

/// The storage server's state.
pub struct Server {
    kind: StorageKind,
    locks: BTreeMap<String, Lock>,
    /// The locks that were taken before their file got a new owner, each with the file's path.
    shut_out: Vec<(String, Lock)>,
    next_stamp: u64,
    pub claims: BTreeMap<String, Vec<u8>>,
    pub disks: BTreeMap<String, Vec<DiskRecord>>,
    pub states: BTreeMap<String, StateFile>,
    /// State files that are not flushed yet, with the host that wrote each.
    unsynced: BTreeMap<String, HostId>,
    heartbeats: BTreeMap<NodeId, Option<Pulse>>,
    /// How many heartbeats each node has written.
    beats: BTreeMap<NodeId, u64>,
    /// For each node, when the highest pulse in the other nodes' heartbeats last increased.
    pub pulse_rose: BTreeMap<NodeId, Nanos>,
    pub full: bool,
    pub failing: bool,
    /// For each silent host, since when it has been unable to renew its storage lease.
    silent_since: BTreeMap<HostId, Nanos>,
    /// The latest boot seen from each host. A new boot releases the old one's locks.
    boots: BTreeMap<HostId, BootId>,
    expelled: BTreeSet<ProcId>,
    /// The writes that the oracle has not yet checked. Each entry has the disk's path, the record written, and the
    /// number of the disk's last record before that write (0 for an empty disk).
    pub applied: Vec<(String, DiskRecord, u64)>,
    pub revoked: u64,
    pub late_refused: u64,
    pub torn: u64,
}

struct State {
    rng: Rng,
    server: Server,
    cut: BTreeSet<HostId>,
    /// Whether the server is away. All operations wait, and no host's lease runs out because of that.
    is_stalled: bool,
    queues: BTreeMap<HostId, VecDeque<Waiting>>,
    busy_until: BTreeMap<HostId, Nanos>,
}

/// The storage. Clones share the same state.
#[derive(Clone)]
pub struct Storage {
    kernel: Kernel,
    state: Rc<RefCell<State>>,
}

impl Storage {
    pub fn new(kernel: &Kernel, seed: u64, kind: StorageKind) -> Self {
        let server = Server {
            kind,
            locks: BTreeMap::new(),
            shut_out: Vec::new(),
            next_stamp: 0,
            claims: BTreeMap::new(),
            disks: BTreeMap::new(),
            states: BTreeMap::new(),
            unsynced: BTreeMap::new(),
            heartbeats: BTreeMap::new(),
            beats: BTreeMap::new(),
            pulse_rose: BTreeMap::new(),
            full: false,
            failing: false,
            silent_since: BTreeMap::new(),
            boots: BTreeMap::new(),
            expelled: BTreeSet::new(),
            applied: Vec::new(),
            revoked: 0,
            late_refused: 0,
            torn: 0,
        };
        let state = State {
            rng: Rng::of(seed, "storage"),
            server,
            cut: BTreeSet::new(),
            is_stalled: false,
            queues: BTreeMap::new(),
            busy_until: BTreeMap::new(),
        };
        Self { kernel: kernel.clone(), state: Rc::new(RefCell::new(state)) }
    }

    pub fn clear(&self) {
        let queues = std::mem::take(&mut self.state.borrow_mut().queues);
        drop(queues);
    }

    /// Accesses the server directly, bypassing the simulated network.
    pub fn server<T>(&self, look: impl FnOnce(&mut Server) -> T) -> T {
        look(&mut self.state.borrow_mut().server)
    }

    pub fn kind(&self) -> StorageKind {
        self.state.borrow().server.kind
    }

    pub fn is_network(&self) -> bool {
        self.kind() != StorageKind::OneKernel
    }

    // --- faults ---

    pub fn cut(&self, host: HostId) {
        if self.is_network() {
            self.state.borrow_mut().cut.insert(host);
            self.silence(host);
        }
    }

    pub fn heal(&self, host: HostId) {
        self.state.borrow_mut().cut.remove(&host);
        self.speak(host);
    }

    pub fn is_cut(&self, host: HostId) -> bool {
        self.state.borrow().cut.contains(&host)
    }

    pub fn set_stalled(&self, is_stalled: bool) {
        let was_stalled = std::mem::replace(&mut self.state.borrow_mut().is_stalled, is_stalled);
        if was_stalled && !is_stalled {
            let hosts = Vec::from_iter(self.state.borrow().queues.keys().copied());
            for host in hosts {
                self.pump(host);
            }
        }
    }

    pub fn is_stalled(&self) -> bool {
        self.state.borrow().is_stalled
    }

    /// Stops the host from renewing its storage lease.
    pub fn silence(&self, host: HostId) {
        let now = self.kernel.now();
        self.state.borrow_mut().server.silent_since.entry(host).or_insert(now);
    }

    /// Ends the host's silence: it renews its lease at the storage server again, and its queued operations are sent.
    /// Does nothing while the host is still cut off, frozen or down.
    pub fn speak(&self, host: HostId) {
        if self.is_mute(host) {
            return;
        }
        let mut state = self.state.borrow_mut();
        // Some servers revoke expired locks only when another client requests them; others revoke them at once.
        if state.server.has_expired(self.kernel.now(), host) && state.rng.permille(500) {
            state.server.expel(host);
        }
        state.server.silent_since.remove(&host);
        drop(state);
        self.pump(host);
    }

    /// Mounts the storage on a host that has booted, which tells an NFS server of the new boot.
    pub fn mount(&self, host: HostId, boot: BootId) {
        self.speak(host);
        self.submit(host, Box::new(move |server| server.greet(host, boot)), None);
    }

    fn is_mute(&self, host: HostId) -> bool {
        let cut = self.state.borrow().cut.contains(&host);
        self.is_network() && (cut || self.kernel.is_frozen(host) || !self.kernel.is_up(host))
    }

    /// Handles a host's loss of power, which has ended these processes.
    pub fn power_lost(&self, host: HostId, processes: &[ProcId]) {
        if !self.is_network() {
            for process in processes {
                self.unlock_all(host, *process, |_| {});
            }
            return;
        }
        self.silence(host);
        let mut state = self.state.borrow_mut();
        let mut queue = state.queues.remove(&host).unwrap_or_default();
        // The host's first queued operation was in flight, so it reaches the server whole, in part, or not at all. The
        // rest of the queue was never sent.
        let first = queue.pop_front();
        let outcome = state.rng.below(3);
        let server = &mut state.server;
        match (first, outcome) {
            (Some(waiting), 0) => (waiting.job)(server),
            (Some(Waiting { torn: Some(torn), .. }), 1) => {
                torn(server);
                server.torn += 1;
            }
            (Some(_), _) => server.torn += 1,
            (None, _) => {}
        }
        state.server.lose_unsynced(host);
        drop(state);
        drop(queue);
    }

    // --- operations ---

    /// Queues an operation. The storage applies each host's operations in order, but an operation may be delayed or
    /// never applied.
    fn submit(&self, host: HostId, job: Job, torn: Option<Job>) {
        let mut state = self.state.borrow_mut();
        state.queues.entry(host).or_default().push_back(Waiting { job, torn });
        let alone = state.queues.get(&host).is_some_and(|queue| queue.len() == 1);
        drop(state);
        if alone {
            self.pump(host);
        }
    }

    /// Delivers a host's next operation after its latency.
    fn pump(&self, host: HostId) {
        let mut state = self.state.borrow_mut();
        if state.queues.get(&host).is_none_or(VecDeque::is_empty) {
            return;
        }
        let now = self.kernel.now();
        if state.busy_until.get(&host).is_some_and(|until| *until > now) {
            return;
        }
        let takes = match state.server.kind {
            StorageKind::OneKernel => state.rng.within(5_000, 300_000),
            StorageKind::Network { .. } => state.rng.within(200_000, 3 * MS),
        };
        state.busy_until.insert(host, now + takes);
        drop(state);
        let storage = self.clone();
        self.kernel.after(takes, move |_| storage.arrive(host));
    }

    fn arrive(&self, host: HostId) {
        if self.is_mute(host) || self.is_stalled() {
            return;
        }
        let mut state = self.state.borrow_mut();
        let waiting = state.queues.get_mut(&host).and_then(VecDeque::pop_front);
        if let Some(waiting) = waiting {
            (waiting.job)(&mut state.server);
        }
        drop(state);
        self.pump(host);
    }

    /// Submits an operation, and waits for its result.
    pub async fn ask<T: 'static>(
        &self,
        host: HostId,
        work: impl FnOnce(&mut Server) -> T + 'static,
    ) -> T {
        let promise = Promise::new(&self.kernel);
        let answer = promise.clone();
        self.submit(host, Box::new(move |server| answer.keep(work(server))), None);
        promise.wait().await
    }

    /// Tries once to lock a file. Returns a number that identifies the lock (its stamp), or `None` if another process
    /// holds the lock.
    pub async fn lock(
        &self,
        process: ProcId,
        path: String,
        is_by_owner: bool,
    ) -> Result<Option<u64>, IoError> {
        let host = self.kernel.host_of(process).unwrap_or_default();
        let boot = self
            .kernel
            .host(host)
            .map(|it| it.boot_id)
            .unwrap_or(BootId::from_uuid(uuid::Uuid::nil()));
        let kernel = self.kernel.clone();
        self.ask(host, move |server| {
            // A process that was killed meanwhile holds nothing.
            if !kernel.lives(process) {
                return Ok(None);
            }
            server.lock(kernel.now(), path, Lock { process, host, boot, stamp: 0, is_by_owner })
        })
        .await
    }

    /// Whether the storage answers at all.
    pub async fn look(&self, host: HostId) -> Result<(), IoError> {
        self.ask(host, |server| server.check()).await
    }

    pub async fn read_claim(&self, host: HostId, path: String) -> Result<Vec<u8>, IoError> {
        self.ask(host, move |server| {
            server.check()?;
            server.claims.get(&path).cloned().ok_or(IoError::NotFound)
        })
        .await
    }

    /// Creates a claim file atomically, unless it exists.
    pub async fn create_claim(
        &self,
        host: HostId,
        path: String,
        bytes: Vec<u8>,
    ) -> Result<(), IoError> {
        self.ask(host, move |server| {
            server.check_space()?;
            server.claims.entry(path).or_insert(bytes);
            Ok(())
        })
        .await
    }

    pub async fn remove_claim(&self, host: HostId, path: String) -> Result<(), IoError> {
        self.ask(host, move |server| {
            server.check()?;
            server.claims.remove(&path);
            server.locks.remove(&path);
            Ok(())
        })
        .await
    }

    /// Writes into a claim file under its lock; durable when this returns.
    pub async fn write_claim(
        &self,
        host: HostId,
        path: String,
        stamp: u64,
        offset: usize,
        bytes: Vec<u8>,
    ) -> Result<(), IoError> {
        let promise = Promise::new(&self.kernel);
        let answer = promise.clone();
        let (torn_path, part) = (path.clone(), bytes[..bytes.len() / 2].to_vec());
        let whole = move |server: &mut Server| {
            answer.keep(server.check_space().and_then(|()| {
                server.check_lock(&path, stamp)?;
                server.patch(&path, offset, &bytes)
            }));
        };
        let torn = move |server: &mut Server| {
            if server.check_lock(&torn_path, stamp).is_ok() {
                let _power_is_gone = server.patch(&torn_path, offset, &part);
            }
        };
        self.submit(host, Box::new(whole), Some(Box::new(torn)));
        promise.wait().await
    }

    /// The number of the last record that was written to a disk, or 0 if the disk has none.
    pub async fn read_disk(&self, host: HostId, path: String) -> Result<u64, IoError> {
        self.ask(host, move |server| {
            server.check()?;
            Ok(server.top(&path))
        })
        .await
    }

    /// Replaces the contents of the disk `to` with those of the disk `from`. The caller must hold the lock on `to`.
    pub async fn copy_disk(
        &self,
        host: HostId,
        from: String,
        to: String,
        stamp: u64,
    ) -> Result<(), IoError> {
        self.ask(host, move |server| {
            server.check_space()?;
            server.check_lock(&to, stamp)?;
            let records = server.disks.get(&from).cloned().unwrap_or_default();
            server.disks.insert(to, records);
            Ok(())
        })
        .await
    }

    /// Writes a record to a guest's disk. Occasionally the network delivers a duplicate of the write much later, after
    /// a delay of at most `under_way`.
    pub async fn write_disk(
        &self,
        host: HostId,
        path: String,
        stamp: u64,
        record: DiskRecord,
        under_way: Nanos,
    ) -> Result<(), IoError> {
        let again = self.is_network() && self.state.borrow_mut().rng.permille(20);
        // If the write is refused for lack of space, so is its duplicate, because the server answers from its reply
        // cache.
        let was_full = Rc::new(Cell::new(false));
        if again && !self.is_mute(host) {
            let storage = self.clone();
            let path = path.clone();
            let was_full = was_full.clone();
            let late = self.state.borrow_mut().rng.below(20 * SECOND).min(under_way);
            self.kernel.after(late, move |_| {
                if !was_full.get() {
                    let _refused =
                        storage.state.borrow_mut().server.write_disk(path, stamp, record);
                }
            });
        }
        self.ask(host, move |server| {
            let written = server.write_disk(path, stamp, record);
            was_full.set(matches!(written, Err(IoError::Full)));
            written
        })
        .await
    }

    /// Writes a state file. The file is durable only if it is flushed.
    pub async fn write_state(
        &self,
        host: HostId,
        path: String,
        file: StateFile,
    ) -> Result<(), IoError> {
        self.ask(host, move |server| {
            server.check_space()?;
            server.unsynced.insert(path.clone(), host);
            server.states.insert(path, file);
            Ok(())
        })
        .await
    }

    pub async fn sync_state(&self, host: HostId, path: String) -> Result<(), IoError> {
        self.ask(host, move |server| {
            server.check_space()?;
            server.unsynced.remove(&path);
            Ok(())
        })
        .await
    }

    pub async fn read_state(&self, host: HostId, path: String) -> Result<StateFile, IoError> {
        self.ask(host, move |server| {
            server.check()?;
            server.states.get(&path).cloned().ok_or(IoError::NotFound)
        })
        .await
    }

    pub async fn remove_state(&self, host: HostId, path: String) -> Result<bool, IoError> {
        self.ask(host, move |server| {
            server.check()?;
            Ok(server.states.remove(&path).is_some())
        })
        .await
    }

    pub async fn list_states(
        &self,
        host: HostId,
        vm: VmId,
    ) -> Result<Vec<(String, Epoch)>, IoError> {
        self.ask(host, move |server| {
            server.check()?;
            let of_vm = server.states.iter().filter(|(_, file)| file.vm == vm);
            Ok(of_vm.map(|(path, file)| (path.clone(), file.epoch)).collect())
        })
        .await
    }

    /// Releases all locks of a process, once the operations that its host has already sent are complete.
    pub fn unlock_all(&self, host: HostId, process: ProcId, then: impl FnOnce(&Kernel) + 'static) {
        let kernel = self.kernel.clone();
        let job = move |server: &mut Server| {
            server.retain_locks(|lock| lock.process != process);
            kernel.after(0, then);
        };
        self.submit(host, Box::new(job), None);
    }
}

impl Server {
    fn check(&self) -> Result<(), IoError> {
        if self.failing { Err(IoError::Eio) } else { Ok(()) }
    }

    /// Damages the state files that a host had not flushed when it lost power. They still exist, but cannot be loaded.
    fn lose_unsynced(&mut self, host: HostId) {
        let lost = self.unsynced.iter().filter(|(_, by)| **by == host);
        for path in lost.map(|(path, _)| path) {
            if let Some(file) = self.states.get_mut(path) {
                file.hash = [0; 32];
                self.torn += 1;
            }
        }
        self.unsynced.retain(|_, by| *by != host);
    }

    fn check_space(&self) -> Result<(), IoError> {
        self.check()?;
        if self.full { Err(IoError::Full) } else { Ok(()) }
    }

    fn check_lock(&self, path: &str, stamp: u64) -> Result<(), IoError> {
        match self.locks.get(path).is_some_and(|lock| lock.stamp == stamp) {
            true => Ok(()),
            false if self.shut_out.iter().any(|(_, lock)| lock.stamp == stamp) => {
                Err(IoError::Denied)
            }
            false => Err(IoError::Eio),
        }
    }

    fn lock(&mut self, now: Nanos, path: String, ours: Lock) -> Result<Option<u64>, IoError> {
        self.check()?;
        self.greet(ours.host, ours.boot);
        while let Some(host) = self.earlier_owner_in_the_way(&path, &ours) {
            if !self.has_expired(now, host) {
                return Ok(None);
            }
            self.expel(host);
        }
        if let Some(held) = self.locks.get(&path) {
            if held.process == ours.process {
                return Ok(Some(held.stamp));
            }
            if !self.has_expired(now, held.host) {
                return Ok(None);
            }
            self.expel(held.host);
        }
        // If the server has revoked a process's locks, the process stays marked as expelled until it locks the claim
        // again. Locking the target file of a disk move is not enough.
        if path.ends_with(".claim") {
            self.expelled.remove(&ours.process);
        }
        self.next_stamp += 1;
        let stamp = self.next_stamp;
        self.locks.insert(path, Lock { stamp, ..ours });
        Ok(Some(stamp))
    }

    /// Releases a host's locks if it returns with a new boot ID.
    fn greet(&mut self, host: HostId, boot: BootId) {
        let before = self.boots.insert(host, boot);
        if self.kind != StorageKind::OneKernel && before.is_some_and(|before| before != boot) {
            self.retain_locks(|lock| lock.host != host || lock.boot == boot);
        }
    }

    fn has_expired(&self, now: Nanos, host: HostId) -> bool {
        let StorageKind::Network { lease_ms } = self.kind else { return false };
        self.silent_since.get(&host).is_some_and(|since| now - since > lease_ms * MS)
    }

    /// Revokes all locks of a silent client.
    fn expel(&mut self, host: HostId) {
        let all = self.locks.values().chain(self.shut_out.iter().map(|(_, lock)| lock));
        let lost = all.filter(|lock| lock.host == host);
        self.expelled.extend(lost.map(|lock| lock.process));
        self.retain_locks(|lock| lock.host != host);
        self.revoked += 1;
    }

    /// Whether a state file would not outlast a loss of power.
    pub fn is_unsynced(&self, path: &Path) -> bool {
        self.unsynced.contains_key(&path.display().to_string())
    }

    /// The number of the last record that the guest has written to a disk, or 0 if the disk has no records.
    pub fn top_of(&self, path: &str) -> u64 {
        self.top(path)
    }

    /// Whether the server has revoked a process's locks.
    pub fn was_expelled(&self, process: ProcId) -> bool {
        self.expelled.contains(&process)
    }

    fn top(&self, path: &str) -> u64 {
        self.disks.get(path).and_then(|disk| disk.last()).map_or(0, |record| record.number)
    }

    fn patch(&mut self, path: &str, offset: usize, bytes: &[u8]) -> Result<(), IoError> {
        let file = self.claims.get_mut(path).ok_or(IoError::NotFound)?;
        let place = file.get_mut(offset..offset + bytes.len()).ok_or(IoError::Eio)?;
        place.copy_from_slice(bytes);
        Ok(())
    }

    fn write_disk(&mut self, path: String, stamp: u64, record: DiskRecord) -> Result<(), IoError> {
        self.check_space()?;
        self.check_lock(&path, stamp).inspect_err(|_| self.late_refused += 1)?;
        let top = self.top(&path);
        let disk = self.disks.entry(path.clone()).or_default();
        // A duplicate of an earlier write.
        if disk.iter().rev().take(128).any(|known| *known == record) {
            return Ok(());
        }
        disk.push(record);
        self.applied.push((path, record, top));
        Ok(())
    }

    /// Whether a process holds a lock that the server still honours.
    pub fn holds(&self, process: ProcId, path: &str) -> bool {
        self.locks.get(path).is_some_and(|lock| lock.process == process)
    }

    pub fn is_locked(&self, path: &str) -> bool {
        self.locks.contains_key(path)
    }
}
