//! Command-line options for VM rules, VM hardware and cluster settings.

use std::time::Duration;

use bellwether_proto::v1;
use bellwether_types::{Arbiter, CpuModel, Failback, PreCopy, RestartPolicy};
use clap::Args;

use super::{PcSettings, VmEditArgs};
use crate::parse;

/// The value that clears a list.
const NONE: &str = "none";

/// Rules that both `create` and `set` accept.
#[derive(Args, Debug, Default)]
#[command(next_help_heading = "Rules")]
pub struct RuleArgs {
    /// Preferred nodes, by name or ID, most preferred first
    #[arg(long, value_name = "NODE,..", value_delimiter = ',')]
    pub prefer: Option<Vec<String>>,
    /// When the VM migrates back to a preferred node: never, immediately, or in a window of UTC hours such as 22-6.
    /// Does not apply if an operator chose the current node [default for a new VM: never]
    #[arg(long, value_name = "WHEN", value_parser = parse::failback)]
    pub failback: Option<Failback>,
    /// Anti-affinity groups, whose VMs run on different nodes: always with `GROUP:hard`, where possible with
    /// `GROUP:soft`
    #[arg(long, value_name = "GROUP:HOW,..", value_delimiter = ',', value_parser = parse::apart)]
    pub apart: Option<Vec<(String, String)>>,
    /// Affinity groups, whose VMs run on the same node: always with `GROUP` or `GROUP:hard`, where possible with
    /// `GROUP:soft`. Migrating one VM of a hard group migrates all of them
    #[arg(long, value_name = "GROUP[:HOW],..", value_delimiter = ',', value_parser = parse::affinity)]
    pub affinity: Option<Vec<(String, String)>>,
    /// Start order: VMs that must be running before this one starts
    #[arg(long, value_name = "VM,..", value_delimiter = ',')]
    pub after: Option<Vec<String>>,
    /// Limit on automatic restarts, such as 3/10m for 3 in 10 minutes. Beyond it, the VM stays down until an
    /// operator starts it [default for a new VM: no limit]
    #[arg(long, value_name = "N/TIME", value_parser = parse::restarts)]
    pub restarts: Option<(u32, Duration)>,
    /// What a migration or save does if pre-copy does not converge: finish, slow-down, give-up or never [default
    /// for a new VM: finish]
    ///
    /// Pre-copy copies memory while the guest runs. It does not converge if the guest changes memory faster than it
    /// is copied. `finish` then completes anyway, with the predicted downtime; `slow-down` throttles the vCPUs
    /// until the downtime target can be met; `give-up` cancels the operation. `never` disables pre-copy, so that
    /// all memory is copied while the guest is paused.
    #[arg(long, value_name = "HOW", value_parser = parse::pre_copy)]
    pub pre_copy: Option<PreCopy>,
    /// Downtime target for live migration, in milliseconds; 0 selects the default of 50
    #[arg(long, value_name = "MS", value_parser = clap::value_parser!(u32).range(..=60_000))]
    pub downtime_ms: Option<u32>,
}

impl RuleArgs {
    pub fn changes(&self) -> v1::VmChanges {
        let groups = |list: &Vec<(String, String)>| v1::Groups {
            groups: list.iter().filter(|(group, _)| group != NONE).cloned().collect(),
        };
        v1::VmChanges {
            preferred_owners: self.prefer.as_deref().map(nodes),
            failback: self.failback.map(|failback| failback.to_string()).unwrap_or_default(),
            anti_affinity: self.apart.as_ref().map(groups),
            affinity: self.affinity.as_ref().map(groups),
            start_after: self.after.as_deref().map(|vms| v1::VmNames { vms: listed(vms) }),
            restart_limit: self
                .restarts
                .map(|(times, period)| v1::RestartLimit { times, period_s: period.as_secs() }),
            pre_copy: self.pre_copy.map(PreCopy::as_str).unwrap_or_default().to_owned(),
            downtime_ms: self.downtime_ms,
            ..v1::VmChanges::default()
        }
    }
}

fn nodes(names: &[String]) -> v1::NodeNames {
    v1::NodeNames { nodes: listed(names) }
}

/// The names in a list option. The single word `none` means the empty list.
fn listed(names: &[String]) -> Vec<String> {
    names.iter().filter(|name| *name != NONE).cloned().collect()
}

