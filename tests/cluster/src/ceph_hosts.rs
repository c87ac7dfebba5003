//! A cluster with managed Ceph on the hosts of `tests/ceph/hosts.sh`, set up as a user would.

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::binaries::Binaries;
use crate::journal::Journal;
use crate::lines::Line;
use crate::{Watch, wait_for};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../ceph/hosts.sh");
/// The limit of each wait. Ceph's daemons of all hosts share this machine.
const LIMIT: Duration = Duration::from_secs(300);
pub const STORAGE: &str = "/srv/bw/cephfs/default";
pub const CEPH: &str = "ceph --conf /srv/bw/agent-ceph/ceph.conf";
pub const SETUP: &str = "bell setup --dir /srv/bw --no-network --address 10.81.0.1";
pub const DISK: &str = "--ceph-disk /dev/sdb";

const LIGHT: &str = "tick_ms=500 mem_mib=2 dirty_mib_s=1 verify_mib_s=1";

/// Waits until a guest flushes a record after `since` on one of the accepted hosts. Returns the time and the host.
pub async fn writes(
    watch: &Watch,
    since: Instant,
    accepts: impl Fn(usize) -> bool,
) -> Result<(Instant, usize)> {
    eventually("the guest to write", || {
        let record = watch.record();
        let flushed =
            record.lines.iter().filter(|it| it.at > since && matches!(it.line, Line::Journal(_)));
        flushed
            .map(|it| (it.at, record.node_of(it.who)))
            .find(|it| accepts(it.1))
            .with_context(|| record.tail(5))
    })
    .await
}

/// Waits for a check to pass, and tries once a second.
pub async fn eventually<T>(what: &str, check: impl Fn() -> Result<T>) -> Result<T> {
    let mut pace = tokio::time::interval(Duration::from_secs(1));
    pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    wait_for(what, LIMIT, async || {
        pace.tick().await;
        check().map(Some)
    })
    .await
}

pub struct Hosts {
    pub dir: PathBuf,
    path: String,
    agent_settings: &'static str,
}

impl Hosts {
    /// Boots three hosts.
    pub fn boot(agent_settings: &'static str) -> Result<Self> {
        ensure!(rustix::process::geteuid().is_root(), "loop devices need root");
        let mut binaries = Binaries::find(true)?;
        let programs = binaries.bell.with_file_name("");
        let path = format!("{}:/usr/bin:/usr/sbin", programs.display());
        let hosts = Self {
            dir: std::env::temp_dir()
                .join(format!("bw-hosts-{:x}", uuid::Uuid::new_v4().as_fields().0)),
            path,
            agent_settings,
        };
        eprintln!("the hosts' files are in {}", hosts.dir.display());
        (1..=3).try_for_each(|host| hosts.act("boot", host))?;
        binaries.unpack_guest(&hosts.dir)?;
        std::fs::copy(binaries.guest, hosts.dir.join("guest"))?;
        Ok(hosts)
    }

