//! The names and times of a SAN LUN that is a storage.

/// The file in an agent's data directory that has the configuration of the LUNs.
pub const CONFIG_FILE: &str = "luns.pb";
/// The longest WWID. It becomes the name of a mount point.
pub const WWID_LEN_MAX: usize = 128;
/// The highest epoch of a LUN's server. It has 20 bits of a reservation key.
pub const EPOCH_MAX: u32 = (1 << 20) - 1;

/// Converts a LUN's identifier to the form that `multipath -ll` shows. It also takes that of sysfs (`naa.6001…`), of
/// `lsblk` (`0x6001…`), and the bare NAA identifier that arrays show. Returns `None` for anything else.
#[must_use]
pub fn parse_wwid(text: &str) -> Option<String> {
    let text = text.trim();
    let is_hex = |it: &str| !it.is_empty() && it.bytes().all(|it| it.is_ascii_hexdigit());
    let wwid = if let Some(vendor) = text.strip_prefix("t10.") {
        format!("1{}", Vec::from_iter(vendor.split_whitespace()).join("_"))
    } else if let Some(naa) = text.strip_prefix("naa.").or(text.strip_prefix("0x")) {
        format!("3{naa}")
    } else if let Some(eui) = text.strip_prefix("eui.") {
        format!("2{eui}")
    } else if is_hex(text) && [16, 32].contains(&text.len()) {
        format!("3{text}")
    } else {
        text.to_owned()
    };
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "._-".contains(it);
    if !wwid.starts_with(['1', '2', '3'])
        || !(9..=WWID_LEN_MAX).contains(&wwid.len())
        || !wwid.chars().all(is_plain)
    {
        return None;
    }
    Some(if is_hex(&wwid) { wwid.to_ascii_lowercase() } else { wwid })
}

/// The times of a LUN's server and clients, in milliseconds. They follow from the cluster's lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct LunTimes {
    /// Between two checks of the reservation on one path, and between two probes of the server by a node.
    pub probe_ms: u64,
    /// A check of the reservation counts only if it takes less than this, and then lets the server send for as long.
    pub gate_ms: u64,
    /// A server that has not answered a node for so long counts as silent there.
    pub silent_after_ms: u64,
    /// From a successor's registration to its preemption. Its predecessor is silent by then.
    pub takeover_ms: u64,
    /// How long a new server looks for a host that the leader has lost, before it revokes that host's locks.
    pub search_ms: u64,
    /// The lease of the NFS server.
    pub nfs_lease_ms: u64,
}

impl LunTimes {
    #[must_use]
    pub fn of(lease_ms: u64) -> Self {
        let gate_ms = (lease_ms / 4).max(100);
        Self {
            probe_ms: gate_ms / 5,
            gate_ms,
            // A wrong verdict costs only an orderly move.
            silent_after_ms: 2 * gate_ms,
            // The predecessor's clock may be a tenth slower.
            takeover_ms: 2 * gate_ms + gate_ms / 5,
            search_ms: gate_ms,
            // Linux allows no less than 10 s.
            nfs_lease_ms: (lease_ms / 100).clamp(10, 90) * 1000,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_a_wwid_gives_that_of_multipath() {
        let naa = "6001405ABCDEF0123456789012345678";
        let wwid = format!("3{}", naa.to_lowercase());
        for text in [naa, &format!("naa.{naa}\n"), &format!("0x{naa}"), &format!("3{naa}"), &wwid] {
            assert_eq!(parse_wwid(text), Some(wwid.clone()), "{text}");
        }
        assert_eq!(parse_wwid("eui.0011223344556677").unwrap(), "20011223344556677");
        assert_eq!(parse_wwid("t10.IET     00010001").unwrap(), "1IET_00010001");
        for text in ["", "sdb", "/dev/sdb", "3600/../x", "mpatha", &"3".repeat(129)] {
            assert_eq!(parse_wwid(text), None, "{text}");
        }
    }
}