#[derive(Args, Debug)]
pub struct SetArgs {
    /// VM name or ID
    pub vm: String,
    /// Possible owners: the only nodes that may run the VM, by name or ID; `none` allows all nodes
    #[arg(long = "owner", value_name = "NODE,..", value_delimiter = ',')]
    pub owners: Option<Vec<String>>,
    /// Restart priority: VMs with a higher number are restarted first
    #[arg(long, value_name = "N")]
    pub priority: Option<u32>,
    /// Failover policy when the VM's node fails: restart or never
    #[arg(long, value_name = "POLICY", value_parser = parse::restart_policy)]
    pub restart: Option<RestartPolicy>,
    /// Balloon target: how much of its memory the guest should use, such as 512M, or `all`
    ///
    /// A guest with a balloon driver (Linux has one) returns the rest to its node, and takes it back if it would
    /// otherwise run out of memory. The target persists across migrations and restarts. The VM's full memory size
    /// stays reserved on the node.
    #[arg(long, value_name = "SIZE", value_parser = parse::memory_target)]
    pub memory_target: Option<u64>,
    /// Rename the VM; its ID does not change
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    #[command(flatten)]
    pub edit: VmEditArgs,
    #[command(flatten)]
    pub hardware: HardwareArgs,
    #[command(flatten)]
    pub rules: RuleArgs,
}

/// Settings that take effect only when the VM is stopped.
#[derive(Args, Debug)]
#[command(
    next_help_heading = "Hardware (applied after the next stop, or immediately if the VM is stopped)"
)]
pub struct HardwareArgs {
    /// Memory size, such as 256M or 1.5G; a number without a unit is MiB. A running VM gets more at once, up to its
    /// --max-memory
    #[arg(long, value_name = "SIZE", value_parser = parse::memory_mib)]
    pub memory: Option<u64>,
    /// Number of vCPUs; a running VM gets more at once, up to its --max-vcpus
    #[arg(long, value_name = "N")]
    pub vcpus: Option<u32>,
    /// The number of vCPUs to which `bell vm set --vcpus` can raise the running VM, or `none`
    #[arg(long, value_name = "N", value_parser = parse::max_vcpus)]
    pub max_vcpus: Option<u32>,
    /// The size to which `bell vm set --memory` can raise the running VM, or `none`; it grows in steps of
    /// 128M or more, and the maximum is not reserved
    #[arg(long, value_name = "SIZE", value_parser = parse::max_memory)]
    pub max_memory: Option<u64>,
    /// Kernel to boot directly, as an absolute path on the shared storage; `none` boots from disk
    #[arg(long, value_name = "PATH")]
    pub kernel: Option<String>,
    /// Initial RAM disk for the kernel; `none` removes it
    #[arg(long, value_name = "PATH")]
    pub initrd: Option<String>,
    /// Kernel command line; `none` clears it
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pub cmdline: Option<String>,
    /// CPU model: common, host, x86-64-v2, x86-64-v3 or x86-64-v4
    #[arg(long, value_name = "MODEL", value_parser = parse::cpu)]
    pub cpu: Option<CpuModel>,
    /// Replace all SMBIOS OEM strings; can be repeated, and `none` removes them
    #[arg(long = "oem-string", value_name = "TEXT")]
    pub oem_strings: Vec<String>,
    /// Split-brain protection when the VM's node loses its lease: storage or lease; see `bell vm create --help`
    #[arg(long, value_name = "ARBITER", value_parser = parse::arbiter)]
    pub arbiter: Option<Arbiter>,
    /// Machine type: virt-1 or pc-1 in its newest revision, or a revision such as pc-1.1
    ///
    /// The guest sees other hardware, and its disks get other PCI addresses when the type changes. Any VM gets a screen
    /// with --machine pc-1 --display vga.
    #[arg(long, value_name = "TYPE")]
    pub machine: Option<bellwether_types::vm::MachineName>,
    /// Whether the UEFI firmware starts only signed boot loaders; a change replaces the firmware and its keys
    #[arg(long, value_name = "on|off", value_parser = parse::on_off, num_args = 0..=1, default_missing_value = "on")]
    pub secure_boot: Option<bool>,
    /// Replace the UEFI firmware that the VM keeps with its node's
    ///
    /// This changes the TPM's measurements, so suspend BitLocker first.
    #[arg(long)]
    pub update_firmware: bool,
    #[command(flatten)]
    pub pc: PcSettings,
}

impl HardwareArgs {
    pub fn changes(&self) -> v1::HardwareChanges {
        let text = |given: &Option<String>| {
            given.clone().map(|text| if text == NONE { String::new() } else { text })
        };
        v1::HardwareChanges {
            memory_mib: self.memory,
            vcpus: self.vcpus,
            max_vcpus: self.max_vcpus,
            max_memory_mib: self.max_memory,
            machine: self.machine.map(|it| it.machine.to_string()).unwrap_or_default(),
            machine_revision: self.machine.and_then(|it| it.revision).map_or(0, |it| it.number()),
            secure_boot: self.secure_boot,
            update_firmware: self.update_firmware,
            kernel: text(&self.kernel),
            initrd: text(&self.initrd),
            cmdline: text(&self.cmdline),
            cpu: self.cpu.map(|cpu| cpu.to_string()).unwrap_or_default(),
            oem_strings: (!self.oem_strings.is_empty())
                .then(|| v1::OemStrings { strings: listed(&self.oem_strings) }),
            arbiter: self.arbiter.map(|arbiter| arbiter.to_string()).unwrap_or_default(),
            ..self.pc.changes()
        }
    }
}

