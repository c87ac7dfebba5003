//! The errors of ioctls, and of the guest's instructions.

use std::ffi::{CStr, c_int};

/// An error number. The emulation adds its own, whose texts reach the user through the VMM's messages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Errno(pub c_int);

impl Errno {
    pub const INVALID: Self = Self(libc::EINVAL);
    pub const NOT_FOUND: Self = Self(libc::ENOENT);
    pub const UNKNOWN_IOCTL: Self = Self(libc::ENOTTY);
    pub const FIRMWARE: Self = Self(4001);
    pub const OTHER_KERNEL: Self = Self(4002);

    pub fn last() -> Self {
        std::io::Error::last_os_error().into()
    }

    /// The text of an error that the C library does not know.
    pub fn own_text(self) -> Option<&'static CStr> {
        // Rust's standard library reads at most 127 bytes.
        match self {
            Self::FIRMWARE => Some(
                c"the emulated CPU cannot boot firmware; give the test guest as the VM's kernel, or use a host with KVM",
            ),
            Self::OTHER_KERNEL => Some(
                c"the emulated CPU runs no kernel but the test guest; use a host with KVM for this guest",
            ),
            _ => None,
        }
    }
}

impl From<std::io::Error> for Errno {
    fn from(error: std::io::Error) -> Self {
        Self(error.raw_os_error().unwrap_or(libc::EIO))
    }
}

/// The guest did something that is not emulated. The VMM sees `KVM_EXIT_INTERNAL_ERROR`.
#[derive(Debug)]
pub struct Unsupported;

impl From<iced_x86::IcedError> for Unsupported {
    fn from(_: iced_x86::IcedError) -> Self {
        Self
    }
}
