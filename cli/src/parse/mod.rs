//! Parsers for command-line values: sizes, durations, disks, policies and ports.
//!
//! Each subject has its own error type. A variant that has a text has the value that was refused, unless it says
//! otherwise.

mod backup;
mod disk;
mod duration;
mod given_keys;
mod groups;
mod hardware;
mod names;
mod network;
mod nic;
mod size;

pub use bellwether_types::duration::{parse as duration, parse_seconds as whole_seconds};

pub use self::backup::{TimeError, backup_id, first_instant_ms, instant_ms, time_zone};
pub use self::disk::{DiskArg, DiskSource, ManagedDisk, disk, disk_change};
pub use self::duration::{seconds, seconds_or_off};
pub use self::given_keys::{DeviceChange, GivenKeys};
pub use self::groups::{GroupError, GroupRule, affinity, apart};
pub use self::hardware::{
    BootOrder, boot_order, cdrom, disk_bus, display, firmware, machine, nic_model, os,
};
pub use self::names::{
    NameError, key, key_value, mapping, name, network_mapping, tag, tag_filter, volume_name,
};
pub use self::network::{interface_address, link, port};
pub use self::nic::{NicArg, NicError, nic, nic_change};
pub use self::size::{
    SizeError, bytes_or_none, bytes_per_s, disk_bytes, disk_mib, memory_mib, mib_per_s,
};

#[derive(PartialEq, Eq, Debug, thiserror::Error)]
#[error("use on or off")]
pub struct NotOnOrOff;

pub fn on_off(word: &str) -> Result<bool, NotOnOrOff> {
    match word {
        "on" => Ok(true),
        "off" => Ok(false),
        _ => Err(NotOnOrOff),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bellwether_types::Strength;

    use super::*;

    #[test]
    fn sizes_are_binary_and_never_zero() {
        for (text, mib) in [
            ("256M", 256),
            ("1G", 1024),
            ("1200MiB", 1200),
            ("2gib", 2048),
            ("1T", 1_048_576),
            ("512 M", 512),
            ("256", 256),
            ("1.5G", 1536),
        ] {
            assert_eq!(memory_mib(text), Ok(mib), "{text}");
        }
        for (text, word) in [
            ("0", "greater than 0"),
            ("0M", "greater than 0"),
            ("3B", "whole MiB"),
            ("3 bytes", "whole MiB"),
            ("1GB", "binary"),
            ("512K", "whole MiB"),
            ("", "not a size"),
            ("-1G", "not a size"),
            ("1.3G", "whole MiB"),
            ("99999999999999999999G", "not a size"),
            ("18446744073709551615T", "too large"),
        ] {
            let error = memory_mib(text).unwrap_err().to_string();
            assert!(error.contains(word), "{text}: {error}");
        }
    }

    #[test]
    fn a_disk_size_in_bytes_is_not_taken_for_mib() {
        assert_eq!((disk_mib("20480"), disk_mib("1.5T")), (Ok(20_480), Ok(1_572_864)));
        assert!(disk_mib("42949672960").unwrap_err().to_string().contains("not bytes"));
    }

    #[test]
    fn durations_need_a_unit() {
        assert_eq!(duration("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(duration("30s"), Ok(Duration::from_secs(30)));
        assert_eq!(duration("1h"), Ok(Duration::from_secs(3600)));
        assert!(duration("0").unwrap_err().to_string().contains("greater than 0"));
        for bad in ["", "5", "0s", "s", "1w", "-1s", "3651d", "18446744073709551615d"] {
            assert!(duration(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn rules_parse_from_their_short_forms() {
        assert_eq!(
            apart("web:hard"),
            Ok(GroupRule::Member { group: "web".into(), strength: Strength::Hard })
        );
        for bad in ["", "web", "web:", "web:firm", ":hard"] {
            assert!(apart(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn values_that_would_silently_mean_something_else_are_refused() {
        assert!(interface_address("192.0.2.10").unwrap_err().to_string().contains("prefix length"));
        assert_eq!(tag("a=b=c"), Ok(("a".into(), "b=c".into())));
        assert!(tag_filter("").is_err() && key("a=b").is_err() && key_value("a").is_err());
        assert!(name("").is_err());
    }
}
