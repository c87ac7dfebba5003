//! The jailer: the privileged parent of one VMM or data mover.
//!
//! It is the agent's executable, started with a hidden subcommand, and it outlives the agent as a VMM does. It starts
//! its child in a new PID namespace and a cgroup, and then serves the child's [broker](bellwether_broker) requests. It
//! holds what the child must not have: the cluster's key for state files, the claim, and root's privileges.
//!
//! The jailer exits as soon as its child has, and the child is killed if the jailer dies.
#![forbid(unsafe_code)]

mod log;
mod process;
mod tpm;

use std::ffi::OsString;
use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use bellwether_broker::{pass_socket, wire};
use bellwether_jail::Group;
pub use process::main;
use serde::{Deserialize, Serialize};

/// The agent's hidden subcommand that calls [`main`].
pub const SUBCOMMAND: &str = "jailer";
/// The timeout for a jailer to start its child. That takes milliseconds, unless the host is overloaded.
const START_MAX: Duration = Duration::from_secs(60);

/// Describes the child that a jailer starts. The plan is sent through a socket, so `state_key` appears in no file or
/// command line.
#[derive(Serialize, Deserialize)]
pub struct Plan {
    pub program: PathBuf,
    pub arguments: Vec<OsString>,
    /// The file with the child's grants.
    pub grants: PathBuf,
    /// The cluster's key for state files.
    #[serde(with = "empty_for_none")]
    pub state_key: Option<Vec<u8>>,
    pub group: Option<Group>,
    /// Whether to start a new session, so that signals to the agent's session or terminal reach neither the jailer nor
    /// its child.
    pub own_session: bool,
    /// Whether the jailer's standard error is a log file, opened for appending, whose size must be limited. The child's
    /// stdout and stderr then go through a pipe, which the jailer copies to the log.
    pub limits_log: bool,
}

/// On the socket, a plan without a key has an empty one.
mod empty_for_none {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub fn serialize<S: Serializer>(key: &Option<Vec<u8>>, to: S) -> Result<S::Ok, S::Error> {
        key.as_deref().unwrap_or_default().serialize(to)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Vec<u8>>, D::Error> {
        let key = Vec::<u8>::deserialize(from)?;
        Ok(if key.is_empty() { None } else { Some(key) })
    }
}

/// A jailer's reply to its [`Plan`].
#[derive(Serialize, Deserialize)]
enum Report {
    Started { pid: u32 },
    Failed { reason: String },
}

pub struct Spawned {
    /// The jailer's process. It exits with its child's status.
    pub jailer: Child,
    /// The child's PID.
    pub pid: u32,
}

/// Starts a jailer, and waits until the jailer has started its child. The child inherits the settings that `configure`
/// makes on the jailer's command.
pub fn spawn(
    agent_exe: impl AsRef<Path>,
    plan: &Plan,
    configure: impl FnOnce(&mut Command),
) -> io::Result<Spawned> {
    let (ours, theirs) = UnixStream::pair()?;
    ours.set_read_timeout(Some(START_MAX))?;
    let mut command = Command::new(agent_exe.as_ref());
    configure(command.arg(SUBCOMMAND));
    pass_socket(&mut command, theirs);
    let mut jailer = command.spawn()?;
    drop(command);
    let reply = wire::send(&ours, plan, &[]).and_then(|()| wire::receive::<Report>(&ours));
    let reason = match reply {
        Ok((Report::Started { pid }, _)) => return Ok(Spawned { jailer, pid }),
        Ok((Report::Failed { reason }, _)) => reason,
        Err(error) => format!("the jailer did not start: {error}"),
    };
    jailer.kill()?;
    jailer.wait()?;
    Err(io::Error::other(reason))
}
