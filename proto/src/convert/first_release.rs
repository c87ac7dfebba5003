//! Conversions for the first release's forms of the VM, disk and NIC specifications. These structs lack all fields that
//! were added later.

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
