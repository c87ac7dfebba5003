//! Virtual NICs.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::NicModel;
use crate::ids::VmId;
use crate::size::mbit_per_s;
use crate::states::lowercase_names;
use crate::text::excerpt;

/// The longest name of a network interface (`IFNAMSIZ` of Linux, less its NUL).
pub const INTERFACE_LEN_MAX: usize = 15;

/// The MAC address of a NIC.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Mac(pub [u8; 6]);

impl Mac {
    /// The default address of the VM's NIC with this index. It is a locally administered address, built from the last
    /// four bytes of the VM's ID and the index. So it is the same on every node, and as unique as those four bytes.
    pub fn of(vm: VmId, index: u8) -> Self {
        let [.., a, b, c, d] = *vm.uuid().as_bytes();
        Self([0x02, a, b, c, d, index])
    }

    /// Whether a NIC can have this address: it is neither multicast nor all zeros.
    pub fn is_unicast(&self) -> bool {
        self.0[0] & 1 == 0 && self.0 != [0; 6]
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

/// The text is not a MAC address that a NIC can have.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct MacError(String);

impl FromStr for Mac {
    type Err = MacError;

    /// Accepts `00:15:5d:01:02:03`, `00-15-5D-01-02-03`, `0015.5d01.0203` and `00155D010203`.
    fn from_str(text: &str) -> Result<Self, MacError> {
        let reason = match parse_octets(text.trim()).map(Self) {
            Some(mac) if mac.is_unicast() => return Ok(mac),
            Some(_) => "is a multicast address or all zeros; give a unicast MAC address",
            None => "is not a MAC address; give 12 hexadecimal digits",
        };
        Err(MacError(format!("`{}` {reason}, like 02:00:5e:10:00:01", excerpt(text))))
    }
}

/// Twelve hexadecimal digits, in groups of equal length with one kind of separator.
fn parse_octets(text: &str) -> Option<[u8; 6]> {
    let separator = text.chars().find(|character| ":-.".contains(*character)).unwrap_or(':');
    let groups: Vec<&str> = text.split(separator).collect();
    let is_even = |group: &&str| group.len() * groups.len() == 12 && group.len().is_multiple_of(2);
    let digits = groups.concat();
    // `from_str_radix` would also accept a sign.
    if !groups.iter().all(is_even) || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return None;
    }
    let [_, _, octets @ ..] = u64::from_str_radix(&digits, 16).ok()?.to_be_bytes();
    Some(octets)
}

/// The optional settings of a NIC.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct NicOptions {
    /// An existing tap device to use instead of a bridge; empty for none. A NIC on a bridge keeps its trunk here, so
    /// read this through [`NicSpec::existing_tap`] and [`NicSpec::trunk`].
    pub tap: String,
    /// The VLAN ID of the NIC's bridge port; 0 for none.
    pub vlan: u16,
    /// The bandwidth limit in each direction, in Mbit/s; 0 means no limit.
    pub mbit_s: u32,
    /// Whether the guest may send from other MAC addresses than the NIC's.
    pub spoofing: Spoofing,
    /// Port isolation: the bridge forwards nothing between this NIC and other isolated NICs.
    pub isolated: bool,
    /// Whether the NIC's link is connected.
    pub link: LinkState,
    /// The NIC's slot, from 0. `None` means its position in the specification.
    pub slot: Option<u8>,
    pub model: NicModel,
}

/// The link state that the guest sees.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum LinkState {
    #[default]
    Up,
    Down,
}

lowercase_names!(LinkState { Up => "up", Down => "down" });

/// The handling of packets whose source MAC address is not the NIC's.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Spoofing {
    /// Packets whose source MAC address is not the NIC's are dropped.
    #[default]
    Deny,
    /// Packets with another source address are forwarded, for guests that act as bridges or share an address.
    Allow,
}

lowercase_names!(Spoofing { Deny => "deny", Allow => "allow" });

/// One NIC of a VM.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(from = "NicRecord", into = "NicRecord")]
pub struct NicSpec {
    /// The Linux bridge that the NIC is attached to. The bridge must exist on every node that may run the VM. Empty if
    /// the NIC uses a tap device instead.
    pub bridge: String,
    /// The NIC's MAC address. If `None`, it is derived from the VM's ID.
    pub mac: Option<Mac>,
    pub options: NicOptions,
}

