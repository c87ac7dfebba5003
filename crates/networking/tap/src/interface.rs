//! Reads and changes the host's network interfaces by name (`netdevice(7)`).

use std::io;

use libc::{c_int, c_ulong, ifreq};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};
use vmm_sys_util::ioctl::ioctl_with_mut_ref;

/// Makes an interface a port of a bridge (linux/sockios.h).
const SIOCBRADDIF: c_ulong = 0x89a2;

/// The MAC address of every tap: the highest unicast address. A bridge without an address of its own adopts the lowest
/// address among its ports. So adding a tap never makes the bridge give up the address of the host's NIC.
const PORT_MAC: [u8; 6] = [0xfe, 0xff, 0xff, 0xff, 0xff, 0xff];
/// The range of a tap's MTU. The minimum is Ethernet's MTU, which guests assume unless DHCP tells them otherwise. It is
/// harmless on a bridge with a smaller MTU, because a tap never raises its bridge's MTU. The maximum is the tun
/// driver's limit.
const MTU_MIN: c_int = 1_500;
const MTU_MAX: c_int = 65_521;
/// The kernel's values of `BR_STATE_FORWARDING` and `BR_KERNEL_STP`.
const BR_STATE_FORWARDING: u16 = 3;
const KERNEL_STP: u16 = 1;

pub fn index_of(name: &str) -> io::Result<c_int> {
    let answer = ask(libc::SIOCGIFINDEX as _, named(name))?;
    // SAFETY: the call has set this member of the union.
    Ok(unsafe { answer.ifr_ifru.ifru_ifindex })
}

pub fn set_port_mac(name: &str) -> io::Result<()> {
    let mut address = libc::sockaddr { sa_family: libc::ARPHRD_ETHER, sa_data: [0; 14] };
    address.sa_data[..6].copy_from_slice(&PORT_MAC.map(|byte| byte as libc::c_char));
    let mut request = named(name);
    request.ifr_ifru.ifru_hwaddr = address;
    ask(libc::SIOCSIFHWADDR as _, request).map(drop)
}

/// An interface's MTU, or a tap's largest if that is less.
pub fn mtu(name: &str) -> io::Result<u16> {
    let answer = ask(libc::SIOCGIFMTU as _, named(name))?;
    // SAFETY: the call has set this member of the union.
    Ok(unsafe { answer.ifr_ifru.ifru_mtu }.min(MTU_MAX) as u16)
}

/// Gives a tap the MTU of its bridge. If the tap's MTU were smaller, it would lower the whole bridge's MTU, and the
/// bridge would drop larger frames for this port.
pub fn copy_mtu(bridge: &str, name: &str) -> io::Result<()> {
    let mut request = named(name);
    request.ifr_ifru.ifru_mtu = c_int::from(mtu(bridge)?).max(MTU_MIN);
    ask(libc::SIOCSIFMTU as _, request).map(drop)
}

pub fn join(bridge: &str, port: c_int) -> io::Result<()> {
    let mut request = named(bridge);
    request.ifr_ifru.ifru_ifindex = port;
    ask(SIOCBRADDIF, request).map(drop)
}

pub fn set_up(name: &str, up: bool) -> io::Result<()> {
    let mut request = ask(libc::SIOCGIFFLAGS as _, named(name))?;
    let bit = libc::IFF_UP as libc::c_short;
    // SAFETY: the call has set this member of the union.
    let flags = unsafe { request.ifr_ifru.ifru_flags };
    request.ifr_ifru.ifru_flags = if up { flags | bit } else { flags & !bit };
    ask(libc::SIOCSIFFLAGS as _, request).map(drop)
}

pub fn is_forwarding(name: &str) -> bool {
    setting(name, "brport/state").is_none_or(|state| state == BR_STATE_FORWARDING)
}

pub fn runs_stp(bridge: &str) -> bool {
    setting(bridge, "bridge/stp_state") == Some(KERNEL_STP)
}

/// Issues an ioctl whose argument is one `ifreq`. Any socket can be used for that.
fn ask(operation: c_ulong, mut request: ifreq) -> io::Result<ifreq> {
    let socket = socket_with(AddressFamily::INET, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
    // SAFETY: for each operation of this module, the kernel reads and writes at most one ifreq.
    check(unsafe { ioctl_with_mut_ref(&socket, operation, &mut request) })?;
    Ok(request)
}

/// A numeric sysfs attribute of a bridge or of one of its ports.
pub fn setting(interface: &str, name: &str) -> Option<u16> {
    attribute(interface, name)?.parse().ok()
}

/// Reads a sysfs attribute of an interface.
pub fn attribute(interface: &str, name: &str) -> Option<String> {
    let text = std::fs::read_to_string(format!("/sys/class/net/{interface}/{name}")).ok()?;
    Some(text.trim().to_owned())
}

pub fn check(result: c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// An `ifreq` for the interface with this name, which is at most 15 bytes long.
pub fn named(name: &str) -> ifreq {
    // SAFETY: all zeros are a valid ifreq.
    let mut request: ifreq = unsafe { std::mem::zeroed() };
    let bytes = name.bytes().take(libc::IFNAMSIZ - 1);
    for (to, from) in request.ifr_name.iter_mut().zip(bytes) {
        *to = from as libc::c_char;
    }
    request
}

pub fn name_of(request: &ifreq) -> String {
    let bytes = request.ifr_name.iter().take_while(|byte| **byte != 0);
    bytes.map(|&byte| char::from(byte as u8)).collect()
}
