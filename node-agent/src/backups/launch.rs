//! Starts the process of a data mover, through a jailer if the jail is on, and keeps its grants.

use std::io;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};

use bellwether_broker::{FileGrant, Grants, Reach};
use bellwether_jailer::Plan;
use bellwether_mover::{Settings, grants};
use bellwether_proto::v1::{self, mover_job};
use tokio::process::{ChildStdin, ChildStdout};
use uuid::Uuid;

use crate::capacity::meminfo_kib;
use crate::node::Node;
use crate::process::Process;

/// The limit on a mover's file grants. A job that accumulates more fails, and must be started again.
const GRANTED_FILES_MAX: usize = 16_384;

/// A mover's process.
pub struct Launched {
    /// The mover, or its jailer, which exits with the mover's status.
    child: Child,
    held: Process,
    /// The mover's own process, if it is jailed.
    jailed: Option<Process>,
}

/// The grants of a jailed mover. Dropping this withdraws them.
pub struct GrantsFile {
    path: PathBuf,
    grants: Grants,
}

fn grants_directory(node: &Node) -> PathBuf {
    node.runtime.root().join("movers")
}

/// Removes the grant files that an earlier agent has left. That agent's movers exited when it did.
pub fn sweep(node: &Node) {
    let _there_are_none = std::fs::remove_dir_all(grants_directory(node));
}

/// Starts a mover for the job, and removes the cluster's key from the job if the mover is jailed. This call blocks.
pub fn launch(node: &Node, job: &mut v1::MoverJob) -> io::Result<(Launched, Option<GrantsFile>)> {
    let (settings, program) = (Settings::of_job(job), &node.launcher.shim);
    let configure = |command: &mut Command| {
        command.arg0("bellwether-agent").stdin(Stdio::piped()).stdout(Stdio::piped());
    };
    if !node.jail.is_on() {
        let mut command = Command::new(program);
        configure(command.args(settings.arguments()));
        return Ok((Launched::hold(command.spawn()?, None)?, None));
    }
    let (name, directory) = (format!("mover.{}", Uuid::new_v4()), grants_directory(node));
    std::fs::create_dir_all(&directory)?;
    let mut file = GrantsFile { path: directory.join(&name), grants: grants::of_job(job) };
    let for_tests = bellwether_failpoint::directories().into_iter();
    file.grants.files.extend(for_tests.map(|path| FileGrant::write(path, Reach::Tree)));
    file.grants.save(&file.path)?;
    let host_kib = meminfo_kib(&std::fs::read_to_string("/proc/meminfo")?, "MemTotal")?;
    let limits = settings.limits(job, host_kib << 10);
    let plan = Plan {
        program: program.clone(),
        arguments: settings.arguments(),
        grants: file.path.clone(),
        state_key: take_state_key(job),
        group: node.jail.groups().map(|groups| groups.create(&name, &limits)).transpose()?,
        own_session: false,
        limits_log: false,
    };
    let spawned = bellwether_jailer::spawn(program, &plan, configure).inspect_err(|_| {
        let _swept_later = plan.group.as_ref().map(bellwether_jail::Group::remove);
    })?;
    Ok((Launched::hold(spawned.jailer, Some(spawned.pid))?, Some(file)))
}

fn take_state_key(job: &mut v1::MoverJob) -> Option<Vec<u8>> {
    match &mut job.kind {
        Some(
            mover_job::Kind::Mirror(v1::MirrorJob { state_key, .. })
            | mover_job::Kind::Receive(v1::ReceiveJob { state_key, .. }),
        ) if !state_key.is_empty() => Some(std::mem::take(state_key)),
        _ => None,
    }
}

impl Launched {
    fn hold(mut child: Child, jailed_pid: Option<u32>) -> io::Result<Self> {
        match Process::open(child.id()) {
            Ok(held) => {
                // Opening the jailed process may fail, because a mover that could not enter its jail has already
                // exited.
                let jailed = jailed_pid.and_then(|pid| Process::open(pid).ok());
                Ok(Self { child, held, jailed })
            }
            Err(error) => child.kill().and_then(|()| child.wait()).and(Err(error)),
        }
    }

    pub fn take_pipes(&mut self) -> io::Result<(ChildStdin, ChildStdout)> {
        let pipes = self.child.stdin.take().zip(self.child.stdout.take());
        let (stdin, stdout) = pipes.ok_or(io::ErrorKind::BrokenPipe)?;
        Ok((ChildStdin::from_std(stdin)?, ChildStdout::from_std(stdout)?))
    }

    pub async fn wait(&mut self) -> io::Result<ExitStatus> {
        self.held.ended().await?;
        self.child.wait()
    }

    /// Kills the mover, and waits for it to exit. The jailer is left alive, so that it can remove the mover's cgroup.
    pub async fn kill(&mut self) -> io::Result<()> {
        self.jailed.as_ref().unwrap_or(&self.held).kill()?;
        self.wait().await.map(drop)
    }
}

impl GrantsFile {
    /// Grants the mover the files that it needs for the message `input`. Call this before sending that message to the
    /// mover.
    pub async fn extend(&mut self, job: &v1::MoverJob, input: &v1::MoverInput) -> io::Result<()> {
        if !grants::extend(&mut self.grants, job, input) {
            return Ok(());
        }
        if self.grants.files.len() > GRANTED_FILES_MAX {
            return Err(io::Error::other(format!("it has more than {GRANTED_FILES_MAX} grants")));
        }
        let (grants, path) = (self.grants.clone(), self.path.clone());
        tokio::task::spawn_blocking(move || grants.save(&path)).await?
    }
}

impl Drop for GrantsFile {
    fn drop(&mut self) {
        let _swept_by_the_next_agent = std::fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_key_is_removed_from_mirror_and_receive_jobs() {
        let jobs = |state_key: Vec<u8>| {
            let mirror = v1::MirrorJob { state_key: state_key.clone(), ..<_>::default() };
            let receive = v1::ReceiveJob { state_key, ..<_>::default() };
            [mover_job::Kind::Mirror(mirror), mover_job::Kind::Receive(receive)]
                .map(|kind| v1::MoverJob { kind: Some(kind), ..<_>::default() })
        };
        let mut with_key = jobs(vec![7; 32]);
        with_key.iter_mut().for_each(|job| assert_eq!(take_state_key(job), Some(vec![7; 32])));
        assert_eq!(with_key, jobs(Vec::new()));
    }
}
