//! A runtime directory as an agent writes it, with real processes standing in for VMMs.

#![allow(
    dead_code,
    clippy::unwrap_used,
    reason = "each test program uses a part, and all of it is a test"
)]

use std::fs::File;
use std::io::Read;
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};

use bellwether_fencer::config::FencerConfig;
use bellwether_fencer::device::{Watchdog, WatchdogFacts};
use bellwether_fencer::record::start_ticks;
use bellwether_lease::LeasePage;
use rustix::time::{ClockId, clock_gettime};

pub const MS: u64 = 1_000_000;

pub fn now_ns() -> u64 {
    let time = clock_gettime(ClockId::Boottime);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

pub struct Node {
    pub dir: tempfile::TempDir,
}

/// A process that stands in for a VMM.
pub struct Vmm {
    child: Child,
    /// Kept open, because closing it would end the process.
    _stdin: Option<ChildStdin>,
    pub page: LeasePage,
    home: PathBuf,
}

impl Node {
    pub fn new() -> Self {
        Self { dir: tempfile::tempdir().unwrap() }
    }

    /// A configuration with timeouts that a loaded machine can meet.
    pub fn config(&self) -> FencerConfig {
        let runtime_dir = self.dir.path().to_owned();
        let state_dir = runtime_dir.clone();
        FencerConfig {
            runtime_dir,
            state_dir,
            pet_ms: 1_000,
            stop_ms: 1_000,
            ..FencerConfig::default()
        }
    }

    /// Opens, as the agent does, the shared page that tells the fencer until when it may pet the watchdog.
    pub fn grants(&self) -> LeasePage {
        LeasePage::open_for_grants(&self.dir.path().join("fencer/grant")).unwrap()
    }

    /// Starts a process, and records it as the agent does.
    pub fn vmm(&self, number: u32, arbiter: &str) -> Vmm {
        let home = self.dir.path().join(format!("vms/{number:036}.7"));
        std::fs::create_dir_all(&home).unwrap();
        let page = LeasePage::create(&home.join("lease")).unwrap();
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let stat = std::fs::read(format!("/proc/{}/stat", child.id())).unwrap();
        let vmm = Vmm { _stdin: child.stdin.take(), child, page, home };
        vmm.write_down(arbiter, start_ticks(&stat).unwrap());
        vmm
    }
}

impl Vmm {
    pub fn write_down(&self, arbiter: &str, started: u64) {
        let record = serde_json::json!({
            "vm_id": "x", "home": 7, "epoch": 7, "arbiter": arbiter, "boot_id": "y",
            "pid": self.child.id(), "start_ticks": started, "loaded": null, "loading": null,
            "load_us": 0, "may_have_run": true, "claiming": null, "claimed_from": null,
            "prepare_us": 1,
        });
        let path = self.home.join("incarnation.json");
        std::fs::write(&path, serde_json::to_vec(&record).unwrap()).unwrap();
    }

    /// Records the process as the jailer of a VMM that is gone.
    pub fn become_jailer(&self) {
        let path = self.home.join("incarnation.json");
        let mut record: serde_json::Value =
            serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        record["jailer_pid"] = record["pid"].clone();
        record["jailer_start_ticks"] = std::mem::replace(&mut record["start_ticks"], 1.into());
        std::fs::write(&path, serde_json::to_vec(&record).unwrap()).unwrap();
    }

    pub fn home(&self) -> &Path {
        &self.home
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Waits for the process to exit, and returns whether SIGKILL ended it.
    pub fn was_killed(&mut self) -> bool {
        self.child.wait().unwrap().signal() == Some(9)
    }

    pub fn lives(&mut self) -> bool {
        self.child.try_wait().unwrap().is_none()
    }
}

impl Drop for Vmm {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A pipe in place of a watchdog. It only shows which bytes a watchdog would receive; the lab tests how a real one
/// reacts.
pub struct Wire {
    reader: File,
}

impl Wire {
    pub fn new() -> (Self, Watchdog) {
        Self::with_period(5_000)
    }

    pub fn with_period(timeout_ms: u64) -> (Self, Watchdog) {
        let (reader, writer) = rustix::pipe::pipe().unwrap();
        rustix::io::ioctl_fionbio(&reader, true).unwrap();
        let facts = WatchdogFacts {
            device: "/dev/wire".into(),
            identity: "a pipe".into(),
            firmware_version: 0,
            timeout_ms,
            nowayout: None,
            hardware: false,
            ends_with_fencer: false,
            alarm_only: false,
        };
        (Self { reader: file(reader) }, Watchdog::over(file(writer), facts))
    }

    /// The bytes written since the last call.
    pub fn bytes(&mut self) -> String {
        let mut bytes = Vec::new();
        let _would_block = self.reader.read_to_end(&mut bytes);
        String::from_utf8(bytes).unwrap()
    }
}

fn file(fd: OwnedFd) -> File {
    File::from(fd)
}
