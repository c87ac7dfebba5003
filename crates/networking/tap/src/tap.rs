//! Creates taps, and sends and receives their packets.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::num::NonZeroU16;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};

use bellwether_broker::is_jailed;
use bellwether_types::Mac;
use bellwether_types::network::tap_prefix;
use bellwether_types::vm::{NicOptions, NicSpec};
use libc::{c_int, c_uint};
use vmm_sys_util::ioctl::{ioctl_with_mut_ref, ioctl_with_ref, ioctl_with_val};
use vmm_sys_util::{ioctl_ior_nr, ioctl_iow_nr};

use crate::attachment::{Attachment, isolate};
use crate::interface::{self, check, index_of, name_of, named};
use crate::{HEADER_BYTES, TapError, service};

const DEVICE: &str = "/dev/net/tun";

const TUNTAP: c_uint = b'T' as c_uint;
ioctl_iow_nr!(TUNSETIFF, TUNTAP, 202, c_int);
ioctl_iow_nr!(TUNSETOFFLOAD, TUNTAP, 208, c_uint);
ioctl_ior_nr!(TUNGETIFF, TUNTAP, 210, c_uint);
ioctl_iow_nr!(TUNSETVNETHDRSZ, TUNTAP, 216, c_int);
ioctl_iow_nr!(TUNSETQUEUE, TUNTAP, 217, c_int);

/// One queue of a tap. A multiqueue tap spreads its packets over several.
pub struct Tap {
    pub(crate) file: File,
    pub(crate) name: String,
}

impl Tap {
    /// Opens the tap of a NIC with `ends` queues. A pre-existing tap has only one.
    pub fn of(nic: &NicSpec, ends: usize) -> Result<Vec<Self>, TapError> {
        let (taps, runs_stp) = if is_jailed() {
            service::open(nic, ends).map_err(TapError::Jailer)?
        } else {
            Self::open_here(nic, ends)?
        };
        if runs_stp {
            let bridge = nic.bridge.as_str();
            tracing::warn!(
                bridge,
                "the bridge runs STP, which blocks this NIC for twice the forward delay (30 s by \
                 default) after each start and migration; turn it off with `ip link set {bridge} \
                 type bridge stp_state 0`"
            );
        }
        Ok(taps)
    }

    /// Like [`Self::of`], but never through the jailer. Also returns whether the bridge runs STP.
    pub(crate) fn open_here(nic: &NicSpec, ends: usize) -> Result<(Vec<Self>, bool), TapError> {
        let NicOptions { vlan, isolated, .. } = &nic.options;
        if let Some(tap) = nic.existing_tap() {
            let tap = Self::take(tap)?;
            if *isolated {
                isolate(&tap.name)?;
            }
            return Ok((vec![tap], false));
        }
        let vlan = NonZeroU16::new(*vlan);
        let attachment =
            Attachment { bridge: &nic.bridge, vlan, trunk: nic.trunk(), isolated: *isolated };
        let flags = if ends > 1 { libc::IFF_MULTI_QUEUE } else { 0 };
        // Only the first queue starts enabled. The others receive no packets until `set_in_use` enables them.
        let mut taps = vec![Self::plug_as(&attachment, nic.mac, flags)?];
        while taps.len() < ends {
            let next = Self::open(taps[0].name(), flags).map_err(TapError::Make)?;
            next.set_in_use(false)?;
            taps.push(next);
        }
        Ok((taps, interface::runs_stp(&nic.bridge)))
    }

    /// Creates a tap and attaches it to `bridge`, in `vlan` if one is given. The tap stays down.
    pub fn plug(bridge: &str, vlan: Option<NonZeroU16>) -> Result<Self, TapError> {
        Self::plug_as(&Attachment { bridge, vlan, trunk: None, isolated: false }, None, 0)
    }

    fn plug_as(
        attachment: &Attachment<'_>,
        mac: Option<Mac>,
        flags: c_int,
    ) -> Result<Self, TapError> {
        attachment.check_bridge()?;
        let tap = Self::create(mac, flags)?;
        interface::set_port_mac(&tap.name).map_err(tap.failed("set its MAC address"))?;
        attachment.attach(&tap.name)?;
        Ok(tap)
    }

    /// Creates a tap under the first free name for this MAC address. Without an address, the kernel chooses a name.
    fn create(mac: Option<Mac>, flags: c_int) -> Result<Self, TapError> {
        let Some(mac) = mac else {
            return Self::open("bw%d", flags).map_err(TapError::Make);
        };
        for digit in 0..10 {
            let name = format!("{}{digit}", tap_prefix(mac));
            // Without this flag, a second VMM would add its queues to the first one's tap.
            match Self::open(&name, flags | libc::IFF_TUN_EXCL) {
                Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {}
                result => return result.map_err(TapError::Make),
            }
        }
        Err(TapError::NoName(mac))
    }

