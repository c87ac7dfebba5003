//! A stored recovery plan, and the VMs and networks that it refers to.

use std::collections::BTreeMap;

use bellwether_types::VmId;

use super::Encoded;

/// Protocol Buffers field numbers, in this order: `RecoveryPlan.tiers`, `RecoveryPlan.networks`,
/// `RecoveryPlan.addresses`, `RecoveryTier.vms`, and the fields of a map entry.
const TIERS: u64 = 2;
const NETWORKS: u64 = 3;
const ADDRESSES: u64 = 4;
const TIER_VMS: u64 = 2;
const MAP_KEY: u64 = 1;
const MAP_VALUE: u64 = 2;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Plan {
    /// An encoded `RecoveryPlan`, with the VM names as the operator typed them.
    pub definition: Encoded,
    /// When the plan's last drill began, or else when the plan was set.
    pub drilled_at: u64,
    /// The VM that each name in the plan referred to when the plan was set. Empty below cluster version 3.
    pub vms: BTreeMap<String, VmId>,
}

impl Plan {
    /// The VM names in the plan's tiers.
    pub(crate) fn vm_names(&self) -> impl Iterator<Item = &str> {
        self.strings(TIERS, TIER_VMS)
    }

    /// The names of the VMs to which the plan assigns an address.
    pub(crate) fn addressed_names(&self) -> impl Iterator<Item = &str> {
        self.strings(ADDRESSES, MAP_KEY)
    }

    /// The local networks onto which the plan maps the other site's networks.
    pub(crate) fn networks(&self) -> impl Iterator<Item = &str> {
        self.strings(NETWORKS, MAP_VALUE)
    }

    fn strings(&self, outer: u64, inner: u64) -> impl Iterator<Item = &str> {
        let values = field(&self.definition, outer).flat_map(move |nested| field(nested, inner));
        values.filter_map(|bytes| str::from_utf8(bytes).ok())
    }
}

/// The values of a length-delimited field. This pure crate cannot use the generated code of the API.
fn field(mut message: &[u8], number: u64) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        loop {
            let (tag, length_or_value) = (varint(&mut message)?, varint(&mut message)?);
            match tag & 7 {
                0 => {}
                2 => {
                    let value = message.split_off(..usize::try_from(length_or_value).ok()?)?;
                    if tag >> 3 == number {
                        return Some(value);
                    }
                }
                // The other Protocol Buffers wire types are fixed-width, and an encoded recovery plan has no
                // fixed-width fields.
                _ => return None,
            }
        }
    })
}

fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let last = bytes.iter().take(10).position(|byte| byte & 0x80 == 0)?;
    let digits = bytes.split_off(..=last)?;
    Some(digits.iter().rev().fold(0, |value, byte| (value << 7) | u64::from(byte & 0x7f)))
}
