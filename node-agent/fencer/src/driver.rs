//! Handles watchdog drivers whose real behaviour differs from what they report.
//!
//! `ipmi_watchdog` (`drivers/char/ipmi/ipmi_watchdog.c`) does not use the kernel's watchdog core:
//!
//! - It reports no option bits, yet supports setting the timeout and magic close.
//! - Opening it does not start the timer; the first write does.
//! - It has no entry in `/sys/class/watchdog`. `nowayout` and the timeout's `action` are module parameters.

use std::path::Path;

use bellwether_fencer_kernel::Support;

/// The identity that `ipmi_watchdog` reports.
const IPMI: &str = "IPMI";

/// A watchdog's attributes in sysfs, which can be read without opening it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Unopened {
    pub identity: Option<String>,
    pub nowayout: Option<bool>,
}

impl Unopened {
    /// Looks up the character device with this major and minor number.
    pub(crate) fn read(sysfs: &Path, major: u32, minor: u32) -> Self {
        // `/dev/watchdog` is the same device as `/dev/watchdog0`, unless it belongs to a driver that does not use the
        // kernel's watchdog core.
        let is_misc = (major, minor) == (10, 130);
        let directory = if is_misc {
            sysfs.join("class/watchdog/watchdog0")
        } else {
            sysfs.join(format!("dev/char/{major}:{minor}"))
        };
        match ipmi_nowayout(sysfs) {
            Some(nowayout) if is_misc && !directory.exists() => {
                Self { identity: Some(IPMI.into()), nowayout: Some(nowayout) }
            }
            _ => Self {
                identity: attribute(&directory, "identity"),
                nowayout: attribute(&directory, "nowayout").map(|text| text != "0"),
            },
        }
    }
}

/// How an open watchdog behaves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Behaviour {
    pub can_set_timeout: bool,
    pub has_magic_close: bool,
    /// The timer starts at the first write, not when the device is opened.
    pub starts_on_write: bool,
    /// The host keeps running when the timer expires.
    pub alarm_only: bool,
}

impl Behaviour {
    pub fn of(reported: &Support, sysfs: &Path) -> Self {
        let is_ipmi = reported.identity == IPMI;
        let has_no_action = || ipmi_parameter(sysfs, "action").is_some_and(|it| it == "none");
        Self {
            can_set_timeout: reported.can_set_timeout || is_ipmi,
            has_magic_close: reported.has_magic_close || is_ipmi,
            starts_on_write: is_ipmi,
            alarm_only: reported.is_alarm_only || is_ipmi && has_no_action(),
        }
    }
}

fn ipmi_nowayout(sysfs: &Path) -> Option<bool> {
    ipmi_parameter(sysfs, "nowayout").map(|text| text != "N")
}

fn ipmi_parameter(sysfs: &Path, name: &str) -> Option<String> {
    attribute(&sysfs.join("module/ipmi_watchdog/parameters"), name)
}

fn attribute(directory: &Path, name: &str) -> Option<String> {
    Some(std::fs::read_to_string(directory.join(name)).ok()?.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sysfs(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (name, value) in files {
            let path = root.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, format!("{value}\n")).unwrap();
        }
        root
    }

    fn without_options(identity: &str) -> Support {
        Support {
            identity: identity.into(),
            firmware_version: 1,
            can_set_timeout: false,
            has_magic_close: false,
            is_alarm_only: false,
        }
    }

    #[test]
    fn only_the_ipmi_driver_gets_capabilities_it_does_not_report() {
        let root = sysfs(&[("module/ipmi_watchdog/parameters/action", "reset")]);
        for (identity, does) in [("IPMI", true), ("tqmx86 Watchdog", false)] {
            let expected = Behaviour {
                can_set_timeout: does,
                has_magic_close: does,
                starts_on_write: does,
                alarm_only: false,
            };
            assert_eq!(Behaviour::of(&without_options(identity), root.path()), expected);
        }
    }

    #[test]
    fn a_watchdog_that_does_not_reset_the_host_is_recognised() {
        let root = sysfs(&[("module/ipmi_watchdog/parameters/action", "none")]);
        let alarm_only = |reported| Behaviour::of(&reported, root.path()).alarm_only;
        assert!(alarm_only(without_options("IPMI")));
        assert!(alarm_only(Support { is_alarm_only: true, ..without_options("iamt_wdt") }));
        assert!(!alarm_only(without_options("iTCO_wdt")));
    }

    #[test]
    fn nowayout_is_read_from_the_driver_that_has_the_device() {
        let ipmi = ("module/ipmi_watchdog/parameters/nowayout", "Y");
        let found = |files: &[(&str, &str)], major, minor| {
            let Unopened { identity, nowayout } = Unopened::read(sysfs(files).path(), major, minor);
            (identity.unwrap_or_default(), nowayout)
        };
        assert_eq!(found(&[ipmi], 10, 130), ("IPMI".into(), Some(true)));
        assert_eq!(found(&[(ipmi.0, "N")], 10, 130), ("IPMI".into(), Some(false)));
        assert_eq!(found(&[ipmi], 244, 1), (String::new(), None));
        let core = [
            ipmi,
            ("class/watchdog/watchdog0/identity", "iTCO_wdt"),
            ("class/watchdog/watchdog0/nowayout", "0"),
        ];
        assert_eq!(found(&core, 10, 130), ("iTCO_wdt".into(), Some(false)));
    }
}
