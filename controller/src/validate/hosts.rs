//! Runs the VMM's self-test on every node, and asks each node to check its bridges.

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

/// The VLANs of a NIC that an uplink should carry. A wide range of a trunk, such as `all`, does not say which are in use.
fn expected_vlans(nic: &NicSpec) -> Vec<u16> {
    const RANGE_LEN_MAX: usize = 16;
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
