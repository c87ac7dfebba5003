//! The command implementations, one function for each command.

mod access;
mod apply;
mod audit;
mod availability;
mod backup;
mod ceph;
mod checkpoint;
mod cluster;
mod context;
mod demo;
mod diagnostics;
mod directory;
mod disk;
mod dr;
mod event;
mod image;
mod incident;
mod log;
mod luns;
mod maintain;
mod network;
mod node;
mod notify;
mod pool;
mod protection;
mod recovery;
mod replication;
mod rotate_ca;
mod setup;
mod shutdown;
mod simulate;
mod site;
mod storage;
mod task;
mod transfer;
mod vm;
mod why;
mod work;

use std::path::Path;

use bellwether_proto::v1;
use clap::CommandFactory;

use crate::args::{Cli, ClusterCommand, Command, Global};
use crate::client::Cluster;
use crate::contexts::ContextFile;
use crate::exit::{Exit, Failure};
use crate::output::{Output, Progress};
use crate::watch::wait_for_tasks;

/// The options and output that every command uses.
pub struct Session<'a> {
    pub global: &'a Global,
    pub output: &'a Output,
    signals: &'a work::Signals,
}

impl Session<'_> {
    fn contexts(&self) -> Result<ContextFile, Failure> {
        ContextFile::locate(self.global.config.as_deref())
    }

    /// The cluster of the context in use.
    fn cluster(&self) -> Result<Cluster, Failure> {
        let all = self.contexts()?.load()?;
        let (name, context) = all.choose(self.global.context.as_deref())?;
        let cluster = Cluster::open(name, context, self.global.timeout)?;
        if let Some(days) = cluster.days_to_renewal() {
            self.output.warning(&format!(
                "Your certificate expires in {days} days: renew {}/cert.pem on a controller host; see \
                 `bellwether-controller renew --help`",
                context.identity.display()
            ));
        }
        Ok(cluster)
    }

    /// Asks for confirmation before `bell COMMAND` destroys something. Without a terminal, `--yes` is required.
    fn confirm(
        &self,
        yes: bool,
        command: &str,
        question: &str,
        instead: &str,
    ) -> Result<(), Failure> {
        if yes {
            return Ok(());
        }
        match self.output.question(&format!("{question} [y/N]")).as_deref() {
            Some("y" | "Y" | "yes") => Ok(()),
            Some(_) => Err(Failure::usage("cancelled; nothing was changed").remedy(instead)),
            None => Err(Failure::usage(format!("`bell {command}` requires confirmation"))
                .remedy(format!("bell {command} --yes"))),
        }
    }

    /// Like [`Self::confirm`], for a command that scripts may run without `--yes`.
    fn confirm_on_terminal(
        &self,
        yes: bool,
        command: &str,
        question: &str,
        instead: &str,
    ) -> Result<(), Failure> {
        self.confirm(yes || !self.output.can_ask(), command, question, instead)
    }

    /// Refuses `--detach` for a command whose work is more than one task. The error gives `why` after the word
    /// "because".
    fn refuse_detach(&self, why: &str, remedy: &str) -> Result<(), Failure> {
        if !self.global.detach {
            return Ok(());
        }
        Err(Failure::usage(format!("cannot use --detach, because {why}")).remedy(remedy))
    }

    /// Refuses `--detach` for an import whose conversion runs on this machine.
    fn refuse_detached_transfer(&self) -> Result<(), Failure> {
        let remedy = "omit --detach, or give --on-cluster to import a URL";
        self.refuse_detach("the data passes through this machine", remedy)
    }

    /// Waits for tasks. Returns `None` if the options say not to wait.
    async fn wait(&self, cluster: &Cluster, ids: &[u64]) -> Result<Option<Vec<v1::Task>>, Failure> {
        if self.global.no_wait {
            return Ok(None);
        }
        if ids.is_empty() {
            return Ok(Some(Vec::new()));
        }
        let mut progress = Progress::new(self.output);
        wait_for_tasks(cluster, ids, &mut progress).await.map(Some)
    }
}

