//! Runs the `ceph` command.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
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

/// Why the `ceph` command has given no usable answer.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    #[error("cannot run `ceph` ({0}); install the package ceph-common")]
    Spawn(io::Error),
    #[error("`ceph {what}` did not finish in {} s", timeout.as_secs())]
    Timeout { what: String, timeout: Duration },
    #[error("`ceph {what}` failed: {message}")]
    Failed { what: String, message: String },
    #[error("cannot parse the output of `ceph {what}`: {source}")]
    Unparsable { what: String, source: serde_json::Error },
    #[error("MDS rank {0} is not active")]
    InactiveRank(i64),
    #[error("the Ceph user can see no file system")]
    NoFileSystem,
    #[error("the Ceph user can see more than {DAEMONS_MAX} active MDS daemons")]
    TooManyDaemons,
    #[error("the MDS gives no usable address for {client:?}")]
    NoAddress { client: String },
    #[error("`ceph fs dump` shows no max_file_size")]
    NoFileSizeLimit,
}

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

impl Daemon {
    fn serves(&self, rank: i64) -> bool {
        let is_up = matches!(self.state.as_str(), "up:active" | "up:stopping");
        self.rank == rank && is_up && self.laggy_since.is_none()
    }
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
    pub(super) fn serving(&self) -> Result<Vec<String>, CommandError> {
        let mut names = Vec::new();
        for MdsMap { ranks, info, .. } in self.filesystems.iter().map(|it| &it.mdsmap) {
            for rank in ranks {
                let Some(daemon) = info.values().find(|it| it.serves(*rank)) else {
                    return Err(CommandError::InactiveRank(*rank));
                };
                names.push(format!("mds.{}", daemon.name));
            }
        }
        match names.len() {
            0 => Err(CommandError::NoFileSystem),
            1..=DAEMONS_MAX => Ok(names),
            _ => Err(CommandError::TooManyDaemons),
        }
    }
}

impl Session {
    /// The client's address with its nonce. Blocklisting an address without a nonce would block everything on that
    /// host, including its Ceph daemons.
    pub(super) fn address(&self) -> Result<String, CommandError> {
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
            Err(CommandError::NoAddress { client: self.inst.clone() })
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

    async fn spawn(&self, words: &[&str]) -> Result<Child, CommandError> {
        let mut command = Command::new("ceph");
        command.args(&self.options).args(words).kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        // Spawn on a blocking thread, because spawning can block. The child closes its inherited descriptors of files
        // on the storage, and that waits while ceph-fuse is stalled.
        let spawned = tokio::task::spawn_blocking(move || command.spawn()).await;
        match spawned {
            Ok(child) => child.map_err(CommandError::Spawn),
            Err(error) => Err(CommandError::Spawn(error.into())),
        }
    }

    async fn in_time<T>(
        &self,
        what: &str,
        work: impl Future<Output = Result<T, CommandError>>,
    ) -> Result<T, CommandError> {
        match tokio::time::timeout(self.timeout, work).await {
            Ok(outcome) => outcome,
            Err(_) => Err(CommandError::Timeout { what: what.to_owned(), timeout: self.timeout }),
        }
    }

    /// Runs a command and parses its output.
    pub async fn ask<T: DeserializeOwned>(&self, words: &[&str]) -> Result<T, CommandError> {
        let what = words.join(" ");
        let words = [words, &["--format=json"]].concat();
        let run = async {
            let output = self.spawn(&words).await?.wait_with_output().await;
            output.map_err(|error| failure(&what, &error.to_string()))
        };
        let output = self.in_time(&what, run).await?;
        if !output.status.success() {
            return Err(failure(&what, &String::from_utf8_lossy(&output.stderr)));
        }
        serde_json::from_slice(&output.stdout)
            .map_err(|source| CommandError::Unparsable { what, source })
    }

    /// Sends a command to the MDS of every rank. It succeeds only if all are active and answer.
    pub async fn tell_ranks<T: DeserializeOwned>(
        &self,
        words: &[&str],
    ) -> Result<Vec<T>, CommandError> {
        let daemons = self.ask::<FsDump>(&["fs", "dump"]).await?.serving()?;
        let commands: Vec<Vec<&str>> =
            daemons.iter().map(|daemon| [&["tell", daemon.as_str()][..], words].concat()).collect();
        let answers: Vec<_> = commands.iter().map(|words| self.ask::<T>(words)).collect();
        try_join_all(answers).await
    }

    /// The smallest `max_file_size` of the file systems that the Ceph user can see, and the name of the one that has it.
    pub async fn file_bytes_max(&self) -> Result<(u64, String), CommandError> {
        let all = self.ask::<FsDump>(&["fs", "dump"]).await?.filesystems.into_iter();
        let limits = all.filter_map(|it| Some((it.mdsmap.max_file_size?, it.mdsmap.fs_name)));
        limits.min().ok_or(CommandError::NoFileSizeLimit)
    }

    /// Returns the ID and address of each of `clients` that has a session with an MDS of any rank.
    pub async fn sessions_of(&self, clients: &[u64]) -> Result<Vec<(u64, String)>, CommandError> {
        let ranks: Vec<Vec<Session>> = self.tell_ranks(&["client", "ls"]).await?;
        let mut found = Vec::new();
        for session in ranks.iter().flatten() {
            if clients.contains(&session.id) {
                found.push((session.id, session.address()?));
            }
        }
        found.sort();
        found.dedup();
        Ok(found)
    }

    /// Starts `ceph` without a command. It connects, and then waits for commands on its standard input.
    pub async fn connect(&self) -> Result<Connected, CommandError> {
        self.spawn(&[]).await.map(Connected)
    }

    /// Adds the addresses to Ceph's blocklist, and returns when the monitors have committed all entries.
    pub async fn blocklist(
        &self,
        Connected(mut child): Connected,
        addresses: &[&str],
        seconds: u64,
    ) -> Result<(), CommandError> {
        const WHAT: &str = "osd blocklist add";
        let mut lines = String::new();
        for address in addresses {
            lines += &format!("{WHAT} {address} {seconds}\n");
        }
        let (Some(mut input), Some(messages)) = (child.stdin.take(), child.stderr.take()) else {
            return Err(failure(WHAT, "it has no pipes"));
        };
        let run = async move {
            // Ignore a write error: if `ceph` has exited, its last line of output says why.
            let _exited = input.write_all(lines.as_bytes()).await;
            drop(input);
            // Check the output of `ceph`, because its exit status is 0 even if a command fails.
            let mut messages = BufReader::new(messages).lines();
            let mut last = String::new();
            let mut missing = addresses.len();
            while missing > 0 {
                let Ok(Some(line)) = messages.next_line().await else {
                    return Err(failure(WHAT, &last));
                };
                if line.starts_with("blocklisting ") {
                    missing -= 1;
                } else if !line.trim().is_empty() {
                    last = line;
                }
            }
            Ok(())
        };
        self.in_time(WHAT, run).await
    }
}

/// A `ceph` process that is connected and waits for commands. It is killed when dropped.
pub struct Connected(Child);

fn failure(what: &str, messages: &str) -> CommandError {
    let last = messages.lines().rfind(|line| !line.trim().is_empty()).unwrap_or("no message");
    CommandError::Failed {
        what: what.to_owned(),
        message: last.chars().take(ERROR_CHARS_MAX).collect(),
    }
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
            assert_eq!(serving(second).unwrap_err().to_string(), "MDS rank 1 is not active");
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
