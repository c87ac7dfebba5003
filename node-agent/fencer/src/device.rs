//! The watchdog device.
//!
//! ```text
//!   (not open) --open--> armed --write, once per tick--> armed
//!                          |  \--- no write for Twd ---> the host is reset
//!                          |  \--- close, in any way --> still armed
//!                          \--- write `V`, close ------> (not open), unless it is *nowayout*
//! ```
//!
//! Twd is the watchdog's timeout. Opening the device arms it, so the fencer identifies the device through sysfs before
//! it opens it.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bellwether_fencer_kernel::{get_timeout_s, set_timeout_s, support};
use rustix::fs::{OFlags, major, minor};
use serde::{Deserialize, Serialize};

use crate::driver::{Behaviour, Unopened};
use crate::journal::{Level, log};

/// The identity of the kernel's software watchdog (`softdog`).
const SOFTWARE: &str = "Software Watchdog";
const SYSFS: &str = "/sys";

/// The properties of a watchdog.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WatchdogFacts {
    pub device: PathBuf,
    pub identity: String,
    pub firmware_version: u32,
    /// The watchdog's timeout, as read back from the device. The timing formulas call it Twd.
    pub timeout_ms: u64,
    /// Whether the watchdog can never be disarmed; `None` if the kernel does not say.
    pub nowayout: Option<bool>,
    /// Whether the watchdog resets the host even if the kernel hangs.
    pub hardware: bool,
    /// Whether the kernel disarms the watchdog when the fencer exits, for any reason.
    #[serde(default)]
    pub ends_with_fencer: bool,
    /// Whether the watchdog only raises an alarm or does nothing when it expires, so that the host keeps running.
    #[serde(default)]
    pub alarm_only: bool,
}

/// Why a watchdog cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum WatchdogError {
    #[error("{operation} watchdog `{}`: {source}", path.display())]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
    #[error(
        "watchdog `{}` does not exist; load its module (for example iTCO_wdt, sp5100_tco, i6300esb, \
         ipmi_watchdog) with `modprobe`, and at each boot with `systemctl enable bellwether-watchdog@MODULE`, \
         or set `watchdog = false` in fencer.toml",
        path.display()
    )]
    Absent { path: PathBuf },
    #[error("`{}` is not a character device; set `watchdog_device` in fencer.toml", path.display())]
    NotADevice { path: PathBuf },
    #[error(
        "watchdog `{}` is in use by another process; disable systemd's RuntimeWatchdogSec \
         (/etc/systemd/system.conf), the watchdog daemon or sbd",
        path.display()
    )]
    Busy { path: PathBuf },
    #[error(
        "watchdog `{}` is a software watchdog ({identity}), which cannot reset the host if the kernel \
         hangs; load the module of a hardware watchdog, or set `software_watchdog = true` to use it \
         without a fence proof",
        path.display()
    )]
    Software { path: PathBuf, identity: String },
    #[error("watchdog `{}` reports an invalid timeout of {seconds} s", path.display())]
    Senseless { path: PathBuf, seconds: i32 },
    #[error(
        "watchdog `{}` is nowayout: it cannot be disarmed until this host is reset or rebooted",
        path.display()
    )]
    NoWayOut { path: PathBuf },
}

/// An armed watchdog.
#[derive(Debug)]
pub struct Watchdog {
    file: File,
    facts: WatchdogFacts,
}

/// Looks a watchdog up without arming it.
pub fn look_up(path: &Path) -> Result<Unopened, WatchdogError> {
    let metadata = match std::fs::metadata(path) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(WatchdogError::Absent { path: path.into() });
        }
        Err(source) => {
            return Err(WatchdogError::Io { operation: "examine", path: path.into(), source });
        }
    };
    if !metadata.file_type().is_char_device() {
        return Err(WatchdogError::NotADevice { path: path.into() });
    }
    Ok(Unopened::read(Path::new(SYSFS), major(metadata.rdev()), minor(metadata.rdev())))
}

