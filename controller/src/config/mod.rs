//! `controller.toml` in the data directory: optional, with a default for everything.

pub mod web;

use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bellwether_core::Timing;
use bellwether_core::config::TimingError;
use bellwether_input::{SyntaxError, from_toml, locate, read_text};
use bellwether_proxy::ProxySettings;
use bellwether_raft::Timers;
use bellwether_types::{WatchdogTiming, WatchdogTimingError};
use serde::Deserialize;

use self::web::WebConfig;

/// The file's name in a data directory.
pub const CONFIG_FILE: &str = "controller.toml";

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ControllerConfig {
    /// Keeps the cluster version from rising above this, so that the controllers can still be rolled back.
    pub max_cluster_version: Option<NonZeroU32>,
    pub timing: Timing,
    /// The `[watchdog]` section. Without it the default timing applies, if that is compatible with `lease_ms`.
    pub watchdog: Option<WatchdogTiming>,
    pub raft: RaftTimers,
    pub web: WebConfig,
    pub proxy: ProxySettings,
}

/// Raft's timers, in milliseconds.
#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RaftTimers {
    pub heartbeat_ms: u64,
    pub election_ms_min: u64,
    pub election_ms_max: u64,
}

impl Default for RaftTimers {
    fn default() -> Self {
        Self { heartbeat_ms: 200, election_ms_min: 1_000, election_ms_max: 2_000 }
    }
}

impl RaftTimers {
    pub fn timers(&self) -> Timers {
        Timers {
            heartbeat_interval: Duration::from_millis(self.heartbeat_ms),
            election_timeout_min: Duration::from_millis(self.election_ms_min),
            election_timeout_max: Duration::from_millis(self.election_ms_max),
            ..Timers::default()
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("read {path}: {source}")]
    Read { path: PathBuf, source: std::io::Error },
    #[error("{path}: {source}")]
    Parse { path: PathBuf, source: SyntaxError },
    #[error("{path}: {source}")]
    Timing { path: PathBuf, source: TimingError },
    #[error("{path}: {source}")]
    Watchdog { path: PathBuf, source: Box<WatchdogTimingError> },
    #[error("{path}: [web]: {problem}")]
    Web { path: PathBuf, problem: web::WebConfigError },
}

impl ControllerConfig {
    /// Reads the file if it exists, and validates the constraints between its values.
    pub fn load(data_dir: &Path) -> Result<Self, ConfigError> {
        let path = locate(&data_dir.join(CONFIG_FILE));
        let text = match read_text(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
            Err(source) => return Err(ConfigError::Read { path, source }),
        };
        Self::parse(&text, &path)
    }

    fn parse(text: &str, path: &Path) -> Result<Self, ConfigError> {
        let path = path.to_path_buf();
        let config: Self =
            from_toml(text).map_err(|source| ConfigError::Parse { path: path.clone(), source })?;
        if let Err(source) = config.timing.validate() {
            return Err(ConfigError::Timing { path, source });
        }
        if let Err(problem) = config.web.validate() {
            return Err(ConfigError::Web { path, problem });
        }
        match config.watchdog.map(|watchdog| watchdog.validate(config.timing.lease_ms)) {
            Some(Err(source)) => Err(ConfigError::Watchdog { path, source: Box::new(source) }),
            Some(Ok(())) | None => Ok(config),
        }
    }

    /// The timing of the `watchdog` fence proof. `None` if it is not configured and the defaults do not fit the lease.
    pub fn watchdog_timing(&self) -> Option<WatchdogTiming> {
        if self.watchdog.is_some() {
            return self.watchdog;
        }
        let default = WatchdogTiming::default();
        let fits = default.validate(self.timing.lease_ms).is_ok();
        if fits { Some(default) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<ControllerConfig, ConfigError> {
        ControllerConfig::parse(text, Path::new("controller.toml"))
    }

    #[test]
    fn an_empty_file_gives_defaults_and_errors_name_their_location() {
        assert_eq!(parse("").unwrap().timing, Timing::default());
        let unknown = parse("[timing]\nleese_ms = 3\n").unwrap_err().to_string();
        assert!(unknown.contains("leese_ms"), "{unknown}");
        let proxy = parse("[proxy]\nurl = \"http://ann:hunter2@proxy\"\n").unwrap_err().to_string();
        assert!(proxy.contains("HOST:PORT") && !proxy.contains("hunter2"), "{proxy}");
        let breaks = parse("[timing]\nlease_ms = 9000\n").unwrap_err().to_string();
        assert!(breaks.contains("suspect_after_ms"), "{breaks}");
    }

    #[test]
    fn unsafe_watchdog_timing_is_refused_and_defaults_apply_only_if_they_fit() {
        let short = parse("[watchdog]\nwait_ms = 8000\n").unwrap_err().to_string();
        assert!(short.contains("W >= (1+d) * max(") && short.contains("8924"), "{short}");
        assert_eq!(parse("").unwrap().watchdog_timing(), Some(WatchdogTiming::default()));
        let slow = parse("[timing]\nlease_ms = 6000\nsuspect_after_ms = 4000\n").unwrap();
        assert_eq!(slow.watchdog_timing(), None);
    }

    #[test]
    fn a_file_saved_on_windows_is_found_and_read() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("controller.TOML");
        let text = "\u{feff}[raft]\r\nheartbeat_ms = 150\r\n";
        std::fs::write(&path, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>())
            .unwrap();
        assert_eq!(ControllerConfig::load(directory.path()).unwrap().raft.heartbeat_ms, 150);
    }
}
