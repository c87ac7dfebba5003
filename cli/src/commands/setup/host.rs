//! The host that `bell setup` runs on: where its files are, and whether it already has a controller or an agent.

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use bellwether_ceph::CephDir;
use bellwether_member::{MemberConfig, MemberError, MemberRole};
use bellwether_types::text::shell_word;

use super::checks::Problems;
use super::{address, conflict, io_failure};
use crate::args::HostArgs;
use crate::commands::check_path;
use crate::commands::cluster::{host_name, member_failure};
use crate::exit::{Exit, Failure};
use crate::output::Output;

/// Where the packaged systemd units expect the data directories.
const SYSTEM_DIR: &str = "/var/lib/bellwether";

/// The directory with all files of this host's members.
#[derive(Clone)]
pub struct Layout {
    pub base: PathBuf,
    /// Whether the directory was given with `--dir`. Then nothing outside it is used, and root is not needed.
    pub is_private: bool,
}

impl Layout {
    pub fn new(dir: Option<&Path>) -> Result<Self, Failure> {
        let base = dir.map_or_else(|| Ok(SYSTEM_DIR.into()), |dir| absolute("--dir", dir))?;
        Ok(Self { base, is_private: dir.is_some() })
    }

    pub fn data_dir(&self, role: MemberRole) -> PathBuf {
        self.base.join(role.as_str())
    }

    pub fn ceph_dir(&self) -> CephDir {
        CephDir::beside(&self.data_dir(MemberRole::Agent))
    }

    /// Whether the agent mounts LUNs.
    pub fn has_luns(&self) -> bool {
        self.data_dir(MemberRole::Agent).join(bellwether_types::lun::CONFIG_FILE).exists()
    }

    pub fn default_storage(&self) -> PathBuf {
        self.base.join("storage")
    }

    /// The agent's runtime directory when `--dir` is given.
    pub fn runtime_dir(&self) -> PathBuf {
        self.base.join("run")
    }

    /// The marker file that exists from the first change until the host is fully set up.
    pub fn unfinished_mark(&self) -> PathBuf {
        self.base.join("unfinished")
    }

    /// The command line `bell VERB`, with `--dir` if the user chose the directory with that option.
    pub fn command(&self, verb: &str) -> String {
        if self.is_private {
            format!("bell {verb} --dir {}", shell_word(&self.base))
        } else {
            format!("bell {verb}")
        }
    }

    fn member(&self, role: MemberRole) -> Result<Option<MemberConfig>, Failure> {
        match MemberConfig::load(&self.data_dir(role)) {
            Ok(member) => Ok(Some(member)),
            Err(MemberError::NotAMember { .. }) => Ok(None),
            Err(_) if !self.is_private && !is_root() => Err(needs_root()),
            Err(error) => Err(member_failure(&error)),
        }
    }
}

/// This host as it was when the command began, with the defaults filled in.
pub struct Host {
    pub layout: Layout,
    pub name: String,
    pub address: IpAddr,
    pub controller: Option<MemberConfig>,
    pub agent: Option<MemberConfig>,
    /// Whether an earlier run of the setup began and did not finish.
    pub is_unfinished: bool,
    /// Whether it runs no VMs, and so needs no KVM.
    pub is_witness: bool,
}

impl Host {
    /// Inspects this host. Options that contradict an existing controller or agent are added to `problems`.
    pub fn find(
        args: &HostArgs,
        output: &Output,
        problems: &mut Problems,
    ) -> Result<Self, Failure> {
        let layout = Layout::new(args.dir.as_deref())?;
        let controller = layout.member(MemberRole::Controller)?;
        let agent = layout.member(MemberRole::Agent)?;
        let (name, address) = match agent.as_ref().or(controller.as_ref()) {
            Some(member) => {
                let (name, address) = (args.name.as_ref(), args.address.as_ref());
                problems.check(unchanged("--name", name, &member.name, NAME_REMEDY));
                problems.check(unchanged("--address", address, &member.address, ADDRESS_REMEDY));
                (member.name.clone(), member.address)
            }
            None => (
                args.name.clone().map_or_else(host_name, Ok)?,
                args.address.unwrap_or_else(|| default_address(output)),
            ),
        };
        let is_unfinished = layout.unfinished_mark().exists();
        Ok(Self {
            is_witness: layout.ceph_dir().is_witness(),
            layout,
            name,
            address,
            controller,
            agent,
            is_unfinished,
        })
    }

    pub const fn member(&self, role: MemberRole) -> Option<&MemberConfig> {
        match role {
            MemberRole::Controller => self.controller.as_ref(),
            MemberRole::Agent => self.agent.as_ref(),
        }
    }

    /// Whether nothing is left to do for these roles but to start their services.
    pub fn is_finished(&self, roles: &[MemberRole]) -> bool {
        !self.is_unfinished && roles.iter().all(|role| self.member(*role).is_some())
    }
}

const NAME_REMEDY: &str = "omit --name; it cannot be changed while the host is in a cluster";
const ADDRESS_REMEDY: &str = "omit --address; to change it, see `bell node set-address --help`";

fn unchanged<T>(option: &str, given: Option<&T>, present: &T, remedy: &str) -> Result<(), Failure>
where
    T: PartialEq + std::fmt::Display,
{
    match given.filter(|given| *given != present) {
        None => Ok(()),
        Some(given) => Err(conflict(
            format!("this host is already set up with {option} {present}, not {given}"),
            remedy.to_owned(),
        )),
    }
}

fn default_address(output: &Output) -> IpAddr {
    address::of_default_route().unwrap_or_else(|| {
        output.warning(
            "No default route was found (see `ip route`), so this host uses 127.0.0.1, which other \
             hosts cannot reach. Choose another with --address, or see `bell node set-address --help`.",
        );
        Ipv4Addr::LOCALHOST.into()
    })
}

/// Makes an option's path absolute, because the services have a different working directory.
pub fn absolute(option: &str, path: &Path) -> Result<PathBuf, Failure> {
    check_path(option, path)?;
    let full = std::path::absolute(path).map_err(|error| io_failure("find", path, &error))?;
    // Remove any trailing slash, so that two spellings of a directory compare equal as text.
    Ok(full.components().collect())
}

pub fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

pub fn needs_root() -> Failure {
    Failure::new(Exit::Forbidden, format!("only root can set up the services in {SYSTEM_DIR}"))
        .remedy(
            "run the command with sudo, or keep everything in a directory of yours with --dir DIR",
        )
}
