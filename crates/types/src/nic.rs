//! The structs for a virtual NIC and its settings, with only the fields that they had in the first release.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

pub use crate::vm::nic::{INTERFACE_LEN_MAX, LinkState, Mac, MacError, Spoofing};
use crate::{VmId, vm};

/// The first release's form of [`vm::NicOptions`], which has no model.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NicOptions {
    pub tap: String,
    pub vlan: u16,
    pub mbit_s: u32,
    pub spoofing: Spoofing,
    pub isolated: bool,
    pub link: LinkState,
    pub slot: Option<u8>,
}

/// The first release's form of [`vm::NicSpec`], which describes only virtio NICs. Converting to it drops the model.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(from = "vm::NicSpec", into = "vm::NicSpec")]
pub struct NicSpec {
    pub bridge: String,
    pub mac: Option<Mac>,
    pub options: NicOptions,
}

impl NicSpec {
    /// See [`vm::NicSpec::on`].
    pub fn on(bridge: impl Into<String>) -> Self {
        vm::NicSpec::on(bridge).into()
    }

    /// See [`vm::NicSpec::slot_at`].
    pub fn slot_at(&self, index: usize) -> usize {
        vm::NicSpec::from(self.clone()).slot_at(index)
    }

    /// See [`vm::NicSpec::named_at`].
    pub fn named_at(self, vm: VmId, index: u8) -> Self {
        vm::NicSpec::from(self).named_at(vm, index).into()
    }

    /// See [`vm::NicSpec::check`].
    pub fn check(&self) -> Result<(), String> {
        vm::NicSpec::from(self.clone()).check()
    }
}

impl FromStr for NicSpec {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let nic: vm::NicSpec = text.parse()?;
        if nic.has_trunk() {
            return Err("this program does not support trunk; leave it out".into());
        }
        match nic.options.model {
            vm::NicModel::Virtio => Ok(nic.into()),
            model => Err(format!("this program does not support model={model}; use a virtio NIC")),
        }
    }
}

impl From<NicSpec> for vm::NicSpec {
    fn from(NicSpec { bridge, mac, options }: NicSpec) -> Self {
        let NicOptions { tap, vlan, mbit_s, spoofing, isolated, link, slot } = options;
        let model = vm::NicModel::Virtio;
        let options = vm::NicOptions { tap, vlan, mbit_s, spoofing, isolated, link, slot, model };
        Self { bridge, mac, options }
    }
}

impl From<vm::NicSpec> for NicSpec {
    fn from(vm::NicSpec { bridge, mac, options }: vm::NicSpec) -> Self {
        let vm::NicOptions { tap, vlan, mbit_s, spoofing, isolated, link, slot, .. } = options;
        Self {
            bridge,
            mac,
            options: NicOptions { tap, vlan, mbit_s, spoofing, isolated, link, slot },
        }
    }
}
