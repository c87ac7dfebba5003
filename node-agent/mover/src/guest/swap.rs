//! Tells which device a swap entry of a guest's `/etc/fstab` names.

/// Names that always mean a disk or a partition, and so never a decrypted device.
const PARTITION_PREFIXES: [&str; 11] = [
    "/dev/sd",
    "/dev/vd",
    "/dev/xvd",
    "/dev/hd",
    "/dev/nvme",
    "/dev/zram",
    "/dev/disk/by-path/",
    "/dev/disk/by-partuuid/",
    "/dev/disk/by-partlabel/",
    "PARTUUID=",
    "PARTLABEL=",
];

#[derive(PartialEq, Eq, Debug)]
pub enum SwapDevice<'a> {
    Partition,
    /// It gets a new key at each boot, so the guest cannot resume from it.
    RandomKey,
    Uuid(&'a str),
    Label(&'a str),
    /// Such as a logical volume, or a decrypted device.
    Path(&'a str),
}

/// A guest's `/etc/crypttab`.
#[derive(Default)]
pub struct Crypttab {
    /// Whether a device has a key that outlasts a boot.
    pub has_lasting_key: bool,
    with_random_key: Vec<String>,
}

impl Crypttab {
    pub fn parse(text: &str) -> Self {
        let mut table = Self::default();
        for line in text.lines() {
            match Vec::from_iter(line.split_whitespace())[..] {
                [] => {}
                [name, ..] if name.starts_with('#') => {}
                [name, _, "/dev/urandom" | "/dev/random", ..] => {
                    table.with_random_key.push(name.into())
                }
                _ => table.has_lasting_key = true,
            }
        }
        table
    }

    /// Takes the first field of an entry in `/etc/fstab`.
    pub fn swap_device<'a>(&self, field: &'a str) -> SwapDevice<'a> {
        let after = |prefixes: [&str; 2]| {
            let rest = prefixes.into_iter().find_map(|it| field.strip_prefix(it));
            rest.map(|it| it.trim_matches('"'))
        };
        let mapped = after(["/dev/mapper/", "/dev/disk/by-id/dm-name-"]);
        // A slash follows the name of a volume group, such as `/dev/vdata`.
        let mut rests = PARTITION_PREFIXES.iter().filter_map(|it| field.strip_prefix(it));
        if rests.any(|rest| !rest.contains('/')) {
            SwapDevice::Partition
        } else if self.with_random_key.iter().any(|name| Some(name.as_str()) == mapped) {
            SwapDevice::RandomKey
        } else if let Some(uuid) = after(["UUID=", "/dev/disk/by-uuid/"]) {
            SwapDevice::Uuid(uuid)
        } else if let Some(label) = after(["LABEL=", "/dev/disk/by-label/"]) {
            SwapDevice::Label(label)
        } else {
            SwapDevice::Path(field)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_entry_is_resolved_to_its_own_device() {
        let table = Crypttab::parse("# a b\nr /dev/sda2 /dev/urandom swap\nk /dev/sda3 none luks");
        assert!(table.has_lasting_key);
        for (field, device) in [
            ("/dev/mapper/r", SwapDevice::RandomKey),
            ("/dev/mapper/k", SwapDevice::Path("/dev/mapper/k")),
            ("/dev/vda5", SwapDevice::Partition),
            ("/dev/vdata/swap", SwapDevice::Path("/dev/vdata/swap")),
            ("/dev/disk/by-path/pci-0", SwapDevice::Partition),
            ("UUID=\"1-2\"", SwapDevice::Uuid("1-2")),
            ("/dev/disk/by-label/s", SwapDevice::Label("s")),
        ] {
            assert_eq!(table.swap_device(field), device);
        }
        assert!(!Crypttab::parse("r /dev/sda2 /dev/random swap").has_lasting_key);
    }
}