impl NicSpec {
    /// A NIC on a bridge, with default options.
    pub fn on(bridge: impl Into<String>) -> Self {
        Self { bridge: bridge.into(), mac: None, options: NicOptions::default() }
    }

    /// The NIC's slot, given that the NIC is at position `index` in the specification.
    pub fn slot_at(&self, index: usize) -> usize {
        self.options.slot.map_or(index, usize::from)
    }

    /// Stores the MAC address and slot that the NIC has at position `index`, so that they stay the same when other NICs
    /// are added or removed.
    pub fn named_at(mut self, vm: VmId, index: u8) -> Self {
        self.mac.get_or_insert_with(|| Mac::of(vm, index));
        self.options.slot.get_or_insert(index);
        self
    }
}

/// The serde form that the first release published. Replicated data no longer uses it.
#[derive(Clone, Serialize, Deserialize)]
struct NicRecord {
    bridge: String,
    rest: Rest,
}

/// Takes the place of the original field `mac: Option<Mac>` without breaking old data: the first two variants have the
/// same encoding as `None` and `Some`. Options that are added later need a new variant.
#[derive(Clone, Serialize, Deserialize)]
enum Rest {
    None,
    Mac(Mac),
    Special {
        mac: Option<Mac>,
        options: FirstOptions,
    },
    /// A NIC whose link is down. The fields are the same as in `Special`.
    Unplugged {
        mac: Option<Mac>,
        options: FirstOptions,
    },
    /// A NIC with an explicit slot.
    Slotted {
        mac: Option<Mac>,
        options: FirstOptions,
        link: LinkState,
        slot: u8,
    },
    /// A NIC with port isolation.
    Isolated {
        mac: Option<Mac>,
        options: FirstOptions,
        link: LinkState,
        slot: Option<u8>,
    },
    /// A NIC whose model is not virtio.
    Emulated {
        mac: Option<Mac>,
        options: FirstOptions,
        link: LinkState,
        slot: Option<u8>,
        isolated: bool,
        model: NicModel,
    },
}

/// The NIC options that `Rest::Special` and the variants after it all store. Options that were added later are separate
/// fields in the newer variants of `Rest`.
#[derive(Clone, Serialize, Deserialize)]
struct FirstOptions {
    tap: String,
    vlan: u16,
    mbit_s: u32,
    spoofing: Spoofing,
}

impl FirstOptions {
    fn with(self, link: LinkState) -> NicOptions {
        let Self { tap, vlan, mbit_s, spoofing } = self;
        NicOptions { tap, vlan, mbit_s, spoofing, link, ..Default::default() }
    }
}

impl From<NicSpec> for NicRecord {
    fn from(nic: NicSpec) -> Self {
        let NicSpec { bridge, mac, options } = nic;
        let rest = match (mac, options == NicOptions::default()) {
            (None, true) => Rest::None,
            (Some(mac), true) => Rest::Mac(mac),
            (mac, false) => {
                let NicOptions { tap, vlan, mbit_s, spoofing, isolated, link, slot, model } =
                    options;
                let options = FirstOptions { tap, vlan, mbit_s, spoofing };
                match (slot, link) {
                    _ if model != NicModel::Virtio => {
                        Rest::Emulated { mac, options, link, slot, isolated, model }
                    }
                    (slot, link) if isolated => Rest::Isolated { mac, options, link, slot },
                    (Some(slot), link) => Rest::Slotted { mac, options, link, slot },
                    (None, LinkState::Up) => Rest::Special { mac, options },
                    (None, LinkState::Down) => Rest::Unplugged { mac, options },
                }
            }
        };
        Self { bridge, rest }
    }
}

impl From<NicRecord> for NicSpec {
    fn from(NicRecord { bridge, rest }: NicRecord) -> Self {
        let (mac, options) = match rest {
            Rest::None => (None, NicOptions::default()),
            Rest::Mac(mac) => (Some(mac), NicOptions::default()),
            Rest::Special { mac, options } => (mac, options.with(LinkState::Up)),
            Rest::Unplugged { mac, options } => (mac, options.with(LinkState::Down)),
            Rest::Slotted { mac, options, link, slot } => {
                (mac, NicOptions { slot: Some(slot), ..options.with(link) })
            }
            Rest::Isolated { mac, options, link, slot } => {
                (mac, NicOptions { isolated: true, slot, ..options.with(link) })
            }
            Rest::Emulated { mac, options, link, slot, isolated, model } => {
                (mac, NicOptions { isolated, slot, model, ..options.with(link) })
            }
        };
        Self { bridge, mac, options }
    }
}

