//! The stock qemu-ga, in namespaces of its own. It has its own `/run`, host name and network, and only the
//! commands that these tests need.

use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::Arc;
use std::time::Duration;

use bellwether_test_support::wait::wait_until;
use bellwether_vmm::devices::guest_agent::{AgentError, GUEST_FILE, HOST_FILE, Health, Monitor};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use super::rig::{Rig, values};

const PROGRAM: &str = "/usr/sbin/qemu-ga";
const BASIC: [&str; 5] = [
    "guest-sync-delimited",
    "guest-info",
    "guest-get-osinfo",
    "guest-get-host-name",
    "guest-network-get-interfaces",
];
const FILES: [&str; 4] =
    ["guest-file-open", "guest-file-read", "guest-file-write", "guest-file-close"];
const SETUP: &str = r#"mount --bind "$1" /run; hostname web-1
    ip link set lo up; ip address add 192.0.2.7/24 dev lo
    exec "$0" -m unix-listen -p /run/qga.sock -t /run -f /run/qga.pid -b "$2""#;

struct RealAgent {
    process: Child,
    run: TempDir,
}

impl RealAgent {
    fn start(allowed: &[&str]) -> Self {
        let all = Command::new(PROGRAM).args(["-b", "help"]).output();
        let all = String::from_utf8(all.expect("install qemu-guest-agent").stdout).unwrap();
        let blocked: Vec<_> = all.lines().filter(|command| !allowed.contains(command)).collect();
        for dangerous in ["guest-set-time", "guest-shutdown", "guest-fsfreeze-freeze"] {
            assert!(blocked.contains(&dangerous), "{dangerous} would not be blocked");
        }
        let run = tempfile::tempdir().unwrap();
        let mut unshare = Command::new("unshare");
        unshare.args(["--map-root-user", "--mount", "--uts", "--net", "sh", "-ec", SETUP, PROGRAM]);
        Self { process: unshare.arg(run.path()).arg(blocked.join(",")).spawn().unwrap(), run }
    }

    /// Translates a path under the agent's private `/run` into the path at which the test sees that file.
    fn path(&self, path: &str) -> PathBuf {
        self.run.path().join(path.strip_prefix("/run/").unwrap())
    }

    async fn connect(&self, rig: &Arc<Rig>) {
        let socket = self.path("/run/qga.sock");
        wait_until("the agent listens", || {
            std::os::unix::net::UnixStream::connect(&socket).is_ok()
        })
        .await;
        tokio::spawn(carry(UnixStream::connect(socket).await.unwrap(), Arc::clone(rig)));
        rig.pipe.set_open(true);
    }

    fn has_open_values(&self) -> bool {
        let descriptors = fs::read_dir(format!("/proc/{}/fd", self.process.id())).unwrap();
        let mut files = descriptors.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
        files.any(|file| file.extension().is_some_and(|it| it == "kv"))
    }
}

impl Drop for RealAgent {
    fn drop(&mut self) {
        let _ended_already = self.process.kill();
        let _reaped = self.process.wait();
    }
}

/// Relays data between the guest agent's socket and the host's end of its port (`rig.pipe`), as the virtio device does.
async fn carry(mut socket: UnixStream, rig: Arc<Rig>) -> std::io::Result<()> {
    let mut buffer = [0; 4096];
    loop {
        tokio::select! {
            () = rig.work.notified() => socket.write_all(&rig.pipe.take(usize::MAX)).await?,
            count = socket.read(&mut buffer) => match count? {
                0 => return Ok(()),
                count => rig.pipe.receive(&buffer[..count]),
            },
        }
    }
}

#[tokio::test]
async fn qemu_ga_identifies_its_guest_and_exchanges_values() {
    let (rig, agent) = (Rig::start(), RealAgent::start(&[&BASIC[..], &FILES].concat()));
    fs::write(agent.path(GUEST_FILE), "ready=yes\n").unwrap();
    rig.set_values(&[]);
    agent.connect(&rig).await;
    wait_until("the guest's values", || !rig.services.report().facts.values.is_empty()).await;
    let report = rig.services.report();
    assert_eq!((report.health, report.facts.hostname.as_str()), (Health::Ok, "web-1"));
    assert_eq!(report.facts.values, values(&[("ready", "yes")]));
    assert_eq!(report.facts.addresses, [IpAddr::from([192, 0, 2, 7])]);
    let release = fs::read_to_string("/etc/os-release").unwrap();
    assert!(release.contains(&format!("PRETTY_NAME=\"{}\"", report.facts.os)));
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    assert_eq!(report.facts.kernel, kernel.trim());
    assert!(!agent.path(HOST_FILE).exists(), "no file is created for no values");

    let keys: Vec<_> = (0..64).map(|index| format!("{index:063}")).collect();
    let value = "é\"$ '\\=".repeat(128);
    let largest: Vec<_> = keys.iter().map(|key| (key.as_str(), value.as_str())).collect();
    for pairs in [&largest[..], &[]] {
        rig.set_values(pairs);
        let text: String = pairs.iter().map(|(key, value)| format!("{key}={value}\n")).collect();
        let is_written = || fs::read_to_string(agent.path(HOST_FILE)).is_ok_and(|it| it == text);
        wait_until("the host's values", || is_written() && !agent.has_open_values()).await;
    }
    let mode = fs::metadata(agent.path(HOST_FILE)).unwrap().mode();
    assert_eq!(mode & 0o777, 0o666, "the documentation warns of this mode");
}

#[tokio::test]
async fn qemu_ga_with_blocked_commands_still_reports_the_rest() {
    let (rig, agent) = (Rig::start(), RealAgent::start(&BASIC));
    agent.connect(&rig).await;
    let info = rig.services.agent_info().await.unwrap();
    // The real agent must not set this host's clock or shut it down. So check that those commands are disabled before
    // sending them.
    assert!(info.commands.iter().all(|it| BASIC.contains(&it.as_str())), "{info:?}");
    rig.set_values(&[("a", "1")]);
    rig.services.restored(Duration::from_secs(60));
    wait_until("the OS", || !rig.services.report().facts.os.is_empty()).await;
    assert_eq!(rig.services.report().health, Health::Ok);
    assert!(!agent.path(HOST_FILE).exists());
    assert!(matches!(rig.services.shut_down().await, Err(AgentError::Refused(_))));
}

#[tokio::test]
async fn qemu_ga_runs_the_monitors_command() {
    let allowed = [&BASIC[..], &["guest-exec", "guest-exec-status"]].concat();
    let (rig, agent) = (Rig::start(), RealAgent::start(&allowed));
    agent.connect(&rig).await;
    rig.services.set_monitor(Some(Monitor {
        command: r#"test -e "/run/it's up" || exit 3"#.into(),
        interval: Duration::from_secs(1),
        failures: 1,
        start_period: Duration::ZERO,
        restart: false,
    }));
    let failed = ("failed", "its check exited with status 3".to_owned());
    wait_until("a failure", || rig.services.application() == failed).await;
    fs::write(agent.path("/run/it's up"), "").unwrap();
    wait_until("the recovery", || rig.services.application().0 == "ok").await;
}