impl SetArgs {
    pub fn changes(&self) -> v1::VmChanges {
        let word = |policy| match policy {
            RestartPolicy::Restart => "restart".to_owned(),
            RestartPolicy::Never => "never".to_owned(),
        };
        v1::VmChanges {
            possible_owners: self.owners.as_deref().map(nodes),
            priority: self.priority,
            restart: self.restart.map(word).unwrap_or_default(),
            memory_target_mib: self.memory_target,
            ..self.rules.changes()
        }
    }
}

#[derive(Args, Debug)]
pub struct ClusterSet {
    /// Reserve failover capacity: refuse to start a VM if the cluster could then not tolerate the failure of N
    /// nodes; 0 reserves none
    #[arg(long, value_name = "N")]
    pub reserve_nodes: Option<u32>,
    /// Reserve failover capacity for the loss of any one site or rack (see `bell node set`)
    #[arg(long, value_name = "KIND", value_parser = ["site", "rack", "none"])]
    pub reserve_domain: Option<String>,
    /// Quarantine a node that becomes unreachable N times within the window; 0 disables quarantine
    #[arg(long, value_name = "N")]
    pub quarantine_after: Option<u32>,
    /// The window in which a node's failures are counted, such as 1h
    #[arg(long, value_name = "TIME", value_parser = parse::duration)]
    pub quarantine_window: Option<Duration>,
    /// How long a quarantined node receives no new VMs, such as 1h
    #[arg(long, value_name = "TIME", value_parser = parse::duration)]
    pub quarantine_time: Option<Duration>,
    /// Limit the copies made while guests run, in bytes per second: 100M is 100 MiB/s, and 0 is no limit
    ///
    /// Each migration, save, checkpoint and restore gets this value divided by the controllers' `drain_parallel`
    /// setting (2 by default), regardless of how many are running.
    #[arg(long, value_name = "RATE", value_parser = parse::mib_per_s)]
    pub pre_copy_bandwidth: Option<u32>,
    /// The released spelling of --pre-copy-bandwidth, which takes no unit
    #[arg(long, value_name = "MIB", hide = true, conflicts_with = "pre_copy_bandwidth")]
    pub pre_copy_mib_s: Option<u32>,
    /// Migrate drained VMs back when their node is resumed, unless `bell node resume` is given --no-return
    #[arg(long, value_name = "on|off", value_parser = parse::on_off)]
    pub return_after_drain: Option<bool>,
    /// Migrate running VMs that violate a hard affinity or anti-affinity rule, or their possible owners
    #[arg(long, value_name = "on|off", value_parser = parse::on_off)]
    pub enforce_rules: Option<bool>,
    /// Even out the nodes' CPU and memory load automatically; see `bell cluster balance`
    #[arg(long, value_name = "on|off", value_parser = parse::on_off)]
    pub balance: Option<bool>,
    /// Balance when the nodes' loads differ by more than N percentage points, from 5 to 90; 0 selects the default
    #[arg(long, value_name = "N")]
    pub balance_threshold: Option<u32>,
    /// What happens to the VMs of a host that is shut down or rebooted without a drain
    #[arg(long, value_name = "POLICY", value_parser = ["stop", "migrate-or-save", "migrate-or-shut-down"])]
    pub host_shutdown: Option<String>,
    /// The default path of live migrations, including drains; see `bell vm migrate --help`
    #[arg(long, value_name = "PATH", value_parser = ["storage", "network"])]
    pub migrate_via: Option<String>,
    /// The subnet for migrations via the network, such as 10.1.0.0/24; `none` uses the nodes' own addresses
    #[arg(long, value_name = "CIDR")]
    pub migration_network: Option<String>,
    /// Make checkpoints thin by default, and start new VMs while their images are still being copied
    #[arg(long, value_name = "on|off", value_parser = parse::on_off)]
    pub thin_checkpoints: Option<bool>,
}

impl ClusterSet {
    pub fn request(&self) -> v1::SetClusterRequest {
        v1::SetClusterRequest {
            reserve_nodes: self.reserve_nodes,
            reserve_domain: self.reserve_domain.clone(),
            quarantine_exits: self.quarantine_after,
            quarantine_window_s: self.quarantine_window.map(|time| time.as_secs()),
            quarantine_s: self.quarantine_time.map(|time| time.as_secs()),
            pre_copy_mib_s: self.pre_copy_bandwidth.or(self.pre_copy_mib_s),
            return_after_drain: self.return_after_drain,
            enforce_rules: self.enforce_rules,
            balance: self.balance,
            thin_checkpoints: self.thin_checkpoints,
            balance_threshold_percent: self.balance_threshold,
            host_shutdown: self.host_shutdown.clone(),
            migrate_via: self.migrate_via.clone(),
            migration_network: self.migration_network.clone(),
        }
    }
}