const FORM: &str = "write bridge=br0 or tap=tap7, and optionally mac=02:00:5e:10:00:01, vlan=N, \
    trunk=10+20-29, bandwidth=100Mbit, spoofing=allow, isolated=yes, link=down, slot=N, model=e1000";

impl FromStr for NicSpec {
    type Err = String;

    /// Parses `bridge=NAME` or `tap=NAME`, and further options.
    fn from_str(text: &str) -> Result<Self, String> {
        let mut nic = Self::on("");
        let mut seen = BTreeSet::new();
        let mut trunk = "";
        for part in text.split(',') {
            let bad = || {
                format!(
                    "the NIC option `{}` is unknown, invalid or given twice; {FORM}",
                    excerpt(part)
                )
            };
            let (key, value) =
                part.split_once('=').filter(|(key, _)| seen.insert(*key)).ok_or_else(bad)?;
            let options = &mut nic.options;
            match key {
                "bridge" => nic.bridge = value.to_owned(),
                "tap" => options.tap = value.to_owned(),
                "mac" => {
                    nic.mac = Some(value.parse().map_err(|error: MacError| error.to_string())?)
                }
                "vlan" => options.vlan = value.parse().ok().filter(is_vlan).ok_or_else(bad)?,
                "trunk" => trunk = value,
                "bandwidth" if !seen.contains("mbit-s") => options.mbit_s = mbit_per_s(value)?,
                // The name that earlier releases use for `bandwidth`. Its value is a plain number, without a unit.
                "mbit-s" if !seen.contains("bandwidth") => {
                    let limit = value.parse().ok().filter(|limit| *limit > 0);
                    options.mbit_s = limit.ok_or_else(bad)?;
                }
                "link" => options.link = LinkState::from_word(value).ok_or_else(bad)?,
                "model" => options.model = NicModel::from_word(value).ok_or_else(bad)?,
                "slot" => options.slot = Some(value.parse().map_err(|_| bad())?),
                "spoofing" => options.spoofing = Spoofing::from_word(value).ok_or_else(bad)?,
                "isolated" => options.isolated = yes_or_no(value).ok_or_else(bad)?,
                _ => return Err(bad()),
            }
        }
        let nic = nic.with_trunk(trunk)?;
        nic.check().map_err(|what| format!("{what}; {FORM}"))?;
        Ok(nic)
    }
}

impl NicSpec {
    /// Checks the NIC's own settings, without regard to the VM or a host.
    pub fn check(&self) -> Result<(), String> {
        let NicOptions { vlan, isolated, .. } = &self.options;
        let (kind, name) = match (self.bridge.as_str(), self.existing_tap().unwrap_or_default()) {
            ("", "") => return Err("a NIC needs a bridge or a tap device".into()),
            (bridge, "") => ("bridge", bridge),
            ("", tap) => ("tap", tap),
            _ => return Err("a NIC cannot have both a bridge and a tap device".into()),
        };
        if !is_interface_name(name) {
            return Err(format!("`{name}` is not a valid {kind} name"));
        }
        if *vlan != 0 && !is_vlan(vlan) {
            return Err(format!("{vlan} is not a valid VLAN ID; give 1 to 4094"));
        }
        if *vlan != 0 && kind == "tap" {
            return Err("vlan cannot be used with a tap device: set the VLAN on the host".into());
        }
        if *isolated && kind == "tap" {
            return Err("isolated cannot be used with a tap device: isolate it on the host".into());
        }
        self.check_trunk()
    }
}

fn yes_or_no(word: &str) -> Option<bool> {
    match word {
        "yes" => Some(true),
        "no" => Some(false),
        _ => None,
    }
}

fn is_vlan(vlan: &u16) -> bool {
    (1..=4094).contains(vlan)
}

