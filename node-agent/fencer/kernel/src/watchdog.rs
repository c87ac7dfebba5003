//! Reads and sets the parameters of an open watchdog. Petting and disarming are plain writes.

use std::ffi::{CStr, c_int};
use std::io;
use std::os::fd::AsFd;

use linux_raw_sys::general::{__u8, __u32};
use linux_raw_sys::ioctl::{WDIOC_GETSUPPORT, WDIOC_GETTIMEOUT, WDIOC_SETTIMEOUT};
use rustix::ioctl::{Getter, Opcode, Updater, ioctl};

/// The timeout can be set.
const WDIOF_SETTIMEOUT: u32 = 0x0080;
/// Closing the device stops the timer only after the letter V was written.
const WDIOF_MAGICCLOSE: u32 = 0x0100;
/// The watchdog raises an alarm instead of resetting the host.
const WDIOF_ALARMONLY: u32 = 0x0400;

/// `struct watchdog_info`.
#[repr(C)]
#[derive(Clone, Copy)]
struct Info {
    options: __u32,
    firmware_version: __u32,
    identity: [__u8; 32],
}

/// The identity and capabilities that a watchdog reports.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Support {
    pub identity: String,
    pub firmware_version: u32,
    pub can_set_timeout: bool,
    pub has_magic_close: bool,
    pub is_alarm_only: bool,
}

/// Queries a watchdog's identity and capabilities. Fails with ENOTTY if the file is not a watchdog.
pub fn support(watchdog: impl AsFd) -> io::Result<Support> {
    const OPCODE: Opcode = WDIOC_GETSUPPORT;
    // SAFETY: the request fills one `watchdog_info`, which `Info` lays out as the kernel does. Any bytes are a valid
    // `Info`.
    let info: Info = unsafe { ioctl(watchdog, Getter::<OPCODE, Info>::new()) }?;
    let identity = CStr::from_bytes_until_nul(&info.identity)
        .map_or_else(|_| &info.identity[..], CStr::to_bytes);
    Ok(Support {
        identity: String::from_utf8_lossy(identity).into_owned(),
        firmware_version: info.firmware_version,
        can_set_timeout: info.options & WDIOF_SETTIMEOUT != 0,
        has_magic_close: info.options & WDIOF_MAGICCLOSE != 0,
        is_alarm_only: info.options & WDIOF_ALARMONLY != 0,
    })
}

/// Requests a timeout. The watchdog may choose a different one, so read it back.
pub fn set_timeout_s(watchdog: impl AsFd, seconds: c_int) -> io::Result<()> {
    const OPCODE: Opcode = WDIOC_SETTIMEOUT;
    let mut seconds = seconds;
    // SAFETY: the request reads and writes one int, which lives until it has returned.
    unsafe { ioctl(watchdog, Updater::<OPCODE, c_int>::new(&mut seconds)) }?;
    Ok(())
}

/// The timeout that is in effect.
pub fn get_timeout_s(watchdog: impl AsFd) -> io::Result<c_int> {
    const OPCODE: Opcode = WDIOC_GETTIMEOUT;
    // SAFETY: the request fills one int.
    Ok(unsafe { ioctl(watchdog, Getter::<OPCODE, c_int>::new()) }?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watchdog_ioctls_fail_with_enotty_on_other_files() {
        let file = std::fs::File::open("/dev/null").unwrap();
        for error in [
            support(&file).unwrap_err(),
            get_timeout_s(&file).unwrap_err(),
            set_timeout_s(&file, 5).unwrap_err(),
        ] {
            assert_eq!(error.raw_os_error(), Some(libc::ENOTTY));
        }
    }

    /// An ioctl number encodes the size of its argument, so `Info` must have exactly that size.
    #[test]
    fn ioctl_numbers_encode_the_sizes_of_their_arguments() {
        assert_eq!((WDIOC_GETSUPPORT as usize >> 16) & 0x3fff, size_of::<Info>());
        assert_eq!((WDIOC_GETTIMEOUT as usize >> 16) & 0x3fff, size_of::<c_int>());
    }
}
