//! `member.toml`: this member's identity, and the addresses of the controllers.

use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};

use bellwether_input::{from_toml, read_text};
use bellwether_pki::{IdentityFiles, Role};
use bellwether_types::spec::NAME_LEN_MAX;
use bellwether_types::text::{excerpt, shell_word};
use bellwether_types::{ClusterId, MemberRole, NodeId, Ports};
use serde::{Deserialize, Serialize};

use crate::MemberError;
use crate::files::write_atomic;

/// The name of the configuration in a data directory.
pub const MEMBER_FILE: &str = "member.toml";

/// A controller that this member can contact.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KnownController {
    pub id: NodeId,
    pub name: String,
    pub address: IpAddr,
    #[serde(default)]
    pub ports: Ports,
}

impl KnownController {
    /// The address at which the controller serves administrators and nodes.
    pub const fn api_addr(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.ports.api)
    }

    /// The address at which the controller serves the other controllers.
    pub const fn raft_addr(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.ports.raft)
    }

    /// The address at which the controller serves joining hosts.
    pub const fn join_addr(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.ports.join)
    }
}

/// A member's configuration at start-up, before it has contacted the cluster.
///
/// The replicated state is authoritative. This is only enough to find the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberConfig {
    pub cluster_id: ClusterId,
    pub cluster_name: String,
    /// The number of the host. A controller and an agent on one host share it.
    pub id: NodeId,
    pub name: String,
    pub role: MemberRole,
    /// The address at which other hosts reach this one, and on which this member listens.
    pub address: IpAddr,
    /// The cluster's shared storage, absolute, the same path on every host.
    pub storage: PathBuf,
    /// The first controller of a new cluster: it may start Raft with itself as the only voter.
    #[serde(default)]
    pub bootstrap: bool,
    #[serde(default)]
    pub ports: Ports,
    /// The controllers known when this was written. A controller's list may include itself.
    #[serde(default)]
    pub controllers: Vec<KnownController>,
}

impl MemberConfig {
    /// Reads and checks `member.toml` of a data directory.
    pub fn load(data_dir: &Path) -> Result<Self, MemberError> {
        let path = data_dir.join(MEMBER_FILE);
        let text = read_text(&path).map_err(|source| {
            if source.kind() == std::io::ErrorKind::NotFound {
                MemberError::NotAMember { data_dir: data_dir.to_path_buf() }
            } else {
                MemberError::io("read", &path, source)
            }
        })?;
        let config: Self = from_toml(&text).map_err(|error| MemberError::BadConfig {
            path: path.clone(),
            reason: error.to_string(),
        })?;
        match config.problem() {
            Some(reason) => Err(MemberError::BadConfig { path, reason }),
            None => Ok(config),
        }
    }

    /// Writes `member.toml` so that a crash leaves the old file or the new one, never a part.
    pub fn save(&self, data_dir: &Path) -> Result<(), MemberError> {
        write_atomic(&data_dir.join(MEMBER_FILE), self.to_toml()?.as_bytes(), 0o600)
    }

    /// The command that starts this member, to show to the operator who created it.
    pub fn start_command(&self, data_dir: &Path) -> String {
        let role = self.role.as_str();
        // For the data directory of the packaged systemd unit, suggest starting that unit. If root started the member
        // by hand there, it would leave files that the unit's user cannot write.
        if data_dir == Path::new("/var/lib/bellwether").join(role) {
            format!("systemctl start bellwether-{role}")
        } else {
            format!("bellwether-{role} run --data-dir {}", shell_word(data_dir))
        }
    }

    /// This member's entry in other members' lists of controllers.
    pub fn as_controller(&self) -> KnownController {
        KnownController {
            id: self.id,
            name: self.name.clone(),
            address: self.address,
            ports: self.ports,
        }
    }

