//! Rules of VMs and settings of the cluster, as options.

use std::time::Duration;

use bellwether_proto::v1;
use bellwether_types::{Arbiter, CpuModel, Failback, PreCopy, RestartPolicy};
use clap::Args;

use crate::parse;

/// Takes a list of names away.
const NONE: &str = "none";

/// Rules that `create` and `set` take alike.
#[derive(Args, Debug, Default)]
#[command(next_help_heading = "Rules")]
pub struct RuleArgs {
    /// Nodes that suit it best, the best one first, by name or number
    #[arg(long, value_name = "NODE,..", value_delimiter = ',')]
    pub prefer: Option<Vec<String>>,
    /// When it migrates back to a preferred node, unless an operator chose its current one:
    /// never, immediately, or within hours of the day in UTC like 22-6 [a new VM: never]
    #[arg(long, value_name = "WHEN", value_parser = parse::failback)]
    pub failback: Option<Failback>,
    /// Groups whose VMs are kept on different nodes: `GROUP:hard` always, `GROUP:soft` if possible
    #[arg(long, value_name = "GROUP:HOW,..", value_delimiter = ',', value_parser = parse::apart)]
    pub apart: Option<Vec<(String, String)>>,
    /// VMs that have to run before it is started
    #[arg(long, value_name = "VM,..", value_delimiter = ',')]
    pub after: Option<Vec<String>>,
    /// How often the cluster brings it up again before it leaves it to a person, like 3/10m
    /// [a new VM: no limit]
    #[arg(long, value_name = "N/TIME", value_parser = parse::restarts)]
    pub restarts: Option<(u32, Duration)>,
    /// When its memory changes faster than it is copied, a move or a save can `finish` with
    /// the outage that was predicted, `slow-down` the guest until it fits, or `give-up`; `never` writes
    /// all memory with the guest stopped [a new VM: finish]
    #[arg(long, value_name = "HOW", value_parser = parse::pre_copy)]
    pub pre_copy: Option<PreCopy>,
    /// How long its guest may stand still in a move, milliseconds; 0 for the default, 50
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

/// The names of a list; `none` alone is the empty one.
fn listed(names: &[String]) -> Vec<String> {
    names.iter().filter(|name| *name != NONE).cloned().collect()
}

#[derive(Args, Debug)]
pub struct SetArgs {
    /// Name or id
    pub vm: String,
    /// The nodes that may run it, by name or number; `none` for every node
    #[arg(long = "owner", value_name = "NODE,..", value_delimiter = ',')]
    pub owners: Option<Vec<String>>,
    /// Higher is restarted first
    #[arg(long, value_name = "N")]
    pub priority: Option<u32>,
    /// What to do when its node fails: restart or never
    #[arg(long, value_name = "POLICY", value_parser = parse::restart_policy)]
    pub restart: Option<RestartPolicy>,
    /// What its guest is to do with from now on, like 512M; `all` for all of its memory
    ///
    /// A guest with a balloon driver (Linux has one) gives the rest back to its node, and takes it again
    /// when it would run out of memory. It stays so over moves and restarts. Its place on the node is kept.
    #[arg(long, value_name = "SIZE", value_parser = parse::memory_target)]
    pub memory_target: Option<u64>,
    /// Another name; the VM keeps its id
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    #[command(flatten)]
    pub hardware: HardwareArgs,
    #[command(flatten)]
    pub rules: RuleArgs,
}

/// What changes when the VM is off.
#[derive(Args, Debug)]
#[command(next_help_heading = "After the next stop; at once if the VM is off")]
pub struct HardwareArgs {
    /// Guest memory, like 256M or 1.5G; a plain number is MiB
    #[arg(long, value_name = "SIZE", value_parser = parse::memory_mib)]
    pub memory: Option<u64>,
    /// The number of virtual processors
    #[arg(long, value_name = "N")]
    pub vcpus: Option<u32>,
    /// The kernel, absolute, on storage that the nodes share; `none` for the disk's boot loader
    #[arg(long, value_name = "PATH")]
    pub kernel: Option<String>,
    /// The initial RAM disk for the kernel; `none` for none
    #[arg(long, value_name = "PATH")]
    pub initrd: Option<String>,
    /// The kernel's command line; `none` for an empty one
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pub cmdline: Option<String>,
    /// What it sees of the processor: common, host, x86-64-v2, x86-64-v3 or x86-64-v4
    #[arg(long, value_name = "MODEL", value_parser = parse::cpu)]
    pub cpu: Option<CpuModel>,
    /// The OEM strings of its firmware, all of them; `none` takes them away
    #[arg(long = "oem-string", value_name = "TEXT")]
    pub oem_strings: Vec<String>,
    /// Who decides whether it goes on where its node has lost its lease: storage or lease
    #[arg(long, value_name = "ARBITER", value_parser = parse::arbiter)]
    pub arbiter: Option<Arbiter>,
}

impl HardwareArgs {
    pub fn changes(&self) -> v1::HardwareChanges {
        let text = |given: &Option<String>| {
            given.clone().map(|text| if text == NONE { String::new() } else { text })
        };
        v1::HardwareChanges {
            memory_mib: self.memory,
            vcpus: self.vcpus,
            kernel: text(&self.kernel),
            initrd: text(&self.initrd),
            cmdline: text(&self.cmdline),
            cpu: self.cpu.map(|cpu| cpu.to_string()).unwrap_or_default(),
            oem_strings: (!self.oem_strings.is_empty())
                .then(|| v1::OemStrings { strings: listed(&self.oem_strings) }),
            arbiter: self.arbiter.map(|arbiter| arbiter.to_string()).unwrap_or_default(),
            ..v1::HardwareChanges::default()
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
    /// Refuse to start a VM when the cluster could not take the loss of so many nodes any more;
    /// 0 refuses none
    #[arg(long, value_name = "N")]
    pub reserve_nodes: Option<u32>,
    /// Put a node that is lost so often within the window into quarantine; 0 puts none there
    #[arg(long, value_name = "N")]
    pub quarantine_after: Option<u32>,
    /// The window in which losses of a node are counted
    #[arg(long, value_name = "TIME", value_parser = parse::duration)]
    pub quarantine_window: Option<Duration>,
    /// How long a node in quarantine gets no new VMs
    #[arg(long, value_name = "TIME", value_parser = parse::duration)]
    pub quarantine_time: Option<Duration>,
    /// A limit for copies while guests run, MiB a second: each move, save, checkpoint and restore gets
    /// this divided by the controllers' `drain_parallel` (2), however many there are; 0 sets no limit
    #[arg(long, value_name = "MIB")]
    pub pre_copy_mib_s: Option<u32>,
}

impl ClusterSet {
    pub fn request(&self) -> v1::SetClusterRequest {
        v1::SetClusterRequest {
            reserve_nodes: self.reserve_nodes,
            quarantine_exits: self.quarantine_after,
            quarantine_window_s: self.quarantine_window.map(|time| time.as_secs()),
            quarantine_s: self.quarantine_time.map(|time| time.as_secs()),
            pre_copy_mib_s: self.pre_copy_mib_s,
        }
    }
}
