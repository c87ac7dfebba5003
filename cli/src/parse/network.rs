//! Addresses, ports and link states.

use bellwether_types::LinkState;
use bellwether_types::network::Cidr;
use bellwether_types::text::excerpt;

#[derive(PartialEq, Eq, Debug, thiserror::Error)]
pub enum NetworkError {
    #[error("`{}` is not an address with a prefix length, such as 192.0.2.10/24", excerpt(.0))]
    NotAnInterfaceAddress(String),
    #[error("`{}` is not a link state; use up or down", excerpt(.0))]
    UnknownLinkState(String),
    #[error("`{}` is not a port; use a number from 1 to 65535", excerpt(.0))]
    NotAPort(String),
}

/// The address of a NIC, with its prefix length. Without that, the guest could not reach its neighbours.
pub fn interface_address(text: &str) -> Result<Cidr, NetworkError> {
    match text.parse() {
        Ok(address) if text.contains('/') => Ok(address),
        _ => Err(NetworkError::NotAnInterfaceAddress(text.to_owned())),
    }
}

/// The link state of a NIC.
pub fn link(word: &str) -> Result<LinkState, NetworkError> {
    LinkState::from_word(word).ok_or_else(|| NetworkError::UnknownLinkState(word.to_owned()))
}

/// A port that can be listened on.
pub fn port(text: &str) -> Result<u16, NetworkError> {
    match text.parse() {
        Ok(0) | Err(_) => Err(NetworkError::NotAPort(text.to_owned())),
        Ok(port) => Ok(port),
    }
}
