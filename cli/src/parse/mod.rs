//! Parsers for command-line values: sizes, durations, disks, policies and ports.

mod backup;
mod devices;
mod dr;
mod hardware;

use std::time::Duration;

use bellwether_types::network::Cidr;
pub use bellwether_types::size::{bytes_per_s, mib_per_s, parse_memory_mib as memory_mib};
use bellwether_types::text::excerpt;
use bellwether_types::{LinkState, Strength};

pub use self::backup::{backup_id, first_instant_ms, instant_ms, time_zone};
pub use self::devices::{
    DeviceChange, DiskArg, DiskSource, GivenKeys, ManagedDisk, NicArg, disk, disk_change, nic,
    nic_change,
};
pub use self::dr::{bytes_or_none, mapping, seconds, seconds_or_off};
pub use self::hardware::{
    BootOrder, boot_order, cdrom, disk_bus, display, firmware, machine, nic_model, os,
};

/// The length limit for names. It is that of a host name; the cluster's own names have lower limits.
const NAME_BYTES_MAX: usize = 253;
/// The largest disk size that may be written as a plain number of MiB, without a unit: 1 TiB.
const PLAIN_DISK_MIB_MAX: u64 = 1 << 20;

/// The size of a disk in MiB, written like that of memory.
///
/// A plain number means MiB here, but bytes to `qemu-img` and `truncate`. A number that is large enough to be meant as
/// bytes is refused, because an oversized disk cannot be shrunk.
pub fn disk_mib(text: &str) -> Result<u64, String> {
    let mib = memory_mib(text)?;
    if mib > PLAIN_DISK_MIB_MAX && text.trim_end().ends_with(|c: char| c.is_ascii_digit()) {
        Err(format!(
            "`{}` has no unit, and a plain number is MiB, not bytes; write it like 40G or 2T",
            excerpt(text)
        ))
    } else {
        Ok(mib)
    }
}

/// A duration from `500ms`, `30s`, `10m`, `1h`, `2d`.
pub fn duration(text: &str) -> Result<Duration, String> {
    bellwether_types::duration::parse(text).map_err(|error| error.to_string())
}

/// The size of a disk in bytes, written as for [`disk_mib`].
pub fn disk_bytes(text: &str) -> Result<u64, String> {
    disk_mib(text)?.checked_mul(1 << 20).ok_or_else(|| format!("`{}` is too large", excerpt(text)))
}

/// The name of something in the cluster or the guest, which the cluster validates. It must not be empty, because the
/// API would interpret that as the default.
pub fn name(text: &str) -> Result<String, String> {
    if (1..=NAME_BYTES_MAX).contains(&text.len()) {
        Ok(text.to_owned())
    } else {
        Err(format!("`{}` is not a name; give 1 to {NAME_BYTES_MAX} bytes", excerpt(text)))
    }
}

/// A tag from `KEY=VALUE`, or from `KEY`, whose value is empty.
pub fn tag(text: &str) -> Result<(String, String), String> {
    match text.split_once('=').unwrap_or((text, "")) {
        ("", _) => Err(format!("`{}` has no key; write it like tier=web", excerpt(text))),
        (key, value) => Ok((key.to_owned(), value.to_owned())),
    }
}

/// `KEY` or `KEY=VALUE`, to select VMs with.
pub fn tag_filter(text: &str) -> Result<String, String> {
    tag(text).map(|_| text.to_owned())
}

/// The key of a tag or value that is to be removed.
pub fn key(text: &str) -> Result<String, String> {
    if text.contains('=') {
        Err(format!("`{}` is not a key; leave out `=` and the value", excerpt(text)))
    } else {
        name(text)
    }
}

/// A pair from `KEY=VALUE`.
pub fn key_value(text: &str) -> Result<(String, String), String> {
    if text.contains('=') {
        tag(text)
    } else {
        Err(format!("`{}` has no value; write KEY=VALUE", excerpt(text)))
    }
}