/// Whether a network interface can have this name.
fn is_interface_name(name: &str) -> bool {
    let fits = (1..=INTERFACE_LEN_MAX).contains(&name.len()) && name != "." && name != "..";
    fits && name.bytes().all(|byte| byte.is_ascii_graphic() && !matches!(byte, b'/' | b':' | b'%'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mac_address_round_trips_and_invalid_ones_are_refused() {
        let mac: Mac = "02:00:5e:10:00:fF".parse().unwrap();
        assert_eq!(mac.to_string(), "02:00:5e:10:00:ff");
        for bad in [
            "",
            "02:00:5e:10:00",
            "02:00:5e:10:00:01:02",
            "2:0:5e:10:0:1",
            "01:00:5e:00:00:01",
            "00:00:00:00:00:00",
            "02-00-5e:10:00:01",
            "0200.5e10.001",
            "02005e10000",
            "02:00:5e:10:00:+1",
        ] {
            assert!(bad.parse::<Mac>().is_err(), "{bad}");
        }
    }

    #[test]
    fn mac_address_formats_of_other_products_are_accepted() {
        for text in [
            "00-15-5D-01-02-03",
            "00155D010203",
            "0015.5d01.0203",
            "0015-5d01-0203",
            "00155d-010203",
            " 00:15:5D:01:02:03 ",
        ] {
            assert_eq!(text.parse(), Ok(Mac([0x00, 0x15, 0x5d, 1, 2, 3])), "{text}");
        }
        let error = |text: &str| text.parse::<Mac>().unwrap_err().to_string();
        assert!(error("01-00-5E-00-00-01").contains("multicast"));
        assert!(error(&"0".repeat(900_000)).len() < 300);
    }

    #[test]
    fn the_default_mac_derives_from_the_vm_id_and_the_index() {
        let vm: VmId = "018f0000-0000-7000-8000-0000deadbeef".parse().unwrap();
        assert_eq!(Mac::of(vm, 1).to_string(), "02:de:ad:be:ef:01");
        assert!(Mac::of(vm, 0).is_unicast());
    }

    #[test]
    fn a_nic_is_parsed_from_its_properties() {
        let nic: NicSpec = "bridge=br0,mac=02:00:5e:10:00:01".parse().unwrap();
        assert_eq!((nic.bridge.as_str(), nic.mac.map(|mac| mac.0[5])), ("br0", Some(1)));
        assert_eq!("bridge=br0".parse(), Ok(NicSpec::on("br0")));
        let nic: NicSpec =
            "bridge=br0,vlan=7,mbit-s=100,spoofing=allow,isolated=yes".parse().unwrap();
        let (tap, spoofing) = (String::new(), Spoofing::Allow);
        let link = LinkState::Up;
        let (isolated, slot, model) = (true, None, NicModel::Virtio);
        let options =
            NicOptions { tap, vlan: 7, mbit_s: 100, spoofing, isolated, link, slot, model };
        assert_eq!(nic.options, options);
        let same = "bridge=br0,vlan=7,bandwidth=100Mbit,spoofing=allow,isolated=yes";
        assert_eq!(same.parse(), Ok(nic));
        for text in [
            "bridge=br0,link=down",
            "bridge=br0,link=down,slot=2",
            "bridge=br0,isolated=yes",
            "bridge=br0,isolated=yes,link=down,slot=2",
            "bridge=br0,isolated=no",
            "bridge=br0,model=e1000,isolated=yes,slot=1",
        ] {
            let nic: NicSpec = text.parse().unwrap();
            assert_eq!(NicSpec::from(NicRecord::from(nic.clone())), nic);
        }
        assert_eq!("tap=tap7".parse::<NicSpec>().unwrap().options.tap, "tap7");
        for bad in [
            "",
            "mac=02:00:5e:10:00:01",
            "bridge=",
            "bridge=a,bridge=b",
            "bridge=a,mac=1",
            "bridge=a,x=1",
            "bridge=a,tap=b",
            "tap=b,vlan=7",
            "tap=b,isolated=yes",
            "bridge=a,isolated=maybe",
            "bridge=a,vlan=4095",
            "bridge=a,mbit-s=0",
            "bridge=a,bandwidth=50M",
            "bridge=a,bandwidth=5Mbit,mbit-s=5",
            "bridge=a,mbit-s=5,bandwidth=5Mbit",
            "bridge=a,slot=x",
        ] {
            assert!(bad.parse::<NicSpec>().is_err(), "{bad}");
        }
    }

    #[test]
    fn invalid_interface_names_are_refused() {
        assert!(is_interface_name("br-lan.100"));
        for bad in ["", "a/b", "br 0", "sixteen-letters-", "..", "a:b", "br%d"] {
            assert!(!is_interface_name(bad), "{bad}");
        }
    }
}
