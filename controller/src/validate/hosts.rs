//! Runs the VMM's self-test on every node, and asks each node to check its bridges.

use std::collections::BTreeSet;

use bellwether_core::state::{Node, State};
use bellwether_proto::v1;
use bellwether_types::vm::NicSpec;
use futures::{StreamExt, stream};

use super::{Fault, Validation};
use crate::base::agents;
use crate::base::agents::why;
use crate::base::error::ErrorKind;

/// How many nodes are tested at once. The number is limited because each self-test writes a small state file to the
/// shared storage.
const NODES_AT_ONCE: usize = 8;
/// A wider range of a trunk, such as `all`, does not say which VLANs are in use, so it is not checked.
const RANGE_LEN_MAX: usize = 16;

impl Validation {
    pub(super) async fn report_checks(&self, node: &str, checks: Vec<v1::SelftestCheck>) {
        for v1::SelftestCheck { check, verdict, text } in checks {
            let verdict = match verdict.as_str() {
                "ok" => Ok(text),
                "warning" => Err(Fault::Warning(text)),
                _ => Err(Fault::Failed(text)),
            };
            self.report(node, &check, verdict).await;
        }
    }

    pub(super) async fn run_selftests(&self, nodes: Vec<Node>) {
        let request = selftest_request(&self.controller.state());
        let notes =
            unchecked_vlans(self.controller.state().vms.values().flat_map(|vm| &vm.spec.nics));
        for note in notes {
            self.report("", "bridge", Err(Fault::Off(note))).await;
        }
        let test = async |node: Node| {
            (agents::selftest(&self.controller, &node, request.clone()).await, node.name)
        };
        let tests: Vec<_> = nodes.into_iter().map(test).collect();
        let mut results = stream::iter(tests).buffered(NODES_AT_ONCE);
        while let Some((result, node)) = results.next().await {
            match result {
                Ok(checks) => self.report_checks(&node, checks).await,
                Err(error) => {
                    let text = format!("the self-test did not run: {}", why(&error));
                    let is_too_old = error.kind() == ErrorKind::Unsupported;
                    let fault = if is_too_old { Fault::Warning(text) } else { Fault::Failed(text) };
                    self.report(&node, "selftest", Err(fault)).await;
                }
            }
        }
    }
}

fn selftest_request(state: &State) -> v1::SelftestRequest {
    let mut request = v1::SelftestRequest { storage: agents::storage(state), ..<_>::default() };
    let nics = state.vms.values().flat_map(|vm| &vm.spec.nics);
    for nic in nics.filter(|nic| !nic.bridge.is_empty()) {
        let vlans = &mut request.bridges.entry(nic.bridge.clone()).or_default().vlans;
        for vlan in expected_vlans(nic) {
            if !vlans.contains(&vlan.into()) {
                vlans.push(vlan.into());
            }
        }
    }
    request
}

/// The VLANs of a NIC that an uplink should carry.
fn expected_vlans(nic: &NicSpec) -> Vec<u16> {
    let mut vlans = Vec::new();
    if nic.options.vlan != 0 {
        vlans.push(nic.options.vlan);
    }
    if let Some(trunk) = nic.trunk() {
        let narrow = trunk.ranges().iter().filter(|range| range.len() <= RANGE_LEN_MAX);
        vlans.extend(narrow.cloned().flatten());
    }
    vlans
}

/// A sentence for each range of a bridge that [`expected_vlans`] leaves out.
fn unchecked_vlans<'a>(nics: impl Iterator<Item = &'a NicSpec>) -> BTreeSet<String> {
    let mut notes = BTreeSet::new();
    for nic in nics {
        let Some(trunk) = nic.trunk() else { continue };
        for range in trunk.ranges().iter().filter(|range| range.len() > RANGE_LEN_MAX) {
            notes.insert(format!(
                "the trunk range {}-{} on bridge {} is not checked, because it has more than {RANGE_LEN_MAX} VLANs; \
                 see with `bridge vlan show` on each node that an uplink carries those in use",
                range.start(),
                range.end(),
                nic.bridge
            ));
        }
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_range_of_a_trunk_is_checked_or_reported_once() {
        let nic = NicSpec::on("br0").with_trunk("1-16,100-116").unwrap();
        assert_eq!(expected_vlans(&nic), Vec::from_iter(1..=16));
        let notes = Vec::from_iter(unchecked_vlans([&nic, &nic].into_iter()));
        assert_eq!(notes.len(), 1);
        assert!(notes[0].starts_with("the trunk range 100-116 on bridge br0 is not checked"));
    }
}
