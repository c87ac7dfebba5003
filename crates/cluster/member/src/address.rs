//! Changes the addresses in `member.toml`. The member reports its new address to the cluster when it next starts.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::Path;
use std::str::FromStr;

use bellwether_types::NodeId;
use bellwether_types::text::{excerpt, shell_word};

use crate::config::{InvalidName, UnreachableAddress, check_address};
use crate::{
    KnownController, MemberConfig, MemberError, MemberRole, Ports, check_name, check_place,
};

/// A controller's new address: `NAME=IP`, or `NAME=IP:PORT` with its API port.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ControllerAddress {
    pub name: String,
    pub address: IpAddr,
    pub api_port: Option<u16>,
}

/// Why a text is not a [`ControllerAddress`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum AddressError {
    #[error("`{}` is not NAME=IP or NAME=IP:PORT", excerpt(.text))]
    Malformed { text: String },
    #[error(transparent)]
    Name(#[from] InvalidName),
    #[error(transparent)]
    Unreachable(#[from] UnreachableAddress),
}

impl FromStr for ControllerAddress {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let bad = || AddressError::Malformed { text: text.to_owned() };
        let (name, place) = text.split_once('=').ok_or_else(bad)?;
        check_name(name)?;
        let (address, api_port) = match place.parse::<SocketAddr>() {
            Ok(socket) if socket.port() != 0 => (socket.ip(), Some(socket.port())),
            _ => (place.parse().map_err(|_| bad())?, None),
        };
        check_address(address)?;
        Ok(Self { name: name.to_owned(), address, api_port })
    }
}

impl ControllerAddress {
    /// Checks that the controller's name appears in `members`, the configurations of this host's controller and agent.
    /// An unknown name is an error if the host has an agent. Otherwise this returns only a warning, because only an
    /// agent keeps its list of controllers up to date.
    pub fn check_known(&self, members: &[&MemberConfig]) -> Result<Option<String>, MemberError> {
        let listed = members.iter().flat_map(|it| &it.controllers).filter(|it| it.id != NodeId(0));
        let own = members.iter().filter(|it| it.role == MemberRole::Controller);
        let known: BTreeSet<&str> =
            listed.map(|it| it.name.as_str()).chain(own.map(|it| it.name.as_str())).collect();
        if known.contains(self.name.as_str()) {
            return Ok(None);
        }
        let (name, known) = (&self.name, Vec::from_iter(known).join(", "));
        let problem = format!("this host knows no controller `{name}`, only {known}");
        if members.iter().all(|it| it.role == MemberRole::Controller) {
            return Ok(Some(format!(
                "Check the name: {problem}. Without an agent, it does not list those that joined later"
            )));
        }
        Err(MemberError::Refused(format!(
            "{problem}; correct the name. If that controller joined while this host was away, add it to \
             `controllers` in the agent's member.toml"
        )))
    }
}

impl MemberConfig {
    /// Gives this member another address, which this host must have. If the list of controllers names this host, that
    /// entry is updated too.
    pub fn set_address(&mut self, address: IpAddr) -> Result<(), MemberError> {
        check_place(&self.name, address, &self.ports)?;
        let old = std::mem::replace(&mut self.address, address);
        for twin in
            self.controllers.iter_mut().filter(|it| it.name == self.name && it.address == old)
        {
            twin.address = address;
        }
        Ok(())
    }

    /// Records a controller's address. An unknown controller is added with the ID 0, until the cluster supplies its
    /// real ID.
    pub fn set_controller_address(&mut self, new: &ControllerAddress) {
        let ControllerAddress { name, address, api_port } = new;
        if self.controllers.iter().all(|it| it.name != *name) {
            let (name, ports) = (name.clone(), Ports::default());
            self.controllers.push(KnownController {
                id: NodeId(0),
                name,
                address: *address,
                ports,
            });
        }
        for known in self.controllers.iter_mut().filter(|it| it.name == *name) {
            known.address = *address;
            known.ports.api = api_port.unwrap_or(known.ports.api);
        }
    }

    /// Refuses to start a member on a host that no longer has its address.
    pub fn require_address(&self, data_dir: &Path) -> Result<(), MemberError> {
        let bound = TcpListener::bind((self.address, 0));
        if !bound.is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable) {
            return Ok(());
        }
        let option = if data_dir == Path::new("/var/lib/bellwether").join(self.role.as_str()) {
            String::new()
        } else {
            format!(" --data-dir {}", shell_word(data_dir))
        };
        Err(MemberError::Refused(format!(
            "this host no longer has the address {} of the {} {}. If the address has changed, run \
             `bell node set-address NEW_IP{option}` on this host; add `--controller NAME=IP` for each other \
             controller that has a new address too",
            self.address, self.role, self.name
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_controller_address_is_parsed_from_name_ip_and_optional_port() {
        let read = |text: &str| {
            text.parse::<ControllerAddress>().map(|it| (it.address.to_string(), it.api_port))
        };
        assert_eq!(read("n1=10.0.0.1"), Ok(("10.0.0.1".into(), None)));
        assert_eq!(read("n1=[fd00::1]:7500"), Ok(("fd00::1".into(), Some(7500))));
        assert_eq!(read("n1=fd00::1"), Ok(("fd00::1".into(), None)));
        for bad in ["10.0.0.1", "=10.0.0.1", "n1=", "n1=host", "n1=0.0.0.0", "n1=10.0.0.1:0"] {
            assert!(read(bad).is_err(), "{bad}");
        }
    }
}
