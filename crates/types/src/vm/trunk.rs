//! Trunks: the VLANs whose tagged frames a NIC carries.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use super::NicSpec;
use crate::network::is_overlay_bridge;
use crate::text::excerpt;

/// The most separate ranges of a trunk. So many fit into the alias of a tap, which has 255 bytes.
pub const TRUNK_RANGES_MAX: usize = 16;
const ALL: RangeInclusive<u16> = 1..=4094;

/// The released `NicOptions` cannot get another field. So a trunk is kept in `tap`, which a NIC on a bridge does not use,
/// after this prefix. No interface name has a colon, so code that knows no trunks refuses such a NIC.
const PREFIX: &str = "trunk:";

/// A set of VLAN IDs that is not empty.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Trunk {
    /// Ascending, with a gap between any two.
    ranges: Vec<RangeInclusive<u16>>,
}

impl Trunk {
    /// Parses a trunk that may be absent: an empty text and `none` give `None`.
    pub fn parse_optional(text: &str) -> Result<Option<Self>, String> {
        match text {
            "" | "none" => Ok(None),
            _ => text.parse().map(Some),
        }
    }

    pub fn ranges(&self) -> &[RangeInclusive<u16>] {
        &self.ranges
    }

    pub fn contains(&self, vlan: u16) -> bool {
        self.ranges.iter().any(|range| range.contains(&vlan))
    }
}

impl FromStr for Trunk {
    type Err = String;

    /// Accepts `all`, or IDs and ranges in any order: `10,20-29`, or `10+20-29` where a comma separates options.
    fn from_str(text: &str) -> Result<Self, String> {
        if text == "all" {
            return Ok(Self { ranges: vec![ALL] });
        }
        let mut given = Vec::new();
        for part in text.split([',', '+']) {
            let Some(range) = parse_range(part) else {
                return Err(format!(
                    "`{}` is not a list of VLANs; give IDs from 1 to 4094 and ranges, like 10+20-29, or all",
                    excerpt(text)
                ));
            };
            given.push(range);
        }
        given.sort_by_key(|range| *range.start());
        let mut ranges: Vec<RangeInclusive<u16>> = Vec::new();
        for range in given {
            match ranges.last_mut() {
                Some(last) if *range.start() <= last.end() + 1 => {
                    *last = *last.start()..=*last.end().max(range.end());
                }
                _ => ranges.push(range),
            }
        }
        if ranges.len() > TRUNK_RANGES_MAX {
            return Err(format!(
                "the trunk has {} separate VLANs or ranges; give at most {TRUNK_RANGES_MAX}",
                ranges.len()
            ));
        }
        Ok(Self { ranges })
    }
}

fn parse_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last) = (first.trim().parse().ok()?, last.trim().parse().ok()?);
    (ALL.contains(&first) && ALL.contains(&last) && first <= last).then_some(first..=last)
}

impl fmt::Display for Trunk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.ranges == [ALL] {
            return f.write_str("all");
        }
        for (index, range) in self.ranges.iter().enumerate() {
            let separator = if index == 0 { "" } else { "," };
            write!(f, "{separator}{}", range.start())?;
            if range.end() > range.start() {
                write!(f, "-{}", range.end())?;
            }
        }
        Ok(())
    }
}

impl NicSpec {
    /// The VLANs whose tagged frames the NIC carries.
    pub fn trunk(&self) -> Option<Trunk> {
        self.options.tap.strip_prefix(PREFIX)?.parse().ok()
    }

    pub fn has_trunk(&self) -> bool {
        self.options.tap.starts_with(PREFIX)
    }

    /// The existing tap device that the NIC uses instead of a bridge.
    pub fn existing_tap(&self) -> Option<&str> {
        let tap = self.options.tap.as_str();
        if tap.is_empty() || self.has_trunk() { None } else { Some(tap) }
    }

    /// Gives a NIC that has just been read from a user's input its trunk, in the form of [`Trunk::parse_optional`].
    pub fn with_trunk(mut self, text: &str) -> Result<Self, String> {
        if self.has_trunk() {
            return Err(format!("`{}` is not a valid tap name", excerpt(&self.options.tap)));
        }
        if let Some(trunk) = Trunk::parse_optional(text)? {
            if self.existing_tap().is_some() {
                return Err(
                    "trunk cannot be used with a tap device: set the VLANs on the host".into()
                );
            }
            self.options.tap = format!("{PREFIX}{trunk}");
        }
        Ok(self)
    }

    pub(super) fn check_trunk(&self) -> Result<(), String> {
        let Some(text) = self.options.tap.strip_prefix(PREFIX) else { return Ok(()) };
        text.parse::<Trunk>()?;
        if is_overlay_bridge(&self.bridge) {
            return Err(
                "a nat or isolated network has no VLANs; remove the trunk, or use a network of the kind bridge".into(),
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trunk_is_sorted_and_merged() {
        for (given, normal) in [
            ("10,20-29", "10,20-29"),
            ("20-29+10", "10,20-29"),
            ("7-7, 7", "7"),
            ("1-9,3-4,10,12", "1-10,12"),
            ("2-4094,1", "all"),
            ("all", "all"),
        ] {
            assert_eq!(given.parse::<Trunk>().unwrap().to_string(), normal);
        }
        let trunk: Trunk = "10,20-29".parse().unwrap();
        assert_eq!([10, 11, 29, 30].map(|vlan| trunk.contains(vlan)), [true, false, true, false]);
    }

    #[test]
    fn an_invalid_trunk_is_refused() {
        for bad in ["", "0", "4095", "9-8", "1-", "-1", "1,,2", "1-2-3", "all,7", "x", "1-70000"] {
            assert!(bad.parse::<Trunk>().is_err(), "{bad}");
        }
        let separate = |count| Vec::from_iter((1..=count).map(|it| (2 * it).to_string())).join(",");
        assert!(separate(TRUNK_RANGES_MAX).parse::<Trunk>().is_ok());
        assert!(
            separate(TRUNK_RANGES_MAX + 1).parse::<Trunk>().unwrap_err().contains("at most 16")
        );
    }

    #[test]
    fn only_a_nic_on_a_bridge_of_the_host_has_a_trunk() {
        let nic: NicSpec = "trunk=20-29+10,bridge=br0,vlan=7".parse().unwrap();
        assert_eq!((nic.trunk(), nic.existing_tap()), ("10,20-29".parse().ok(), None));
        assert_eq!("bridge=br0,trunk=none".parse(), Ok(NicSpec::on("br0")));
        for bad in [
            "trunk=10",
            "tap=tap7,trunk=10",
            "trunk=10,tap=tap7",
            "bridge=bwbr1,trunk=10",
            "bridge=br0,tap=trunk:10",
            "bridge=br0,trunk=10,20",
        ] {
            assert!(bad.parse::<NicSpec>().is_err(), "{bad}");
        }
        assert!("bridge=br0,trunk=10".parse::<crate::NicSpec>().is_err());
    }
}
