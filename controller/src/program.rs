//! The entry point of `bellwether-controller`.

use std::io::{IsTerminal, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Once;
use std::time::Duration;

use anyhow::Context;
use bellwether_log::EscapedFields;
use bellwether_member::{JoinOptions, MemberConfig, MemberError, MemberRole, Ports, make_admin};
use bellwether_types::hex;
use bellwether_types::text::Escaped;
use clap::{Args, Parser, Subcommand};
use tokio::sync::oneshot;

use crate::certificates::{self, cluster_ca};
use crate::recovery::cli::{Recover, Restore};
use crate::recovery::disk::DiskCommand;
use crate::serve::{Removed, run, stop_signal};

/// openraft logs an unreachable controller ten times a second. The default filter hides those lines, because our
/// network layer logs the start and the end of each outage.
const DEFAULT_LOG: &str = "info,openraft=warn,openraft::core::heartbeat=error,\
    openraft::engine::handler::replication_handler=error,\
    openraft::replication=error,openraft::replication::snapshot_transmitter=warn";

/// The controller was removed from the cluster. The systemd unit does not restart it after this exit code.
const EXIT_REMOVED: u8 = 3;

/// How long shutdown waits for work that is still in progress.
const SHUTDOWN_MAX: Duration = Duration::from_secs(1);

/// One of the replicated controllers of a Bellwether cluster.
///
/// `bell cluster init` creates the first controller; the others join with a token. Three controllers on different
/// hosts tolerate the loss of one, and five the loss of two.
#[derive(Parser)]
#[command(version)]
struct Cli {
    #[command(subcommand)]
    command: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Run the controller. Logs go to standard error; RUST_LOG sets the level.
    #[command(
        after_help = "Example:\n  bellwether-controller run --data-dir /var/lib/bellwether/controller"
    )]
    Run {
        /// The data directory created by `bell cluster init` or `bellwether-controller join`.
        #[arg(long)]
        data_dir: PathBuf,
    },
    /// Print the key of the cluster's state files, for `bellwether-vmm restore --state-key`.
    ///
    /// Anyone with this key can read the memory of every VM that the cluster has saved.
    #[command(after_help = "Example:\n  (umask 077; bellwether-controller state-key \
        --data-dir /var/lib/bellwether/controller > state.key)")]
    StateKey {
        /// The data directory of a controller.
        #[arg(long)]
        data_dir: PathBuf,
    },
    /// Create an administrator identity for using `bell` on any machine: for an additional administrator, or to
    /// replace a lost identity.
    ///
    /// Events and tasks record the name of the administrator who requested them. An identity has every permission.
    /// It is valid for five years, and `bell` renews it until `bell certificate revoke` revokes it.
    #[command(after_help = "Example:\n  bellwether-controller admin-identity --name ada --to ada \
        --data-dir /var/lib/bellwether/controller")]
    AdminIdentity {
        /// The data directory of a controller.
        #[arg(long)]
        data_dir: PathBuf,
        /// The administrator's name: letters, digits and hyphens.
        #[arg(long, default_value = "admin")]
        name: String,
        /// The directory to create. It contains a private key: give it only to that administrator.
        #[arg(long, value_name = "DIR")]
        to: PathBuf,
    },
    /// Renew a certificate for five years: this controller's, or the one given with --certificate.
    ///
    /// Certificates renew themselves a year before they expire. Use this for one that could not, or has expired.
    ///
    /// The key is kept, so only `cert.pem` changes. It is read at start-up, so restart the controller or agent
    /// afterwards; VMs keep running. No certificate is valid longer than the cluster's CA, which lasts ten years;
    /// `bell cluster rotate-ca` replaces it. The renewal of a revoked administrator certificate is revoked too;
    /// use `admin-identity` to issue a new one.
    #[command(after_help = "Examples:\n  \
        bellwether-controller renew --data-dir /var/lib/bellwether/controller\n  \
        bellwether-controller renew --data-dir /var/lib/bellwether/controller \\\n      \
        --certificate n2-agent.pem > cert.pem\n\n\
        Use the second form for agents and administrators: copy cert.pem from their directory \
        (/var/lib/bellwether/agent, ~/.config/bellwether/…), then replace it with the new one.")]
    Renew {
        /// The data directory of a controller.
        #[arg(long)]
        data_dir: PathBuf,
        /// A certificate issued by this cluster. The renewed certificate is printed.
        #[arg(long, value_name = "FILE")]
        certificate: Option<PathBuf>,
    },
    /// Join an existing cluster as a controller. Afterwards, start the service or use `run`.
    #[command(after_help = "Example:\n  bell cluster join-token --role controller      (on an \
        administrator's machine)\n  BELLWETHER_JOIN_TOKEN=bw1.… bellwether-controller join \\\n      \
        --address 192.0.2.12 --data-dir /var/lib/bellwether/controller")]
    Join(Join),
    /// Make this controller a cluster of one, after a majority of the controllers was lost permanently.
    ///
    /// Stop the controller first. The command shows what it will do, and keeps the old database. At its next start
    /// the controller adopts the running VMs, and shuts the lost controllers out. Changes that it had not received
    /// are lost; if several controllers survive, choose the one with the highest log entry.
    ///
    /// If no controller survives, use `bell cluster restore`.
    #[command(after_help = "Example:\n  systemctl stop bellwether-controller\n  \
        bellwether-controller recover --data-dir /var/lib/bellwether/controller\n  \
        systemctl start bellwether-controller")]
    Recover(Recover),
    /// Create a controller from a configuration backup. `bell cluster restore` runs this.
    ///
    /// The recovery key is read from the environment variable BELLWETHER_RECOVERY_KEY.
    #[command(
        after_help = "Example:\n  BELLWETHER_RECOVERY_KEY=bwrk1-… bellwether-controller restore \
        /srv/bellwether/configuration \\\n      \
        --name n1 --address 192.0.2.11 --data-dir /var/lib/bellwether/controller"
    )]
    Restore(Restore),
    /// Open or repair an encrypted disk without a running cluster.
    #[command(
        subcommand,
        after_help = "Example:\n  bellwether-controller disk key DISK.luks --recovery-key-file recovery.key"
    )]
    Disk(DiskCommand),
}

