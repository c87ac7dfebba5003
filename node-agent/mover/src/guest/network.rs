//! Finds the names and MAC addresses by which a Linux guest's network settings refer to its NICs.

mod netplan;
#[cfg(test)]
pub mod tests;

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::Mac;
use tonic::Status;

use crate::failure::Result;

const FILES_MAX: usize = 1000;
const BYTES_MAX: usize = 4 << 20;
const INTERFACES: &str = "/etc/network/interfaces";
/// The scripts that read `ifcfg` files skip these.
const BACKUP_ENDINGS: [&str; 7] = ["~", ".bak", ".old", ".orig", ".rpmnew", ".rpmorig", ".rpmsave"];
/// The keywords of ifupdown that are followed by the names of interfaces, with `-` for `_`.
const IFUPDOWN_KEYWORDS: [&str; 9] = [
    "auto",
    "allow-auto",
    "allow-hotplug",
    "bridge-ports",
    "bond-slaves",
    "slaves",
    "vlan-raw-device",
    "ovs-ports",
    "ovs-bonds",
];
/// The beginnings of the `ifcfg` variables that name other interfaces.
const IFCFG_MEMBERS: [&str; 5] =
    ["PHYSDEV", "ETHERDEVICE", "BONDING_SLAVE", "BRIDGE_PORTS", "TEAM_PORT_DEVICE"];

/// Takes a file's name and its text.
type Parser = fn(&mut Configuration, &str, &str);

const FORMATS: [(&str, Parser); 8] = [
    ("/etc/netplan/*.yaml", |found, _, text| netplan::parse(found, text)),
    ("/etc/systemd/network/*.network", |found, _, text| found.add_networkd(text)),
    ("/etc/systemd/network/*.network.d/*.conf", |found, _, text| found.add_networkd(text)),
    ("/etc/systemd/network/*.link", |found, _, text| found.add_link(text)),
    ("/etc/NetworkManager/system-connections/*", |found, _, text| found.add_keyfile(text)),
    ("/etc/sysconfig/network-scripts/ifcfg-*", Configuration::add_ifcfg),
    ("/etc/sysconfig/network/ifcfg-*", Configuration::add_ifcfg),
    ("/etc/udev/rules.d/*.rules", |found, _, text| found.add_udev_rules(text)),
];

/// The guest's files.
pub trait Files {
    /// The paths that match a shell pattern.
    fn find(&mut self, pattern: &str) -> Result<Vec<String>>;

    /// The text of a regular file; `None` if there is none.
    fn read(&mut self, path: &str) -> Result<Option<String>>;
}

/// The interfaces that the settings name. All of it is untrusted.
#[derive(Default, PartialEq, Eq, Debug)]
pub struct Configuration {
    /// Names and shell patterns, also of bridges and other virtual interfaces.
    pub names: BTreeSet<String>,
    /// The addresses by which settings find a NIC, with the names or patterns that they also require.
    pub by_mac: BTreeMap<Mac, BTreeSet<String>>,
    /// The names that the guest already gives to addresses.
    pub renamed: BTreeMap<Mac, String>,
}

impl Configuration {
    pub fn read(files: &mut impl Files) -> Result<Self> {
        let mut found = Self::default();
        let mut reader = Reader { files, seen: BTreeSet::new(), searches: 0, bytes: 0 };
        let mut included = vec![INTERFACES.to_owned()];
        while let Some(pattern) = included.pop() {
            for (path, text) in reader.read_new(&pattern)? {
                included.extend(found.add_ifupdown(&path, &text));
            }
        }
        for (pattern, parse) in FORMATS {
            for (path, text) in reader.read_new(pattern)? {
                parse(&mut found, path.rsplit('/').next().unwrap_or_default(), &text);
            }
        }
        Ok(found)
    }

    fn add_names(&mut self, words: &str) {
        self.names.extend(names_in(words));
    }

    /// Adds settings for an interface that has one of these names and one of these addresses. Either may be empty.
    fn add_match(&mut self, names: &str, macs: &str) {
        let macs = Vec::from_iter(macs.split_whitespace().filter_map(|it| it.parse::<Mac>().ok()));
        for mac in &macs {
            let required = self.by_mac.entry(*mac).or_default();
            if macs.len() == 1 {
                required.extend(names_in(names));
            }
        }
        self.add_names(names);
    }

    fn add_renamed(&mut self, macs: &str, name: &str) {
        if !name.is_empty() {
            for mac in macs.split_whitespace().filter_map(|it| it.parse().ok()) {
                self.renamed.insert(mac, name.into());
            }
        }
    }

    /// Returns the patterns of the files that this one includes.
    fn add_ifupdown(&mut self, path: &str, text: &str) -> Vec<String> {
        let (directory, _) = path.rsplit_once('/').unwrap_or_default();
        let mut included = Vec::new();
        for line in text.replace("\\\n", " ").lines() {
            let Some((keyword, rest)) = line.trim().split_once(char::is_whitespace) else {
                continue;
            };
            let first = rest.split_whitespace().next().unwrap_or_default();
            let place =
                if first.starts_with('/') { first.into() } else { format!("{directory}/{first}") };
            match keyword.replace('_', "-").as_str() {
                "source" => included.push(place),
                "source-directory" => included.push(format!("{}/*", place.trim_end_matches('/'))),
                "iface" => self.add_names(first),
                other if IFUPDOWN_KEYWORDS.contains(&other) => self.add_names(rest),
                _ => {}
            }
        }
        included
    }