    /// Opens a pre-existing tap.
    pub fn take(name: &str) -> Result<Self, TapError> {
        // Check first, because the kernel would create a missing tap.
        if index_of(name).is_err() {
            return Err(TapError::NoTap(name.to_owned()));
        }
        Self::open(name, 0).map_err(|error| match error.raw_os_error() {
            Some(libc::EBUSY) => TapError::InUse(name.to_owned()),
            Some(libc::EINVAL) => TapError::Kind(name.to_owned()),
            _ => TapError::Make(error),
        })
    }

    fn open(name: &str, flags: c_int) -> io::Result<Self> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .custom_flags(libc::O_NONBLOCK | libc::O_CLOEXEC)
            .open(DEVICE)?;
        let mut request = named(name);
        request.ifr_ifru.ifru_flags =
            (libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR | flags) as libc::c_short;
        // SAFETY: the kernel reads and writes exactly one ifreq.
        check(unsafe { ioctl_with_mut_ref(&file, TUNSETIFF(), &mut request) })?;
        let size = HEADER_BYTES as c_int;
        // SAFETY: the kernel reads exactly one int.
        check(unsafe { ioctl_with_ref(&file, TUNSETVNETHDRSZ(), &size) })?;
        Ok(Self { file, name: name_of(&request) })
    }

    /// Identifies the tap behind a descriptor that another process has sent. The name comes from the kernel, so the
    /// sender can refer only to a tap that it has open.
    pub(crate) fn identify(file: File) -> io::Result<Self> {
        let found = file.metadata()?;
        if !found.file_type().is_char_device() || found.rdev() != std::fs::metadata(DEVICE)?.rdev()
        {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "the descriptor is not a tap"));
        }
        let mut request = named("");
        // SAFETY: the file is the tun device, which writes exactly one ifreq.
        check(unsafe { ioctl_with_mut_ref(&file, TUNGETIFF(), &mut request) })?;
        Ok(Self { file, name: name_of(&request) })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    fn failed(&self, what: &'static str) -> impl Fn(io::Error) -> TapError {
        TapError::call(&self.name, what)
    }

    /// Whether the bridge forwards this tap's frames. With STP, it does not at first. Always true for a tap without a
    /// bridge.
    pub fn is_forwarding(&self) -> bool {
        if is_jailed() {
            service::link(self, None).unwrap_or(true)
        } else {
            interface::is_forwarding(&self.name)
        }
    }

    /// Sets the link up or down.
    pub fn set_up(&self, up: bool) -> Result<(), TapError> {
        self.set_link(up).map(drop)
    }

    /// Sets the link up or down, and returns whether the bridge forwards the tap's frames. Doing both at once means
    /// that a resuming guest waits for only one call to the jailer.
    pub fn set_link(&self, up: bool) -> Result<bool, TapError> {
        let outcome = if is_jailed() {
            service::link(self, Some(up))
        } else {
            interface::set_up(&self.name, up).map(|()| self.is_forwarding())
        };
        outcome.map_err(self.failed("set its link state"))
    }

    /// Attaches or detaches this queue of a multiqueue tap. Only attached queues receive packets.
    pub fn set_in_use(&self, is_used: bool) -> Result<(), TapError> {
        let flags = if is_used { libc::IFF_ATTACH_QUEUE } else { libc::IFF_DETACH_QUEUE };
        let mut request = named("");
        request.ifr_ifru.ifru_flags = flags as libc::c_short;
        // SAFETY: the kernel reads exactly one ifreq.
        check(unsafe { ioctl_with_ref(&self.file, TUNSETQUEUE(), &request) })
            .map_err(self.failed("attach or detach a queue"))
    }

    /// Sets the offloads that the guest supports.
    pub fn set_offloads(&self, offloads: u32) -> Result<(), TapError> {
        // SAFETY: the argument is an integer, not a pointer.
        check(unsafe { ioctl_with_val(&self.file, TUNSETOFFLOAD(), offloads.into()) })
            .map_err(self.failed("set its offloads"))
    }

    /// Reads one packet with its header. Returns its length, or `None` if there is no packet.
    pub fn receive(&self, packet: &mut [u8]) -> io::Result<Option<usize>> {
        match (&self.file).read(packet) {
            Ok(count) => Ok(Some(count)),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Sends one packet with its header. A packet that the host does not accept is lost, as on a cable.
    pub fn send(&self, packet: &[u8]) -> io::Result<()> {
        (&self.file).write(packet).map(drop)
    }
}

impl AsFd for Tap {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}
