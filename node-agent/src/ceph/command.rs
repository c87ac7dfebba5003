//! Runs the `ceph` command. Errors are sentences for an operator.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use futures::future::try_join_all;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};

use crate::config::AgentConfig;

/// The timeout of one Ceph command. On slow hosts, the agent's `patience` setting multiplies it.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of active MDS daemons to query. Having more is an error.
const DAEMONS_MAX: usize = 32;
const ERROR_CHARS_MAX: usize = 300;

#[derive(Deserialize)]
pub(super) struct FsDump {
    filesystems: Vec<FileSystem>,
    #[serde(default)]
    standbys: Vec<Daemon>,
}

#[derive(Deserialize)]
struct FileSystem {
    mdsmap: MdsMap,
}

#[derive(Deserialize)]
struct MdsMap {
    /// The ranks (numbered roles of metadata servers) that this CephFS file system has.
    #[serde(rename = "in")]
    ranks: Vec<i64>,
    info: BTreeMap<String, Daemon>,
    #[serde(default)]
    fs_name: String,
    max_file_size: Option<u64>,
}

#[derive(Deserialize)]
struct Daemon {
    #[serde(default)]
    gid: u64,
    name: String,
    rank: i64,
    state: String,
    laggy_since: Option<String>,
}

#[derive(Deserialize)]
pub(super) struct Session {
    pub id: u64,
    /// The client's name and address, such as `client.4156 10.0.0.2:0/3599801099`.
    inst: String,
}

impl FsDump {
    /// The IDs of the running MDS daemons with this name. A daemon gets a new one at each start.
    pub(super) fn gids_of(&self, name: &str) -> impl Iterator<Item = u64> {
        let all =
            self.filesystems.iter().flat_map(|it| it.mdsmap.info.values()).chain(&self.standbys);
        all.filter(move |it| it.name == name).map(|it| it.gid)
    }

    pub(super) fn awaits_clients(&self) -> bool {
        self.filesystems
            .iter()
            .flat_map(|it| it.mdsmap.info.values())
            .any(|it| it.state == "up:reconnect")
    }

    /// The MDS daemon that serves each rank. Fails during an MDS failover.
    pub(super) fn serving(&self) -> Result<Vec<String>, String> {
        let mut names = Vec::new();
        for MdsMap { ranks, info, .. } in self.filesystems.iter().map(|it| &it.mdsmap) {
            for rank in ranks {
                let serves = |it: &&Daemon| {
                    let is_up = matches!(it.state.as_str(), "up:active" | "up:stopping");
                    it.rank == *rank && is_up && it.laggy_since.is_none()
                };
                let daemon = info.values().find(serves);
                let daemon = daemon.ok_or_else(|| format!("MDS rank {rank} is not active"))?;
                names.push(format!("mds.{}", daemon.name));
            }
        }
        match names.len() {
            0 => Err("the Ceph user can see no file system".to_owned()),
            1..=DAEMONS_MAX => Ok(names),
            _ => Err(format!("the Ceph user can see more than {DAEMONS_MAX} active MDS daemons")),
        }
    }
}

impl Session {
    /// The client's address with its nonce. Blocklisting an address without a nonce would block everything on that
    /// host, including its Ceph daemons.
    pub(super) fn address(&self) -> Result<String, String> {
        let address = self.inst.split_once(' ').map_or("", |(_, address)| address);
        let address =
            ["v1:", "v2:"].iter().find_map(|it| address.strip_prefix(it)).unwrap_or(address);
        let is_one_client = address.split_once('/').is_some_and(|(socket, nonce)| {
            socket.parse::<std::net::SocketAddr>().is_ok()
                && nonce.parse::<u32>().is_ok_and(|nonce| nonce != 0)
        });
        if is_one_client {
            Ok(address.to_owned())
        } else {
            Err(format!("the MDS gives no usable address for {:?}", self.inst))
        }
    }
}

/// The `ceph` command, with this node's settings.
#[derive(Clone, Debug)]
pub struct CephCommand {
    options: Vec<OsString>,
    timeout: Duration,
}

impl CephCommand {
    pub fn new(config: &AgentConfig) -> Self {
        let mut options = vec![format!("--name=client.{}", config.ceph_user).into()];
        for (option, path) in [("--conf", &config.ceph_conf), ("--keyring", &config.ceph_keyring)] {
            if let Some(path) = path {
                options.extend([OsString::from(option), OsString::from(path)]);
            }
        }
        Self { options, timeout: TIMEOUT.saturating_mul(config.patience) }
    }

    /// The same command for managed Ceph, which has this configuration file.
    pub fn for_managed(&self, conf: PathBuf) -> Self {
        Self { options: vec!["--conf".into(), conf.into()], timeout: self.timeout }
    }

    async fn spawn(&self, words: &[&str]) -> Result<Child, String> {
        let mut command = Command::new("ceph");
        command.args(&self.options).args(words).kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        // Spawn on a blocking thread, because spawning can block. The child closes its inherited descriptors of files
        // on the storage, and that waits while ceph-fuse is stalled.
        let spawned = tokio::task::spawn_blocking(move || command.spawn()).await;
        spawned.unwrap_or_else(|error| Err(error.into())).map_err(|error| {
            format!("cannot run `ceph` ({error}); install the package ceph-common")
        })
    }

    async fn in_time<T>(
        &self,
        what: &str,
        work: impl Future<Output = Result<T, String>>,
    ) -> Result<T, String> {
        let late = |_| format!("`ceph {what}` did not finish in {} s", self.timeout.as_secs());
        tokio::time::timeout(self.timeout, work).await.map_err(late)?
    }