/// Refuses a non-UTF-8 path before any work starts, because results, settings and API messages hold only text.
fn check_path(what: &str, path: &Path) -> Result<(), Failure> {
    match std::path::absolute(path) {
        Ok(full) if full.to_str().is_none() => {
            Err(Failure::usage(format!("{what}: `{}` is not UTF-8", full.display())))
        }
        _ => Ok(()),
    }
}

/// The failure of the first task that did not succeed.
fn check_tasks(tasks: &[v1::Task]) -> Result<(), Failure> {
    let Some(task) = tasks.iter().find(|task| task.outcome != "done") else { return Ok(()) };
    let about =
        if task.vm_name.is_empty() { String::new() } else { format!(" for VM {}", task.vm_name) };
    let reason = if task.error.is_empty() { &task.step } else { &task.error };
    let message = format!("the {} task{about} failed (task {}): {reason}", task.kind, task.id);
    Err(Failure::new(Exit::Refused, message)
        .remedy(format!("see each step with `bell task show {}`", task.id)))
}

pub async fn run(Cli { mut global, command }: Cli, output: &Output) -> Result<(), Failure> {
    global.no_wait |= global.detach;
    // Check this here, because clap misses the conflict if one option precedes the subcommand and the other follows it.
    if global.wait && global.no_wait {
        let flag = global.no_wait_flag();
        return Err(Failure::usage(format!("--wait and {flag} cannot be used together")));
    }
    let signals = &work::Signals::default();
    tokio::select! {
        biased;
        result = dispatch(Session { global: &global, output, signals }, command) => result,
        failure = signals.unhandled() => Err(failure),
    }
}

async fn dispatch(session: Session<'_>, command: Command) -> Result<(), Failure> {
    match command {
        Command::Setup(args) => setup::setup(&session, args).await,
        Command::Join(args) => setup::join(&session, args).await,
        Command::Demo(args) => demo::run(&session, &args),
        Command::Image(command) => image::run(&session, command).await,
        Command::Storage(command) => storage::run(&session, command).await,
        Command::Network(command) => network::run(&session, command).await,
        Command::Backup(command) => backup::run(&session, command).await,
        Command::Site(command) => site::run(&session, command).await,
        Command::Replication(command) => replication::run(&session, command).await,
        Command::Dr(command) => dr::run(&session, command).await,
        Command::Cluster(command) => cluster::run(&session, command).await,
        Command::Status => cluster::run(&session, ClusterCommand::Status).await,
        Command::SupportBundle { to } => diagnostics::support_bundle(&session, to).await,
        Command::Protection { vms } => protection::run(&session, vms).await,
        Command::Node(command) => node::run(&session, command).await,
        Command::Vm(command) => vm::run(&session, command).await,
        Command::Disk(command) => disk::run(&session, command).await,
        Command::Task(command) => task::run(&session, command).await,
        Command::WhatIf(command) => why::what_if(&session, command).await,
        Command::Explain(command) => why::explain(&session, command).await,
        Command::Simulate { file } => simulate::run(&session, &file),
        Command::Incident(command) => incident::run(&session, command).await,
        Command::Event(command) => event::run(&session, command).await,
        Command::Apply(args) => apply::run(&session, args).await,
        Command::Notify(command) => notify::run(&session, command).await,
        Command::Login(args) => access::login(&session, args).await,
        Command::Logout => access::logout(&session).await,
        Command::Whoami => access::whoami(&session).await,
        Command::User(command) => access::user(&session, command).await,
        Command::Role(command) => access::role(&session, command).await,
        Command::Token(command) => access::token(&session, command).await,
        Command::Certificate(command) => access::certificate(&session, command).await,
        Command::Directory(command) => directory::run(&session, command).await,
        Command::Pool(command) => pool::run(&session, command).await,
        Command::Audit(command) => audit::run(&session, command).await,
        Command::Context(command) => context::run(&session, command).await,
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "bell", &mut script);
            session.output.bytes(&script)
        }
    }
}