/// Prints the secret and nothing else, so that it can be sent to a file.
fn state_key(data_dir: &Path) -> anyhow::Result<()> {
    let key = cluster_ca(data_dir)?.state_key();
    writeln!(std::io::stdout(), "{}", hex::encode(key.as_slice())).context("print the key")
}

fn admin_identity(data_dir: &Path, name: &str, to: &Path) -> anyhow::Result<()> {
    let member = MemberConfig::load(data_dir)?;
    make_admin(&cluster_ca(data_dir)?, name, to)?;
    writeln!(
        std::io::stdout(),
        "Created {}. Copy this directory to {name}'s machine, and run there:\n  \
         bell context add {} --endpoint {} --identity DIR\n  bell context refresh",
        to.display(),
        member.cluster_name,
        member.api_addr(),
    )
    .context("print what to do next")
}

fn renew(data_dir: &Path, certificate: Option<&Path>) -> anyhow::Result<()> {
    match certificate {
        Some(path) => {
            let new = certificates::renewed(data_dir, path)?;
            write!(std::io::stdout(), "{new}").context("print the certificate")
        }
        None => {
            certificates::renew_own(data_dir)?;
            writeln!(
                std::io::stdout(),
                "Renewed. Restart this controller to use the new certificate"
            )
            .context("print what to do next")
        }
    }
}

#[derive(Args)]
struct Join {
    /// A single-use token from `bell cluster join-token --role controller`.
    #[arg(long, env = "BELLWETHER_JOIN_TOKEN", hide_env_values = true)]
    token: String,
    /// The directory for the identity and the Raft log. It must be empty or not exist.
    #[arg(long)]
    data_dir: PathBuf,
    /// The IP address at which the other hosts reach this host.
    #[arg(long)]
    address: IpAddr,
    /// The name of this host; an agent on the same host must use the same name. Default: the host name.
    #[arg(long)]
    name: Option<String>,
    /// The port for administrators and agents.
    #[arg(long, default_value_t = Ports::default().api)]
    api_port: u16,
    /// The port for Raft traffic between controllers.
    #[arg(long, default_value_t = Ports::default().raft)]
    raft_port: u16,
    /// The port for hosts that join the cluster.
    #[arg(long, default_value_t = Ports::default().join)]
    join_port: u16,
}

#[allow(clippy::print_stderr, reason = "the last word of a command to whoever started it")]
pub fn main() -> ExitCode {
    bellwether_log::abort_on_panic();
    bellwether_manual::print_if_asked::<Cli>();
    match start(Cli::parse().command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{}", error_report(&error));
            if error.is::<Removed>() { ExitCode::from(EXIT_REMOVED) } else { ExitCode::FAILURE }
        }
    }
}

