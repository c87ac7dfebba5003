//! Debian packages through apt. Every installation is simulated and announced first, and none removes a package.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result};

use crate::command::{output, run};

/// The arguments that the simulated and the real installation share, so that both resolve to the same packages.
const INSTALL: [&str; 3] = ["install", "-q", "--no-install-recommends"];

/// The changes that apt would make to install some packages.
#[derive(Default, PartialEq, Eq, Debug)]
pub struct Changes {
    /// The newly installed packages. Each is given as `name=version`, as in `upgraded`.
    pub installed: Vec<String>,
    pub upgraded: Vec<String>,
    pub removed: Vec<String>,
}

impl Changes {
    /// Reads the output of `apt-get --simulate`: `Inst NAME [OLD] (NEW …)` and `Remv NAME [OLD]`.
    pub fn parse(simulation: &str) -> Self {
        let mut changes = Self::default();
        for line in simulation.lines() {
            let words: Vec<&str> = line.split_whitespace().collect();
            let pinned = |name: &str, new: &str| format!("{name}={}", new.trim_matches(['(', ')']));
            match words[..] {
                ["Inst", name, old, new, ..] if old.starts_with('[') => {
                    changes.upgraded.push(pinned(name, new));
                }
                ["Inst", name, new, ..] => changes.installed.push(pinned(name, new)),
                ["Remv" | "Purg", name, ..] => changes.removed.push(name.to_owned()),
                _ => {}
            }
        }
        changes
    }

    fn announcement(&self) -> String {
        let line = |verb: &str, packages: &[String]| match packages {
            [] => format!("  {verb}: nothing"),
            _ => format!("  {verb}: {}", packages.join(" ")),
        };
        let lines = [
            line("install", &self.installed),
            line("upgrade", &self.upgraded),
            line("remove", &self.removed),
        ];
        format!("setup will change these packages on this machine:\n{}", lines.join("\n"))
    }
}

pub fn update() -> Result<()> {
    run(as_root().args(["update", "-q"]))
}

/// Simulates an installation. apt is told to ignore holds on packages, so that a conflict with a held package shows up
/// as that package's removal.
pub fn simulate(packages: &[&str]) -> Result<Changes> {
    let mut apt = Command::new("apt-get");
    apt.args(INSTALL).args(["--simulate", "--ignore-hold"]).args(packages).env("LC_ALL", "C");
    Ok(Changes::parse(&output(&mut apt)?))
}

/// Prints what will change, and installs. Fails, with nothing changed, if that would remove a package.
pub fn install(packages: &[&str]) -> Result<()> {
    eprintln!("{}", simulate(packages)?.announcement());
    run(&mut install_command(packages))
}

fn install_command(packages: &[&str]) -> Command {
    let mut apt = as_root();
    apt.args(INSTALL).args(["-y", "--no-remove"]).args(packages);
    apt
}

/// Downloads what `changes` would install or upgrade, and unpacks it into `tree`. Installs nothing.
pub fn unpack(changes: &Changes, tree: &Path) -> Result<()> {
    let archives = tree.join("archives");
    fs::create_dir_all(&archives).with_context(|| format!("create {}", archives.display()))?;
    let packages = changes.installed.iter().chain(&changes.upgraded);
    run(Command::new("apt-get").args(["download", "-qq"]).args(packages).current_dir(&archives))?;
    for archive in fs::read_dir(&archives)? {
        output(Command::new("dpkg-deb").arg("--extract").arg(archive?.path()).arg(tree))?;
    }
    fs::remove_dir_all(&archives).with_context(|| format!("remove {}", archives.display()))
}

/// An apt command that runs as root, through sudo if needed. Sudo must not stop to ask for a password.
fn as_root() -> Command {
    let is_root = Command::new("id").arg("-u").output().is_ok_and(|id| id.stdout == b"0\n");
    let mut command = if is_root {
        Command::new("apt-get")
    } else {
        let mut sudo = Command::new("sudo");
        sudo.args(["-n", "env", "DEBIAN_FRONTEND=noninteractive", "apt-get"]);
        sudo
    };
    command.env("DEBIAN_FRONTEND", "noninteractive").stdin(Stdio::null());
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIMULATION: &str = "\
The following packages will be REMOVED:
  qemu-utils
1 upgraded, 1 newly installed, 1 to remove and 167 not upgraded.
Remv qemu-utils [1:10.0.2+ds-2]
Inst libfdt1 [1.6.1-3] (1.6.1-4+b1 Debian:12.15/oldstable [amd64]) []
Inst qemu-system-x86 (1:7.2+dfsg-7 Debian:12.15/oldstable [amd64])
Conf qemu-system-x86 (1:7.2+dfsg-7 Debian:12.15/oldstable [amd64])
";

    #[test]
    fn the_announcement_names_every_change() {
        let text = Changes::parse(SIMULATION).announcement();
        let lines: Vec<&str> = text.lines().skip(1).collect();
        let expected = [
            "  install: qemu-system-x86=1:7.2+dfsg-7",
            "  upgrade: libfdt1=1.6.1-4+b1",
            "  remove: qemu-utils",
        ];
        assert_eq!(lines, expected);
    }

    #[test]
    fn apt_is_forbidden_to_remove_packages() {
        assert!(install_command(&["lz4"]).get_args().any(|word| word == "--no-remove"));
    }
}
