//! Taps for a jailed VMM: its requests, and its jailer's answers.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use bellwether_broker::{Grants, NicGrant, Serve, Service, call, refused};
use bellwether_types::vm::{NicOptions, NicSpec};
use serde::{Deserialize, Serialize};

use crate::{ENDS_MAX, Tap, TapError};

#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    Open {
        nic: NicGrant,
        ends: usize,
    },
    /// Sets the link state of the tap whose descriptor comes with the request. With `None`, only queries it.
    Link {
        up: Option<bool>,
    },
    Mtu {
        nic: NicGrant,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Reply {
    Opened { name: String, runs_stp: bool },
    Link { is_forwarding: bool },
    Mtu(u16),
}

/// Has the jailer open a NIC's tap. Returns its queues, and whether the bridge runs STP.
pub(crate) fn open(nic: &NicSpec, ends: usize) -> io::Result<(Vec<Tap>, bool)> {
    match call(Service::Taps, &Request::Open { nic: NicGrant::of(nic), ends }, &[])? {
        (Reply::Opened { name, runs_stp }, fds) if !fds.is_empty() => {
            let end = |fd: OwnedFd| Tap { file: fd.into(), name: name.clone() };
            Ok((fds.into_iter().map(end).collect(), runs_stp))
        }
        _ => Err(io::Error::other("the jailer sent no tap")),
    }
}

/// Has the jailer set or query the link state. Returns whether the bridge forwards the tap's frames.
pub(crate) fn link(tap: &Tap, up: Option<bool>) -> io::Result<bool> {
    match call(Service::Taps, &Request::Link { up }, &[tap.as_fd()])?.0 {
        Reply::Link { is_forwarding } => Ok(is_forwarding),
        _ => Err(io::Error::other("the jailer sent no link state")),
    }
}

/// The MTU of a NIC's bridge, or of its existing tap.
pub fn mtu(nic: &NicSpec) -> io::Result<u16> {
    let nic = NicGrant::of(nic);
    if !bellwether_broker::is_jailed() {
        return mtu_here(&nic);
    }
    match call(Service::Taps, &Request::Mtu { nic }, &[])?.0 {
        Reply::Mtu(mtu) => Ok(mtu),
        _ => Err(io::Error::other("the jailer sent no MTU")),
    }
}

fn mtu_here(nic: &NicGrant) -> io::Result<u16> {
    crate::interface::mtu(if nic.bridge.is_empty() { &nic.tap } else { &nic.bridge })
}

/// Creates the taps of granted NICs. It keeps no descriptor, so a tap disappears with its VMM.
pub struct TapService;

impl Serve for TapService {
    type Request = Request;
    type Reply = Reply;

    fn serve(
        &self,
        grants: &Grants,
        request: Request,
        mut fds: Vec<OwnedFd>,
    ) -> io::Result<(Reply, Vec<OwnedFd>)> {
        let failed = |error: TapError| io::Error::new(error.kind(), error.to_string());
        match request {
            Request::Open { nic, .. } | Request::Mtu { nic } if !grants.nics.contains(&nic) => {
                Err(refused(format_args!("this NIC on `{}{}`", nic.bridge, nic.tap)))
            }
            Request::Open { nic: NicGrant { bridge, tap, mac, vlan, isolated }, ends } => {
                let options = NicOptions { tap, vlan, isolated, ..NicOptions::default() };
                let nic = NicSpec { bridge, mac, options };
                let (taps, runs_stp) = Tap::open_here(&nic, ends.min(ENDS_MAX)).map_err(failed)?;
                let reply = Reply::Opened { name: taps[0].name.clone(), runs_stp };
                Ok((reply, taps.into_iter().map(|tap| tap.file.into()).collect()))
            }
            Request::Mtu { nic } => Ok((Reply::Mtu(mtu_here(&nic)?), Vec::new())),
            Request::Link { up } => {
                let tap = Tap::identify(fds.pop().ok_or(io::ErrorKind::InvalidInput)?.into())?;
                let is_forwarding = match up {
                    Some(up) => tap.set_link(up).map_err(failed)?,
                    None => tap.is_forwarding(),
                };
                Ok((Reply::Link { is_forwarding }, Vec::new()))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bellwether_test_support::own_network::in_a_network_of_its_own;
    use bellwether_types::Mac;

    use super::*;

    #[test]
    fn a_jailer_creates_only_granted_taps() {
        in_a_network_of_its_own("a_jailer_creates_only_granted_taps", || {
            let nic = NicSpec { mac: Some(Mac([2, 0, 0, 0, 0, 1])), ..NicSpec::on("br0") };
            let granted = NicGrant::of(&nic);
            let absent = NicGrant { bridge: "br1".into(), ..granted.clone() };
            let grants =
                Grants { nics: vec![granted.clone(), absent.clone()], ..Grants::default() };
            let open =
                |nic| TapService.serve(&grants, Request::Open { nic, ends: 100 }, Vec::new());
            for other in [
                NicGrant { bridge: "lo".into(), ..granted.clone() },
                NicGrant { mac: None, ..granted.clone() },
                NicGrant { vlan: 7, ..granted.clone() },
                NicGrant::of(&nic.clone().with_trunk("7").unwrap()),
                NicGrant { isolated: true, ..granted.clone() },
            ] {
                assert_eq!(open(other).unwrap_err().kind(), io::ErrorKind::PermissionDenied);
            }
            assert_eq!(open(absent).unwrap_err().kind(), io::ErrorKind::NotFound);

            let (_, ends) = open(granted).unwrap();
            assert_eq!(ends.len(), ENDS_MAX);
            let flags = || std::fs::read_to_string("/sys/class/net/bw0200000000010/flags").unwrap();
            let is_up = || flags().trim().ends_with('3');
            let set_up = |fd| TapService.serve(&grants, Request::Link { up: Some(true) }, vec![fd]);
            assert!(!is_up());
            set_up(ends[0].try_clone().unwrap()).unwrap();
            assert!(is_up());
            let no_tap = std::fs::File::open("/dev/null").unwrap();
            assert_eq!(set_up(no_tap.into()).unwrap_err().kind(), io::ErrorKind::InvalidInput);
        });
    }
}
