//! Records why the VMM exited, in a file next to its socket. The file is written atomically.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use bellwether_broker::fs;
use bellwether_types::{VmId, VmmReason};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::base::clock;

/// Exit status of the process; `--help` lists them.
pub const CODE_OK: u8 = 0;
pub const CODE_ERROR: u8 = 1;
pub const CODE_RESET: u8 = 3;
pub const CODE_TRIPLE_FAULT: u8 = 4;
pub const CODE_INTERNAL: u8 = 5;
pub const CODE_PANIC: u8 = 6;
pub const CODE_WATCHDOG: u8 = 7;

/// The length limit for a jailed VMM's exit reason. Even if JSON escapes every byte of the reason, the exit record
/// stays within the jailer's size limit.
const JAILED_REASON_BYTES_MAX: usize = 1 << 10;

/// The contents of the exit file, in JSON.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ExitRecord {
    /// Empty if no VM was created.
    pub vm_id: String,
    /// 0 if the VMM had no epoch.
    pub epoch: u64,
    /// As in the API: `guest-shutdown`, `guest-reset`, `triple-fault`, `guest-panic`, `guest-watchdog`,
    /// `internal-error: ...`, `stopped`, `signal`.
    pub reason: String,
    /// The lifecycle state at exit.
    pub state: String,
    pub time_unix_ms: u64,
    pub boottime_ns: u64,
    pub pid: u32,
}

/// The process's exit status for a reason.
pub fn code_of(reason: &str) -> u8 {
    match VmmReason::of(reason) {
        VmmReason::GuestShutdown | VmmReason::Stopped | VmmReason::Signal => CODE_OK,
        VmmReason::GuestReset => CODE_RESET,
        VmmReason::TripleFault => CODE_TRIPLE_FAULT,
        VmmReason::GuestPanic => CODE_PANIC,
        VmmReason::GuestWatchdog => CODE_WATCHDOG,
        _ => CODE_INTERNAL,
    }
}

struct Recorder {
    path: PathBuf,
    /// The latest VM ID, epoch and state, kept so that the panic hook can record them.
    last: Mutex<ExitRecord>,
}

static RECORDER: OnceLock<Recorder> = OnceLock::new();

/// Sets the path of the file that records why the VMM exited, and removes an earlier VMM's file at that path. Also
/// installs a panic hook that records the panic and aborts the process, because a VMM with a dead thread must not keep
/// its locks.
pub fn install(path: &Path) {
    let _nothing_there = fs::remove_file(path);
    let recorder = Recorder { path: path.to_path_buf(), last: Mutex::default() };
    let _installed_before = RECORDER.set(recorder);
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        default_hook(info);
        record(&VmmReason::InternalError.with(info));
        std::process::abort();
    }));
}

/// Updates the VM ID, epoch and state that a later exit record will contain.
pub fn note(vm_id: Option<VmId>, epoch: Option<u64>, state: &str) {
    if let Some(recorder) = RECORDER.get() {
        let mut last = recorder.last.lock();
        last.vm_id = vm_id.map(|id| id.to_string()).unwrap_or_default();
        last.epoch = epoch.unwrap_or(0);
        last.state = state.to_owned();
    }
}

/// Writes the exit record atomically. This is best effort, because the reason is also in the log.
pub fn record(reason: &str) {
    let Some(recorder) = RECORDER.get() else { return };
    // Use `try_lock`, because the panicking thread may already hold this lock.
    let last = recorder.last.try_lock().map(|last| last.clone()).unwrap_or_default();
    let record = ExitRecord {
        reason: reason.to_owned(),
        time_unix_ms: clock::wall_ns() / 1_000_000,
        boottime_ns: clock::boottime_ns(),
        pid: bellwether_broker::host_pid(),
        ..last
    };
    if let Err(error) = write(&recorder.path, &record) {
        tracing::warn!(path = %recorder.path.display(), %error, "the exit record cannot be written");
    }
}

fn write(path: &Path, record: &ExitRecord) -> std::io::Result<()> {
    if bellwether_broker::is_jailed() {
        let mut record = record.clone();
        record.reason.truncate(record.reason.floor_char_boundary(JAILED_REASON_BYTES_MAX));
        return bellwether_broker::host::record_exit(serde_json::to_vec(&record)?);
    }
    fs::replace_with(path, &path.with_added_extension("tmp"), 0o600, &serde_json::to_vec(record)?)
}
