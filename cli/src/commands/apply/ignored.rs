//! The keys of a file that count only when a VM or a device is created, and so have no effect on one that exists.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::spec_file::Draft;

pub type Keys = BTreeSet<&'static str>;

/// The ignored keys, by the name of their VM.
#[derive(Default)]
pub struct Ignored(BTreeMap<String, Keys>);

impl Ignored {
    pub fn add(&mut self, vm: &str, keys: Keys) {
        if !keys.is_empty() {
            self.0.insert(vm.to_owned(), keys);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// One note for all VMs that have the same keys.
    pub fn notes(&self) -> Vec<String> {
        let mut vms_by_keys: BTreeMap<&Keys, Vec<&str>> = BTreeMap::new();
        for (vm, keys) in &self.0 {
            vms_by_keys.entry(keys).or_default().push(vm);
        }
        let mut notes = Vec::new();
        for (keys, vms) in vms_by_keys {
            let keys = Vec::from_iter(keys.iter().map(|key| format!("`{key}`"))).join(", ");
            let vms = vms.join(", ");
            notes.push(format!("VM {vms}: ignoring {keys}, which only a new VM or device takes"));
        }
        notes
    }

    pub fn to_json(&self) -> Value {
        self.0
            .iter()
            .map(|(name, keys)| json!({ "kind": "vm", "name": name, "keys": keys }))
            .collect()
    }
}

/// The cloud-init keys of an existing VM. The cluster does not return these settings, so they are named whether they
/// have changed or not.
pub fn of_cloud_init(draft: &Draft) -> Keys {
    let first_boot = draft.cloud_init.clone().unwrap_or_default();
    let mut keys = Keys::new();
    for (key, is_ignored) in [
        ("cloud_init.hostname", !first_boot.hostname.is_empty()),
        ("cloud_init.user", !first_boot.user.is_empty()),
        ("cloud_init.ssh_key_files", !first_boot.ssh_keys.is_empty()),
        ("cloud_init.user_data_file", !first_boot.user_data.is_empty()),
        ("cloud_init.address", !first_boot.address.is_empty()),
        ("cloud_init.gateway", !first_boot.gateway.is_empty()),
        ("cloud_init.dns", !first_boot.dns.is_empty()),
    ] {
        if is_ignored {
            keys.insert(key);
        }
    }
    keys
}
