//! The settings of a restored VM that are decided after its files are written: its cloud-init identity, its quarantine,
//! its addresses and its port forwards.

use std::path::Path;

use bellwether_core::access::auth::Permission;
use bellwether_core::network::Network;
use bellwether_core::network::PortForward;
use bellwether_core::storage::catalog::{CatalogChange, VolumeKind};
use bellwether_core::vm::portable::Forward;
use bellwether_core::vm::profile::{Attachment, ProfileChange, Quarantine};
use bellwether_core::{State, Vm, all_nics};
use bellwether_proto::v1;
use bellwether_types::VmId;

use crate::backup::record::WITHOUT_NICS;
use crate::base::commit::change_profile;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::files;
use crate::scope::Scope;
use crate::storage::new_volumes::{NewVolumes, Target};
use crate::storage::volumes::worker_for;
use crate::vms::cloud_init;
use crate::vms::provision::fill_seed;

/// The identity, quarantine and network settings that the backup recorded.
pub(super) struct Settings {
    /// The VM that was backed up: its ID, and the MAC address of its first NIC.
    original: Option<VmId>,
    first_mac: Option<String>,
    quarantine: Option<Quarantine>,
    forwards: Vec<Forward>,
}

impl Settings {
    pub fn new(
        backup: &v1::Backup,
        record: &v1::BackedUpVm,
        quarantine: Option<Quarantine>,
        forwards: Vec<Forward>,
    ) -> Self {
        Self {
            original: backup.vm_id.parse().ok(),
            first_mac: record.networks.first().map(|nic| nic.mac.clone()),
            quarantine,
            forwards,
        }
    }

    /// Gives the restored cloud-init seed a new identity, as for a clone, unless the restored VM is still the guest
    /// that the seed was written for. `is_copy` means that the VM is a new one under another name.
    pub async fn renew_seed(
        &self,
        controller: &Controller,
        vm: &Vm,
        is_copy: bool,
        new: &mut NewVolumes,
    ) -> Result<Option<String>, Error> {
        let first_mac = all_nics(vm).first().map(|(mac, _)| mac.to_string());
        // A changed MAC address calls for a new cloud-init seed, except when restoring into the original VM. There, the
        // new seed would have the instance ID that the guest already knows, so cloud-init would change nothing.
        let has_other_nic =
            self.original != Some(vm.id) && first_mac.is_some() && first_mac != self.first_mac;
        let is_seed = |path: &&String| {
            let state = controller.state();
            state.volume_at(Path::new(path)).is_some_and(|it| it.kind == VolumeKind::Seed)
        };
        let seed = new.finished.keys().find(is_seed).cloned();
        let Some(path) = seed else { return Ok(None) };
        if !is_copy && !has_other_nic {
            return Ok(None);
        }
        let files = cloud_init::identity(&controller.state(), vm, &v1::CloudInit::default())?;
        let (worker, file) = worker_for(controller, &path, Some(&vm.spec)).await?;
        fill_seed(new, Target { file, worker }, files, &path).await?;
        Ok(Some(format!(
            "the guest gets a new cloud-init identity: the host name {}, new SSH host keys, and DHCP",
            vm.spec.name
        )))
    }

    /// The quarantine that the restored VM inherits. A backup that is older than a quarantine may already contain the
    /// cause, such as malware. So the original VM's last quarantine applies too.
    fn inherited_quarantine(&self, state: &State) -> Option<Quarantine> {
        let last = self.original.and_then(|id| state.last_quarantine(id));
        last.or(self.quarantine.as_ref()).cloned()
    }

    /// Quarantines the restored VM if it inherits a quarantine from the original VM or the backup. An existing VM is
    /// quarantined before it gets the restored disks.
    pub async fn quarantine(
        &self,
        controller: &Controller,
        vm: &mut Vm,
        by: &str,
    ) -> Result<Option<String>, Error> {
        let quarantine = self.inherited_quarantine(&controller.state());
        if quarantine.is_none() || vm.profile.quarantine.is_some() {
            return Ok(None);
        }
        let exists = controller.state().vms.contains_key(&vm.id);
        if exists {
            change_profile(
                controller,
                vm,
                ProfileChange::SetQuarantine { quarantine, by: by.into() },
            )
            .await?;
        } else if vm.spec.has_existing_tap() {
            return Err(Error::refused(format!(
                "the backup is of a quarantined VM, and its NIC on a tap device cannot be quarantined; {WITHOUT_NICS}"
            )));
        } else {
            vm.profile.quarantine = quarantine;
        }
        Ok(Some(format!(
            "VM {0} is quarantined, like the VM that was backed up; release it with `bell vm quarantine {0} --release`",
            vm.spec.name
        )))
    }

    /// Recreates the port forwards that the backup recorded for the VM, and returns a note for each one that failed.
    pub async fn forward_ports(
        &self,
        controller: &Controller,
        scope: &Scope,
        vm: VmId,
    ) -> Vec<String> {
        let mut notes = Vec::new();
        for Forward { network, is_udp, port, to_port } in self.forwards.clone() {
            let forward = PortForward { is_udp, port, vm, to_port };
            let has_it =
                |network: &Network| network.overlay.iter().any(|it| it.forwards.contains(&forward));
            if controller.state().network(&network).is_ok_and(has_it) {
                continue;
            }
            let added = async {
                scope.require(Permission::NetworkManage, "", "forwarding a port")?;
                let change = CatalogChange::AddForward { name: network, forward };
                files::change(controller, change).await
            };
            if let Err(error) = added.await {
                let (protocol, why) = (forward.protocol(), error.message());
                notes
                    .push(format!("the forward of {protocol} port {port} was not restored: {why}"));
            }
        }
        notes
    }
}

/// Returns a note for each IP address that the VM requested but did not get.
pub(super) fn changed_addresses(controller: &Controller, asked: &Vm) -> Vec<String> {
    let state = controller.state();
    let note = |Attachment { mac, network, address }: &Attachment| {
        let (old, new) =
            ((*address)?, state.vms.get(&asked.id)?.profile.attachment(*mac)?.address?);
        if old == new {
            None
        } else {
            Some(format!("its address on network {network} is {new}, because {old} is taken"))
        }
    };
    asked.profile.attachments.iter().filter_map(note).collect()
}
