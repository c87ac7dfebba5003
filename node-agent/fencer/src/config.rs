//! `fencer.toml`. Every setting has a default, and the watchdog is disabled by default.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bellwether_input::{SyntaxError, from_toml, locate, read_text};
use bellwether_types::text::excerpt;
use serde::Deserialize;

/// The settings of one fencer.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct FencerConfig {
    /// The agent's runtime directory.
    pub runtime_dir: PathBuf,
    /// The directory for state that survives a reboot: the result of the last watchdog test (`bellwether-fencer
    /// drill`).
    pub state_dir: PathBuf,
    /// Whether to arm the watchdog. It resets the host if VMs under the lease arbiter keep running after the node has
    /// lost its lease. VMs under the storage arbiter do not need it.
    pub watchdog: bool,
    pub watchdog_device: PathBuf,
    /// The watchdog's timeout, called Twd in the timing formulas. The device may choose a different timeout, which is
    /// read back and reported.
    pub watchdog_s: u32,
    /// Whether to accept the kernel's software watchdog. It cannot reset the host if the kernel hangs, so it never
    /// provides a fence proof.
    pub software_watchdog: bool,
    /// Whether to trust a watchdog as a fence proof even if `bellwether-fencer drill` has not shown that it resets this
    /// host.
    pub untried_watchdog: bool,
    /// The pet period, P: for how long after a lease renewal the leader permits the fencer to pet the watchdog. A
    /// permission whose deadline is more than P ahead is invalid.
    pub pet_ms: u64,
    /// How long a VMM may take to pause its guest after its lease has expired. After that, the VMM is killed.
    pub stop_ms: u64,
    /// Real-time priority (SCHED_RR), 1 to 99.
    pub priority: u8,
}

impl Default for FencerConfig {
    fn default() -> Self {
        Self {
            runtime_dir: "/run/bellwether".into(),
            state_dir: "/var/lib/bellwether/fencer".into(),
            watchdog: false,
            watchdog_device: "/dev/watchdog".into(),
            watchdog_s: 5,
            software_watchdog: false,
            untried_watchdog: false,
            pet_ms: 1_000,
            stop_ms: 1_000,
            priority: 50,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("read `{}`: {source}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    #[error("`{}`: {source}", path.display())]
    Parse { path: PathBuf, source: SyntaxError },
    #[error("`{}`: `{setting}` is {value}; {expected}", path.display())]
    Value { path: PathBuf, setting: &'static str, value: String, expected: &'static str },
}

impl FencerConfig {
    /// Reads the settings; without a file they are the defaults.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let path = locate(path);
        let path = path.as_path();
        match read_text(path) {
            Ok(text) => Self::parse(&text, path),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Self::default()),
            Err(source) => Err(ConfigError::Read { path: path.into(), source }),
        }
    }

    fn parse(text: &str, path: &Path) -> Result<Self, ConfigError> {
        let config: Self =
            from_toml(text).map_err(|source| ConfigError::Parse { path: path.into(), source })?;
        config.check(path)?;
        Ok(config)
    }

    fn check(&self, path: &Path) -> Result<(), ConfigError> {
        let refuse = |setting, value: u64, expected| {
            let (path, value) = (path.to_owned(), value.to_string());
            Err(ConfigError::Value { path, setting, value, expected })
        };
        if !(1..=600).contains(&self.watchdog_s) {
            return refuse("watchdog_s", self.watchdog_s.into(), "use a value from 1 to 600");
        }
        if !(100..=60_000).contains(&self.pet_ms) {
            return refuse("pet_ms", self.pet_ms, "use a value from 100 to 60000");
        }
        if self.pet_ms >= u64::from(self.watchdog_s) * 1000 {
            let expected =
                "use a value shorter than watchdog_s, because pets can be that far apart";
            return refuse("pet_ms", self.pet_ms, expected);
        }
        if !(100..=60_000).contains(&self.stop_ms) {
            return refuse("stop_ms", self.stop_ms, "use a value from 100 to 60000");
        }
        if !(1..=99).contains(&self.priority) {
            return refuse("priority", self.priority.into(), "use a value from 1 to 99");
        }
        for (setting, value) in [("runtime_dir", &self.runtime_dir), ("state_dir", &self.state_dir)]
        {
            if !value.is_absolute() {
                let (value, expected) = (excerpt(&value.to_string_lossy()), "use an absolute path");
                return Err(ConfigError::Value { path: path.into(), setting, value, expected });
            }
        }
        Ok(())
    }

    /// The interval between two iterations of the fencer's loop. It is short enough that the fencer sees each of the
    /// agent's permissions to pet the watchdog before that permission expires.
    pub fn tick(&self) -> Duration {
        Duration::from_millis((self.pet_ms / 4).clamp(25, 250))
    }

    /// The fencer's own directory.
    pub fn directory(&self) -> PathBuf {
        self.runtime_dir.join("fencer")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<FencerConfig, ConfigError> {
        FencerConfig::parse(text, Path::new("/etc/bellwether/fencer.toml"))
    }

    #[test]
    fn there_is_no_watchdog_by_default() {
        let config = FencerConfig::load(Path::new("/nowhere/fencer.toml")).unwrap();
        assert_eq!(config, FencerConfig::default());
        assert!(!config.watchdog && !config.software_watchdog);
    }

    /// The installed file lists the defaults as comments. Uncommenting them must give the same configuration.
    #[test]
    fn installed_config_file_lists_the_defaults() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/config/fencer.toml");
        let text = std::fs::read_to_string(path).unwrap();
        assert_eq!(parse(&text).unwrap(), FencerConfig::default());
        let settings = text.lines().filter_map(|line| line.strip_prefix("# "));
        let settings: Vec<&str> = settings.filter(|line| line.contains(" = ")).collect();
        assert_eq!(settings.len(), 10, "{settings:?}");
        assert_eq!(parse(&settings.join("\n")).unwrap(), FencerConfig::default());
    }

    #[test]
    fn invalid_value_error_names_the_setting_and_the_fix() {
        for (text, part) in [
            ("watchdog_s = 0", "`watchdog_s` is 0; use a value from 1"),
            ("pet_ms = 5000", "`pet_ms` is 5000; use a value shorter than watchdog_s"),
            ("priority = 100", "`priority` is 100"),
            ("runtime_dir = \"run\"", "absolute"),
            ("pet_mss = 1", "pet_mss"),
        ] {
            let refused = parse(text).unwrap_err().to_string();
            assert!(refused.contains(part), "{text}: {refused}");
        }
    }

    #[test]
    fn a_file_saved_on_windows_is_found_and_read() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("fencer.TOML");
        let text = "\u{feff}# Armed\r\nwatchdog = true\r\n";
        std::fs::write(&path, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>())
            .unwrap();
        assert!(FencerConfig::load(&path.with_extension("toml")).unwrap().watchdog);
    }
}
