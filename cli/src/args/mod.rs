//! The command-line definition. Its doc comments are the text of `--help` and of the manual page.

mod access;
mod apply;
mod audit;
mod availability;
mod backup;
mod ceph;
mod cluster;
mod demo;
mod directory;
mod disk;
mod dr;
mod headings;
mod identity;
mod image;
mod maintain;
mod network;
mod node;
mod notify;
mod pool;
mod recovery;
mod removals;
mod replication;
mod rules;
mod setup;
mod shutdown;
mod site;
mod storage;
pub mod synonyms;
mod transfer;
mod vm;
mod watch;
mod why;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, CommandFactory, Parser, Subcommand, ValueEnum};

pub use access::*;
pub use apply::*;
pub use audit::*;
pub use availability::*;
pub use backup::*;
pub use ceph::CephCommand;
pub use cluster::*;
pub use demo::*;
pub use directory::*;
pub use disk::*;
pub use dr::*;
pub use identity::*;
pub use image::*;
pub use maintain::MaintainArgs;
pub use network::*;
pub use node::{ConfirmDown, NodeCommand, NodeResume, NodeSet};
pub use notify::*;
pub use pool::*;
pub use recovery::{ClusterRecoveryCommand, ClusterRestoreArgs};
pub use replication::*;
pub use rules::*;
pub use setup::*;
pub use shutdown::*;
pub use site::*;
pub use storage::*;
pub use transfer::*;
pub use vm::*;
pub use watch::{EventCommand, EventList, IncidentCommand, TaskCommand};
pub use why::{ExplainCommand, WhatIfCommand};

use crate::exit::EXIT_CODES;
use crate::parse;

/// Manage a Bellwether cluster: its nodes, virtual machines, tasks and events.
///
/// Long operations, such as starting or migrating a VM, run in the cluster as tasks. By default, a command waits
/// for its task and shows each step; with --no-wait it prints the task ID and returns. Copies, backups, restores and
/// disaster recovery are tasks too: Ctrl-C cancels them, and --detach leaves them running. See `bell task --help`.
///
/// Commands go to the cluster of the current context (see `bell context list`). To set up a new cluster, start with
/// `bell setup --help`. You can write ls for list, and rm, delete or remove wherever they mean the same.
#[derive(Args, Debug)]
#[command(version, after_help = EXIT_CODES, max_term_width = 100)]
pub struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: Command,
}

// Written by hand rather than derived, so that the parser, the manual and the completions all get the complete tree of
// commands, with its aliases and headings.
impl CommandFactory for Cli {
    fn command() -> clap::Command {
        let bell = Self::augment_args(clap::Command::new("bell"));
        headings::add(synonyms::add(removals::accept_yes(bell), "bell"))
    }

    fn command_for_update() -> clap::Command {
        Self::augment_args_for_update(clap::Command::new("bell"))
    }
}

impl Parser for Cli {}

/// Options that every command accepts.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Global options")]
pub struct Global {
    /// Output format: tables, or JSON with stable keys for scripts
    #[arg(short, long, value_enum, default_value = "table", global = true)]
    pub output: Format,
    /// Wait for the command's task to finish (the default)
    #[arg(long, global = true, conflicts_with_all = ["no_wait", "detach"])]
    pub wait: bool,
    /// Print the task ID and return without waiting
    #[arg(long, global = true)]
    pub no_wait: bool,
    /// Leave the task running. Unlike --no-wait, this covers copies, backups, restores and disaster recovery
    #[arg(long, global = true)]
    pub detach: bool,
    /// Time limit for the whole command, such as 30s [default: 15s for most replies, no limit for a task]
    #[arg(long, value_name = "TIME", value_parser = parse::duration, global = true)]
    pub timeout: Option<Duration>,
    /// Use this context instead of the current one
    #[arg(long, value_name = "NAME", global = true)]
    pub context: Option<String>,
    /// The configuration file that holds the contexts [default: ~/.config/bellwether/bell.toml]
    #[arg(long, value_name = "FILE", env = "BELLWETHER_CONFIG", global = true)]
    pub config: Option<PathBuf>,
}

impl Global {
    /// The name of the option that set `no_wait`, for use in messages.
    pub const fn no_wait_flag(&self) -> &'static str {
        if self.detach { "--detach" } else { "--no-wait" }
    }
}

/// How results are written to standard output.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum Format {
    Table,
    Json,
}