    fn add_networkd(&mut self, text: &str) {
        self.add_match(&ini(text, "Match", "Name"), &matched_macs(text));
    }

    fn add_link(&mut self, text: &str) {
        self.add_renamed(&matched_macs(text), &ini(text, "Link", "Name"));
    }

    fn add_keyfile(&mut self, text: &str) {
        let macs = ["ethernet", "802-3-ethernet"].map(|it| ini(text, it, "mac-address")).join(" ");
        let name = ini(text, "connection", "interface-name");
        if matches!(ini(text, "connection", "type").as_str(), "ethernet" | "802-3-ethernet") {
            self.add_match(&name, &macs);
        } else {
            // The address of a VLAN's profile is that of its parent.
            self.add_match("", &macs);
        }
        self.add_names(&ini(text, "match", "interface-name").replace(';', " "));
        self.add_names(&ini(text, "vlan", "parent"));
        self.add_names(&ini(text, "macvlan", "parent"));
    }

    fn add_ifcfg(&mut self, file_name: &str, text: &str) {
        if BACKUP_ENDINGS.iter().any(|it| file_name.ends_with(it)) {
            return;
        }
        let (mut device, mut mac) = (None, "");
        for line in text.lines() {
            let line = line.split('#').next().unwrap_or_default();
            let Some((key, value)) = line.trim().split_once('=') else { continue };
            let value = value.trim_matches(['"', '\'']);
            match key {
                "DEVICE" => device = Some(value),
                "HWADDR" => mac = value,
                _ if IFCFG_MEMBERS.iter().any(|it| key.starts_with(it)) => self.add_names(value),
                _ => {}
            }
        }
        // SUSE has the name only in that of the file.
        let of_file = if mac.is_empty() { file_name.trim_start_matches("ifcfg-") } else { "" };
        self.add_match(device.unwrap_or(of_file), mac);
    }

    fn add_udev_rules(&mut self, text: &str) {
        for line in text.replace("\\\n", " ").lines().filter(|it| !it.trim().starts_with('#')) {
            let (mut mac, mut name) = ("", "");
            // The values are between the quotes, and each follows its key and operator.
            let parts = Vec::from_iter(line.split('"'));
            for &[key, value] in parts.as_chunks().0 {
                match key.replace([',', ' ', '\t'], "").as_str() {
                    "ATTR{address}==" | "ATTRS{address}==" | "SYSFS{address}==" => mac = value,
                    "NAME=" | "NAME:=" => name = value,
                    _ => {}
                }
            }
            self.add_renamed(mac, name);
        }
    }
}

/// Reads each of the guest's files once, within the limits.
struct Reader<'a> {
    files: &'a mut dyn Files,
    seen: BTreeSet<String>,
    searches: usize,
    bytes: usize,
}

impl Reader<'_> {
    /// The paths and texts of the matching files that were not read before.
    fn read_new(&mut self, pattern: &str) -> Result<Vec<(String, String)>> {
        self.searches += 1;
        self.check_limits()?;
        let mut read = Vec::new();
        for path in self.files.find(pattern)? {
            if self.seen.insert(path.clone())
                && let Some(text) = self.files.read(&path)?
            {
                self.bytes += text.len();
                read.push((path, text));
            }
            self.check_limits()?;
        }
        Ok(read)
    }

    fn check_limits(&self) -> Result<()> {
        if self.seen.len().max(self.searches) > FILES_MAX || self.bytes > BYTES_MAX {
            let mib = BYTES_MAX >> 20;
            let text =
                format!("its network settings have more than {FILES_MAX} files or {mib} MiB");
            return Err(Status::failed_precondition(text).into());
        }
        Ok(())
    }
}

/// Each word, without the suffix of a VLAN or an alias, as in `eth0.10` or `eth0:1`.
fn names_in(words: &str) -> Vec<String> {
    let mut names = Vec::new();
    for word in words.split_whitespace() {
        let name = word.split(['.', ':', '=']).next().unwrap_or_default();
        if !name.is_empty() && !name.starts_with('!') {
            names.push(name.into());
        }
    }
    names
}

fn matched_macs(text: &str) -> String {
    ["MACAddress", "PermanentMACAddress"].map(|key| ini(text, "Match", key)).join(" ")
}

/// All values of a key in a section, separated by spaces.
fn ini(text: &str, section: &str, key: &str) -> String {
    let (mut is_inside, mut values) = (false, Vec::new());
    for line in text.lines().map(str::trim) {
        if let Some(header) = line.strip_prefix('[') {
            is_inside = header.strip_suffix(']') == Some(section);
        } else if is_inside
            && let Some((found, value)) = line.split_once('=')
            && found.trim() == key
        {
            values.push(value.trim());
        }
    }
    values.join(" ")
}