impl Watchdog {
    /// Arms a watchdog and requests `timeout_s`. The device may choose a different timeout.
    pub fn arm(path: &Path, timeout_s: u32, software: bool) -> Result<Self, WatchdogError> {
        let unopened = look_up(path)?;
        if let Some(identity) = unopened.identity.filter(|it| it == SOFTWARE && !software) {
            return Err(WatchdogError::Software { path: path.into(), identity });
        }
        let failed = |operation| {
            move |source: io::Error| WatchdogError::Io { operation, path: path.into(), source }
        };
        let flags = i32::try_from(OFlags::CLOEXEC.bits()).unwrap_or(0);
        let file = match OpenOptions::new().write(true).custom_flags(flags).open(path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                return Err(WatchdogError::Busy { path: path.into() });
            }
            Err(source) => return Err(failed("open")(source)),
        };
        let info = support(&file).map_err(failed("identify"))?;
        let behaviour = Behaviour::of(&info, Path::new(SYSFS));
        if behaviour.can_set_timeout {
            let seconds = i32::try_from(timeout_s).unwrap_or(i32::MAX);
            // Continue after an error, because the watchdog is already armed. It then keeps its own timeout, which is
            // read back below.
            if let Err(error) = set_timeout_s(&file, seconds) {
                log(
                    Level::Warn,
                    format_args!("the watchdog rejected a timeout of {seconds} s: {error}"),
                );
            }
        }
        if behaviour.starts_on_write {
            // With IPMI, this first write also sends the timeout to the BMC, and fails if the driver has found no BMC.
            rustix::io::write(&file, b".").map_err(|error| failed("start")(error.into()))?;
        }
        let seconds = get_timeout_s(&file).map_err(failed("read the timeout of"))?;
        let positive = u64::try_from(seconds).ok().filter(|seconds| *seconds > 0);
        let timeout_ms = positive
            .ok_or_else(|| WatchdogError::Senseless { path: path.into(), seconds })?
            .saturating_mul(1000);
        let facts = WatchdogFacts {
            device: path.into(),
            hardware: info.identity != SOFTWARE,
            ends_with_fencer: !behaviour.has_magic_close && unopened.nowayout != Some(true),
            alarm_only: behaviour.alarm_only,
            identity: info.identity,
            firmware_version: info.firmware_version,
            timeout_ms,
            nowayout: unopened.nowayout,
        };
        Ok(Self { file, facts })
    }

    /// Treats an open file as the watchdog device. Tests pass a pipe.
    pub fn over(file: File, facts: WatchdogFacts) -> Self {
        Self { file, facts }
    }

    pub fn facts(&self) -> &WatchdogFacts {
        &self.facts
    }

    /// Restarts the timer. Any byte except `V` does that.
    pub fn pet(&self) -> Result<(), rustix::io::Errno> {
        rustix::io::write(&self.file, b".").map(drop)
    }

    /// Fails if the watchdog can never be disarmed.
    pub fn may_disarm(&self) -> Result<(), WatchdogError> {
        match self.facts.nowayout {
            Some(true) => Err(WatchdogError::NoWayOut { path: self.facts.device.clone() }),
            _ => Ok(()),
        }
    }

    /// Writes the magic character, so that closing the device disarms the watchdog. After an error the watchdog is
    /// still armed, and must be petted.
    pub fn disarm(&self) -> Result<(), WatchdogError> {
        self.may_disarm()?;
        rustix::io::write(&self.file, b"V").map(drop).map_err(|error| {
            let path = self.facts.device.clone();
            WatchdogError::Io { operation: "disarm", path, source: error.into() }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_that_is_not_a_watchdog_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        std::fs::write(&file, "").unwrap();
        let refused = Watchdog::arm(&file, 5, false).unwrap_err();
        assert!(matches!(refused, WatchdogError::NotADevice { .. }), "{refused}");
        let refused = Watchdog::arm(&dir.path().join("none"), 5, false).unwrap_err();
        assert!(refused.to_string().contains("modprobe"), "{refused}");
        let refused = Watchdog::arm(Path::new("/dev/null"), 5, false).unwrap_err();
        assert!(refused.to_string().starts_with("identify watchdog"), "{refused}");
    }
}