    /// Runs a command and parses its output.
    pub async fn ask<T: DeserializeOwned>(&self, words: &[&str]) -> Result<T, String> {
        let (what, words) = (words.join(" "), [words, &["--format=json"]].concat());
        let run = async {
            let output = self.spawn(&words).await?.wait_with_output().await;
            output.map_err(|error| failure(&what, &error.to_string()))
        };
        let output = self.in_time(&what, run).await?;
        if !output.status.success() {
            return Err(failure(&what, &String::from_utf8_lossy(&output.stderr)));
        }
        serde_json::from_slice(&output.stdout)
            .map_err(|error| format!("cannot parse the output of `ceph {what}`: {error}"))
    }

    /// Sends a command to the MDS of every rank. It succeeds only if all are active and answer.
    pub async fn tell_ranks<T: DeserializeOwned>(&self, words: &[&str]) -> Result<Vec<T>, String> {
        let daemons = self.ask::<FsDump>(&["fs", "dump"]).await?.serving()?;
        let commands: Vec<Vec<&str>> =
            daemons.iter().map(|daemon| [&["tell", daemon.as_str()][..], words].concat()).collect();
        let answers: Vec<_> = commands.iter().map(|words| self.ask::<T>(words)).collect();
        try_join_all(answers).await
    }

    /// The smallest `max_file_size` of the file systems that the Ceph user can see, and the name of the one that has it.
    pub async fn file_bytes_max(&self) -> Result<(u64, String), String> {
        let all = self.ask::<FsDump>(&["fs", "dump"]).await?.filesystems.into_iter();
        let limits = all.filter_map(|it| Some((it.mdsmap.max_file_size?, it.mdsmap.fs_name)));
        limits.min().ok_or_else(|| "`ceph fs dump` shows no max_file_size".to_owned())
    }

    /// Returns the ID and address of each of `clients` that has a session with an MDS of any rank.
    pub async fn sessions_of(&self, clients: &[u64]) -> Result<Vec<(u64, String)>, String> {
        let ranks: Vec<Vec<Session>> = self.tell_ranks(&["client", "ls"]).await?;
        let sessions = ranks.iter().flatten().filter(|it| clients.contains(&it.id));
        let found = sessions.map(|it| it.address().map(|address| (it.id, address)));
        let mut found = found.collect::<Result<Vec<_>, _>>()?;
        found.sort();
        found.dedup();
        Ok(found)
    }

    /// Starts `ceph` without a command. It connects, and then waits for commands on its standard input.
    pub async fn connect(&self) -> Result<Connected, String> {
        self.spawn(&[]).await.map(Connected)
    }

    /// Adds the addresses to Ceph's blocklist, and returns when the monitors have committed all entries.
    pub async fn blocklist(
        &self,
        Connected(mut child): Connected,
        addresses: &[&str],
        seconds: u64,
    ) -> Result<(), String> {
        const WHAT: &str = "osd blocklist add";
        let lines = addresses.iter().map(|address| format!("{WHAT} {address} {seconds}\n"));
        let lines = lines.collect::<Vec<_>>().concat();
        let pipes = child.stdin.take().zip(child.stderr.take());
        let (mut input, messages) = pipes.ok_or_else(|| failure(WHAT, "it has no pipes"))?;
        let run = async move {
            // Ignore a write error: if `ceph` has exited, its last line of output says why.
            let _exited = input.write_all(lines.as_bytes()).await;
            drop(input);
            // Check the output of `ceph`, because its exit status is 0 even if a command fails.
            let (mut messages, mut last) = (BufReader::new(messages).lines(), String::new());
            let mut missing = addresses.len();
            while missing > 0 {
                let Ok(Some(line)) = messages.next_line().await else {
                    return Err(failure(WHAT, &last));
                };
                match line.starts_with("blocklisting ") {
                    true => missing -= 1,
                    false if line.trim().is_empty() => {}
                    false => last = line,
                }
            }
            Ok(())
        };
        self.in_time(WHAT, run).await
    }
}

/// A `ceph` process that is connected and waits for commands. It is killed when dropped.
pub struct Connected(Child);

fn failure(what: &str, messages: &str) -> String {
    let last = messages.lines().rfind(|line| !line.trim().is_empty()).unwrap_or("no message");
    format!("`ceph {what}` failed: {}", last.chars().take(ERROR_CHARS_MAX).collect::<String>())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn every_rank_must_be_active() {
        let serving = |second: Value| {
            let first = json!({"name": "a", "rank": 0, "state": "up:active"});
            let map = json!({"in": [0, 1], "info": {"gid_1": first, "gid_2": second}});
            let dump = json!({"filesystems": [{"mdsmap": map}]});
            serde_json::from_value::<FsDump>(dump).unwrap().serving()
        };
        let active = json!({"name": "b", "rank": 1, "state": "up:active"});
        assert_eq!(serving(active).unwrap(), ["mds.a", "mds.b"]);
        for second in [
            json!({"name": "b", "rank": 1, "state": "up:reconnect"}),
            json!({"name": "b", "rank": 1, "state": "up:active", "laggy_since": "now"}),
            json!({"name": "b", "rank": 0, "state": "up:standby-replay"}),
        ] {
            assert_eq!(serving(second).unwrap_err(), "MDS rank 1 is not active");
        }
    }

    #[test]
    fn only_the_address_of_one_client_is_blocklisted() {
        let address = |text: &str| Session { id: 7, inst: format!("client.7 {text}") }.address();
        assert_eq!(address("v1:10.0.0.2:0/35").unwrap(), "10.0.0.2:0/35");
        assert_eq!(address("[fd00::2]:0/35").unwrap(), "[fd00::2]:0/35");
        for bad in ["10.0.0.2:0/0", "10.0.0.2:0", "-", "10.0.0.2:0/35\nstatus"] {
            assert!(address(bad).is_err(), "{bad}");
        }
    }
}
