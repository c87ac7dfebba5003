//! Compares a VM's NICs with the wanted ones.

use bellwether_proto::v1;
use bellwether_types::text::excerpt;
use bellwether_types::vm::Trunk;

use crate::Planner;
use crate::differences::Differences;
use crate::pairing::{pair_up, unpaired};
use crate::plan::{ChangedNic, Removal};
use crate::wanted::{Place, WantedNic};

impl Planner<'_> {
    pub(crate) fn compare_nics(&mut self) {
        let Some(wanted) = &self.wanted.nics else { return };
        let existing = &self.current.spec.nics;
        let partners = pair_up(wanted, existing, &[has_same_mac, has_same_place, takes_any]);
        for (position, nic) in wanted.iter().enumerate() {
            match partners[position] {
                Some(partner) => self.compare_nic(position, nic, &existing[partner]),
                None => self.add_nic(position, nic),
            }
        }
        for position in unpaired(&partners, existing.len()) {
            let mac = &existing[position].mac;
            let line = format!("remove NIC {mac}");
            self.plan.lines.devices.0.push(line.clone());
            self.plan.nics.remove.push(Removal { id: mac.clone(), line });
        }
        self.plan.nics.partners = partners;
    }

    fn add_nic(&mut self, position: usize, wanted: &WantedNic) {
        let place = match &wanted.place {
            Some(Place::Network(name)) => excerpt(name),
            Some(Place::Host { label, .. }) => label.clone(),
            None => String::new(),
        };
        self.plan.lines.devices.0.push(format!("add a NIC on {place}"));
        self.plan.nics.add.push(position);
    }

    fn compare_nic(&mut self, position: usize, wanted: &WantedNic, old: &v1::Nic) {
        if wanted.link.as_ref().is_some_and(|link| *link != old.link) {
            self.plan.ignored.insert("link");
        }
        let mut lines = Differences::default();
        let mut nic = old.clone();
        if let Some(place) = &wanted.place {
            connect(&mut nic, place, &mut lines);
        }
        lines.set("isolated", &mut nic.isolated, &wanted.isolated);
        lines.set("mbit_s", &mut nic.mbit_s, &wanted.mbit_s);
        lines.set_bus_or_model("model", &mut nic.model, &wanted.model);
        lines.set_slot(&mut nic.slot, wanted.slot);
        lines.set("spoofing", &mut nic.spoofing, &wanted.spoofing);
        lines.set("trunk", &mut nic.trunk, &wanted.trunk.as_deref().map(normal_trunk));
        self.plan.lines.devices.add_of_device(&format!("NIC {}", old.mac), lines);
        if nic != *old {
            self.plan.nics.change.push(ChangedNic { position, nic });
        }
    }
}

/// A trunk as the cluster returns it. An invalid one is left for the cluster to refuse.
fn normal_trunk(text: &str) -> String {
    match Trunk::parse_optional(text) {
        Ok(Some(trunk)) => trunk.to_string(),
        Ok(None) => String::new(),
        Err(_) => text.to_owned(),
    }
}

fn connect(nic: &mut v1::Nic, place: &Place, lines: &mut Differences) {
    match place {
        Place::Network(name) => {
            if lines.of("network", &nic.network, name).is_some() {
                nic.network.clone_from(name);
                nic.bridge.clear();
                nic.tap.clear();
                nic.vlan = 0;
            }
        }
        Place::Host { bridge, vlan, tap, .. } => {
            lines.of("bridge", &nic.bridge, bridge);
            lines.of("tap", &nic.tap, tap);
            lines.of("vlan", nic.vlan, *vlan);
            nic.bridge.clone_from(bridge);
            nic.tap.clone_from(tap);
            nic.vlan = *vlan;
        }
    }
}

fn has_same_mac(wanted: &WantedNic, old: &v1::Nic, _position: usize) -> bool {
    wanted.mac.as_ref().is_some_and(|mac| mac.eq_ignore_ascii_case(&old.mac))
}

fn has_same_place(wanted: &WantedNic, old: &v1::Nic, _position: usize) -> bool {
    if wanted.mac.is_some() {
        return false;
    }
    match &wanted.place {
        Some(Place::Network(name)) => !name.is_empty() && old.network == *name,
        Some(Place::Host { bridge, vlan, tap, .. }) => {
            old.bridge == *bridge && old.vlan == *vlan && old.tap == *tap
        }
        None => false,
    }
}

fn takes_any(wanted: &WantedNic, _old: &v1::Nic, _position: usize) -> bool {
    wanted.mac.is_none()
}
