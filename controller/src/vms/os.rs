//! The settings that the cluster chooses for a new VM: those of its operating system, and its machine revision.

use bellwether_proto::v1;
use bellwether_types::text::excerpt;
use bellwether_types::vm::{Os, Revision, Spec};

use crate::base::error::Error;

/// Whether the VM that [`completed`] returns has the Hyper-V enlightenments.
pub fn has_hyperv(message: &v1::VmSpec, os: &str) -> bool {
    match &message.hardware {
        Some(hardware) => hardware.hyperv,
        None => Os::from_word(os).is_some_and(|os| os.hardware().hyperv),
    }
}

pub fn completed(mut message: v1::VmSpec, os: &str, newest: Revision) -> Result<Spec, Error> {
    let unknown = || {
        Error::invalid(format!(
            "unknown operating system `{}`; give windows, linux or other",
            excerpt(os)
        ))
    };
    let os = if os.is_empty() { None } else { Some(Os::from_word(os).ok_or_else(unknown)?) };
    if let Some(os) = os {
        let hardware =
            v1::Hardware { secure_boot: os.has_secure_boot(), ..(&os.hardware()).into() };
        message.hardware.get_or_insert(hardware);
        let (bus, model) = os.devices();
        let disks = message.disks.iter_mut().filter(|disk| disk.bus.is_empty());
        disks.for_each(|disk| disk.bus = bus.to_string());
        let nics = message.nics.iter_mut().filter(|nic| nic.model.is_empty());
        nics.for_each(|nic| nic.model = model.to_string());
    }
    (message.keeps_firmware, message.added_memory_mib) = (false, 0);
    let is_open = message.machine_revision == 0;
    let mut spec = Spec::try_from(message)?;
    if is_open {
        spec.ext.revision = spec.ext.revision.max(newest);
    }
    if os.is_some_and(Os::has_local_clock)
        && spec.is_revised()
        && spec.ext.clock_offset_minutes == 0
    {
        spec.ext.clock_offset_minutes = jiff::ZonedDateTime::now().offset().seconds() / 60;
    }
    Ok(spec)
}

#[cfg(test)]
mod tests {
    use bellwether_types::vm::{DiskBus, NicModel};

    use super::*;

    #[test]
    fn the_operating_system_decides_only_what_is_left_open() {
        let disk = |path: &str, bus: &str| v1::Disk {
            path: path.into(),
            format: "raw".into(),
            bus: bus.into(),
            ..<_>::default()
        };
        let nics = vec![v1::Nic { bridge: "br0".into(), ..<_>::default() }];
        let disks = vec![disk("/a", ""), disk("/b", "virtio")];
        let plain = v1::VmSpec {
            name: "a".into(),
            vcpus: 1,
            memory_mib: 64,
            disks,
            nics,
            ..<_>::default()
        };
        let windows = completed(plain.clone(), "windows", Revision::First).unwrap();
        assert!(has_hyperv(&plain, "windows") && !has_hyperv(&plain, "linux"));
        assert!(windows.ext.secure_boot && windows.is_revised() && windows.options.hardware.tpm);
        assert_eq!(
            [0, 1].map(|it| windows.disks[it].options.bus),
            [DiskBus::Sata, DiskBus::Virtio]
        );
        assert_eq!(windows.nics[0].options.model, NicModel::E1000);
        for (given, newest, name) in [
            (0, Revision::First, "virt-1.1"),
            (0, Revision::Second, "virt-1.2"),
            (1, Revision::Second, "virt-1.1"),
        ] {
            let spec =
                completed(v1::VmSpec { machine_revision: given, ..plain.clone() }, "", newest);
            assert_eq!(spec.unwrap().machine_name().to_string(), name);
        }
        assert!(completed(plain, "dos", Revision::Second).is_err());
    }
}
