//! Extracts facts about the guest from the guest agent's replies. Each value is limited in size and made printable.

use std::net::IpAddr;

use bellwether_types::text::needs_escape;
use serde_json::Value;

use super::values::Values;

const TEXT_BYTES_MAX: usize = 255;
const ADDRESSES_MAX: usize = 32;
/// The agent commands that the integration services depend on.
const COMMANDS_USED: [&str; 12] = [
    "guest-file-close",
    "guest-file-open",
    "guest-file-read",
    "guest-file-write",
    "guest-fsfreeze-freeze",
    "guest-fsfreeze-status",
    "guest-fsfreeze-thaw",
    "guest-get-host-name",
    "guest-get-osinfo",
    "guest-network-get-interfaces",
    "guest-set-time",
    "guest-shutdown",
];

/// The facts that a guest has reported. Unknown fields are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Facts {
    pub os: String,
    pub kernel: String,
    pub hostname: String,
    /// The guest's addresses, IPv4 first, without loopback and link-local ones.
    pub addresses: Vec<IpAddr>,
    pub values: Values,
    /// The commands that we use and that the guest's settings have disabled.
    pub blocked_commands: Vec<&'static str>,
}

impl Facts {
    /// Takes the reply to `guest-get-osinfo`.
    pub(crate) fn set_os(&mut self, reply: &Value) {
        let names = [&reply["pretty-name"], &reply["name"]];
        self.os = names.into_iter().map(text).find(|name| !name.is_empty()).unwrap_or_default();
        self.kernel = text(&reply["kernel-release"]);
    }

    /// Records which of the commands that Bellwether uses are disabled, according to the reply to `guest-info`.
    pub(crate) fn set_blocked_commands(&mut self, reply: &Value) {
        let is_blocked = |name: &&str| {
            items(&reply["supported_commands"])
                .any(|it| it["name"] == *name && it["enabled"] == false)
        };
        self.blocked_commands = COMMANDS_USED.into_iter().filter(is_blocked).collect();
    }

    /// Sets the host name from the reply to `guest-get-host-name`.
    pub(crate) fn set_hostname(&mut self, reply: &Value) {
        self.hostname = text(&reply["host-name"]);
    }

    /// Takes the reply to `guest-network-get-interfaces`.
    pub(crate) fn set_addresses(&mut self, reply: &Value) {
        let listed = items(reply).flat_map(|interface| items(&interface["ip-addresses"]));
        let parsed = listed.filter_map(|it| it["ip-address"].as_str()?.parse::<IpAddr>().ok());
        let mut usable: Vec<_> = parsed.map(|it| it.to_canonical()).filter(is_usable).collect();
        // The sort is stable, so the first NIC's address stays before those of container bridges.
        usable.sort_by_key(IpAddr::is_ipv6);
        self.addresses.clear();
        for address in usable {
            if self.addresses.len() < ADDRESSES_MAX && !self.addresses.contains(&address) {
                self.addresses.push(address);
            }
        }
    }
}

fn is_usable(address: &IpAddr) -> bool {
    let is_link_only = match address {
        IpAddr::V4(address) => address.is_link_local() || address.is_broadcast(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !(is_link_only || address.is_loopback() || address.is_unspecified() || address.is_multicast())
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> String {
    clean(value.as_str().unwrap_or_default(), TEXT_BYTES_MAX)
}

/// Truncates a guest's text, and removes terminal control characters and invisible characters.
pub(crate) fn clean(text: &str, bytes_max: usize) -> String {
    let mut clean: String = text.chars().filter(|it| !needs_escape(*it)).take(bytes_max).collect();
    clean.truncate(clean.floor_char_boundary(bytes_max));
    clean
}
