//! `agent.toml`. Every setting has a default, so the file is optional.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bellwether_input::{SyntaxError, from_toml, read_text};
use bellwether_proxy::ProxySettings;
use bellwether_types::BootId;
use bellwether_types::network::Cidr;
use bellwether_types::text::excerpt;
use serde::Deserialize;

use crate::host_commands::{self, CommandConfig};

/// The file name of the VMM's executable, which is searched for next to the agent's and in PATH.
const VMM_NAME: &str = "bellwether-vmm";

/// The settings of one agent.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AgentConfig {
    /// The VMM's executable. Default: beside the agent's own, else in PATH.
    pub vmm: Option<PathBuf>,
    /// The cgroup of the VMMs, as a directory. Default: the agent's own.
    #[serde(skip)]
    pub guests_group: Option<PathBuf>,
    /// The directory for this boot's sockets, lease pages, logs and floors. It must be emptied by a reboot (as /run
    /// is), and its path must be short, because socket addresses are limited to 107 bytes.
    pub runtime_dir: PathBuf,
    /// The memory that is reserved for the host, and not available to VMs.
    pub memory_reserve_mib: u64,
    /// The memory that is available to VMs. Default: the host's memory minus `memory_reserve_mib`.
    pub memory_mib: Option<u64>,
    /// vCPUs allowed per host CPU.
    pub vcpu_overcommit: u32,
    /// Whether VMMs and data movers are jailed, if this host can do that.
    pub jail: bool,
    /// Whether a VM that fits one NUMA node is bound to one.
    pub numa: bool,
    /// The file from which these settings were read.
    #[serde(skip)]
    pub file: Option<PathBuf>,
    /// Whether a failover on NFS may fence the old runner by changing the owner of the VM's files. This applies only to
    /// storages that have passed the ownership probe.
    pub owner_fencing: bool,
    /// Whether the agent may set up managed networks and firewalls on this host.
    pub manage_networks: bool,
    /// Where the boot id is read. Several nodes on one kernel each need a file of their own.
    pub boot_id_path: PathBuf,
    /// The interval between lease renewals. Default: a sixth of the lease, so that one lost renewal does not make the
    /// node look failed.
    pub renew_interval_ms: Option<u64>,
    /// The interval between polls of a VMM's status.
    pub status_interval_ms: u64,
    /// Multiplies the timeouts of VMM calls, for very slow hosts.
    pub patience: u32,
    /// How long this node must be isolated from the controllers before it hands its VMs over: it seals them on the
    /// shared storage, so that other nodes resume them. 0 disables handover.
    pub handover_after_ms: u64,
    /// How long a VMM may neither answer nor run before it is killed, so that its VM restarts. 0 never kills it.
    pub kill_hung_after_ms: u64,
    /// The first and last TCP port for incoming migrations over the network. Each migration uses one.
    pub migration_ports: [u16; 2],
    /// How many connections an incoming migration may use. 0 chooses by the number of CPUs.
    pub migration_streams: u32,
    /// Whether this node's data movers exchange replicated disk data straight with those of the other site.
    pub direct_replication: bool,
    /// The first and last TCP port for that. Each replication that this node receives uses one.
    pub replication_ports: [u16; 2],
    /// The Ceph user that evicts the clients of failed nodes, without `client.`.
    pub ceph_user: String,
    /// The keyring of `ceph_user`. Default: where `ceph` looks for it.
    pub ceph_keyring: Option<PathBuf>,
    /// Ceph's configuration file. Default: where `ceph` looks for it.
    pub ceph_conf: Option<PathBuf>,
    /// Whether managed Ceph has short timers, and is told of lost hosts.
    pub ceph_fast_failover: bool,
    /// The commands that `bell cluster maintain --run` can name.
    pub commands: BTreeMap<String, CommandConfig>,
    /// The command that `bell cluster maintain --reboot` runs. Default: `systemctl reboot` if the agent runs as the
    /// packaged systemd unit, and otherwise none.
    pub reboot_command: Option<Vec<String>>,
    /// The proxy for backup repositories on S3, and for imports from URLs.
    pub proxy: ProxySettings,
    /// The loopback and link-local subnets from which the cluster may import files.
    pub download_allow: Vec<String>,
}

