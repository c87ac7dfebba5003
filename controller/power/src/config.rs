//! The settings file of a fence device. It contains secrets, so only its owner may read it.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bellwether_input::{SyntaxError, from_toml, read_text};
use bellwether_types::text::{excerpt, shell_word};
use serde::Deserialize;

use crate::parameters::Parameters;

/// The directory in which the fence-agents package installs its agents.
const AGENTS: &str = "/usr/sbin";

/// The settings of one host's fence device.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SwitchConfig {
    /// The name of an agent in /usr/sbin, such as `fence_ipmilan`, or an absolute path.
    pub agent: String,
    /// How long the `off` action may take. This includes the fence agent's own wait until the host is off.
    #[serde(default = "off_ms")]
    pub off_ms: u64,
    /// How long one `status` may take.
    #[serde(default = "status_ms")]
    pub status_ms: u64,
    /// How long the status may still be *on* after a successful `off`.
    #[serde(default = "confirm_ms")]
    pub confirm_ms: u64,
    /// The parameters that are passed to the fence agent.
    #[serde(default)]
    pub parameters: Parameters,
}

fn off_ms() -> u64 {
    40_000
}
fn status_ms() -> u64 {
    10_000
}
fn confirm_ms() -> u64 {
    5_000
}

#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("read `{}`: {source}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    #[error("`{}`: {source}", path.display())]
    Parse { path: PathBuf, source: SyntaxError },
    #[error("`{}` contains secrets but is readable by other users (mode {mode:o}): chmod 600 \
        {}", path.display(), shell_word(path))]
    Exposed { path: PathBuf, mode: u32 },
    #[error("`{}`: `agent` is `{}`; give a name that begins with fence_, or an absolute path", path.display(), excerpt(agent))]
    Agent { path: PathBuf, agent: String },
    #[error("`{}`: `{name}` is {value}; give 100 to 600000", path.display())]
    Time { path: PathBuf, name: &'static str, value: u64 },
}

impl SwitchConfig {
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let read = |source| ConfigError::Read { path: path.into(), source };
        // Read before checking the mode, so that the error for a directory or a device does not suggest `chmod`.
        let text = read_text(path).map_err(read)?;
        let mode = std::fs::metadata(path).map_err(read)?.mode() & 0o777;
        if mode & 0o077 != 0 {
            return Err(ConfigError::Exposed { path: path.into(), mode });
        }
        Self::parse(&text, path)
    }

    fn parse(text: &str, path: &Path) -> Result<Self, ConfigError> {
        let config: Self = from_toml(text).map_err(|source| {
            // Leave the offending line out of the error, because it may hold a password.
            ConfigError::Parse { path: path.into(), source: source.without_line() }
        })?;
        let is_name = config.agent.starts_with("fence_") && !config.agent.contains('/');
        if !is_name && !Path::new(&config.agent).is_absolute() {
            return Err(ConfigError::Agent { path: path.into(), agent: config.agent });
        }
        let times = [
            ("off_ms", config.off_ms),
            ("status_ms", config.status_ms),
            ("confirm_ms", config.confirm_ms),
        ];
        match times.into_iter().find(|(_, ms)| !(100..=600_000).contains(ms)) {
            Some((name, value)) => Err(ConfigError::Time { path: path.into(), name, value }),
            None => Ok(config),
        }
    }

    /// The path of the fence agent's program. If the setting `agent` is an absolute path, it is used unchanged.
    pub fn program(&self) -> PathBuf {
        Path::new(AGENTS).join(&self.agent)
    }

    pub fn off_timeout(&self) -> Duration {
        Duration::from_millis(self.off_ms)
    }
    pub fn status_timeout(&self) -> Duration {
        Duration::from_millis(self.status_ms)
    }
    pub fn confirm(&self) -> Duration {
        Duration::from_millis(self.confirm_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    fn parse(text: &str) -> Result<SwitchConfig, ConfigError> {
        SwitchConfig::parse(text, Path::new("n2.toml"))
    }

    #[test]
    fn agent_name_resolves_to_the_agents_directory() {
        let config = parse("agent = \"fence_ipmilan\"\n[parameters]\nip = \"10.0.9.2\"\n").unwrap();
        assert_eq!(config.program(), Path::new("/usr/sbin/fence_ipmilan"));
        assert_eq!(parse("agent = \"/opt/it\"").unwrap().program(), Path::new("/opt/it"));
        for agent in ["sh", "fence_x/../sh", "../fence_x"] {
            let refused = parse(&format!("agent = \"{agent}\"")).unwrap_err();
            assert!(matches!(refused, ConfigError::Agent { .. }), "{refused}");
        }
        assert!(matches!(parse("agent = \"fence_x\"\noff_ms = 9"), Err(ConfigError::Time { .. })));
    }

    #[test]
    fn a_file_that_others_may_read_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("n2.toml");
        std::fs::write(&path, "agent = \"fence_dummy\"").unwrap();
        for (mode, taken) in [(0o644, false), (0o640, false), (0o600, true)] {
            std::fs::set_permissions(&path, PermissionsExt::from_mode(mode)).unwrap();
            assert_eq!(SwitchConfig::load(&path).is_ok(), taken, "{mode:o}");
        }
    }

    #[test]
    fn a_parse_error_does_not_reveal_a_password() {
        let refused =
            parse("agent = \"fence_x\"\n[parameters]\npassword = hunter22\n").unwrap_err();
        assert!(!refused.to_string().contains("hunter22"), "{refused}");
    }

    #[test]
    fn a_file_saved_on_windows_is_read() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().to_owned();
        let text = "\u{feff}agent = 'fence_x'\r\noff_ms = 900\r\n";
        std::fs::write(&path, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>())
            .unwrap();
        assert_eq!(SwitchConfig::load(&path).unwrap().off_ms, 900);
    }
}