pub fn whole_seconds(text: &str) -> Result<u32, String> {
    bellwether_types::duration::parse_seconds(text).map_err(|error| error.to_string())
}

/// The address of a NIC, with its prefix length. Without that, the guest could not reach its neighbours.
pub fn interface_address(text: &str) -> Result<Cidr, String> {
    text.parse().ok().filter(|_| text.contains('/')).ok_or_else(|| {
        format!("`{}` is not an address with a prefix length, such as 192.0.2.10/24", excerpt(text))
    })
}

/// The link state of a NIC.
pub fn link(word: &str) -> Result<LinkState, String> {
    LinkState::from_word(word)
        .ok_or_else(|| format!("`{}` is not a link state; use up or down", excerpt(word)))
}

/// An anti-affinity group and its strength, from `web:hard` or `none`.
pub fn apart(text: &str) -> Result<(String, String), String> {
    if text == "none" {
        return Ok((text.to_owned(), String::new()));
    }
    let strength = |word| Strength::from_word(word).map(|strength| strength.as_str().to_owned());
    let (group, word) = text.split_once(':').unwrap_or((text, ""));
    match (group, strength(word)) {
        ("", _) | (_, None) => Err(format!(
            "`{}` is not an anti-affinity rule; use GROUP:hard or GROUP:soft",
            excerpt(text)
        )),
        (group, Some(strength)) => Ok((group.to_owned(), strength)),
    }
}

/// An affinity group and its strength, from `shop` (which is hard), `shop:soft` or `none`.
pub fn affinity(text: &str) -> Result<(String, String), String> {
    let whole = if text == "none" || text.contains(':') { text } else { &format!("{text}:hard") };
    apart(whole).map_err(|_| {
        format!("`{}` is not an affinity rule; use GROUP, GROUP:hard or GROUP:soft", excerpt(text))
    })
}

pub fn on_off(word: &str) -> Result<bool, String> {
    match word {
        "on" => Ok(true),
        "off" => Ok(false),
        _ => Err("use on or off".to_owned()),
    }
}

/// A port that can be listened on.
pub fn port(text: &str) -> Result<u16, String> {
    match text.parse() {
        Ok(0) | Err(_) => {
            Err(format!("`{}` is not a port; use a number from 1 to 65535", excerpt(text)))
        }
        Ok(port) => Ok(port),
    }
}

#[cfg(test)]
mod tests {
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
            let error = memory_mib(text).unwrap_err();
            assert!(error.contains(word), "{text}: {error}");
        }
    }

    #[test]
    fn a_disk_size_in_bytes_is_not_taken_for_mib() {
        assert_eq!((disk_mib("20480"), disk_mib("1.5T")), (Ok(20_480), Ok(1_572_864)));
        assert!(disk_mib("42949672960").unwrap_err().contains("not bytes"));
    }

    #[test]
    fn durations_need_a_unit() {
        assert_eq!(duration("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(duration("30s"), Ok(Duration::from_secs(30)));
        assert_eq!(duration("1h"), Ok(Duration::from_secs(3600)));
        assert!(duration("0").unwrap_err().contains("greater than 0"));
        for bad in ["", "5", "0s", "s", "1w", "-1s", "3651d", "18446744073709551615d"] {
            assert!(duration(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn rules_parse_from_their_short_forms() {
        assert_eq!(apart("web:hard"), Ok(("web".into(), "hard".into())));
        for bad in ["", "web", "web:", "web:firm", ":hard"] {
            assert!(apart(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn values_that_would_silently_mean_something_else_are_refused() {
        assert!(interface_address("192.0.2.10").unwrap_err().contains("prefix length"));
        assert_eq!(tag("a=b=c"), Ok(("a".into(), "b=c".into())));
        assert!(tag_filter("").is_err() && key("a=b").is_err() && key_value("a").is_err());
        assert!(name("").is_err());
    }
}
