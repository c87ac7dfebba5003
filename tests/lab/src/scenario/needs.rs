//! The requirements that scenarios place on a new lab.

use std::collections::BTreeSet;

use super::{Scenario, Step};
use crate::debian::Variant;

#[derive(PartialEq, Eq, Debug)]
pub struct Needs {
    pub images: BTreeSet<Variant>,
    /// Whether `bell setup` is to create the network `default`.
    pub network: bool,
    pub libvirt: bool,
}

impl Needs {
    /// Collects the requirements of these scenarios. A network puts load on the emulated hosts, so the cluster begins
    /// with one only if the first scenario asks for it.
    pub fn of(scenarios: &[Scenario]) -> Self {
        let lines = scenarios.iter().flat_map(|scenario| &scenario.lines);
        let libvirt = lines.clone().any(|line| matches!(line.step, Step::LibvirtVm { .. }));
        let images = lines.filter_map(|line| match line.step {
            Step::DebianVm { variant, .. } => Some(variant),
            Step::CloudImage { .. } => Some(Variant::Cloud),
            Step::DatabaseVm { .. } => Some(Variant::Database),
            _ => None,
        });
        let mut first = scenarios.iter().take(1).flat_map(|scenario| &scenario.lines);
        Self {
            images: images.collect(),
            network: first.any(|line| line.step == Step::DefaultNetwork),
            libvirt,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::scenario::Library;

    #[test]
    fn a_lab_gets_only_what_its_scenarios_use() {
        let library =
            Library::read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios")).unwrap();
        let needs = |names: &[&str]| {
            Needs::of(&names.iter().map(|name| library.find(name).unwrap()).collect::<Vec<_>>())
        };
        assert_eq!(
            needs(&["power-loss"]),
            Needs { images: [].into(), network: false, libvirt: false }
        );
        assert_eq!(
            needs(&["first-vm"]),
            Needs { images: [Variant::Cloud].into(), network: true, libvirt: false }
        );
        assert!(needs(&["import-warm"]).libvirt);
        let both = [Variant::Workload, Variant::Cloud].into();
        assert_eq!(
            needs(&["debian", "first-vm"]),
            Needs { images: both, network: false, libvirt: false }
        );
    }
}
