//! Converts between an appliance and its description in the API.

use bellwether_proto::v1;
use bellwether_types::vm::{DiskBus, NicModel};

use super::archive::{self, Wanted};
use super::{Appliance, Configurations, Devices, Machine, only_descriptor, parse, require_package};
use crate::chain::Package;
use crate::{Error, Image, Job};

/// Describes an appliance by reading only its OVF descriptor. The other files are not checked, so the description may
/// list an ISO that the appliance does not contain.
pub fn describe(
    job: &Job,
    image: &Image,
    configuration: Option<&str>,
) -> Result<v1::Appliance, Error> {
    let found = match require_package(image)? {
        Package::Directory => parse(image, configuration)?,
        Package::Archive => {
            let files = archive::extract(job, image, Wanted::Descriptor)?;
            parse(only_descriptor(image, &files)?, configuration)?
        }
    };
    let described = description(&found.machine, &found.configurations, found.disks.len());
    Ok(v1::Appliance { has_cd: !found.cds.is_empty(), warnings: found.warnings, ..described })
}

impl Appliance {
    pub fn description(&self) -> v1::Appliance {
        let described = description(&self.machine, &self.configurations, self.disk_count());
        v1::Appliance { has_cd: self.has_cd(), warnings: self.warnings.clone(), ..described }
    }
}

fn description(machine: &Machine, configurations: &Configurations, disks: usize) -> v1::Appliance {
    let Machine { name, vcpus, memory_mib, networks, devices, cloud_init } = machine.clone();
    v1::Appliance {
        name,
        vcpus,
        memory_mib,
        networks,
        hardware: Some((&devices.hardware).into()),
        disk_bus: devices.disk_bus.to_string(),
        nic_model: devices.nic_model.to_string(),
        cloud_init,
        disk_count: disks as u32,
        notes: Vec::from_iter(configurations.note()),
        ..Default::default()
    }
}

/// An unknown value for the hardware, the disk bus or the NIC model becomes the default.
impl From<&v1::Appliance> for Machine {
    fn from(appliance: &v1::Appliance) -> Self {
        let v1::Appliance { name, vcpus, memory_mib, networks, hardware, cloud_init, .. } =
            appliance.clone();
        let devices = Devices {
            hardware: hardware.and_then(|it| it.try_into().ok()).unwrap_or_default(),
            disk_bus: DiskBus::from_word(&appliance.disk_bus).unwrap_or_default(),
            nic_model: NicModel::from_word(&appliance.nic_model).unwrap_or_default(),
        };
        Self { name, vcpus, memory_mib, networks, devices, cloud_init }
    }
}
