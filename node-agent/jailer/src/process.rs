//! The jailer's process.

use std::io;
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::thread;

use bellwether_broker::fs::FileService;
use bellwether_broker::host::HostService;
use bellwether_broker::{
    Confinement, Grants, Server, Service, inherited_socket, pass_socket, wire,
};
use bellwether_claim::LockService;
use bellwether_lease::PageService;
use bellwether_statefile::KeyService;
use bellwether_tap::TapService;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, getpid, kill_process, setsid};

use crate::log::Copier;
use crate::tpm::{self, TpmService};
use crate::{Plan, Report};

/// A jailed process's uid is this base plus its jailer's PID, so it is unique on the host. systemd leaves this range of
/// uids unassigned.
const UID_BASE: u32 = 0x7000_0000;

/// The jailer's entry point. It receives a [`Plan`] from [`crate::spawn`], and runs the child process that the plan
/// describes.
#[allow(clippy::print_stderr, reason = "standard error is the child's log")]
pub fn main() -> ! {
    let agent = inherited_socket().and_then(|socket| {
        socket.ok_or_else(|| io::Error::other("only the agent can start this subcommand"))
    });
    let ended = agent.and_then(|agent| match std::env::var_os(tpm::VARIABLE) {
        Some(_) => tpm::become_swtpm(agent).map(|()| ExitStatus::default()),
        None => run(&agent)
            .inspect_err(|error| report(&agent, &Report::Failed { reason: error.to_string() })),
    });
    // No destructor runs: the kernel releases the locks, as it does for a VMM that is killed.
    match ended {
        Ok(status) => exit_like(status),
        Err(error) => {
            eprintln!("bellwether-agent: jailer: {error}");
            std::process::exit(1)
        }
    }
}

fn run(agent: &UnixStream) -> io::Result<ExitStatus> {
    let (plan, _) = wire::receive::<Plan>(agent)?;
    if plan.own_session {
        setsid()?;
    }
    let is_runner = Grants::load(&plan.grants)?.runner.is_some();
    let (ours, theirs) = UnixStream::pair()?;
    let uid = UID_BASE + std::process::id();
    let tpm = Arc::new(TpmService::new(uid, plan.group.clone(), plan.limits_log));
    let server = server(&plan, is_runner)?.with(Service::Tpm, Arc::clone(&tpm));
    let server = Arc::new(server);
    let root = ours.try_clone()?;
    thread::Builder::new().name("broker".into()).spawn(move || server.run(&root))?;
    let mut command = Command::new(&plan.program);
    pass_socket(command.args(&plan.arguments), theirs);
    let log = if plan.limits_log { Some(Copier::start(&mut command)?) } else { None };
    // Prefer to spawn the child directly into its cgroup. If that cannot be set up, ignore the error: the child is then
    // added after the spawn, and that step reports any problem.
    let to_add = match &plan.group {
        Some(group) if !group.join_at_spawn(&mut command).unwrap_or(false) => Some(group),
        _ => None,
    };
    let failure = Mutex::new(None);
    let admit = |host_pid| {
        // The child waits for the `Confinement` message, so it does nothing before it is in its cgroup.
        let added = match to_add {
            Some(group) => group.add(host_pid),
            None => Ok(()),
        };
        let admitted = added.and_then(|()| Confinement { uid, host_pid, is_runner }.send(&ours));
        match admitted {
            Ok(()) => report(agent, &Report::Started { pid: host_pid }),
            Err(error) => {
                *failure.lock() = Some(error);
                if let Some(pid) = Pid::from_raw(host_pid.cast_signed()) {
                    let _has_exited = kill_process(pid, Signal::KILL);
                }
            }
        }
    };
    let status = bellwether_jail::spawn_in_pid_namespace(command, admit);
    tpm.stop();
    if let Some(log) = log {
        log.finish();
    }
    let _swept_by_the_agent = plan.group.as_ref().map(bellwether_jail::Group::remove);
    match failure.into_inner() {
        Some(error) => Err(io::Error::other(format!("add the process to its cgroup: {error}"))),
        None => status,
    }
}

fn server(plan: &Plan, is_runner: bool) -> io::Result<Server> {
    // Claim renewals pass through these threads, so they get the priority of the VMM's own renewal threads.
    let prepare_thread: fn() = if is_runner { bellwether_schedule::be_prompt } else { || () };
    let locks = Arc::new(LockService::default());
    let opener = Arc::clone(&locks);
    let server = Server::new(plan.grants.clone(), prepare_thread)
        .with(Service::Files, Arc::new(FileService::new(move |file| opener.identity_of(file))))
        .with(Service::Locks, locks)
        .with(Service::Host, Arc::new(HostService))
        .with(Service::Taps, Arc::new(TapService))
        .with(Service::Lease, Arc::new(PageService::default()));
    Ok(server.with(Service::Keys, Arc::new(KeyService::new(plan.state_key.as_deref())?)))
}

fn report(agent: &UnixStream, report: &Report) {
    let _the_next_agent_adopts_it = wire::send(agent, report, &[]);
}

fn exit_like(status: ExitStatus) -> ! {
    if status.signal() == Some(Signal::KILL.as_raw()) {
        let _exits_below = kill_process(getpid(), Signal::KILL);
    }
    std::process::exit(status.code().or(status.signal().map(|it| 128 + it)).unwrap_or(1))
}