impl Default for AgentConfig {
    fn default() -> Self {
        Self {
            vmm: None,
            guests_group: None,
            runtime_dir: "/run/bellwether".into(),
            memory_reserve_mib: 512,
            memory_mib: None,
            vcpu_overcommit: 4,
            jail: true,
            numa: true,
            file: None,
            owner_fencing: true,
            manage_networks: true,
            boot_id_path: "/proc/sys/kernel/random/boot_id".into(),
            renew_interval_ms: None,
            status_interval_ms: 250,
            patience: 1,
            handover_after_ms: 30_000,
            kill_hung_after_ms: bellwether_agent_core::hang::HANG_MS_DEFAULT,
            migration_ports: [7420, 7483],
            migration_streams: 0,
            direct_replication: true,
            replication_ports: [7500, 7755],
            ceph_user: "bellwether".into(),
            ceph_keyring: None,
            ceph_conf: None,
            ceph_fast_failover: true,
            commands: BTreeMap::new(),
            reboot_command: None,
            proxy: ProxySettings::default(),
            download_allow: Vec::new(),
        }
    }
}

/// Why the settings cannot be read or are invalid.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("read `{}`: {source}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    #[error("`{}`: {source}", path.display())]
    Parse { path: PathBuf, source: SyntaxError },
    #[error("`{}`: `{setting}` is {value}; {expected}", path.display())]
    Value { path: PathBuf, setting: &'static str, value: String, expected: &'static str },
    #[error("`{}`: {problem}", path.display())]
    Command { path: PathBuf, problem: host_commands::InvalidCommand },
    #[error(
        "cannot find `{VMM_NAME}` next to `{}` or in PATH; install it or set `vmm` in agent.toml",
        beside.display()
    )]
    NoVmm { beside: PathBuf },
    #[error("`{}` does not contain a boot id: {source}; set `boot_id_path` to a file with one UUID", path.display())]
    BootId { path: PathBuf, source: Box<dyn std::error::Error + Send + Sync> },
}

impl AgentConfig {
    /// Reads the settings; without a file they are the defaults.
    pub fn load(path: Option<&Path>) -> Result<Self, ConfigError> {
        let Some(path) = path else { return Ok(Self::default()) };
        let text =
            read_text(path).map_err(|source| ConfigError::Read { path: path.into(), source })?;
        let config: Self =
            from_toml(&text).map_err(|source| ConfigError::Parse { path: path.into(), source })?;
        config.check(path)?;
        host_commands::check(&config)
            .map_err(|problem| ConfigError::Command { path: path.into(), problem })?;
        Ok(config)
    }