    fn script<'a>(&self, words: impl IntoIterator<Item = &'a str>) -> Result<String> {
        let mut script = Command::new(SCRIPT);
        script
            .arg(&self.dir)
            .args(words)
            .env("PATH", &self.path)
            .env("AGENT_SETTINGS", self.agent_settings);
        let output = script.env("OWNER_PID", std::process::id().to_string()).output()?;
        let [text, errors] = [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
        ensure!(
            output.status.success(),
            "{:?}: {errors}{text}",
            script.get_args().last().unwrap_or_default()
        );
        Ok(text.trim().into())
    }

    /// Runs a verb of the script with its arguments, such as `cut storage`.
    pub fn act(&self, verb: &str, host: usize) -> Result<()> {
        let (mut words, host) = (Vec::from_iter(verb.split(' ')), host.to_string());
        words.insert(1, &host);
        self.script(words).map(drop)
    }

    /// Runs a shell command on a host.
    pub fn on(&self, host: usize, line: &str) -> Result<String> {
        self.script([
            "on",
            &host.to_string(),
            "timeout",
            &LIMIT.as_secs().to_string(),
            "sh",
            "-c",
            line,
        ])
    }

    pub fn refuses(&self, host: usize, line: &str, why: &str) -> Result<()> {
        let error = self.on(host, line).err().with_context(|| format!("`{line}` has succeeded"))?;
        ensure!(error.to_string().contains(why), "`{why}` is not in: {error}");
        Ok(())
    }

    /// Runs `bell` on the first host.
    pub fn bell(&self, line: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.on(1, &format!("bell -o json {line}"))?)?)
    }

    pub fn join_command(&self, host: usize, options: &str) -> Result<String> {
        let token = self.on(1, "bell cluster join-token")?;
        Ok(format!(
            "bell join {token} --dir /srv/bw --address 10.81.0.{host} --timeout 5m {options}"
        ))
    }

    pub fn join(&self, host: usize, options: &str) -> Result<()> {
        self.on(host, &self.join_command(host, options)?).map(drop)
    }

    /// Forms a cluster of three hosts with a disk each, and a storage network.
    pub async fn form(&self) -> Result<()> {
        self.on(1, &format!("{SETUP} {DISK} --ceph-network 10.82.0.0/24"))?;
        (2..=3).try_for_each(|host| self.join(host, DISK))?;
        self.whole(3).await
    }

    pub async fn status(&self, what: &str, holds: impl Fn(&Value) -> bool) -> Result<()> {
        eventually(what, || {
            let status = self.bell("storage ceph status")?;
            ensure!(holds(&status), "{status}");
            Ok(())
        })
        .await
    }

    /// Waits until any host can fail.
    pub async fn whole(&self, copies: u32) -> Result<()> {
        self.status("Ceph to be whole", |it| {
            it["tolerates_host_loss"] == true && it["copies"] == copies
        })
        .await
    }

    /// Creates a VM with the test guest, starts it on a host, and returns its ID. `load` adds to the guest's parameters.
    pub fn start_vm(&self, name: &str, host: usize, disk: &str, load: &str) -> Result<String> {
        let kernel = self.dir.join("guest");
        self.bell(&format!(
"vm create {name} --kernel {} --memory 64M --disk size={disk} --cmdline '{LIGHT} {load}'", kernel.display()))?;
        self.bell(&format!("vm start {name} --on n{host}"))?;
        Ok(self.bell(&format!("vm show {name}"))?["id"]
            .as_str()
            .context("the VM has no ID")?
            .into())
    }

    pub fn runtime_dirs(&self) -> Vec<(usize, PathBuf)> {
        (1..=3).map(|host| (host, self.dir.join(format!("{host}/bw/run")))).collect()
    }

    /// Starts a guest that writes all over its disk, so that the loss of any OSD stalls it at once.
    pub async fn guest(&self, name: &str, host: usize) -> Result<Watch> {
        let id = self.start_vm(name, host, "1G", "journal_ms=100 load_iops=10")?;
        let watch = Watch::start(self.runtime_dirs(), &id);
        writes(&watch, Instant::now(), |_| true).await?;
        Ok(watch)
    }

    pub fn disk_of(&self, vm: &str) -> Result<String> {
        Ok(self.bell(&format!("vm show {vm}"))?["spec"]["disks"][0]["path"].to_string())
    }

    /// Checks that a guest never ran twice, and that no acknowledged record was lost. It stops the VM.
    pub fn check_journal(&self, watch: &Watch) -> Result<()> {
        self.bell(&format!("vm stop --yes {}", watch.vm_id()))?;
        self.on(1, &format!("head --bytes 4M {} >/srv/journal", self.disk_of(watch.vm_id())?))?;
        let journal = Journal::scan(&self.dir.join("1/journal"))?;
        let (bad, lost) = (journal.bad, journal.lost(watch.acknowledged()));
        ensure!(
            (bad, lost) == (0, 0),
            "broken promise: {bad} records are bad, and {lost} are lost"
        );
        // A guest that boots without an acknowledged record writes its number again.
        let mut numbers = std::collections::BTreeSet::new();
        for entry in &watch.record().lines {
            if let Line::Journal(number) = entry.line {
                ensure!(
                    numbers.insert(number),
                    "broken promise: record {number} was written twice"
                );
            }
        }
        watch.check()
    }

    /// How often the cluster has evicted a host that it took for lost.
    pub fn evictions(&self) -> Result<usize> {
        Ok(self.bell("event list")?.to_string().matches("wrote nothing to the storage").count())
    }

    /// Ends the hosts, and deletes their files. A drop keeps the files.
    pub fn finish(self) -> Result<()> {
        self.script(["down"])?;
        Ok(std::fs::remove_dir_all(&self.dir)?)
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        let _or_ends_with_this_process = self.script(["down"]);
    }
}
