//! A cluster with managed Ceph on the hosts of `tests/ceph/hosts.sh`, set up as a user would.

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::binaries::Binaries;
use crate::wait_for;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../ceph/hosts.sh");
/// The limit of each wait. Ceph's daemons of all hosts share this machine.
const LIMIT: Duration = Duration::from_secs(300);
pub const STORAGE: &str = "/srv/bw/cephfs/default";
pub const CEPH: &str = "ceph --conf /srv/bw/agent-ceph/ceph.conf";
pub const SETUP: &str = "bell setup --dir /srv/bw --no-network --address 10.81.0.1";
pub const DISK: &str = "--ceph-disk /dev/sdb";

pub fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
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
        let programs = Binaries::find(true)?.bell.with_file_name("");
        let path = format!("{}:/usr/bin:/usr/sbin", programs.display());
        let hosts = Self {
            dir: std::env::temp_dir().join(format!("bw-hosts-{}", uuid::Uuid::new_v4())),
            path,
            agent_settings,
        };
        eprintln!("the hosts' files are in {}", hosts.dir.display());
        (1..=3).try_for_each(|host| hosts.act("boot", host))?;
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

    /// The flushed records of a journal, from all hosts: their times, their numbers and their hosts.
    pub fn records(&self, journal: &str) -> Vec<(u64, u64, usize)> {
        let mut all = Vec::new();
        for host in 1..=3 {
            let log = std::fs::read_to_string(self.dir.join(format!("{host}/{journal}.log")))
                .unwrap_or_default();
            let lines =
                log.split_inclusive('\n').filter_map(|it| it.strip_suffix('\n')?.split_once(' '));
            all.extend(
                lines.filter_map(|(number, at)| {
                    Some((at.parse().ok()?, number.parse().ok()?, host))
                }),
            );
        }
        all.sort_unstable_by_key(|&(at, number, _)| (number, at));
        all
    }

    /// Starts a `bellwether-lock-writer` for each journal.
    pub fn write(&self, host: usize, journals: &str) -> Result<()> {
        self.on(host, &format!("for it in {journals}; do setsid -f bellwether-lock-writer {STORAGE}/$it >>/srv/$it.log 2>&1; done")).map(drop)
    }

    /// Waits for a host's first record after `since_ms`, and returns its time. A lost record or a second writer would
    /// repeat a number.
    pub async fn written(&self, host: usize, journal: &str, since_ms: u64) -> Result<u64> {
        let next = || {
            self.records(journal)
                .into_iter()
                .find(|it| it.0 > since_ms && it.2 == host)
                .context("no record")
        };
        let (at, ..) = eventually(&format!("host {host} to write {journal}"), next).await?;
        let records = self.records(journal);
        let repeated = records.windows(2).find(|it| it[0].1 == it[1].1);
        ensure!(repeated.is_none(), "a record of {journal} was written twice: {repeated:?}");
        Ok(at)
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
