//! Configures a bridge port through rtnetlink(7): its VLANs, isolation, alias and operational state.

use std::io;
use std::num::NonZeroU16;
use std::ops::RangeInclusive;

use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with,
};

const RTM_SETLINK: u16 = 19;
const RTM_DELLINK: u16 = 17;
const NLM_F_REQUEST: u16 = 1;
const NLM_F_ACK: u16 = 4;
const NLMSG_ERROR: u16 = 2;
const NLMSG_HDRLEN: usize = 16;
const IFLA_OPERSTATE: u16 = 16;
const IF_OPER_DORMANT: u8 = 5;
const IF_OPER_UP: u8 = 6;
const IFLA_IFALIAS: u16 = 20;
const IFLA_AF_SPEC: u16 = 26;
const IFLA_BRIDGE_VLAN_INFO: u16 = 2;
const IFLA_PROTINFO: u16 = 12;
const NLA_F_NESTED: u16 = 1 << 15;
const IFLA_BRPORT_ISOLATED: u16 = 33;
const BRIDGE_VLAN_INFO_PVID: u16 = 1 << 1;
const BRIDGE_VLAN_INFO_UNTAGGED: u16 = 1 << 2;
const BRIDGE_VLAN_INFO_RANGE_BEGIN: u16 = 1 << 3;
const BRIDGE_VLAN_INFO_RANGE_END: u16 = 1 << 4;
/// The flags of an access port: untagged incoming frames are put into the VLAN, and the VLAN's frames leave the port
/// untagged.
const ACCESS_PORT: u16 = BRIDGE_VLAN_INFO_PVID | BRIDGE_VLAN_INFO_UNTAGGED;

/// Adds a port to a VLAN, and removes it from its bridge's default VLAN.
pub fn set_vlan(port: i32, vlan: NonZeroU16, bridge_default: Option<NonZeroU16>) -> io::Result<()> {
    ask(&vlan_message(RTM_SETLINK, port, &[(ACCESS_PORT, vlan.get())]))?;
    match bridge_default {
        Some(default) if default != vlan => {
            ask(&vlan_message(RTM_DELLINK, port, &[(0, default.get())]))
        }
        _ => Ok(()),
    }
}

/// Makes a port carry the tagged frames of these VLANs. One of them that was untagged no longer is.
pub fn add_tagged(port: i32, vlans: &RangeInclusive<u16>) -> io::Result<()> {
    let (first, last) = (*vlans.start(), *vlans.end());
    // The kernel refuses a range of one VLAN.
    if first == last {
        return ask(&vlan_message(RTM_SETLINK, port, &[(0, first)]));
    }
    let ends = [(BRIDGE_VLAN_INFO_RANGE_BEGIN, first), (BRIDGE_VLAN_INFO_RANGE_END, last)];
    ask(&vlan_message(RTM_SETLINK, port, &ends))
}

/// A message with one `bridge_vlan_info` for each pair of flags and VLAN ID.
fn vlan_message(kind: u16, port: i32, infos: &[(u16, u16)]) -> Vec<u8> {
    let mut attribute = vec![4 + 8 * infos.len() as u16, IFLA_AF_SPEC];
    for (flags, vlan) in infos {
        attribute.extend([8, IFLA_BRIDGE_VLAN_INFO, *flags, *vlan]);
    }
    message(kind, port, &attribute)
}

/// Blocks the traffic between this port and other isolated ports.
pub fn isolate(port: i32) -> io::Result<()> {
    // The attribute's value is one byte, followed by padding.
    let is_isolated = u16::from_ne_bytes([1, 0]);
    ask(&message(
        RTM_SETLINK,
        port,
        &[12, IFLA_PROTINFO | NLA_F_NESTED, 5, IFLA_BRPORT_ISOLATED, is_isolated, 0],
    ))
}

pub fn set_alias(port: i32, alias: &str) -> io::Result<()> {
    set_link_attribute(port, IFLA_IFALIAS, alias.as_bytes())
}

/// Sets or clears a port's dormant state, in which the bridge passes none of its frames. This does not change whether
/// the interface is up.
pub fn set_dormant(port: i32, is_dormant: bool) -> io::Result<()> {
    set_link_attribute(
        port,
        IFLA_OPERSTATE,
        &[if is_dormant { IF_OPER_DORMANT } else { IF_OPER_UP }],
    )
}

fn set_link_attribute(port: i32, kind: u16, value: &[u8]) -> io::Result<()> {
    let length = u16::try_from(4 + value.len()).map_err(io::Error::other)?;
    let mut attribute = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
    attribute.resize(attribute.len().next_multiple_of(4), 0);
    ask(&link_message(RTM_SETLINK, libc::AF_UNSPEC, port, &attribute))
}

/// An `AF_BRIDGE` message with one nested attribute.
fn message(kind: u16, port: i32, attribute: &[u16]) -> Vec<u8> {
    let bytes = Vec::from_iter(attribute.iter().flat_map(|word| word.to_ne_bytes()));
    link_message(kind, libc::AF_BRIDGE, port, &bytes)
}

/// Builds a netlink request: the netlink header, an `ifinfomsg` and one attribute.
fn link_message(kind: u16, family: i32, port: i32, attribute: &[u8]) -> Vec<u8> {
    let mut body = vec![family as u8, 0, 0, 0];
    body.extend(port.to_ne_bytes());
    body.extend([0; 8]);
    body.extend(attribute);
    let mut message = ((NLMSG_HDRLEN + body.len()) as u32).to_ne_bytes().to_vec();
    message.extend(kind.to_ne_bytes());
    message.extend((NLM_F_REQUEST | NLM_F_ACK).to_ne_bytes());
    // The sequence number and the sender are 0, because the socket carries only one request.
    message.extend([0; 8]);
    message.extend(body);
    message
}

fn ask(message: &[u8]) -> io::Result<()> {
    let flags = SocketFlags::CLOEXEC;
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, None)?;
    send(&socket, message, SendFlags::empty())?;
    let mut answer = [0; 4096];
    let (count, _) = recv(&socket, &mut answer, RecvFlags::empty())?;
    let word = |at: usize| if at + 4 <= count { answer.get(at..at + 4) } else { None };
    let kind = word(4).map(|word| u16::from_ne_bytes([word[0], word[1]]));
    match (kind, word(NLMSG_HDRLEN)) {
        (Some(NLMSG_ERROR), Some(code)) => {
            match i32::from_ne_bytes([code[0], code[1], code[2], code[3]]) {
                0 => Ok(()),
                code => Err(io::Error::from_raw_os_error(code.wrapping_neg())),
            }
        }
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}