fn start(command: Verb) -> anyhow::Result<()> {
    let runtime = bellwether_member::start_runtime().context("start the async runtime")?;
    let outcome = runtime.block_on(carry_out(command));
    // A thread that waits for a fence agent must not keep the controller from ending.
    runtime.shutdown_timeout(SHUTDOWN_MAX);
    outcome
}

/// Runs a controller inside a test's process until the sender of `stop` is dropped, and returns why it ended. As in the
/// program, logs go to standard error and a panic aborts the process. Signals are left to the test.
pub fn run_in_process(data_dir: &Path, stop: oneshot::Receiver<()>) -> anyhow::Result<()> {
    static SET_UP: Once = Once::new();
    SET_UP.call_once(|| {
        bellwether_log::abort_on_panic();
        bellwether_pki::install_crypto_provider();
        start_logging();
    });
    let stop = async {
        let _ = stop.await;
        anyhow::bail!("stopped by the test")
    };
    let runtime = bellwether_member::start_runtime().context("start the async runtime")?;
    let outcome = runtime.block_on(run(data_dir, Box::pin(stop)));
    runtime.shutdown_timeout(SHUTDOWN_MAX);
    outcome
}

/// Formats an error, with its remedy if one is known.
fn error_report(error: &anyhow::Error) -> String {
    let member_error = error.chain().find_map(|cause| cause.downcast_ref::<MemberError>());
    let remedy = member_error.and_then(MemberError::remedy);
    let remedy = remedy.map(|remedy| format!("\nremedy: {remedy}")).unwrap_or_default();
    format!("bellwether-controller: {}{remedy}", Escaped(format_args!("{error:#}")))
}

fn start_logging() {
    let filter = tracing_subscriber::EnvFilter::try_from_default_env()
        .unwrap_or_else(|_| tracing_subscriber::EnvFilter::new(DEFAULT_LOG));
    let color = std::io::stderr().is_terminal();
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(color)
        .fmt_fields(EscapedFields)
        .with_writer(|| bellwether_log::Stderr)
        .init();
}

async fn carry_out(command: Verb) -> anyhow::Result<()> {
    bellwether_pki::install_crypto_provider();
    start_logging();
    match command {
        Verb::Run { data_dir } => run(&data_dir, Box::pin(stop_signal())).await,
        Verb::StateKey { data_dir } => state_key(&data_dir),
        Verb::AdminIdentity { data_dir, name, to } => admin_identity(&data_dir, &name, &to),
        Verb::Renew { data_dir, certificate } => renew(&data_dir, certificate.as_deref()),
        Verb::Join(args) => join(args).await,
        Verb::Recover(args) => args.run(),
        Verb::Restore(args) => args.run(),
        Verb::Disk(command) => command.run(),
    }
}

async fn join(args: Join) -> anyhow::Result<()> {
    let name = match args.name {
        Some(name) => name,
        // Use the host name up to its first dot, as the agent does, because the controller and the agent must get the
        // same name.
        None => std::fs::read_to_string("/proc/sys/kernel/hostname")?
            .trim()
            .split('.')
            .next()
            .unwrap_or_default()
            .to_owned(),
    };
    let ports = Ports {
        api: args.api_port,
        raft: args.raft_port,
        join: args.join_port,
        ..Ports::default()
    };
    let options = JoinOptions {
        token: args.token,
        data_dir: args.data_dir.clone(),
        name,
        role: MemberRole::Controller,
        address: args.address,
        ports,
    };
    let member = bellwether_member::join(options).await?;
    tracing::info!(
        cluster = member.cluster_name,
        node_id = member.id.0,
        "joined the cluster; start the controller with: {}",
        member.start_command(&args.data_dir)
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_ends_with_its_remedy() {
        let missing = MemberError::NotAMember { data_dir: "/data".into() };
        let error = Err::<(), _>(missing).context("start").unwrap_err();
        let report = error_report(&error);
        assert!(
            report.starts_with("bellwether-controller: start: /data holds no member"),
            "{report}"
        );
        assert!(report.contains("\nremedy: create the first controller with `bell cluster init`"));
        assert_eq!(error_report(&anyhow::anyhow!("x")), "bellwether-controller: x");
    }
}