    /// For a controller: the address at which it serves administrators and nodes.
    pub const fn api_addr(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.ports.api)
    }

    /// For a controller: the address at which it serves the other controllers.
    pub const fn raft_addr(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.ports.raft)
    }

    /// For a controller: the address at which it serves joining hosts.
    pub const fn join_addr(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.ports.join)
    }

    /// For an agent: the address at which it receives the leader's commands.
    pub const fn agent_addr(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.ports.agent)
    }

    pub(crate) fn to_toml(&self) -> Result<String, MemberError> {
        let body = toml::to_string(self).map_err(|error| MemberError::Internal {
            what: "encode member.toml",
            reason: error.to_string(),
        })?;
        Ok(format!(
            "# Written by Bellwether when this host became a member; see docs/reference/configuration.md.\n{body}"
        ))
    }

    /// Why this configuration is invalid, as a message for the operator.
    pub(crate) fn problem(&self) -> Option<String> {
        if self.id.0 == 0 {
            return Some("id is 0; members are numbered from 1".into());
        }
        if let Err(reason) = check_name(&self.name) {
            return Some(reason.to_string());
        }
        if !self.storage.is_absolute() {
            let storage = excerpt(&self.storage.to_string_lossy());
            return Some(format!("storage `{storage}` is not an absolute path"));
        }
        if self.bootstrap && self.role != MemberRole::Controller {
            return Some("bootstrap is set, but only a controller can start a cluster".into());
        }
        if self.controllers.is_empty() {
            return Some("controllers is empty, so this member could not find its cluster".into());
        }
        match check_address(self.address) {
            Ok(()) => self.ports.problem(),
            Err(error) => Some(error.to_string()),
        }
    }
}

/// Reads a member's configuration and its identity, and checks that they belong to the same member.
pub fn open_member(data_dir: &Path) -> Result<(MemberConfig, IdentityFiles), MemberError> {
    let config = MemberConfig::load(data_dir)?;
    let files =
        IdentityFiles::load(data_dir).map_err(MemberError::pki("read the member's identity"))?;
    let holder = files.identity();
    let written = (config.cluster_id, Role::from(config.role), config.id.0, config.name.as_str());
    if (holder.cluster, holder.role, holder.id, holder.name.as_str()) != written {
        return Err(MemberError::BadConfig {
            path: data_dir.join(MEMBER_FILE),
            reason: format!(
                "it describes {} `{}` with number {}, but the certificate in the same directory \
                 belongs to {holder} with number {}",
                config.role, config.name, config.id, holder.id
            ),
        });
    }
    Ok((config, files))
}

/// A name that [`check_name`] refuses.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "the name `{}` is invalid; use 1 to {NAME_LEN_MAX} letters, digits and hyphens, starting with a letter or digit, \
     not digits alone",
    excerpt(.name)
)]
pub struct InvalidName {
    name: String,
}

impl From<InvalidName> for MemberError {
    fn from(error: InvalidName) -> Self {
        Self::Refused(error.to_string())
    }
}

/// Checks the name of a host or a cluster, which becomes part of certificates and file names.
pub fn check_name(name: &str) -> Result<(), InvalidName> {
    let mut chars = name.chars();
    let good = name.len() <= NAME_LEN_MAX
        && chars.next().is_some_and(|c| c.is_ascii_alphanumeric())
        && chars.all(|c| c.is_ascii_alphanumeric() || c == '-')
        && !name.chars().all(|c| c.is_ascii_digit());
    if good {
        Ok(())
    } else {
        // A name of digits only would be taken for a node's number.
        Err(InvalidName { name: name.to_owned() })
    }
}

/// An unspecified or multicast address.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("other hosts cannot reach the address {0}; give this host's own IP address")]
pub struct UnreachableAddress(IpAddr);

/// Refuses an unspecified or multicast address, at which other hosts could not reach this one.
pub(crate) fn check_address(address: IpAddr) -> Result<(), UnreachableAddress> {
    if address.is_unspecified() || address.is_multicast() {
        return Err(UnreachableAddress(address));
    }
    Ok(())
}

/// Checks this host's name, address and ports, before anything is created.
pub fn check_place(name: &str, address: IpAddr, ports: &Ports) -> Result<(), MemberError> {
    check_name(name)?;
    check_address(address).map_err(|error| MemberError::Refused(error.to_string()))?;
    match ports.problem().or_else(|| missing_here(address)) {
        Some(reason) => Err(MemberError::Refused(reason)),
        None => Ok(()),
    }
}

