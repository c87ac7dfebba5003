//! Starts and stops this host's controller and agent: by the packages' systemd units, or as plain processes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use bellwether_member::MemberRole;
use bellwether_types::text::shell_word;
use tokio::process::{Child, Command};

use super::host::Layout;
use super::process::{self, require_program};
use crate::exit::{Exit, Failure};

/// How much of a service's log an error shows.
const LOG_LINES: usize = 8;

pub struct Services {
    layout: Layout,
    uses_systemd: bool,
    /// The processes that this run has started.
    children: BTreeMap<MemberRole, Child>,
}

impl Services {
    pub fn detect(layout: &Layout) -> Self {
        // The directory exists only if systemd has booted the host; see sd_booted(3).
        let uses_systemd = !layout.is_private
            && Path::new("/run/systemd/system").is_dir()
            && (has_unit(MemberRole::Controller) || has_unit(MemberRole::Agent));
        Self { layout: layout.clone(), uses_systemd, children: BTreeMap::new() }
    }

    /// The value of `services` in JSON results.
    pub const fn kind(&self) -> &'static str {
        if self.uses_systemd { "systemd" } else { "processes" }
    }

    pub fn check_installed(&self, role: MemberRole) -> Result<(), Failure> {
        if self.uses_systemd {
            if has_unit(role) {
                return Ok(());
            }
            return Err(Failure::new(
                Exit::Refused,
                format!("the unit {} is missing or masked", name(role)),
            )
            .remedy(format!("install the package {0}, or unmask its unit", name(role))));
        }
        require_program(&name(role), role)?;
        match role {
            MemberRole::Agent => require_program("bellwether-vmm", role).map(drop),
            MemberRole::Controller => Ok(()),
        }
    }

    pub fn is_running(&self, role: MemberRole) -> bool {
        if self.uses_systemd {
            unit_property(role, "ActiveState") == "active"
        } else {
            // Check our own children first: just after a process starts, /proc does not show its arguments yet.
            self.children.contains_key(&role) || process::is_running(&self.layout, role)
        }
    }

    /// The files that [`Self::start`] can create.
    pub fn files(&self, role: MemberRole) -> Vec<PathBuf> {
        if self.uses_systemd { Vec::new() } else { process::files(&self.layout, role) }
    }

    pub async fn start(&mut self, role: MemberRole) -> Result<(), Failure> {
        if self.uses_systemd {
            return systemctl("start", role).await;
        }
        self.children.insert(role, process::spawn(&self.layout, role)?);
        Ok(())
    }

    /// Restarts the role's systemd unit if it is running. Returns whether the role is run by a unit.
    pub async fn restart_unit(&self, role: MemberRole) -> Result<bool, Failure> {
        if self.uses_systemd {
            systemctl("try-restart", role).await.map(|()| true)
        } else {
            Ok(false)
        }
    }

    /// Stops a service that this run has started.
    pub async fn stop(&mut self, role: MemberRole) -> Result<(), Failure> {
        if self.uses_systemd {
            return systemctl("stop", role).await;
        }
        if let Some(mut child) = self.children.remove(&role) {
            process::stop(&mut child).await;
        }
        Ok(())
    }

    /// Fails if a process that this run started has exited. systemd units are not checked, because systemd restarts
    /// them and they may still come up in time.
    pub fn check_alive(&mut self) -> Result<(), Failure> {
        let mut children = self.children.iter_mut();
        match children.find_map(|(role, child)| Some((*role, child.try_wait().ok()??))) {
            None => Ok(()),
            Some((role, status)) => {
                let message = format!("the {role} has stopped ({status}):");
                Err(Failure::new(Exit::Refused, message).details(self.log_tail(role)))
            }
        }
    }

    /// The last lines of a service's log, as far as they can be read.
    pub fn log_tail(&self, role: MemberRole) -> Vec<String> {
        let count = LOG_LINES.to_string();
        let text = if self.uses_systemd {
            output_of("journalctl", &["-q", "-o", "cat", "-n", &count, "-u", &name(role)])
        } else {
            process::log_tail(&self.layout, role).unwrap_or_default()
        };
        let skipped = text.lines().count().saturating_sub(LOG_LINES);
        text.lines().skip(skipped).map(|line| format!("{role} log: {line}")).collect()
    }

    /// Returns advice on how to stop this host's services, and how to start them again with `bell VERB`. Returns `None`
    /// if systemd manages them.
    pub fn advice(&self, verb: &str, roles: &[MemberRole]) -> Option<String> {
        if self.uses_systemd {
            return None;
        }
        let pid_file = |role: &MemberRole| shell_word(process::pid_file(&self.layout, *role));
        let pid_files: Vec<_> = roles.iter().map(pid_file).collect();
        Some(format!(
            "The services run as plain processes, and will not start at boot. Their logs are in {}.\n\
                 \x20 to stop them (VMs keep running):  kill $(cat {})\n\
                 \x20 to start them again:              {}",
            shell_word(&self.layout.base),
            pid_files.join(" "),
            self.layout.command(verb),
        ))
    }
}

/// The name of a role's program, package and unit.
fn name(role: MemberRole) -> String {
    format!("bellwether-{role}")
}

fn has_unit(role: MemberRole) -> bool {
    unit_property(role, "LoadState") == "loaded"
}

fn unit_property(role: MemberRole, property: &str) -> String {
    output_of("systemctl", &["show", "--value", "--property", property, &name(role)])
}

/// Runs a program and returns its output, or an empty string if it cannot be run.
fn output_of(program: &str, arguments: &[&str]) -> String {
    let output = std::process::Command::new(program).args(arguments).stdin(Stdio::null()).output();
    output.map(|it| String::from_utf8_lossy(&it.stdout).trim().to_owned()).unwrap_or_default()
}

async fn systemctl(verb: &str, role: MemberRole) -> Result<(), Failure> {
    let unit = name(role);
    let mut command = Command::new("systemctl");
    command.args([verb, &unit]).stdin(Stdio::null()).kill_on_drop(true);
    let reason = match command.output().await {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => String::from_utf8_lossy(&output.stderr).into_owned(),
        Err(error) => error.to_string(),
    };
    Err(Failure::new(Exit::Refused, format!("`systemctl {verb} {unit}` failed:"))
        .details(reason.lines().map(str::to_owned))
        .remedy(format!("`journalctl -u {unit}` shows its log")))
}
