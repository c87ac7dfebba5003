//! `bellwether-controller recover` and `restore`.

use std::io::{BufRead, IsTerminal, Read, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use bellwether_member::Ports;
use bellwether_types::text::Escaped;
use clap::Args;
use serde_json::json;

use super::offline::Plan;
use super::{context, file};

const BACKUP_BYTES_MAX: u64 = 1 << 30;
const KEY_VARIABLE: &str = "BELLWETHER_RECOVERY_KEY";

#[derive(Args)]
pub struct Recover {
    /// The data directory of the controller.
    #[arg(long)]
    data_dir: PathBuf,
    /// The only administrator identity that is not suspended [default: that of your current `bell` context].
    #[arg(long, value_name = "DIR")]
    keep_identity: Option<PathBuf>,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Args)]
pub struct Restore {
    /// A backup, or a directory of backups, of which the newest is used.
    backup: PathBuf,
    #[command(flatten)]
    common: Recover,
    /// The IP address at which the other hosts reach this host.
    #[arg(long)]
    address: IpAddr,
    /// The name of this host.
    #[arg(long)]
    name: String,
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

impl Recover {
    pub fn run(&self) -> anyhow::Result<()> {
        self.confirm_and_carry_out(Plan::of_survivor(&self.data_dir)?)
    }

    fn confirm_and_carry_out(&self, mut plan: Plan) -> anyhow::Result<()> {
        if let Some(dir) = &self.keep_identity {
            plan.keep_identity(dir)?;
        } else if let Err(error) = context::identity().and_then(|dir| plan.keep_identity(&dir)) {
            // This host may have no context, or one that is a login or belongs to another cluster.
            writeln!(std::io::stderr(), "The identity of your context is not kept: {error:#}")?;
        }
        writeln!(std::io::stderr(), "{}", describe(&plan))?;
        if !self.yes {
            confirm()?;
        }
        let member = plan.member.clone();
        let lost: Vec<_> = plan.lost().map(|it| it.name.clone()).collect();
        let next = member.start_command(&self.data_dir);
        let kept = plan.carry_out()?;
        let text = if self.json {
            let result = json!({
                "cluster_id": member.cluster_id.to_string(), "id": member.id.0, "name": member.name,
                "endpoint": member.api_addr().to_string(), "removed": lost, "old_database": kept,
                "next": next,
            });
            format!("{result:#}")
        } else {
            let kept = kept.map(|it| format!(" The old database is kept as {}.", it.display()));
            format!(
                "{} is now the only controller, at {}.{}\n\n\
                 Start it:              {next}\n\
                 See what it found:     bell cluster status; bell event list\n\
                 Let users in again:    bell cluster confirm-access\n\
                 Then add controllers:  bell cluster join-token --role controller",
                member.name,
                member.api_addr(),
                kept.unwrap_or_default(),
            )
        };
        writeln!(std::io::stdout(), "{text}").context("print what to do next")
    }
}

impl Restore {
    pub fn run(self) -> anyhow::Result<()> {
        let key = std::env::var(KEY_VARIABLE)
            .with_context(|| format!("give the recovery key in {KEY_VARIABLE}"))?;
        let (key, path) = (file::parse_key(&key)?, newest(&self.backup)?);
        let unusable = || format!("cannot restore from {}", path.display());
        let contents =
            file::open(&key, &read(&path).with_context(unusable)?).with_context(unusable)?;
        let (api, raft, join) = (self.api_port, self.raft_port, self.join_port);
        let ports = Ports { api, raft, join, ..Ports::default() };
        let plan =
            Plan::of_backup(&self.common.data_dir, contents, self.name, self.address, ports)?;
        writeln!(std::io::stderr(), "Backup:       {}", Escaped(path.display()))?;
        self.common.confirm_and_carry_out(plan)
    }
}

fn describe(plan: &Plan) -> String {
    let lost: Vec<_> = plan.lost().map(|it| format!("{} ({})", it.name, it.address)).collect();
    let as_of =
        i64::try_from(plan.as_of_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    let access = if plan.state.version >= bellwether_core::version::ADOPTION {
        let way_in = match &plan.kept_certificate {
            Some(kept) => format!(
                "Only your certificate, of {}, stays valid; if it was revoked since, revoke it again",
                Escaped(&kept.name)
            ),
            None => {
                "For that, issue an identity afterwards with `bellwether-controller admin-identity`"
                    .to_owned()
            }
        };
        format!(
            "users, API tokens, directories and certificates are suspended until you confirm them.\n{way_in}"
        )
    } else {
        "users, tokens and certificates that were revoked may be valid again".to_owned()
    };
    format!(
        "Cluster:      {} (nodes: {}, VMs: {})\n\
         State as of:  {:.0} (log entry {})\n\
         Controller:   {} ({})\n\
         Removed:      {}\n\n\
         Later changes are lost, so {access}.\n\
         Running VMs are adopted. The removed controllers can only join again as new ones.",
        plan.member.cluster_name,
        plan.state.nodes.len(),
        plan.state.vms.len(),
        as_of.unwrap_or_default(),
        plan.index,
        plan.member.name,
        plan.member.address,
        if lost.is_empty() { "none".to_owned() } else { lost.join(", ") },
    )
}

fn confirm() -> anyhow::Result<()> {
    let stdin = std::io::stdin();
    ensure!(stdin.is_terminal(), "this needs a confirmation; add --yes. Nothing was changed");
    write!(std::io::stderr(), "Continue? [y/N] ")?;
    let mut answer = String::new();
    stdin.lock().take(64).read_line(&mut answer)?;
    ensure!(matches!(answer.trim(), "y" | "Y" | "yes"), "cancelled; nothing was changed");
    Ok(())
}

/// Returns `path` if it is a file, or else the newest backup in that directory. The backups' file names sort by age.
fn newest(path: &Path) -> anyhow::Result<PathBuf> {
    if !path.is_dir() {
        return Ok(path.to_owned());
    }
    let entries = std::fs::read_dir(path).with_context(|| format!("read {}", path.display()))?;
    let paths = entries.flatten().map(|entry| entry.path());
    let newest = paths.filter(|it| it.extension().is_some_and(|it| it == "bwconfig")).max();
    newest.with_context(|| {
        format!(
            "{} holds no backup; they are in `configuration` on the shared storage",
            path.display()
        )
    })
}

fn read(path: &Path) -> anyhow::Result<Vec<u8>> {
    let found = std::fs::metadata(path)?;
    ensure!(found.is_file() && found.len() <= BACKUP_BYTES_MAX, "it is not a file of up to 1 GiB");
    Ok(std::fs::read(path)?)
}
