//! Options for a VM's tags, description, guest services, and CPU weight and limit.

use bellwether_proto::v1;
use clap::Args;

use crate::parse;

const HEADING: &str = "Tags and guest services";
const CPU_HEADING: &str = "CPU time";

/// What both `create` and `set` accept.
#[derive(Args, Debug, Default)]
#[command(next_help_heading = HEADING)]
pub struct VmProfileArgs {
    /// Set a tag, such as tier=web, by which commands can select the VM; can be repeated
    #[arg(long = "tag", value_name = "KEY[=VALUE]", value_parser = parse::tag)]
    pub tags: Vec<(String, String)>,
    /// One line that describes the VM; an empty text removes it
    #[arg(long, value_name = "TEXT")]
    pub description: Option<String>,
    /// Restart the VM when its guest agent stops answering for this long, such as 60s (at least 15s), or `off`
    ///
    /// This needs qemu-guest-agent in the guest. A guest whose agent has never answered is not restarted.
    #[arg(long, value_name = "TIME", value_parser = parse::heartbeat_s)]
    pub heartbeat_restart: Option<u32>,
    /// The VM's share of a busy node's CPU time, relative to other VMs: 1 to 10000, or `default` (100)
    #[arg(long, value_name = "WEIGHT", value_parser = parse::cpu_weight, help_heading = CPU_HEADING)]
    pub cpu_weight: Option<u32>,
    /// The most CPU time that the VM gets, in percent of one host CPU, such as 150% (at least 10%), or `off`
    ///
    /// The limit includes the VMM's own work for devices and migrations. Weight and limit apply to a running VM
    /// immediately. They have no effect on a node whose jail is off; see `bell node show`.
    #[arg(long, value_name = "PERCENT", value_parser = parse::cpu_limit, help_heading = CPU_HEADING)]
    pub cpu_limit: Option<u32>,
    #[command(flatten)]
    pub application: super::MonitorArgs,
}

impl VmProfileArgs {
    /// The request, without the VM's name.
    pub fn request(&self) -> v1::EditVmRequest {
        v1::EditVmRequest {
            set_tags: self.tags.iter().cloned().collect(),
            description: self.description.clone(),
            heartbeat_restart_s: self.heartbeat_restart,
            cpu_weight: self.cpu_weight,
            monitor: self.application.over(Default::default()),
            cpu_limit_percent: self.cpu_limit,
            ..v1::EditVmRequest::default()
        }
    }
}

#[derive(Args, Debug)]
#[command(next_help_heading = HEADING)]
pub struct VmEditArgs {
    #[command(flatten)]
    pub profile: VmProfileArgs,
    /// Remove the tag with this key; can be repeated
    #[arg(long, value_name = "KEY", value_parser = parse::key)]
    pub untag: Vec<String>,
    /// Pass a value to the guest, which reads it in /run/bellwether-host.kv; can be repeated
    #[arg(long = "value", value_name = "KEY=VALUE", value_parser = parse::key_value)]
    pub values: Vec<(String, String)>,
    /// Remove the value with this key; can be repeated
    #[arg(long, value_name = "KEY", value_parser = parse::key)]
    pub remove_value: Vec<String>,
}

impl VmEditArgs {
    /// None if no option was given.
    pub fn request(&self, vm: &str) -> Option<v1::EditVmRequest> {
        let request = v1::EditVmRequest {
            remove_tags: self.untag.clone(),
            set_values: self.values.iter().cloned().collect(),
            remove_values: self.remove_value.clone(),
            ..self.profile.request()
        };
        (request != v1::EditVmRequest::default())
            .then(|| v1::EditVmRequest { vm: vm.to_owned(), ..request })
    }
}