/// Checks that this host has `address`, by binding an ephemeral port on it. Returns the problem, if there is one.
fn missing_here(address: IpAddr) -> Option<String> {
    let error = TcpListener::bind((address, 0)).err()?;
    Some(format!(
        "this host cannot listen on the address {address}: {error}; give one of its addresses \
         (see `ip address`) that the other hosts can reach"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(crate) fn config() -> MemberConfig {
        let controller = KnownController {
            id: NodeId(1),
            name: "alpha".into(),
            address: "10.0.0.1".parse().unwrap(),
            ports: Ports::default(),
        };
        MemberConfig {
            cluster_id: "01890a5d-ac96-774b-bcce-b302099a8057".parse().unwrap(),
            cluster_name: "lab".into(),
            id: NodeId(2),
            name: "beta".into(),
            role: MemberRole::Agent,
            address: "10.0.0.2".parse().unwrap(),
            storage: "/srv/bellwether".into(),
            bootstrap: false,
            ports: Ports::default(),
            controllers: vec![controller],
        }
    }

    #[test]
    fn saved_files_load_unchanged_and_no_temporary_file_remains() {
        let dir = tempfile::tempdir().unwrap();
        config().save(dir.path()).unwrap();
        assert_eq!(MemberConfig::load(dir.path()).unwrap(), config());
        let names: Vec<_> =
            std::fs::read_dir(dir.path()).unwrap().map(|e| e.unwrap().file_name()).collect();
        assert_eq!(names, ["member.toml"], "no temporary file stays behind");
    }

    #[test]
    fn a_member_in_the_packaged_directory_is_started_with_systemctl() {
        let start = |dir: &str| config().start_command(Path::new(dir));
        assert_eq!(start("/var/lib/bellwether/agent"), "systemctl start bellwether-agent");
        assert_eq!(start("/tmp/agent"), "bellwether-agent run --data-dir /tmp/agent");
    }

    #[test]
    fn the_error_for_an_address_that_the_host_lacks_suggests_set_address() {
        let mut config = MemberConfig { address: "192.0.2.77".parse().unwrap(), ..config() };
        let error = config.require_address(Path::new("/data")).unwrap_err().to_string();
        assert!(error.contains("`bell node set-address NEW_IP --data-dir /data`"), "{error}");
        assert!(config.set_address("192.0.2.78".parse().unwrap()).is_err());
        config.set_address("127.0.0.1".parse().unwrap()).unwrap();
        config.require_address(Path::new("/data")).unwrap();
    }

    #[test]
    fn an_unknown_controller_name_is_an_error_on_an_agent_and_a_warning_on_a_controller() {
        let first = MemberConfig { role: MemberRole::Controller, name: "c1".into(), ..config() };
        let agent = MemberConfig { controllers: vec![first.as_controller()], ..config() };
        let check = |text: &str, member: &MemberConfig| {
            text.parse::<crate::ControllerAddress>().unwrap().check_known(&[member])
        };
        assert_eq!(check("c1=10.0.0.9", &agent).unwrap(), None);
        let error = check("cl=10.0.0.9", &agent).unwrap_err().to_string();
        assert!(error.contains("no controller `cl`, only c1"), "{error}");
        assert!(check("c2=10.0.0.9", &first).unwrap().unwrap().contains("`c2`"));
    }

    #[test]
    fn a_missing_file_says_how_to_become_a_member() {
        let dir = tempfile::tempdir().unwrap();
        let error = MemberConfig::load(dir.path()).unwrap_err();
        assert!(matches!(error, MemberError::NotAMember { .. }));
        assert!(error.to_string().contains(&dir.path().display().to_string()));
        assert!(error.remedy().is_some());
    }

    #[test]
    fn unknown_keys_and_impossible_values_are_refused_by_file_and_field() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(MEMBER_FILE);
        let good = config().to_toml().unwrap();
        for (bad, word) in [
            (format!("colour = 1\n{good}"), "colour"),
            (good.replace("id = 2", "id = 0"), "id is 0"),
            (good.replace("/srv/bellwether", "srv"), "absolute"),
            (good.replace("role = \"agent\"", "role = \"admin\""), "admin"),
            (good.replace("bootstrap = false", "bootstrap = true"), "bootstrap"),
            (good.replace("agent = 7410", "agent = 7400"), "7400"),
            (good.replace("agent = 7410", "agent = 0"), "port is 0"),
            (good.replace("10.0.0.2", "0.0.0.0"), "0.0.0.0"),
            (good.replace("\"beta\"", "\"../x\""), "../x"),
            (good.replace("\"beta\"", "\"17\""), "17"),
        ] {
            assert_ne!(bad, good, "{word}");
            std::fs::write(&path, bad).unwrap();
            let text = MemberConfig::load(dir.path()).unwrap_err().to_string();
            assert!(text.contains("member.toml") && text.contains(word), "{word}: {text}");
        }
    }
}
