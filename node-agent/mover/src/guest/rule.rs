//! Chooses the name that each NIC must get, and spells that as udev rules.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use bellwether_proto::v1;
use bellwether_types::text::excerpt;
use bellwether_types::{Mac, NICS_MAX};
use tonic::Status;

use super::network::Configuration;
use crate::failure::Result;

/// It follows `75-net-description.rules`, which derives the usual names, and precedes `80-net-setup-link.rules`, which
/// applies one to a NIC that has none yet.
pub const PATH: &str = "/etc/udev/rules.d/76-bellwether-nics.rules";
const HEADER: &str = "# Keeps the names that the NICs had before Bellwether imported this VM.\n";
/// The PCI slot of the first NIC here, as in the VMM's layout.
const FIRST_SLOT: usize = 18;
/// `IFNAMSIZ`, less its NUL.
const NAME_BYTES_MAX: usize = 15;

pub struct Nic {
    mac: Mac,
    /// The likeliest first.
    old_names: Vec<String>,
}

impl Nic {
    pub fn all(nics: &[v1::SourceNic]) -> Result<Vec<Self>> {
        if nics.len() > NICS_MAX {
            let text = format!("a guest can have at most {NICS_MAX} NICs");
            return Err(Status::invalid_argument(text).into());
        }
        let mut all = Vec::new();
        for nic in nics {
            let Ok(mac) = nic.mac.parse() else {
                let text = format!("`{}` is not the MAC address of a NIC", excerpt(&nic.mac));
                return Err(Status::invalid_argument(text).into());
            };
            let old_names = nic.linux_names.iter().filter(|it| is_valid(it)).cloned().collect();
            all.push(Self { mac, old_names });
        }
        Ok(all)
    }
}

#[derive(Default)]
pub struct Plan {
    pub renames: Vec<Rename>,
    /// Why settings may not find their NIC.
    pub problems: Vec<String>,
}

pub struct Rename {
    mac: Mac,
    name: String,
    order: Order,
    /// Whether another NIC gets the name of this one's slot.
    gives_up_slot_name: bool,
}

/// udev renames one NIC at a time, and fails if the name is in use.
enum Order {
    AtOnce,
    /// Another NIC may have the name until it is renamed too.
    AfterHolder,
    /// That NIC in turn waits for this one's name.
    ThroughOtherName,
}

