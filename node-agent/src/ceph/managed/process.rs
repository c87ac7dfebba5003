//! Starts, finds and stops Ceph's processes.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use bellwether_ceph::host::{command, run};
use bellwether_ceph::{Context, Error, Result};
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use tokio::time::{Instant, sleep};

use super::{INTERVAL, Managed};

/// A daemon that has run this long has started successfully. This is also the longest delay between two starts.
const STABLE_AFTER: Duration = Duration::from_secs(60);
const STOP_MAX: Duration = Duration::from_secs(30);

/// Without this variable, a daemon's address contains its PID. If a power cut gives an OSD the same PID again, the
/// monitors take it for the old process, and it never comes up.
const RANDOM_ADDRESS: &str = "CEPH_USE_RANDOM_NONCE";

/// The program of a daemon such as `osd.3`.
fn program_of(name: &str) -> String {
    format!("ceph-{}", name.split('.').next().filter(|it| *it != "client").unwrap_or("fuse"))
}

impl Managed {
    /// The arguments by which a daemon's process is recognised.
    fn identity(&self, name: &str) -> [String; 2] {
        [format!("--conf={}", self.dir.conf().display()), format!("--name={name}")]
    }

    pub(super) fn daemon_command(&self, name: &str) -> Command {
        let mut daemon = command(&program_of(name));
        daemon.args(self.identity(name));
        if !name.starts_with("client.") {
            daemon.args(["--setuser=ceph", "--setgroup=ceph"]);
        }
        daemon
    }

    /// Creates a subdirectory that belongs to Ceph's user.
    pub(super) fn create_data_dir(&self, name: &str) -> Result<()> {
        let options = ["--directory", "--mode=750", "--owner=ceph", "--group=ceph"];
        run(command("install").args(options).args(["run", name].map(|it| self.dir.path().join(it))))
            .map(drop)
    }

    /// Searches the processes, because a daemon writes its PID file only after it has reached a monitor.
    pub(super) async fn find(self: &Arc<Self>, name: &str) -> Result<Option<Pid>> {
        let (program, identity) = (program_of(name), self.identity(name).join("\0") + "\0");
        let is_it = move |dir: &Path| {
            std::fs::read_link(dir.join("exe"))
                .is_ok_and(|it| it.to_string_lossy().contains(&program))
                && std::fs::read_to_string(dir.join("cmdline"))
                    .is_ok_and(|it| it.contains(&identity))
        };
        let name = name.to_owned();
        self.blocking(move |this| {
            let last = this.known.lock().processes.remove(&name);
            let all = std::fs::read_dir("/proc")
                .context("read", "/proc".as_ref())?
                .flatten()
                .map(|it| it.path());
            let found = last.into_iter().chain(all).find(|it| is_it(it));
            this.known.lock().processes.extend(found.clone().map(|it| (name, it)));
            Ok(found.and_then(|it| Pid::from_raw(it.file_name()?.to_str()?.parse().ok()?)))
        })
        .await
    }

    /// Whether a daemon must be started now. Fails while it keeps exiting.
    pub(super) async fn is_due(self: &Arc<Self>, name: &str) -> Result<bool> {
        let is_running = self.find(name).await?.is_some();
        let Some((at, count)) = self.known.lock().starts.get(name).copied() else {
            return Ok(!is_running);
        };
        if is_running && at.elapsed() > STABLE_AFTER {
            self.known.lock().starts.remove(name);
        }
        let is_due =
            !is_running && at.elapsed() > (INTERVAL * 2_u32.pow(count.min(8))).min(STABLE_AFTER);
        if !is_running && !is_due && count > 2 {
            return Err(Error::DaemonKeepsExiting {
                name: name.to_string(),
                log_dir: self.log_dir(),
            });
        }
        Ok(is_due)
    }

    pub(super) async fn start(self: &Arc<Self>, name: &str, arguments: &[String]) -> Result<()> {
        tracing::info!(daemon = name, "starting a Ceph daemon");
        let count = self.known.lock().starts.get(name).map_or(0, |it| it.1);
        self.known.lock().starts.insert(name.into(), (Instant::now(), count + 1));
        let (mut daemon, unit) = (self.daemon_command(name), format!("ceph-{name}"));
        daemon.arg("-f").args(arguments).env(RANDOM_ADDRESS, "1");
        self.blocking(move |this| {
            this.create_data_dir("run")?;
            crate::daemon::start(&this.settings, &unit, daemon)
        })
        .await
    }

    pub(super) async fn stop(self: &Arc<Self>, name: &str, signal: Signal) -> Result<()> {
        let deadline = Instant::now() + self.node.allow(STOP_MAX);
        let pid = self.find(name).await?.filter(|pid| kill_process(*pid, signal).is_ok());
        // A process that is exiting can no longer be found, but still has its device open.
        while pid.is_some_and(|pid| test_kill_process(pid).is_ok()) {
            if Instant::now() > deadline {
                return Err(Error::DaemonDoesNotStop { name: name.to_string() });
            }
            sleep(INTERVAL / 10).await;
        }
        self.known.lock().starts.remove(name);
        Ok(())
    }
}
