//! The limits and errors of a VM's specification. Also defines the first release's form of the specification, which has
//! fewer fields.

use std::collections::BTreeSet;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

pub use crate::vm::spec::{
    BIOS_PATHS, CMDLINE_LEN_MAX, DISKS_MAX, MEMORY_STEP_MIB, NAME_LEN_MAX, NICS_MAX,
    OEM_STRING_LEN_MAX, OEM_STRINGS_MAX, RestartPolicy, SpecError, VCPUS_MAX,
};
use crate::{CpuModel, DiskSpec, NicSpec, NodeId, vm};

/// The first release's form of [`vm::VmOptions`], which has no `hardware`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct VmOptions {
    pub cpu: CpuModel,
    pub oem_strings: Vec<String>,
    pub memory_target_mib: Option<u64>,
}

/// The first release's form of [`vm::VmSpec`], which describes only the machine type `virt-1`. Converting to it drops
/// all other hardware.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(from = "vm::VmSpec", into = "vm::VmSpec")]
pub struct VmSpec {
    pub name: String,
    pub vcpus: u32,
    pub memory_mib: u64,
    pub kernel: Option<PathBuf>,
    pub initrd: Option<PathBuf>,
    pub cmdline: String,
    pub disks: Vec<DiskSpec>,
    pub nics: Vec<NicSpec>,
    pub possible_owners: BTreeSet<NodeId>,
    pub priority: u32,
    pub restart: RestartPolicy,
    pub options: VmOptions,
}

impl VmSpec {
    /// See [`vm::VmSpec::validate`].
    pub fn validate(&self) -> Result<(), SpecError> {
        vm::VmSpec::from(self.clone()).validate()
    }

    /// See [`vm::VmSpec::asked_back_mib`].
    pub fn asked_back_mib(&self) -> u64 {
        vm::VmSpec::from(self.clone()).asked_back_mib()
    }
}

impl From<VmOptions> for vm::VmOptions {
    fn from(VmOptions { cpu, oem_strings, memory_target_mib }: VmOptions) -> Self {
        Self { cpu, oem_strings, memory_target_mib, ..Default::default() }
    }
}

impl From<vm::VmOptions> for VmOptions {
    fn from(vm::VmOptions { cpu, oem_strings, memory_target_mib, .. }: vm::VmOptions) -> Self {
        Self { cpu, oem_strings, memory_target_mib }
    }
}

macro_rules! convert_spec {
    ($from:ty => $to:ty) => {
        impl From<$from> for $to {
            fn from(spec: $from) -> Self {
                Self {
                    name: spec.name,
                    vcpus: spec.vcpus,
                    memory_mib: spec.memory_mib,
                    kernel: spec.kernel,
                    initrd: spec.initrd,
                    cmdline: spec.cmdline,
                    disks: spec.disks.into_iter().map(Into::into).collect(),
                    nics: spec.nics.into_iter().map(Into::into).collect(),
                    possible_owners: spec.possible_owners,
                    priority: spec.priority,
                    restart: spec.restart,
                    options: spec.options.into(),
                }
            }
        }
    };
}

convert_spec!(VmSpec => vm::VmSpec);
convert_spec!(vm::VmSpec => VmSpec);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DiskOptions, NicOptions};

    /// These struct literals name every field, as a program written against the first release may do. Adding a field
    /// would break such a program.
    #[test]
    fn the_structs_of_the_first_release_keep_their_fields() {
        let options = DiskOptions {
            serial: "WD-1".into(),
            on_error: Default::default(),
            discard: Default::default(),
            limits: Default::default(),
            cache: Default::default(),
            slot: Some(3),
        };
        let disk = DiskSpec {
            path: "/d".into(),
            format: crate::DiskFormat::Raw,
            read_only: true,
            options,
        };
        assert_eq!("path=/d,format=raw,readonly,serial=WD-1,slot=3".parse(), Ok(disk.clone()));
        let options = NicOptions {
            tap: String::new(),
            vlan: 7,
            mbit_s: 0,
            spoofing: Default::default(),
            isolated: true,
            link: Default::default(),
            slot: None,
        };
        let nic = NicSpec { bridge: "br0".into(), mac: None, options };
        assert_eq!("bridge=br0,vlan=7,isolated=yes".parse(), Ok(nic.clone()));
        let spec = VmSpec {
            name: "web".into(),
            vcpus: 2,
            memory_mib: 256,
            kernel: None,
            initrd: None,
            cmdline: String::new(),
            disks: vec![disk],
            nics: vec![nic],
            possible_owners: BTreeSet::new(),
            priority: 1,
            restart: RestartPolicy::Never,
            options: VmOptions {
                cpu: CpuModel::Host,
                oem_strings: vec!["a".into()],
                memory_target_mib: Some(200),
            },
        };
        assert_eq!((spec.validate(), spec.asked_back_mib()), (Ok(()), 56));
        assert_eq!(VmSpec::from(vm::VmSpec::from(spec.clone())), spec);
    }

    #[test]
    fn the_structs_of_the_first_release_refuse_newer_options() {
        assert!("path=/d,format=raw,bus=sata".parse::<DiskSpec>().is_err());
        assert!("bridge=br0,model=e1000".parse::<NicSpec>().is_err());
    }
}