impl Rename {
    fn rules(&self) -> String {
        let Self { mac, name, order, gives_up_slot_name } = self;
        // VLANs, bonds and bridges can have the same address, but no driver. The rule does not match the kernel's
        // name, because the initramfs may have changed it.
        let mut start = format!(
            r#"SUBSYSTEM=="net", ACTION=="add", DRIVERS=="?*", ATTR{{address}}=="{mac}", NAME=="", "#
        );
        if *gives_up_slot_name {
            // Otherwise it would keep that as an alternative name.
            start += r#"ENV{ID_NET_NAME_SLOT}="", "#;
        }
        let wait = format!(
            "for i in 1 2 3 4 5 6 7 8 9 10; do test -e /sys/class/net/{name} -a %k != {name} && sleep 1; done"
        );
        let first = match order {
            Order::AtOnce => start,
            Order::AfterHolder => format!(r#"{start}PROGRAM="/bin/sh -c '{wait}; true'", "#),
            // `RUN` follows udev's own rename, and ends before a network manager can bring the NIC up. The second
            // event, which only the last rule matches, is for those who act on the final name, such as ifupdown.
            Order::ThroughOtherName => {
                let other = address_name(*mac);
                let rename = format!(
                    "PATH=/usr/sbin:/usr/bin:/sbin:/bin; {wait}; ip link set dev {other} name {name} && echo add \
                     >/sys/class/net/{name}/uevent"
                );
                format!(r#"{start}KERNEL!="{name}", NAME="{other}", RUN+="/bin/sh -c '{rename}'""#)
                    + &format!("\n{start}")
            }
        };
        format!("{first}NAME=\"{name}\"\n")
    }
}

impl Plan {
    /// The NICs are in the order of their slots here.
    pub fn new(nics: &[Nic], settings: &Configuration) -> Self {
        let mut plan = Self::default();
        let names = choose_names(nics, settings);
        plan.report_unassigned(nics, &names, settings);
        for (index, nic) in nics.iter().enumerate() {
            let own = slot_name(index);
            let is_wanted = |name: &str| {
                (0..nics.len()).any(|other| other != index && names[other].as_deref() == Some(name))
            };
            let name = match &names[index] {
                _ if settings.renamed.contains_key(&nic.mac) => continue,
                Some(name) if *name == own => continue,
                Some(name) => name.clone(),
                None if is_wanted(&own) => address_name(nic.mac),
                None => continue,
            };
            let order = if is_in_cycle(&names, index) {
                Order::ThroughOtherName
            } else if first_holder(&name, nics.len()).is_some_and(|holder| holder != index) {
                Order::AfterHolder
            } else {
                Order::AtOnce
            };
            let gives_up_slot_name = is_wanted(&own);
            plan.renames.push(Rename { mac: nic.mac, name, order, gives_up_slot_name });
        }
        plan
    }

    /// Reports the Ethernet names in the settings that no NIC gets, if a NIC is left that they could mean.
    fn report_unassigned(
        &mut self,
        nics: &[Nic],
        names: &[Option<String>],
        settings: &Configuration,
    ) {
        let mut left = Vec::from_iter(settings.names.iter().filter(|it| is_ethernet(it)).cloned());
        left.retain(|name| !names.iter().flatten().any(|chosen| chosen == name));
        left.truncate(NICS_MAX);
        let is_free = |index: usize| {
            names[index].is_none() && !settings.by_mac.contains_key(&nics[index].mac)
        };
        if !left.is_empty() && (0..nics.len()).any(is_free) {
            self.problems.push(format!("it is unknown which NIC was `{}`", left.join("`, `")));
        }
    }

    /// The rule file. It keeps the lines of an earlier one, which [`Self::new`] has respected.
    pub fn file(&self, old_text: Option<String>) -> String {
        let mut text = old_text.map_or(HEADER.into(), |old| format!("{}\n", old.trim_end()));
        text.extend(self.renames.iter().map(Rename::rules));
        text
    }

    pub fn summary(&self) -> String {
        Vec::from_iter(self.renames.iter().map(|it| format!("{} is `{}`", it.mac, it.name)))
            .join(", ")
    }
}

/// The name that the settings expect of each NIC, if they expect one. The stronger evidence comes first.
fn choose_names(nics: &[Nic], settings: &Configuration) -> Vec<Option<String>> {
    let mut names = Vec::from_iter(nics.iter().map(|nic| settings.renamed.get(&nic.mac).cloned()));
    for (index, nic) in nics.iter().enumerate() {
        let required = settings.by_mac.get(&nic.mac).into_iter().flatten();
        // The settings of a bridge or a bond can have the address too.
        assign(&mut names, index, required.filter(|name| is_ethernet(name)));
    }
    for (index, nic) in nics.iter().enumerate() {
        assign(&mut names, index, nic.old_names.iter().filter(|it| settings.names.contains(*it)));
    }
    let is_configured = |name: &str| settings.names.iter().any(|pattern| matches(pattern, name));
    for (index, nic) in nics.iter().enumerate() {
        let required = settings.by_mac.get(&nic.mac);
        if required.is_some_and(BTreeSet::is_empty) {
            continue;
        }
        let ethernets = Vec::from_iter(settings.names.iter().filter(|name| is_ethernet(name)));
        if nics.len() == 1 && ethernets.len() == 1 && required.is_none() {
            assign(&mut names, index, ethernets);
        }
        // A pattern such as `eth*` needs a rule, but not `en*`.
        if !is_configured(&slot_name(index)) {
            assign(&mut names, index, nic.old_names.iter().filter(|name| is_configured(name)));
        }
    }
    names
}

/// Gives a NIC without a name the first candidate that no other has.
fn assign<'a>(
    names: &mut [Option<String>],
    index: usize,
    candidates: impl IntoIterator<Item = &'a String>,
) {
    for candidate in candidates {
        if names[index].is_none() && !names.iter().flatten().any(|taken| taken == candidate) {
            names[index] = Some(candidate.clone());
        }
    }
}

/// The name that systemd gives a NIC here.
fn slot_name(index: usize) -> String {
    format!("ens{}", FIRST_SLOT + index)
}

/// systemd's own name for an address, which no other NIC can want.
fn address_name(mac: Mac) -> String {
    format!("enx{mac}").replace(':', "")
}

/// The NIC that may have this name, from the kernel or from the initramfs, before any rule applies.
fn first_holder(name: &str, nics: usize) -> Option<usize> {
    (0..nics).find(|index| name == slot_name(*index) || name == format!("eth{index}"))
}

/// Whether a NIC waits for its name on a NIC that in turn waits for it.
fn is_in_cycle(names: &[Option<String>], start: usize) -> bool {
    let mut index = start;
    for _ in names {
        match names[index].as_deref().and_then(|name| first_holder(name, names.len())) {
            Some(holder) if holder == index => return false,
            Some(holder) if holder == start => return true,
            Some(holder) => index = holder,
            None => return false,
        }
    }
    false
}

/// Whether the kernel takes the name, and it means nothing to udev or a shell.
fn is_valid(name: &str) -> bool {
    name.len() <= NAME_BYTES_MAX
        && name.starts_with(|it: char| it.is_ascii_alphabetic())
        && name.chars().all(|it| it.is_ascii_alphanumeric() || it == '_' || it == '-')
}

/// Whether the kernel, systemd or biosdevname gives an Ethernet NIC such a name.
fn is_ethernet(name: &str) -> bool {
    let is_numbered = |prefix: &str| {
        name.strip_prefix(prefix).is_some_and(|it| it.starts_with(|it: char| it.is_ascii_digit()))
    };
    is_valid(name)
        && ["eth", "eno", "ens", "enp", "enP", "enX", "em", "p"].into_iter().any(is_numbered)
}

/// Whether a name matches a shell pattern with `*` and `?`.
pub fn matches(pattern: &str, name: &str) -> bool {
    // Whether the pattern so far matches the name's first `n` bytes.
    let mut reached = vec![false; name.len() + 1];
    reached[0] = true;
    for symbol in pattern.bytes() {
        if symbol == b'*' {
            for n in 1..reached.len() {
                reached[n] |= reached[n - 1];
            }
        } else {
            for (n, byte) in name.bytes().enumerate().rev() {
                reached[n + 1] = reached[n] && (symbol == b'?' || symbol == byte);
            }
            reached[0] = false;
        }
    }
    reached[name.len()]
}
