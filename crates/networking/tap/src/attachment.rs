//! Attaches a tap to its bridge, and attaches it again after a restart of the host's networking.
//!
//! Such a restart deletes the bridge or releases its ports, and the kernel forgets their VLANs and isolation. So each
//! tap carries these settings in its alias, which only a privileged process can change.

use std::fmt;
use std::num::NonZeroU16;

use crate::interface::{self, attribute, index_of, setting};
use crate::{TapError, port};

#[derive(Clone, Copy)]
pub struct Attachment<'a> {
    pub bridge: &'a str,
    pub vlan: Option<NonZeroU16>,
    pub isolated: bool,
}

/// Formats the settings as the text that is stored in a tap's interface alias (`ifalias`). No VLAN is written as 0.
impl fmt::Display for Attachment<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { bridge, vlan, isolated } = self;
        let vlan = vlan.map_or(0, NonZeroU16::get);
        write!(formatter, "bellwether bridge={bridge} vlan={vlan} isolated={isolated}")
    }
}

impl<'a> Attachment<'a> {
    fn from_alias(alias: &'a str) -> Option<Self> {
        let mut words = alias.strip_prefix("bellwether ")?.split(' ');
        let mut value = |key: &str| words.next()?.strip_prefix(key);
        Some(Self {
            bridge: value("bridge=")?,
            vlan: NonZeroU16::new(value("vlan=")?.parse().ok()?),
            isolated: value("isolated=")?.parse().ok()?,
        })
    }

    pub fn check_bridge(self) -> Result<(), TapError> {
        if index_of(self.bridge).is_err() {
            return Err(TapError::NoBridge(self.bridge.to_owned()));
        }
        if self.vlan.is_some() && setting(self.bridge, "bridge/vlan_filtering") != Some(1) {
            return Err(TapError::NoVlans(self.bridge.to_owned()));
        }
        Ok(())
    }

    /// Attaches a tap to the bridge. The tap must be down or dormant, because it joins the bridge before its VLAN and
    /// isolation are set.
    pub fn attach(self, tap: &str) -> Result<(), TapError> {
        let Self { bridge, vlan, isolated } = self;
        interface::copy_mtu(bridge, tap).map_err(TapError::call(tap, "set its MTU"))?;
        let index = index(tap)?;
        if !is_port(tap) {
            interface::join(bridge, index).map_err(|source| TapError::Plug {
                tap: tap.to_owned(),
                bridge: bridge.to_owned(),
                source,
            })?;
        }
        if let Some(vlan) = vlan {
            let default = setting(bridge, "bridge/default_pvid").and_then(NonZeroU16::new);
            port::set_vlan(index, vlan, default).map_err(TapError::call(tap, "set its VLAN"))?;
        }
        if isolated {
            isolate(tap)?;
        }
        port::set_alias(index, &self.to_string()).map_err(TapError::call(tap, "set its alias"))
    }

    /// Attaches a tap that has lost its bridge. If this fails, the tap stays dormant: it passes no frames, and the next
    /// call tries again.
    fn reattach(self, tap: &str) -> Result<(), TapError> {
        self.check_bridge()?;
        let (index, failed) = (index(tap)?, TapError::call(tap, "set its operational state"));
        port::set_dormant(index, true).map_err(&failed)?;
        self.attach(tap)?;
        port::set_dormant(index, false).map_err(&failed)
    }
}

/// Reattaches each VM tap that is up but has lost its bridge. Returns the name of each such tap with the result.
pub fn reattach() -> Vec<(String, Result<(), TapError>)> {
    let entries = std::fs::read_dir("/sys/class/net").into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    let repair = |tap: String| {
        let alias = attribute(&tap, "ifalias")?;
        let attachment = Attachment::from_alias(&alias)?;
        let state = attribute(&tap, "operstate")?;
        let is_detached = state == "dormant" || (state != "down" && !is_port(&tap));
        if !is_detached {
            return None;
        }
        let outcome = attachment.reattach(&tap);
        Some((tap, outcome))
    };
    names.filter_map(repair).collect()
}

/// Makes the bridge forward nothing between this port and other isolated ports.
pub fn isolate(tap: &str) -> Result<(), TapError> {
    // Check for support first, because a kernel without the flag would accept the request anyway.
    if setting(tap, "brport/isolated").is_none() {
        return Err(TapError::NoIsolation);
    }
    port::isolate(index(tap)?).map_err(TapError::call(tap, "isolate its port"))
}

fn is_port(tap: &str) -> bool {
    attribute(tap, "master/ifindex").is_some()
}

fn index(tap: &str) -> Result<i32, TapError> {
    index_of(tap).map_err(TapError::call(tap, "find its index"))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use bellwether_test_support::own_network::{in_a_network_of_its_own, run};
    use bellwether_types::vm::NicSpec;

    use super::*;
    use crate::Tap;

    fn ip_link(words: &str) {
        run(Command::new("ip").arg("link").args(words.split(' ')));
    }

    #[test]
    #[ignore = "needs a kernel with isolated bridge ports"]
    fn a_tap_returns_to_a_recreated_bridge_with_its_isolation() {
        in_a_network_of_its_own("a_tap_returns_to_a_recreated_bridge_with_its_isolation", || {
            let mut nic = NicSpec::on("br0");
            nic.options.isolated = true;
            let (tap, _down) =
                (Tap::of(&nic, 1).unwrap().remove(0), Tap::plug("br0", None).unwrap());
            tap.set_up(true).unwrap();
            assert!(reattach().is_empty());

            ip_link("delete br0");
            assert!(matches!(reattach()[..], [(_, Err(TapError::NoBridge(_)))]));
            ip_link("add br0 up type bridge forward_delay 0");
            for _recreated_then_released in 0..2 {
                assert!(matches!(&reattach()[..], [(name, Ok(()))] if name == tap.name()));
                assert_eq!(setting(tap.name(), "brport/isolated"), Some(1));
                assert!(tap.is_forwarding() && reattach().is_empty());
                ip_link(&format!("set {} nomaster", tap.name()));
            }
        });
    }
}
