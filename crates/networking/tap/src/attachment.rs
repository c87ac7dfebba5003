//! Attaches a tap to its bridge, and attaches it again after a restart of the host's networking.
//!
//! Such a restart deletes the bridge or releases its ports, and the kernel forgets their VLANs and isolation. So each
//! tap carries these settings in its alias, which only a privileged process can change.

use std::num::NonZeroU16;
use std::{fmt, io};

use bellwether_types::vm::Trunk;

use crate::interface::{self, attribute, index_of, setting};
use crate::{TapError, port};

pub struct Attachment<'a> {
    pub bridge: &'a str,
    pub vlan: Option<NonZeroU16>,
    pub trunk: Option<Trunk>,
    pub isolated: bool,
}

/// Formats the settings as the text that is stored in a tap's interface alias (`ifalias`). No VLAN is written as 0.
impl fmt::Display for Attachment<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { bridge, vlan, trunk, isolated } = self;
        let vlan = vlan.map_or(0, NonZeroU16::get);
        write!(formatter, "bellwether bridge={bridge} vlan={vlan} isolated={isolated}")?;
        match trunk {
            Some(trunk) => write!(formatter, " trunk={trunk}"),
            None => Ok(()),
        }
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
            trunk: Trunk::parse_optional(value("trunk=").unwrap_or_default()).ok()?,
        })
    }

    pub fn check_bridge(&self) -> Result<(), TapError> {
        if index_of(self.bridge).is_err() {
            return Err(TapError::NoBridge(self.bridge.to_owned()));
        }
        let has_vlans = self.vlan.is_some() || self.trunk.is_some();
        if has_vlans && setting(self.bridge, "bridge/vlan_filtering") != Some(1) {
            return Err(TapError::NoVlans(self.bridge.to_owned()));
        }
        Ok(())
    }

    /// Attaches a tap to the bridge. The tap must be down or dormant, because it joins the bridge before its VLAN and
    /// isolation are set.
    pub fn attach(&self, tap: &str) -> Result<(), TapError> {
        let bridge = self.bridge;
        interface::copy_mtu(bridge, tap).map_err(TapError::call(tap, "set its MTU"))?;
        let index = index(tap)?;
        if !is_port(tap) {
            interface::join(bridge, index).map_err(|source| TapError::Plug {
                tap: tap.to_owned(),
                bridge: bridge.to_owned(),
                source,
            })?;
        }
        self.set_vlans(index).map_err(TapError::call(tap, "set its VLAN"))?;
        if self.isolated {
            isolate(tap)?;
        }
        port::set_alias(index, &self.to_string()).map_err(TapError::call(tap, "set its alias"))
    }

    fn set_vlans(&self, port: i32) -> io::Result<()> {
        if self.vlan.is_none() && self.trunk.is_none() {
            return Ok(());
        }
        let tagged = self.trunk.as_ref();
        for range in tagged.map(Trunk::ranges).unwrap_or_default() {
            port::add_tagged(port, range)?;
        }
        // The untagged VLAN comes last, because the trunk may list it too.
        let default = setting(self.bridge, "bridge/default_pvid").and_then(NonZeroU16::new);
        let Some(untagged) = self.vlan.or(default) else { return Ok(()) };
        let unwanted = default.filter(|it| !tagged.is_some_and(|trunk| trunk.contains(it.get())));
        port::set_vlan(port, untagged, unwanted)
    }

    /// Attaches a tap that has lost its bridge. If this fails, the tap stays dormant: it passes no frames, and the next
    /// call tries again.
    fn reattach(&self, tap: &str) -> Result<(), TapError> {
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
    use bellwether_test_support::wait::eventually;
    use bellwether_types::vm::{NicSpec, TRUNK_RANGES_MAX};

    use super::*;
    use crate::{HEADER_BYTES, Tap};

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

    #[test]
    fn the_longest_trunk_fits_into_the_alias_and_is_read_back() {
        let ranges = (100..100 + TRUNK_RANGES_MAX).map(|it| format!("{it}0-{it}5"));
        let trunk = Some(Vec::from_iter(ranges).join(",").parse().unwrap());
        let (bridge, vlan) = ("fifteen-letters", NonZeroU16::new(4094));
        let longest = Attachment { bridge, vlan, trunk, isolated: false };
        let alias = longest.to_string();
        assert!(alias.len() <= 255, "{alias}");
        assert_eq!(Attachment::from_alias(&alias).unwrap().trunk, longest.trunk);
        let released = Attachment::from_alias("bellwether bridge=br0 vlan=7 isolated=false");
        assert_eq!(released.unwrap().trunk, None);
    }

    fn open(nic: &str) -> Result<Tap, TapError> {
        Ok(Tap::of(&nic.parse().unwrap(), 1)?.remove(0))
    }

    #[test]
    fn a_trunk_is_refused_on_a_bridge_that_does_not_filter() {
        in_a_network_of_its_own("a_trunk_is_refused_on_a_bridge_that_does_not_filter", || {
            assert!(matches!(open("bridge=br0,trunk=10"), Err(TapError::NoVlans(_))));
        });
    }

    /// The EtherType for experiments.
    const TEST_TYPE: [u8; 2] = [0x88, 0xb5];

    /// Broadcasts a frame whose payload repeats `mark`.
    fn send(tap: &Tap, tag: Option<u8>, mark: u8) {
        let tag = tag.map(|vlan| vec![0x81, 0, 0, vlan]).unwrap_or_default();
        let from = [2, 0, 0, 0, 0, mark];
        let parts = [&[0; HEADER_BYTES][..], &[0xff; 6], &from, &tag, &TEST_TYPE, &[mark; 50]];
        tap.send(&parts.concat()).unwrap();
    }

    /// The tag and the mark of each frame from [`send`] that arrives, up to the one with the mark `last`.
    fn received(tap: &Tap, last: u8) -> Vec<(Option<u8>, u8)> {
        let (mut frames, mut packet) = (Vec::new(), [0; 2048]);
        eventually("the last frame arrives", || {
            while tap.receive(&mut packet).unwrap().is_some() {
                match packet[HEADER_BYTES + 12..] {
                    [0x81, 0, 0, vlan, 0x88, 0xb5, mark, ..] => frames.push((Some(vlan), mark)),
                    [0x88, 0xb5, mark, ..] => frames.push((None, mark)),
                    _ => {}
                }
            }
            frames.iter().any(|(_, mark)| *mark == last)
        });
        frames
    }

    #[test]
    #[ignore = "needs a kernel with VLAN filtering"]
    fn a_trunk_carries_only_its_own_vlans() {
        in_a_network_of_its_own("a_trunk_carries_only_its_own_vlans", || {
            ip_link("set br0 type bridge vlan_filtering 1");
            let router = open("bridge=br0,vlan=7,trunk=10+20-29").unwrap();
            let switch = open("bridge=br0,trunk=all").unwrap();
            for tap in [&router, &switch] {
                tap.set_up(true).unwrap();
                eventually("the port forwards", || tap.is_forwarding());
            }
            for (tag, mark) in
                [(Some(11), 1), (Some(1), 2), (Some(10), 3), (None, 4), (Some(29), 5)]
            {
                send(&router, tag, mark);
            }
            assert_eq!(received(&switch, 5), [(Some(10), 3), (Some(7), 4), (Some(29), 5)]);
            for (tag, mark) in [(Some(30), 6), (None, 7), (Some(7), 8), (Some(20), 9)] {
                send(&switch, tag, mark);
            }
            assert_eq!(received(&router, 9), [(None, 8), (Some(20), 9)]);
        });
    }
}
