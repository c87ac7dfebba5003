//! Conversions of the VM, disk and NIC specifications whose structs still have only the fields of the first release.

use bellwether_types::{DiskSpec, NicSpec, VmSpec, vm};

use super::ConvertError;
use crate::v1;

macro_rules! through_current {
    ($type:ident <=> $message:ident) => {
        impl From<&$type> for v1::$message {
            fn from(value: &$type) -> Self {
                Self::from(&vm::$type::from(value.clone()))
            }
        }

        impl TryFrom<v1::$message> for $type {
            type Error = ConvertError;

            fn try_from(message: v1::$message) -> Result<Self, ConvertError> {
                vm::$type::try_from(message).map(Self::from)
            }
        }
    };
}

through_current!(DiskSpec <=> Disk);
through_current!(NicSpec <=> Nic);
through_current!(VmSpec <=> VmSpec);

impl From<&VmSpec> for v1::Devices {
    fn from(spec: &VmSpec) -> Self {
        Self::from(&vm::VmSpec::from(spec.clone()))
    }
}