    fn check(&self, path: &Path) -> Result<(), ConfigError> {
        let refuse = |setting, value: String, expected| {
            Err(ConfigError::Value { path: path.into(), setting, value, expected })
        };
        if let Some(text) = self.download_allow.iter().find(|it| it.parse::<Cidr>().is_err()) {
            return refuse("download_allow", excerpt(text), "list subnets such as 127.0.0.1/32");
        }
        if self.vcpu_overcommit == 0 || self.vcpu_overcommit > 64 {
            return refuse(
                "vcpu_overcommit",
                self.vcpu_overcommit.to_string(),
                "use a value from 1 to 64",
            );
        }
        if !(10..=10_000).contains(&self.status_interval_ms) {
            let value = self.status_interval_ms.to_string();
            return refuse("status_interval_ms", value, "use a value from 10 to 10000");
        }
        if let Some(ms) = self.renew_interval_ms
            && !(10..=20_000).contains(&ms)
        {
            return refuse("renew_interval_ms", ms.to_string(), "use a value from 10 to 20000");
        }
        if !(1..=20).contains(&self.patience) {
            return refuse("patience", self.patience.to_string(), "use a value from 1 to 20");
        }
        for (key, ports) in [
            ("migration_ports", self.migration_ports),
            ("replication_ports", self.replication_ports),
        ] {
            if !(1..=ports[1]).contains(&ports[0]) {
                return refuse(
                    key,
                    format!("{ports:?}"),
                    "give the first and the last port, such as [7420, 7483]",
                );
            }
        }
        if self.migration_streams > 16 {
            return refuse(
                "migration_streams",
                self.migration_streams.to_string(),
                "use 1 to 16, or 0 for the default",
            );
        }
        if !(1..=64).contains(&self.ceph_user.len()) || self.ceph_user.starts_with("client.") {
            let expected = "use a name of 1 to 64 bytes, without `client.`";
            return refuse("ceph_user", excerpt(&self.ceph_user), expected);
        }
        if !self.runtime_dir.is_absolute() {
            let value = excerpt(&self.runtime_dir.to_string_lossy());
            return refuse("runtime_dir", value, "use an absolute path");
        }
        Ok(())
    }

    /// The VMM's executable.
    pub fn find_vmm(&self) -> Result<PathBuf, ConfigError> {
        if let Some(vmm) = &self.vmm {
            return Ok(vmm.clone());
        }
        let own = std::env::current_exe().unwrap_or_default();
        let beside = own.with_file_name(VMM_NAME);
        let path = std::env::var_os("PATH").unwrap_or_default();
        let candidates =
            std::iter::once(beside).chain(std::env::split_paths(&path).map(|d| d.join(VMM_NAME)));
        candidates
            .into_iter()
            .find(|candidate| candidate.is_absolute() && candidate.is_file())
            .ok_or(ConfigError::NoVmm { beside: own })
    }

    /// The id of this boot.
    pub fn boot_id(&self) -> Result<BootId, ConfigError> {
        let path = &self.boot_id_path;
        let text =
            read_text(path).map_err(|source| ConfigError::Read { path: path.into(), source })?;
        text.parse()
            .map_err(|source| ConfigError::BootId { path: path.into(), source: Box::new(source) })
    }

    /// The interval between renewals of a lease of this length.
    pub fn renew_interval(&self, lease_ms: u64) -> Duration {
        Duration::from_millis(self.renew_interval_ms.unwrap_or(lease_ms / 6).max(10))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(text: &str) -> Result<AgentConfig, ConfigError> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent.toml");
        std::fs::write(&path, text).unwrap();
        AgentConfig::load(Some(&path))
    }

    #[test]
    fn empty_config_loads_with_defaults() {
        let config = load("").unwrap();
        assert_eq!(config.runtime_dir, Path::new("/run/bellwether"));
        assert_eq!(config.renew_interval(3_000), Duration::from_millis(500));
    }

    #[test]
    fn invalid_settings_are_refused_with_their_cause() {
        for (text, part) in [
            ("runtim_dir = \"/x\"", "unknown field"),
            ("runtime_dir = \"x\"", "absolute"),
            ("vcpu_overcommit = 0", "vcpu_overcommit"),
            ("status_interval_ms = 1", "status_interval_ms"),
            ("patience = 0", "patience"),
            ("migration_ports = [7483, 7420]", "the first and the last port"),
            ("ceph_user = \"client.admin\"", "without `client.`"),
        ] {
            let refused = load(text).unwrap_err().to_string();
            assert!(refused.contains(part), "{text}: {refused}");
        }
    }

    #[test]
    fn a_file_saved_on_windows_is_read() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().to_owned();
        let text = "\u{feff}# Reserve\r\nmemory_reserve_mib = 64\r\n";
        std::fs::write(&path, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>())
            .unwrap();
        assert_eq!(AgentConfig::load(Some(&path)).unwrap().memory_reserve_mib, 64);
    }
}
