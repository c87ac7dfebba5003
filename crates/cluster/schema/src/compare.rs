//! Compares what is wanted with what exists, for `bell apply` and for definitions of VMs.

use std::collections::BTreeMap;
use std::fmt::Display;

use bellwether_proto::v1;
use bellwether_types::Mac;
use bellwether_types::vm::settings::Values;
use serde_json::Value;

/// Descriptions of the differences between the current and the desired state.
#[derive(Default)]
pub struct Differences(pub Vec<String>);

impl Differences {
    /// Returns `wanted` if it differs from the current value `is`, and records the difference under `key`.
    pub fn of<T: PartialEq + Display>(&mut self, key: &str, is: T, wanted: T) -> Option<T> {
        self.shown_as(key, is, wanted, T::to_string)
    }

    /// Compares a VM's plain settings with the wanted ones, as [`Values::differences`] does. Returns the values to set.
    pub fn of_settings(&mut self, is: &Values, wanted: &Values) -> Values {
        let mut changes = Values::default();
        for it in is.differences(wanted) {
            self.of(it.setting.name, &it.is, &it.wanted);
            changes.insert(it.setting, it.wanted);
        }
        changes
    }

    pub fn of_lists<T>(&mut self, key: &str, is: Vec<T>, wanted: Vec<T>) -> Option<Vec<T>>
    where
        T: PartialEq + Display,
    {
        self.shown_as(key, is, wanted, |list| {
            Vec::from_iter(list.iter().map(T::to_string)).join(", ")
        })
    }

    pub fn shown_as<T: PartialEq>(
        &mut self,
        key: &str,
        is: T,
        wanted: T,
        show: impl Fn(&T) -> String,
    ) -> Option<T> {
        let show = |value| Some(show(value)).filter(|it| !it.is_empty()).unwrap_or("none".into());
        if is == wanted {
            return None;
        }
        self.0.push(format!("{key}: {} -> {}", show(&is), show(&wanted)));
        Some(wanted)
    }

    /// Compares two messages field by field. Returns whether they differ.
    pub fn of_messages<M>(&mut self, prefix: &str, is: &M, wanted: &M) -> bool
    where
        M: prost::Message + prost::Name + PartialEq,
    {
        let (old, new) = (crate::to_json(is), crate::to_json(wanted));
        for (key, value) in new.as_object().into_iter().flatten() {
            let show = |it: &&Value| match it.as_str() {
                Some("") if key == "bus" || key == "model" => "virtio".into(),
                text => text.map_or_else(|| it.to_string(), str::to_owned),
            };
            self.shown_as(&format!("{prefix}{key}"), &old[key], value, show);
        }
        is != wanted
    }
}

pub type Rule<'a, W, E> = &'a dyn Fn(&W, &E) -> bool;

/// Pairs each wanted item with the first unpaired existing item that matches it. The matching rules are tried in order.
/// Also returns the existing items that remain unpaired.
pub fn pair_up<'a, W, E>(
    wanted: &[W],
    mut free: Vec<&'a E>,
    rules: &[Rule<'_, W, E>],
) -> (Vec<Option<&'a E>>, Vec<&'a E>) {
    let mut partners = vec![None; wanted.len()];
    for rule in rules {
        for (item, partner) in wanted.iter().zip(&mut partners).filter(|(_, it)| it.is_none()) {
            *partner = free.iter().position(|it| rule(item, it)).map(|index| free.remove(index));
        }
    }
    (partners, free)
}

/// Fills in the slots and MAC addresses that the API omits because they follow from a device's position.
pub fn spelled_out(vm: &v1::Vm, spec: &v1::VmSpec) -> v1::VmSpec {
    let mut spec = spec.clone();
    for (index, disk) in (0..).zip(&mut spec.disks) {
        disk.slot.get_or_insert(index);
    }
    for (index, nic) in (0_u8..).zip(&mut spec.nics) {
        nic.slot.get_or_insert(index.into());
        if let (true, Ok(id)) = (nic.mac.is_empty(), vm.id.parse()) {
            nic.mac = Mac::of(id, index).to_string();
        }
    }
    spec
}

pub fn pairs(map: &BTreeMap<String, String>) -> String {
    let pair = |(key, value): (&String, &String)| {
        if value.is_empty() { key.clone() } else { format!("{key}={value}") }
    };
    Vec::from_iter(map.iter().map(pair)).join(", ")
}

/// Recognises a NIC by its address, then by its network, then by its position.
pub fn pair_nics<'a>(
    wanted: &[v1::Nic],
    existing: &'a [v1::Nic],
) -> (Vec<Option<&'a v1::Nic>>, Vec<&'a v1::Nic>) {
    let place = |it: &v1::Nic| (it.network.clone(), it.bridge.clone(), it.vlan, it.tap.clone());
    let same_mac = |new: &v1::Nic, old: &v1::Nic| new.mac.eq_ignore_ascii_case(&old.mac);
    let same_place = |new: &v1::Nic, old: &v1::Nic| new.mac.is_empty() && place(new) == place(old);
    let any = |new: &v1::Nic, _: &v1::Nic| new.mac.is_empty();
    pair_up(wanted, existing.iter().collect(), &[&same_mac, &same_place, &any])
}
