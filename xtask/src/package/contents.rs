//! The files of each Debian package.
//!
//! | package | on which hosts |
//! |---|---|
//! | `bellwether-controller` | three or five hosts, or a witness: a host with a controller and without an agent |
//! | `bellwether-agent` | the hosts that run VMs |
//! | `bellwether-cli` | wherever an administrator sits |

/// Where a file of a package comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// A program of the workspace.
    Program(&'static str),
    /// A file in the source tree.
    File(&'static str),
    /// A script from the source tree, which is installed as an executable file.
    Script(&'static str),
    /// The manual page of a program: the program's name, and the number of the manual section.
    Manual(&'static str, u8),
    /// The output of a program.
    Output(&'static str, &'static [&'static str]),
}

/// One package.
#[derive(Clone, Copy, Debug)]
pub struct Package {
    pub name: &'static str,
    /// Source and the absolute path at which it is installed.
    pub files: &'static [(Source, &'static str)],
    /// Directories to include even though they are empty.
    pub directories: &'static [&'static str],
}

pub const PACKAGES: [Package; 3] = [CONTROLLER, AGENT, CLI];

const CONTROLLER: Package = Package {
    name: "bellwether-controller",
    files: &[
        (Source::Program("bellwether-controller"), "/usr/bin/bellwether-controller"),
        (Source::Program("bellwether-power"), "/usr/bin/bellwether-power"),
        (Source::Script("deploy/nfs/fence_bellwether_nfs"), "/usr/sbin/fence_bellwether_nfs"),
        (Source::Manual("bellwether-power", 8), "/usr/share/man/man8/bellwether-power.8"),
        (Source::Manual("bellwether-controller", 8), "/usr/share/man/man8/bellwether-controller.8"),
        (
            Source::File("deploy/systemd/bellwether-controller.service"),
            "/usr/lib/systemd/system/bellwether-controller.service",
        ),
        (
            Source::File("deploy/sysusers/bellwether-controller.conf"),
            "/usr/lib/sysusers.d/bellwether-controller.conf",
        ),
        (Source::File("deploy/config/controller.toml"), "/etc/bellwether/controller.toml"),
        (
            Source::File("deploy/prometheus/bellwether.rules.yml"),
            "/usr/share/bellwether/prometheus/bellwether.rules.yml",
        ),
        (
            Source::File("deploy/prometheus/prometheus.yml"),
            "/usr/share/bellwether/prometheus/prometheus.yml",
        ),
        (
            Source::File("deploy/grafana/bellwether.json"),
            "/usr/share/bellwether/grafana/bellwether.json",
        ),
    ],
    directories: &["/var/lib/bellwether"],
};

const AGENT: Package = Package {
    name: "bellwether-agent",
    files: &[
        (Source::Program("bellwether-agent"), "/usr/bin/bellwether-agent"),
        (Source::Program("bellwether-vmm"), "/usr/bin/bellwether-vmm"),
        (Source::Program("bellwether-fencer"), "/usr/bin/bellwether-fencer"),
        (Source::Program("bellwether-demo"), "/usr/bin/bellwether-demo"),
        (Source::Manual("bellwether-demo", 1), "/usr/share/man/man1/bellwether-demo.1"),
        (Source::Manual("bellwether-agent", 8), "/usr/share/man/man8/bellwether-agent.8"),
        (Source::Manual("bellwether-vmm", 8), "/usr/share/man/man8/bellwether-vmm.8"),
        (
            Source::File("deploy/systemd/bellwether-agent.service"),
            "/usr/lib/systemd/system/bellwether-agent.service",
        ),
        (Source::Manual("bellwether-fencer", 8), "/usr/share/man/man8/bellwether-fencer.8"),
        (
            Source::File("deploy/systemd/bellwether-fencer.service"),
            "/usr/lib/systemd/system/bellwether-fencer.service",
        ),
        (
            Source::File("deploy/systemd/bellwether-watchdog@.service"),
            "/usr/lib/systemd/system/bellwether-watchdog@.service",
        ),
        (Source::File("deploy/config/fencer.toml"), "/etc/bellwether/fencer.toml"),
        (
            Source::File("deploy/systemd/bellwether-guests.service"),
            "/usr/lib/systemd/system/bellwether-guests.service",
        ),
        (
            Source::File("deploy/udev/69-bellwether-lun.rules"),
            "/usr/lib/udev/rules.d/69-bellwether-lun.rules",
        ),
        (
            Source::File("deploy/systemd/bellwether-leave.service"),
            "/usr/lib/systemd/system/bellwether-leave.service",
        ),
        (
            Source::File("deploy/systemd/bellwether-luns.service"),
            "/usr/lib/systemd/system/bellwether-luns.service",
        ),
        (Source::File("deploy/modprobe/bellwether.conf"), "/usr/lib/modprobe.d/bellwether.conf"),
        (Source::Script("deploy/systemd/unmount-luns"), "/usr/lib/bellwether/unmount-luns"),
        (Source::Script("deploy/systemd/stop-guests"), "/usr/lib/bellwether/stop-guests"),
        (Source::File("deploy/config/agent.toml"), "/etc/bellwether/agent.toml"),
    ],
    directories: &["/var/lib/bellwether"],
};

const CLI: Package = Package {
    name: "bellwether-cli",
    files: &[
        (Source::Program("bell"), "/usr/bin/bell"),
        (Source::File("CHANGELOG.md"), "/usr/share/doc/bellwether-cli/CHANGELOG.md"),
        (Source::Script("deploy/nfs/bellwether-nfs-revoke"), "/usr/sbin/bellwether-nfs-revoke"),
        (
            Source::File("deploy/hyperv/Export-BellwetherVm.ps1"),
            "/usr/share/bellwether/hyperv/Export-BellwetherVm.ps1",
        ),
        (Source::Manual("bell", 1), "/usr/share/man/man1/bell.1"),
        (
            Source::Output("bell", &["completions", "bash"]),
            "/usr/share/bash-completion/completions/bell",
        ),
        (
            Source::Output("bell", &["completions", "zsh"]),
            "/usr/share/zsh/vendor-completions/_bell",
        ),
        (
            Source::Output("bell", &["completions", "fish"]),
            "/usr/share/fish/vendor_completions.d/bell.fish",
        ),
    ],
    directories: &[],
};

impl Package {
    /// The programs in it. Each has the name of its crate.
    pub fn programs(&self) -> impl Iterator<Item = &'static str> {
        self.files.iter().filter_map(|(source, _)| match source {
            Source::Program(name) => Some(*name),
            _ => None,
        })
    }

    /// The files that the administrator may change: an upgrade keeps the changes.
    pub fn settings(&self) -> impl Iterator<Item = &'static str> {
        self.files.iter().map(|(_, at)| *at).filter(|at| at.starts_with("/etc/"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::root;
    use std::collections::BTreeSet;
    use std::process::{Command, ExitStatus};

    #[test]
    fn every_file_exists_and_has_one_destination() {
        for package in PACKAGES {
            let places: BTreeSet<_> = package.files.iter().map(|(_, at)| at).collect();
            assert_eq!(places.len(), package.files.len(), "{}", package.name);
            for (source, at) in package.files {
                assert!(at.starts_with('/') && !at.ends_with('/'), "{at}");
                if let Source::File(path) | Source::Script(path) = source {
                    assert!(root().join(path).is_file(), "{path} of {}", package.name);
                }
            }
            let control = root().join("deploy/debian").join(package.name).join("control");
            assert!(control.is_file(), "{}", control.display());
        }
    }

    /// Several packages can be installed on one host, so no file may be in more than one.
    #[test]
    fn packages_do_not_overlap() {
        let places: Vec<_> = PACKAGES.iter().flat_map(|p| p.files).map(|(_, at)| at).collect();
        assert_eq!(places.iter().collect::<BTreeSet<_>>().len(), places.len());
    }

    /// An administrator may remove the settings, which leaves a dangling symlink. The controller must still start.
    #[test]
    fn controller_unit_starts_again_after_its_config_file_is_removed() {
        let unit = root().join("deploy/systemd/bellwether-controller.service");
        let unit = std::fs::read_to_string(unit).unwrap();
        let before = unit.lines().find_map(|line| line.strip_prefix("ExecStartPre=/bin/sh -c '"));
        let script = before.unwrap().trim_end_matches('\'').replace("/etc/bellwether", "nowhere");
        let place =
            std::env::temp_dir().join(format!("bellwether-settings-{}", std::process::id()));
        std::fs::create_dir(&place).unwrap();
        let mut start = Command::new("sh");
        start.args(["-c", &script]).current_dir(&place);
        let started = [start.status().unwrap(), start.status().unwrap()];
        std::fs::remove_dir_all(&place).unwrap();
        assert!(started.iter().all(ExitStatus::success), "{started:?}");
    }

    /// A unit's program is in the same package, so that no unit is installed without it.
    #[test]
    fn units_start_only_programs_of_their_own_package() {
        for package in PACKAGES {
            let units = package.files.iter().filter_map(|(source, at)| match source {
                Source::File(path) if at.ends_with(".service") => Some(path),
                _ => None,
            });
            for unit in units {
                let text = std::fs::read_to_string(root().join(unit)).unwrap();
                let commands = text.lines().filter_map(|line| line.strip_prefix("Exec"));
                let programs =
                    commands.filter_map(|line| line.split_once('=')?.1.split(' ').next());
                for program in programs.filter(|program| !program.starts_with("/bin/")) {
                    let has = package.files.iter().any(|(_, at)| *at == program);
                    assert!(has, "{unit} starts {program}, which {} lacks", package.name);
                }
            }
        }
    }
}