#[derive(Subcommand, Debug)]
pub enum Command {
    Setup(SetupArgs),
    Join(JoinArgs),
    Demo(DemoArgs),
    /// Create, configure and validate the cluster, and add hosts to it
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Show the cluster's status (same as `bell cluster status`)
    #[command(after_help = "Example:\n  bell status")]
    Status,
    /// Test whether each VM would fail over, could be restored, and would start at the recovery site
    ///
    /// Each protection is ready, not ready, unknown, or off if it is not configured. For a failover, the node that
    /// would take the VM opens its disks and checks its networks; nothing is locked or started. The cluster repeats
    /// these tests by itself, and raises an event when a result changes.
    ///
    /// The exit code is 1 if a configured protection would fail or is unknown. The causes are printed then.
    #[command(after_help = "Examples:\n  bell protection\n  bell protection web-1 db-1 -o json")]
    Protection {
        /// Names or IDs of VMs [default: all]
        #[arg(value_name = "VM")]
        vms: Vec<String>,
    },
    /// Collect versions, settings, logs and test results from all hosts into one file
    ///
    /// The file has no keys, passwords, tokens, kernel command lines or guest data. It does have the names and addresses
    /// of hosts, VMs and users, so look through it before you publish it. Its missing.txt names the hosts that did not
    /// answer. The cluster must have a leader.
    #[command(
        after_help = "Examples:\n  bell support-bundle\n  bell support-bundle --to case-17.tar.gz"
    )]
    SupportBundle {
        /// The file to create [default: bellwether-support-TIME.tar.gz]
        #[arg(long, value_name = "FILE")]
        to: Option<std::path::PathBuf>,
    },
    /// Manage nodes, the hosts that run VMs: list, drain for maintenance, remove
    #[command(subcommand, visible_alias = "host")]
    Node(NodeCommand),
    /// Manage virtual machines: create, start, stop, migrate, checkpoint
    #[command(subcommand)]
    Vm(VmCommand),
    /// Manage disks: create, import, resize, rename, delete
    #[command(subcommand)]
    Disk(DisksCommand),
    /// Manage images, the templates from which VMs are created
    #[command(subcommand)]
    Image(ImageCommand),
    /// Manage the shared storages that hold disks and images
    #[command(subcommand)]
    Storage(StorageCommand),
    /// Manage networks, their port forwards and their firewall rules
    #[command(subcommand)]
    Network(NetworkCommand),
    /// Back up and restore VMs, and manage repositories and schedules
    ///
    /// To begin, generate a key, add a repository, and back up a VM:
    ///
    ///     bell backup key generate backup.key
    ///     bell backup repo add nas --path /mnt/nas/backups --key-file backup.key
    ///     bell backup create web-1
    ///
    /// list, show, verify, export and serve also work without a cluster: give --path or --s3,
    /// and --key-file, in place of --repo.
    #[command(subcommand, verbatim_doc_comment)]
    Backup(BackupCommand),
    /// Pair this cluster with other sites, for disaster recovery
    ///
    /// A site is an independent cluster. To protect a VM of the site east at the site west:
    ///
    ///     bell --context west site invite
    ///     bell --context east site pair west TOKEN
    ///     bell --context east replication enable web-1 --to west
    #[command(subcommand, verbatim_doc_comment)]
    Site(SiteCommand),
    /// Replicate VMs to a paired site, and show how far behind their replicas are
    #[command(subcommand)]
    Replication(ReplicationCommand),
    /// Disaster recovery: switch over or fail over to another site, and test that
    ///
    /// These commands work on replicated VMs; see `bell replication --help`.
    ///
    ///     both sites are up          bell dr switchover web-1   loses nothing
    ///     the VM's site is lost      bell dr failover web-1     loses the unreplicated writes
    ///     that site has returned     bell dr failback web-1     loses nothing
    ///     to check that it works     bell dr test web-1         does not affect the VM
    #[command(subcommand, verbatim_doc_comment)]
    Dr(DrCommand),
    Apply(ApplyArgs),
    /// Show, follow and cancel tasks, such as starts, migrations, copies and backups
    ///
    /// Long work runs in the cluster as a task. It survives a lost connection and a change of leader,
    /// and the command that began it reconnects. To leave a task running and come back to it:
    ///
    ///     bell vm clone web-1 web-2 --detach     prints the task ID, such as 42
    ///     bell task list                         shows how far it is
    ///     bell task wait 42                      follows it, and prints its result
    ///     bell task cancel 42                    cancels it
    ///
    /// Ctrl-C and --timeout cancel a copy, backup, restore or recovery that the command has begun.
    /// For a VM's other tasks, and in `bell task wait`, they only stop waiting.
    ///
    /// A command that has more to do after its task refuses --detach. Work that needs no task, such
    /// as creating an empty disk, ignores it. So does most work until the cluster is fully upgraded.
    #[command(subcommand, verbatim_doc_comment)]
    Task(TaskCommand),
    /// Predict the effect of a node failure, a drain or a new VM
    ///
    /// Runs the cluster's placement planner on a copy of the cluster state, and changes nothing. Times are
    /// estimated from the cluster's settings and from measurements of earlier tasks. They exclude the guest's boot
    /// time, and any time for which the shared storage keeps a failed node's locks.
    #[command(subcommand)]
    WhatIf(WhatIfCommand),
    /// Explain a VM's placement or a task's decisions
    #[command(subcommand)]
    Explain(ExplainCommand),
    /// Simulate a scenario of faults and commands from a file, in virtual time
    ///
    /// No cluster is needed: the real controller logic runs on simulated hosts, networks and storage.
    /// Minutes take milliseconds, and the same file always produces the same log. Each log line is a
    /// decision with its time and reason. docs/reference/scenarios.md describes the file format. For example:
    ///
    ///     nodes 3 memory 16G vcpus 8
    ///     storage nfs lease 10s
    ///     vm web memory 4G prefer n1 failback immediately on n1
    ///     at 10s power off n1 for 1m
    ///     at 30s bell vm set web --priority 10
    ///     expect web runs on n2,n3 by 40s
    ///
    /// The exit code is 0 if every expectation in the file is met, and 1 if any is not.
    #[command(
        verbatim_doc_comment,
        after_help = "Examples:\n  bell simulate power-cut.scenario\n  \
                      bell simulate power-cut.scenario -o json"
    )]
    Simulate {
        /// The scenario file
        file: PathBuf,
    },
    /// Show the cluster's event log
    #[command(subcommand)]
    Event(EventCommand),
    /// Show the losses of hosts, and what became of their VMs
    ///
    /// An incident begins when a host, its controller or its storage is lost without notice. It ends when the host
    /// is back, drained or removed, and none of its VMs waits. `bell status` shows the open ones.
    #[command(subcommand)]
    Incident(IncidentCommand),
    /// Send events by webhook or mail
    #[command(subcommand)]
    Notify(NotifyCommand),
    Login(LoginArgs),
    /// End the session of the current context
    #[command(after_help = "Example:\n  bell logout")]
    Logout,
    /// Show who you are, and what you may do
    #[command(after_help = "Example:\n  bell whoami")]
    Whoami,
    /// Manage local users, their passwords and second factors
    #[command(subcommand)]
    User(UserCommand),
    /// Manage roles, and grant them to users and directory groups
    #[command(subcommand)]
    Role(RoleCommand),
    /// Manage API tokens for scripts and monitoring
    #[command(subcommand)]
    Token(TokenCommand),
    /// List and revoke administrator certificates
    #[command(subcommand)]
    Certificate(CertificateCommand),
    /// Let users log in through LDAP, Active Directory or OpenID Connect
    #[command(subcommand)]
    Directory(DirectoryCommand),
    /// Manage pools: sets of VMs with a quota, which can be delegated
    #[command(subcommand)]
    Pool(PoolCommand),
    /// Show, export and verify the record of changes, logins and refusals
    #[command(subcommand)]
    Audit(AuditCommand),
    /// Manage contexts: the controller addresses and credentials of each cluster
    #[command(subcommand)]
    Context(ContextCommand),
    /// Print a shell completion script
    #[command(
        after_help = "Example:\n  bell completions bash > ~/.local/share/bash-completion/completions/bell"
    )]
    Completions {
        /// The shell to generate completions for
        shell: clap_complete::Shell,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_passes_claps_assertions() {
        Cli::command().debug_assert();
    }

    #[test]
    fn the_reference_page_matches_the_generated_help() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/bell.md");
        let generated = bellwether_manual::markdown(Cli::command());
        if std::env::var_os("BELLWETHER_BLESS").is_some() {
            std::fs::write(path, &generated).unwrap();
        }
        let is_current = std::fs::read_to_string(path).is_ok_and(|page| page == generated);
        assert!(is_current, "{path} is out of date; run this test with BELLWETHER_BLESS=1");
    }

    #[test]
    fn every_command_has_an_example_that_parses() {
        const WIDTH: usize = 100;
        fn leaves(command: &clap::Command, found: &mut Vec<clap::Command>) {
            if command.has_subcommands() {
                command.get_subcommands().for_each(|sub| leaves(sub, found))
            } else {
                found.push(command.clone())
            }
        }
        let mut all = Vec::new();
        leaves(&Cli::command(), &mut all);
        assert!(all.len() > 25);
        for command in all {
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            // An example that is wrapped cannot be pasted into a shell.
            assert!(help.lines().all(|line| line.chars().count() <= WIDTH), "{help}");
            let whole = help.replace("\\\n", "");
            let lines: Vec<_> = whole.lines().filter_map(|l| l.strip_prefix("  bell ")).collect();
            assert!(help.starts_with("Example") && !lines.is_empty(), "{}", command.get_name());
            for line in lines {
                let line = line.split([';', '|', '>', '#']).next().unwrap_or(line);
                let words =
                    line.split('\'').enumerate().flat_map(|(index, part)| match index % 2 {
                        0 => part.split_whitespace().collect(),
                        _ => vec![part],
                    });
                let words = std::iter::once("bell").chain(words);
                let parsed = Cli::try_parse_from(words);
                assert!(parsed.is_ok(), "{line}: {}", parsed.err().unwrap());
            }
        }
    }

    fn command_of(line: &str) -> Command {
        Cli::try_parse_from(line.split(' ')).unwrap_or_else(|error| panic!("{error}")).command
    }

    #[test]
    fn released_spellings_mean_the_same_as_the_present_ones() {
        let parse = |line: &str| match command_of(line) {
            Command::Cluster(ClusterCommand::Set(args)) => format!("{:?}", args.request()),
            other => format!("{other:?}"),
        };
        for (command, released, present) in [
            ("site set west", "--limit 10M", "--bandwidth 10M"),
            ("replication set web", "--limit 512K", "--bandwidth 512K"),
            ("replication enable web --to west", "--limit 2", "--bandwidth 2M"),
            ("cluster set", "--pre-copy-mib-s 1024", "--pre-copy-bandwidth 1G"),
            ("site invite", "--valid 5m", "--ttl 5m"),
            ("token create ci --role viewer", "--expires 30d", "--ttl 30d"),
            ("login", "--ca ca.pem", "--ca-file ca.pem"),
            ("pool set dev", "--disk 0", "--disk none"),
        ] {
            let [released, present] = [released, present].map(|it| format!("bell {command} {it}"));
            assert_eq!(parse(&released), parse(&present));
        }
        for line in [
            "bell cluster set --pre-copy-mib-s 1G",
            "bell cluster set --pre-copy-mib-s 1 --pre-copy-bandwidth 2M",
            "bell disk resize data",
            "bell disk resize data 1G --size 2G",
            "bell vm disk resize web data",
            "bell vm disk resize web data 1G --size 2G",
        ] {
            assert!(Cli::try_parse_from(line.split(' ')).is_err(), "{line}");
        }
    }

    #[test]
    fn aliases_from_other_products_run_the_same_commands() {
        let parse = |line: &str| format!("{:?}", command_of(line));
        for (other, ours) in [
            ("bell vm snapshot list web-1", "bell vm checkpoint list web-1"),
            ("bell vm suspend web-1", "bell vm save web-1"),
            ("bell vm reset web-1", "bell vm reboot web-1"),
            ("bell vm status web-1", "bell vm show web-1"),
            ("bell host status n1", "bell node show n1"),
            ("bell host maintenance n1", "bell node drain n1"),
        ] {
            assert_eq!(parse(other), parse(ours));
        }
    }

    #[test]
    fn wait_is_the_default_and_conflicts_with_no_wait() {
        let parse = |line: &str| Cli::try_parse_from(line.split(' ')).map(|cli| cli.global.no_wait);
        assert!(!parse("bell vm start web-1").unwrap());
        assert!(!parse("bell vm start web-1 --wait").unwrap());
        assert!(parse("bell vm start web-1 --no-wait").unwrap());
        assert!(parse("bell --no-wait vm start web-1").unwrap());
        assert!(parse("bell vm start web-1 --wait --no-wait").is_err());
        assert!(parse("bell vm start web-1 --wait --detach").is_err());
    }
}
