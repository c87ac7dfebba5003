//! Validates the VMs: duplicate MAC addresses, hardware that a node lacks, shared disks, disk files that were
//! deleted or replaced, and the keys of stopped VMs.

use std::time::Duration;

use bellwether_core::state::Node;
use bellwether_core::vm::hardware::sharing::{DiskUse, conflicts};
use bellwether_types::VmmReason;
use bellwether_types::encryption::is_encrypted;
use bellwether_types::vm::Spec;
use tokio::time::Instant;

use super::{Fault, Validation};
use crate::base::agents;
use crate::base::agents::why;
use crate::monitor::protection;
use crate::vms::lifecycle::possible_node;
use crate::vms::sharing::{describe, identify};

/// The most warnings that are listed for violations of placement rules, and likewise for failing protections. Any
/// further ones are only counted.
const VIOLATIONS_MAX: usize = 100;
/// After this time, the test of no further stopped VM begins.
const KEYS_TIME_MAX: Duration = Duration::from_secs(30);

impl Validation {
    /// Runs the checks on the VMs. `node` is the node that is asked to compare the disk files.
    pub(super) async fn check_vms(&self, node: Option<&Node>) {
        let (shared, uses) = {
            let state = self.controller.state();
            let uses: Vec<DiskUse> =
                state.vms.values().flat_map(|vm| state.disk_uses(vm)).collect();
            (state.shared_macs(), uses)
        };
        let shared = shared.into_iter().map(|(mac, vms)| {
            format!(
                "the VMs {} have the same MAC address {mac}, so each can receive the other's \
                 traffic; replace the NIC of one with `bell vm nic remove` and `bell vm nic add`",
                vms.join(", ")
            )
        });
        self.warn_of("mac", shared.collect(), "no two VMs have the same MAC address").await;
        self.warn_of("placement", self.violations(), "no VM violates a placement rule").await;
        let unmet = self.controller.state().unmet_needs();
        for (node, text) in unmet {
            self.report(&node, "vm-hardware", Err(Fault::Warning(text))).await;
        }
        if let Some(node) = node {
            self.check_disks(node, &uses).await;
        }
        self.check_block_devices().await;
        self.check_keys_of_stopped_vms().await;
        for (node, text) in self.vanished_disks() {
            self.report(&node, "disk-file", Err(Fault::Failed(text))).await;
        }
    }

    /// Checks whether failover, backup and replication would work for each VM. The cluster runs without them, so a
    /// failure is only a warning.
    pub(super) async fn check_protection(&self) {
        let problems = protection::problems(&self.controller).await;
        let mut warnings = problems.unwrap_or_else(|error| vec![why(&error).to_owned()]);
        let more = warnings.len().saturating_sub(VIOLATIONS_MAX);
        warnings.truncate(VIOLATIONS_MAX);
        if more > 0 {
            warnings.push(format!("{more} more problems; see `bell protection`"));
        }
        self.warn_of("protection", warnings, "every configured protection of a VM would work")
            .await;
    }

    async fn check_disks(&self, node: &Node, uses: &[DiskUse]) {
        let warnings = match identify(&self.controller, node, uses).await {
            Ok(identities) => conflicts(uses, &identities)
                .into_iter()
                .map(|(first, second)| shared_disk(first, second))
                .collect(),
            Err(error) => {
                vec![format!("{} could not compare the disks: {}", node.name, why(&error))]
            }
        };
        self.warn_of("disk", warnings, "no two VMs write to the same disk").await;
    }

    /// Warns about block devices that are unsuitable as disks. An example is a partition or logical volume, whose
    /// reservation would cover the whole LUN. Adding such a disk is normally refused, but that check is skipped if no
    /// node is reachable.
    async fn check_block_devices(&self) {
        let has_device = |spec: &&Spec| spec.disks.iter().any(|it| it.path.starts_with("/dev"));
        let specs: Vec<Spec> = {
            let state = self.controller.state();
            state.vms.values().map(|vm| &vm.spec).filter(has_device).cloned().collect()
        };
        for spec in specs {
            let Some(owner) = possible_node(&self.controller, &spec) else { continue };
            for problem in
                agents::inspect(&self.controller, &owner, &spec).await.unwrap_or_default()
            {
                self.report(&owner.name, "lun", Err(Fault::Warning(problem))).await;
            }
        }
    }

    /// Warns of encrypted disks that would keep a VM from starting. The readiness tests cover only running VMs.
    async fn check_keys_of_stopped_vms(&self) {
        let mut specs = Vec::new();
        {
            let state = self.controller.state();
            for vm in state.vms.values() {
                let is_idle = vm.place.runner().is_none() && vm.task.is_none();
                if is_idle && state.is_owned(vm.id) && vm.has_encrypted_disk() {
                    specs.push(vm.spec.clone());
                }
            }
        }
        let begun = Instant::now();
        for (done, spec) in specs.iter().enumerate() {
            if begun.elapsed() > KEYS_TIME_MAX {
                let left = specs.len() - done;
                let text = format!("no time was left to test the keys of {left} stopped VMs");
                self.report("", "disk-file", Err(Fault::Warning(text))).await;
                return;
            }
            let Some(node) = possible_node(&self.controller, spec) else { continue };
            let problems = agents::inspect_in_detail(&self.controller, &node, spec).await;
            for problem in problems.unwrap_or_default() {
                if is_encrypted(&problem.path) {
                    self.report(&node.name, "disk-file", Err(Fault::Warning(problem.text))).await;
                }
            }
        }
    }

    async fn warn_of(&self, check: &str, warnings: Vec<String>, all_well: &str) {
        if warnings.is_empty() {
            self.report("", check, Ok(all_well.to_owned())).await;
        }
        for warning in warnings {
            self.report("", check, Err(Fault::Warning(warning))).await;
        }
    }

    fn violations(&self) -> Vec<String> {
        let (state, now) = (self.controller.state(), self.controller.clock.now_ms());
        let mut all = state
            .vms
            .values()
            .flat_map(|vm| state.violations(vm).into_iter().map(move |violation| (vm, violation)));
        let named = all.by_ref().take(VIOLATIONS_MAX).map(|(vm, violation)| {
            let cause = state.cause_of(vm, &violation);
            let remedy = state.remedy_for(vm, &violation, true, now);
            format!("VM {} violates {violation}: {cause}; {remedy}", vm.spec.name)
        });
        let mut warnings: Vec<String> = named.collect();
        let more = all.count();
        if more > 0 {
            warnings.push(format!("{more} more violations; see `bell vm list`"));
        }
        warnings
    }

    /// For each running VM whose disk file was deleted or replaced, returns the VM's node and a warning.
    fn vanished_disks(&self) -> Vec<(String, String)> {
        let (state, observed) = (self.controller.state(), self.controller.observed());
        let vanished = state.vms.values().filter_map(|vm| {
            let runner = vm.place.runner()?;
            let report = observed.report(runner.node, vm.id, runner.epoch)?;
            let warning = VmmReason::DiskFile.detail_of(&report.reason)?;
            Some((state.node_name(runner.node), format!("VM {}: {warning}", vm.spec.name)))
        });
        vanished.collect()
    }
}

fn shared_disk(first: &DiskUse, second: &DiskUse) -> String {
    format!(
        "VM {}: {}. Only one of them can run at a time, and a saved one cannot resume after the other has \
         run; remove the disk from one with `bell vm disk remove`",
        first.vm_name,
        describe(first, second)
    )
}
