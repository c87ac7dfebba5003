//! The section `revision`: what a guest knows of a machine of revision 2 or later.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::LoadError;
use crate::devices::saved::SavedForm;
use crate::machine::Machine;
use crate::machine::growth::SizeV1;
use crate::machine::slots::Nic;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevisionV1 {
    revision: u32,
    secure_boot: bool,
    /// The slots of the disks with sectors of 4096 bytes.
    pub(super) large_sectors: BTreeSet<u8>,
    size: SizeV1,
    /// The MTU of each virtio NIC, by PCI slot.
    mtus: BTreeMap<u8, u16>,
}

impl SavedForm for RevisionV1 {
    const KIND: &'static str = "revision";
    const VERSION: u32 = 1;
}

/// Describes the settings without which a guest cannot resume.
fn settings(saved: Option<&RevisionV1>) -> [String; 3] {
    let is_secure = saved.is_some_and(|it| it.secure_boot);
    let slots = Vec::from_iter(saved.iter().flat_map(|it| &it.large_sectors));
    [
        format!("machine revision {}", saved.map_or(1, |it| it.revision)),
        format!("Secure Boot {}", if is_secure { "on" } else { "off" }),
        format!("sectors of 4096 bytes in the disk slots {slots:?}"),
    ]
}

impl Machine {
    pub(super) fn save_revision(&self) -> Option<RevisionV1> {
        if !self.spec.is_revised() {
            return None;
        }
        let large =
            self.plugs.disks().into_iter().filter(|it| it.device.disk().has_large_sectors());
        let mtus = self.plugs.nics().into_iter().filter_map(|nic| match &nic.device {
            Nic::Virtio(unit) => Some((nic.slot as u8, unit.device.mtu())),
            Nic::E1000(_) => None,
        });
        Some(RevisionV1 {
            revision: self.spec.ext.revision.number(),
            secure_boot: self.spec.ext.secure_boot,
            large_sectors: large.map(|unit| unit.device.disk().index() as u8).collect(),
            size: self.growth.size(),
            mtus: mtus.collect(),
        })
    }

    pub(super) fn check_revision(
        &self,
        saved: Option<&RevisionV1>,
        path: &str,
    ) -> Result<(), LoadError> {
        let mut pairs = settings(saved).into_iter().zip(settings(self.save_revision().as_ref()));
        match pairs.find(|(theirs, ours)| theirs != ours) {
            Some((theirs, ours)) => Err(LoadError::Shape { path: path.to_owned(), theirs, ours }),
            None => Ok(()),
        }
    }

    pub(super) fn restore_revision(&self, saved: &RevisionV1) -> Result<(), LoadError> {
        for nic in self.plugs.nics() {
            if let (Nic::Virtio(unit), Some(mtu)) = (&nic.device, saved.mtus.get(&(nic.slot as u8)))
            {
                unit.device.set_mtu(*mtu);
            }
        }
        Ok(self.growth.restore(saved.size)?)
    }
}
