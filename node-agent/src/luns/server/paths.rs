//! Confirms the reservation on each path, and notices paths that are not registered.
//!
//! Each path has a thread, because a command on a dead path blocks until its transport gives up.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use bellwether_claim::{ServerKey, StorageLun};
use bellwether_types::lun::LunTimes;
use parking_lot::Mutex;

use super::file_system::FileSystem;
use super::gate::{Gate, signal_socket};
use super::host::Host;
use super::{await_next_poll, spawn};
use crate::luns::devices::{HostLun, LunPath, is_running};
use crate::luns::error::{LunError, Result};

/// The paths whose last command has failed, and since when that is true of all.
#[derive(Default)]
struct Failures {
    paths: BTreeSet<PathBuf>,
    all_since: Option<Instant>,
}

pub struct PathWatch<'a> {
    wwid: &'a str,
    key: ServerKey,
    is_multipath: bool,
    registered: Vec<PathBuf>,
    /// The paths that were taken out of the multipath device, because the LUN would refuse their writes.
    withheld: Vec<LunPath>,
    failures: Arc<Mutex<Failures>>,
    ends: (SyncSender<LunError>, Receiver<LunError>),
}

impl<'a> PathWatch<'a> {
    /// Makes the multipath device use only registered paths, and wait if it has none.
    pub fn new(host: &Host, wwid: &'a str, device: &HostLun, key: ServerKey) -> Result<Self> {
        let is_multipath = device.map.is_some();
        let (mut registered, mut withheld) = (Vec::new(), Vec::new());
        for path in &device.paths {
            let alone = std::slice::from_ref(&path.sysfs);
            if path.is_up && StorageLun::open(alone, is_multipath).is_registered(key) {
                registered.push(path.sysfs.clone());
            } else if is_multipath {
                host.multipathd(&["del", "path", &path.name()]);
                withheld.push(path.clone());
            }
        }
        host.queue_without_paths(device, true);
        let (failures, ends) = (Arc::default(), sync_channel(1));
        let watch = Self { wwid, key, is_multipath, registered, withheld, failures, ends };
        if watch.registered.is_empty() { Err(LunError::NoPath) } else { Ok(watch) }
    }

    /// Starts the threads that keep the gate open.
    pub fn start(
        &self,
        gate: &Arc<Gate>,
        file_system: &Arc<FileSystem>,
        times: LunTimes,
    ) -> Result<()> {
        for path in self.registered.clone() {
            let (gate, file_system) = (Arc::clone(gate), Arc::clone(file_system));
            let (failures, end, signals) =
                (Arc::clone(&self.failures), self.ends.0.clone(), signal_socket()?);
            let (key, is_multipath) = (self.key, self.is_multipath);
            spawn("path", move || {
                bellwether_schedule::be_prompt();
                let lun = StorageLun::open(std::slice::from_ref(&path), is_multipath);
                loop {
                    let confirm = || {
                        if !is_running(&path) {
                            return Err(LunError::NoPath);
                        }
                        lun.confirm(key).map_err(LunError::Reservation)??;
                        file_system.check()
                    };
                    match gate.open_if(&signals, confirm) {
                        Ok(()) => drop(failures.lock().paths.remove(&path)),
                        Err(LunError::NoPath | LunError::Reservation(_)) => {
                            failures.lock().paths.insert(path.clone());
                        }
                        Err(error) => {
                            let _another_came_first = end.try_send(error);
                            return;
                        }
                    }
                    await_next_poll(Duration::from_millis(times.probe_ms));
                }
            })?;
        }
        Ok(())
    }

    /// Waits for a moment, and fails if the server must stop.
    pub fn check(&mut self, times: LunTimes) -> Result<()> {
        if let Ok(end) = self.ends.1.recv_timeout(Duration::from_millis(times.probe_ms)) {
            return Err(end);
        }
        // Registering it now could let this host's queued writes pass a successor's reservation.
        let present = HostLun::find(self.wwid)?;
        let is_known = |path: &PathBuf| self.registered.contains(path);
        let was_up = |path: &PathBuf| self.withheld.iter().any(|it| it.is_up && it.sysfs == *path);
        if self.is_multipath && present.paths_up().iter().any(|it| !is_known(it) && !was_up(it)) {
            return Err(LunError::NewPath);
        }
        // I/O may have failed, so the gate must not open again.
        let mut failures = self.failures.lock();
        if failures.paths.len() < self.registered.len() {
            failures.all_since = None;
        } else if failures.all_since.get_or_insert_with(Instant::now).elapsed().as_millis()
            > times.gate_ms.into()
        {
            return Err(LunError::NoPath);
        }
        Ok(())
    }
}

/// Gives the multipath device the paths back that a server on this host has withheld.
pub fn restore_paths(host: &Host, wwid: &str) {
    let Ok(device) = HostLun::find(wwid) else { return };
    let Some(map) = &device.map else { return };
    for path in device.paths.iter().filter(|it| !map.join("slaves").join(it.name()).exists()) {
        host.multipathd(&["add", "path", &path.name()]);
    }
}
