//! Command-line options for VM rules, VM hardware and cluster settings.

use std::time::Duration;

use bellwether_proto::v1;
use bellwether_types::vm::settings::Holder;
use clap::Args;

use super::{ChangedSettings, PENDING_HEADING, VmEditArgs};
use crate::parse::{self, GroupRule};

/// The value that clears a list.
const NONE: &str = "none";

/// Rules that both `create` and `set` accept.
#[derive(Args, Debug, Default)]
#[command(next_help_heading = "Rules")]
pub struct RuleArgs {
    /// Preferred nodes, by name or ID, most preferred first
    #[arg(long, value_name = "NODE,..", value_delimiter = ',')]
    pub prefer: Option<Vec<String>>,
    /// Anti-affinity groups, whose VMs run on different nodes: always with `GROUP:hard`, where possible with
    /// `GROUP:soft`
    #[arg(long, value_name = "GROUP:HOW,..", value_delimiter = ',', value_parser = parse::apart)]
    pub apart: Option<Vec<GroupRule>>,
    /// Affinity groups, whose VMs run on the same node: always with `GROUP` or `GROUP:hard`, where possible with
    /// `GROUP:soft`. Migrating one VM of a hard group migrates all of them
    #[arg(long, value_name = "GROUP[:HOW],..", value_delimiter = ',', value_parser = parse::affinity)]
    pub affinity: Option<Vec<GroupRule>>,
    /// Start order: VMs that must be running before this one starts
    #[arg(long, value_name = "VM,..", value_delimiter = ',')]
    pub after: Option<Vec<String>>,
}

impl RuleArgs {
    pub fn changes(&self) -> v1::VmChanges {
        v1::VmChanges {
            preferred_owners: self.prefer.as_deref().map(nodes),
            anti_affinity: self.apart.as_deref().map(groups),
            affinity: self.affinity.as_deref().map(groups),
            start_after: self.after.as_deref().map(|vms| v1::VmNames { vms: listed(vms) }),
            ..v1::VmChanges::default()
        }
    }
}

fn groups(rules: &[GroupRule]) -> v1::Groups {
    let mut message = v1::Groups::default();
    for rule in rules {
        if let GroupRule::Member { group, strength } = rule {
            message.groups.insert(group.clone(), strength.as_str().to_owned());
        }
    }
    message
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
    /// Rename the VM; its ID does not change
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    #[command(flatten)]
    pub settings: ChangedSettings,
    #[command(flatten)]
    pub edit: VmEditArgs,
    #[command(flatten)]
    pub hardware: HardwareArgs,
    #[command(flatten)]
    pub rules: RuleArgs,
}

/// Settings that take effect only when the VM is stopped.
#[derive(Args, Debug)]
#[command(next_help_heading = PENDING_HEADING)]
pub struct HardwareArgs {
    /// Replace all SMBIOS OEM strings; can be repeated, and `none` removes them
    #[arg(long = "oem-string", value_name = "TEXT")]
    pub oem_strings: Vec<String>,
    /// Machine type: virt-1 or pc-1 in its newest revision, or a revision such as pc-1.1
    ///
    /// The guest sees other hardware, and its disks get other PCI addresses when the type changes. Any VM gets a screen
    /// with --machine pc-1 --display vga.
    #[arg(long, value_name = "TYPE")]
    pub machine: Option<bellwether_types::vm::MachineName>,
    /// Replace the UEFI firmware that the VM keeps with its node's
    ///
    /// This changes the TPM's measurements, so suspend BitLocker first.
    #[arg(long)]
    pub update_firmware: bool,
    /// What the firmware tries to boot from, in order: disk, cdrom and network; `default` is disk,cdrom
    #[arg(long, value_name = "DEVICE,..", value_parser = parse::boot_order)]
    pub boot_order: Option<parse::BootOrder>,
}

impl HardwareArgs {
    fn changes(&self) -> v1::HardwareChanges {
        let oem_strings = if self.oem_strings.is_empty() {
            None
        } else {
            Some(v1::OemStrings { strings: listed(&self.oem_strings) })
        };
        v1::HardwareChanges {
            machine: self.machine.map(|it| it.machine.to_string()).unwrap_or_default(),
            machine_revision: self.machine.and_then(|it| it.revision).map_or(0, |it| it.number()),
            update_firmware: self.update_firmware,
            oem_strings,
            boot_order: self.boot_order.as_ref().map(parse::BootOrder::message),
            ..Default::default()
        }
    }
}

impl SetArgs {
    pub fn hardware_changes(&self) -> v1::HardwareChanges {
        self.with_settings(self.hardware.changes())
    }

    pub fn changes(&self) -> v1::VmChanges {
        let possible_owners = self.owners.as_deref().map(nodes);
        self.with_settings(v1::VmChanges { possible_owners, ..self.rules.changes() })
    }

    /// `None` if no option needs an edit.
    pub fn edit(&self) -> Option<v1::EditVmRequest> {
        let request = self.with_settings(self.edit.request());
        if request == v1::EditVmRequest::default() {
            return None;
        }
        Some(v1::EditVmRequest { vm: self.vm.clone(), ..request })
    }

    /// Adds the settings that this kind of request changes.
    fn with_settings<R: Holder>(&self, mut request: R) -> R {
        request.take_settings(&mut self.settings.0.clone());
        request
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
