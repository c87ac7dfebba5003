//! When disks can be encrypted, and which of their copies stay plain (ADR 0061).

use std::path::Path;

use bellwether_types::capability::{DISK_KEYS, VOLUMES};
use bellwether_types::encryption::is_encrypted;

use super::catalog::VolumeState;
use crate::apply::{Applied, EventSubject};
use crate::command::{Outcome, Rejection};
use crate::state::{Level, Node, State, Vm};
use crate::version;

impl Node {
    /// Whether the node would take an encrypted file for a plain one.
    fn ignores_encryption(&self) -> bool {
        self.capabilities.contains(VOLUMES) && !self.capabilities.contains(DISK_KEYS)
    }
}

impl Vm {
    pub fn has_encrypted_disk(&self) -> bool {
        self.all_disks().any(|disk| is_encrypted(&disk.path))
    }
}

impl State {
    pub fn check_can_encrypt(&self) -> Result<(), Rejection> {
        let why = if self.version < version::ENCRYPTION {
            format!("cluster version {}; upgrade all controllers", version::ENCRYPTION)
        } else if self.recovery.key.is_none() {
            "a recovery key; create one with `bell cluster recovery-key`, and keep it outside the cluster".into()
        } else if let Some(node) = self.nodes.values().find(|it| it.ignores_encryption()) {
            format!("the current release on every node; upgrade {}", node.name)
        } else {
            return Ok(());
        };
        Err(Rejection::conflict(format!("an encrypted disk needs {why}")))
    }

    /// Whether a node may work on files. One that was downgraded may not, once any file is encrypted.
    pub fn trusts_with_files(&self, node: &Node) -> bool {
        let replicas = self.dr.replications.values().flat_map(|it| it.vms.values());
        let replicas = replicas.flat_map(|vm| vm.files.values()).map(|file| &file.path);
        !(node.ignores_encryption()
            && self.catalog.volumes.keys().chain(replicas).any(is_encrypted))
    }

    pub(crate) fn set_encryption(&mut self, at: u64, name: String, encrypt: bool) -> Applied {
        self.storage(&name)?;
        if encrypt == self.catalog.encrypting.contains(&name) {
            return Ok(Outcome::Unchanged);
        }
        let text = format!(
            "new disks on storage {name} are {} by default",
            if encrypt { "encrypted" } else { "plain" }
        );
        if encrypt {
            self.check_can_encrypt()?;
            self.catalog.encrypting.insert(name);
        } else {
            self.catalog.encrypting.remove(&name);
        }
        self.event(at, Level::Info, EventSubject::default(), text);
        Ok(Outcome::Done)
    }

    /// Lists what stays plain when these disks of a VM are encrypted, each with its remedy.
    pub fn plain_copies(&self, vm: &Vm, disks: &[&str], keeps_sources: bool) -> Vec<String> {
        let (name, mut copies) = (&vm.spec.name, Vec::new());
        for path in disks {
            let is_shared = self.users_of(path).any(|other| other.id != vm.id);
            if is_shared
                || self
                    .volume_at(Path::new(path))
                    .is_none_or(|it| keeps_sources && it.kind.is_named())
            {
                copies.push(format!("the source {path}; delete it"));
            }
        }
        for disk in vm.spec.disks.iter().filter(|it| !it.read_only && !is_encrypted(&it.path)) {
            if !disks.iter().any(|it| disk.path == Path::new(it)) {
                copies.push(format!("its other disk {}; give --all", disk.path.display()));
            }
        }
        copies.extend(
            vm.checkpoint_names()
                .map(|it| format!("checkpoint {it}; run `bell vm checkpoint delete {name} {it}`")),
        );
        let exports = self.catalog.volumes.values();
        let exports =
            exports.filter(|it| it.exported_vm == Some(vm.id) && it.state != VolumeState::Deleting);
        copies.extend(
            exports.map(|it| format!("export {0}; run `bell vm export --delete {0}`", it.name)),
        );
        copies.extend(self.replication_of(vm.id).map(|it| {
            format!(
                "the older recovery points at site {}, until they leave the journal; delete any `unreplicated` \
                 points, and the disks that the VM had there",
                self.site_name(it.peer)
            )
        }));
        copies.push("any earlier clone, and the storage's own snapshots and freed blocks".into());
        copies
    }
}
