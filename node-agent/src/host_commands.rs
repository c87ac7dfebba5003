//! The `HostCommands` service: runs the commands of `agent.toml` for a rolling maintenance. A request carries only the
//! name of a command.
//!
//! A command may restart this agent, so a separate process runs it ([`runner`]), and the two share only files
//! ([`records`]). Under systemd that process is a transient unit, because it would otherwise inherit the restrictions
//! of the agent's unit: no setuid programs, no writable executable memory, no kernel modules.

mod config;
mod records;
pub mod runner;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use bellwether_proto::v1;
use bellwether_proto::v1::host_commands_server::HostCommands;
use bellwether_types::text::excerpt;
use tokio::process::Command;
use tokio::sync::Mutex;
use tonic::{Request, Response, Status};

pub use self::config::{CommandConfig, InvalidCommand, check};
use self::records::{Job, Record, Records};
use crate::config::AgentConfig;
use crate::node::Node;

const AGENT_UNIT: &str = "/bellwether-agent.service";
const LAUNCH_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub struct CommandsService {
    node: Arc<Node>,
    commands: BTreeMap<String, CommandConfig>,
    reboot: Option<CommandConfig>,
    is_unit: bool,
    records: Records,
    /// Serialises requests. To test whether a command is running, a request briefly takes the file lock that a running
    /// command holds. A concurrent request would mistake that test for a running command.
    turn: Arc<Mutex<()>>,
}

impl CommandsService {
    pub fn new(node: Arc<Node>, config: &AgentConfig, data_dir: &Path) -> Self {
        let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let is_unit = groups.lines().any(|line| line.ends_with(AGENT_UNIT));
        // Make the path absolute, because the separate process that runs a command has a different working directory.
        let data_dir = std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.into());
        Self {
            node,
            commands: config.commands.clone(),
            reboot: config::reboot_command(config, is_unit),
            is_unit,
            records: Records::new(data_dir.join("maintenance")),
            turn: Arc::default(),
        }
    }

    async fn run(&self, request: v1::RunCommandRequest) -> Result<v1::RunCommandReply, Status> {
        let _turn = self.turn.lock().await;
        let seen = self
            .node
            .terms
            .record_term(request.term)
            .map_err(|it| Status::unavailable(it.to_string()))?;
        if request.term < seen {
            return Err(Status::failed_precondition(format!(
                "the node has seen the newer term {seen}"
            )));
        }
        let record = self.records.of(&request);
        let asked = record.clone();
        if let Some(reply) = blocking(move || asked.status()).await? {
            return Ok(reply);
        }
        if request.boot_id != self.node.boot_id.to_string() {
            return Err(Status::failed_precondition("the host has rebooted since the request"));
        }
        // Refuse while a VM runs here. This is the last defence against a request that was delayed until the node was
        // back in service.
        if !self.node.status_cache.all().iter().all(|(_, seen)| has_ended(seen.state)) {
            return Err(Status::failed_precondition("a VMM still runs on the node"));
        }
        let command = match request.name.as_str() {
            "" => self.reboot.as_ref(),
            name => self.commands.get(name),
        };
        let Some(command) = command.cloned() else {
            let name = if request.name.is_empty() { "reboot_command" } else { &request.name };
            let error = format!("`{}` is not in the host's agent.toml", excerpt(name));
            return Ok(v1::RunCommandReply { state: "failed".into(), error, output: Vec::new() });
        };
        let job = Job { name: request.name, argv: command.argv, timeout_s: command.timeout_s };
        tracing::info!(task = request.task, argv = ?job.argv, "starting a maintenance command");
        let (records, written) = (self.records.clone(), record.clone());
        blocking(move || records.prune().and_then(|()| written.write_job(&job))).await?;
        let launched = self.launch(&record).await;
        launched
            .map_err(|error| Status::unavailable(format!("cannot start the command: {error}")))?;
        Ok(v1::RunCommandReply { state: "starting".into(), ..Default::default() })
    }

    /// Starts the process that runs the maintenance command stored in `record`. Repeating this is harmless: of all the
    /// processes started for one record, only the first runs the command.
    async fn launch(&self, record: &Record) -> io::Result<()> {
        let arguments: [OsString; 2] = [runner::SUBCOMMAND.into(), record.dir().into()];
        if !self.is_unit {
            let mut command = Command::new(&self.node.launcher.shim);
            command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null());
            // Tokio reaps the child.
            return command.spawn().map(drop);
        }
        let mut command = Command::new("systemd-run");
        command.arg(format!("--unit=bellwether-maintenance-{}", record.key()));
        // Tools that restart services after a package upgrade must not restart this transient unit.
        command.args(["--quiet", "--collect", "--property=RefuseManualStop=yes"]);
        command.args(["--description=Bellwether maintenance command", "--"]);
        command.arg(installed_agent()?).args(arguments).stdin(Stdio::null()).kill_on_drop(true);
        let output = tokio::time::timeout(LAUNCH_TIMEOUT, command.output()).await??;
        if output.status.success() {
            Ok(())
        } else {
            Err(io::Error::other(crate::wire::cut(String::from_utf8_lossy(&output.stderr).trim())))
        }
    }
}

const fn has_ended(state: bellwether_types::VmState) -> bool {
    matches!(state, bellwether_types::VmState::Stopped | bellwether_types::VmState::Failed)
}

/// The path of the agent's executable, even if an upgrade has replaced the file.
fn installed_agent() -> io::Result<PathBuf> {
    let path = std::env::current_exe()?;
    let replaced =
        path.to_str().and_then(|text| text.strip_suffix(" (deleted)")).map(PathBuf::from);
    Ok(replaced.unwrap_or(path))
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Status> {
    let done = tokio::task::spawn_blocking(work).await.map_err(io::Error::other).flatten();
    done.map_err(|error| {
        Status::unavailable(format!("cannot use the agent's maintenance directory: {error}"))
    })
}

#[tonic::async_trait]
impl HostCommands for CommandsService {
    async fn list_commands(
        &self,
        _: Request<v1::ListCommandsRequest>,
    ) -> Result<Response<v1::ListCommandsReply>, Status> {
        let records = self.records.clone();
        Ok(Response::new(v1::ListCommandsReply {
            names: self.commands.keys().cloned().collect(),
            can_reboot: self.reboot.is_some(),
            took_ms: blocking(move || records.durations_ms()).await?,
        }))
    }

    async fn run_command(
        &self,
        request: Request<v1::RunCommandRequest>,
    ) -> Result<Response<v1::RunCommandReply>, Status> {
        self.run(request.into_inner()).await.map(Response::new)
    }
}
