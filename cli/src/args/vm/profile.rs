//! Options for a VM's tags and guest services.

use bellwether_proto::v1;
use clap::Args;

use crate::parse;

const HEADING: &str = "Tags and guest services";

/// What both `create` and `set` accept.
#[derive(Args, Debug, Default)]
#[command(next_help_heading = HEADING)]
pub struct VmProfileArgs {
    /// Set a tag, such as tier=web, by which commands can select the VM; can be repeated
    #[arg(long = "tag", value_name = "KEY[=VALUE]", value_parser = parse::tag)]
    pub tags: Vec<(String, String)>,
    #[command(flatten)]
    pub application: super::MonitorArgs,
}

impl VmProfileArgs {
    /// The request, without the VM's name.
    pub fn request(&self) -> v1::EditVmRequest {
        v1::EditVmRequest {
            set_tags: self.tags.iter().cloned().collect(),
            monitor: self.application.over(Default::default()),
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
    /// The request, without the VM's name.
    pub fn request(&self) -> v1::EditVmRequest {
        v1::EditVmRequest {
            remove_tags: self.untag.clone(),
            set_values: self.values.iter().cloned().collect(),
            remove_values: self.remove_value.clone(),
            ..self.profile.request()
        }
    }
}
