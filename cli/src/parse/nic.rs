//! NICs as operators write them: with the names of networks, which the cluster resolves.

use bellwether_types::vm::NicSpec;

use super::given_keys::{DeviceChange, GivenKeys, key_of};
use super::{NameError, name};

#[derive(PartialEq, Eq, Debug, thiserror::Error)]
pub enum NicError {
    /// Has the message of [`NicSpec`]'s parser.
    #[error("{0}")]
    Invalid(String),
    /// Like `Invalid`, for a text that names no network, bridge or tap.
    #[error("{0}; for a named network, write network=NAME")]
    Unconnected(String),
    #[error(
        "a NIC has one network, which decides its bridge and VLAN; leave out bridge, tap and vlan"
    )]
    ConflictsWithNetwork,
    #[error(transparent)]
    Name(#[from] NameError),
}

#[derive(Clone, PartialEq, Debug)]
pub struct NicArg {
    /// The named network that decides the bridge and VLAN.
    pub network: Option<String>,
    pub spec: NicSpec,
    /// Whether the model was given. Otherwise `--os` decides it.
    pub has_model: bool,
}

impl NicArg {
    /// The placeholder for a NIC's bridge until its network has been looked up.
    pub const UNRESOLVED_BRIDGE: &str = "unresolved";
}

/// A NIC from `network=NAME`, `bridge=NAME` or `tap=NAME`, with further options.
pub fn nic(text: &str) -> Result<NicArg, NicError> {
    let mut parts: Vec<&str> = text.split(',').collect();
    let has_model = parts.iter().any(|part| key_of(part) == "model");
    let Some(index) = parts.iter().position(|part| part.starts_with("network=")) else {
        let is_connected = parts.iter().any(|part| ["bridge", "tap"].contains(&key_of(part)));
        let spec = match text.parse() {
            Ok(spec) => spec,
            Err(message) if is_connected => return Err(NicError::Invalid(message)),
            Err(message) => return Err(NicError::Unconnected(message)),
        };
        return Ok(NicArg { has_model, network: None, spec });
    };
    let network = name(&parts.remove(index)["network=".len()..])?;
    if parts.iter().any(|part| ["network", "bridge", "tap", "vlan"].contains(&key_of(part))) {
        return Err(NicError::ConflictsWithNetwork);
    }
    let bridge = format!("bridge={}", NicArg::UNRESOLVED_BRIDGE);
    parts.push(&bridge);
    let spec = parts.join(",").parse().map_err(NicError::Invalid)?;
    Ok(NicArg { has_model, network: Some(network), spec })
}

/// Unlike a new NIC, this one need not say what it is connected to.
pub fn nic_change(text: &str) -> Result<DeviceChange<NicArg>, NicError> {
    let keys = GivenKeys::of(text);
    let device = if keys.has_connection() {
        nic(text)?
    } else {
        nic(&format!("{text},bridge={}", NicArg::UNRESOLVED_BRIDGE))?
    };
    Ok(DeviceChange { device, keys })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_is_advised_only_for_an_unconnected_nic() {
        assert!(nic("lan").unwrap_err().to_string().contains("network=NAME"));
        assert!(!nic("bridge=br0,bandwidth=x").unwrap_err().to_string().contains("network=NAME"));
    }

    #[test]
    fn the_nic_option_network_conflicts_with_bridge_and_vlan() {
        let named = nic("mbit-s=10,network=lan").unwrap();
        assert_eq!((named.network.as_deref(), named.spec.options.mbit_s), (Some("lan"), 10));
        assert_eq!(
            nic("bridge=br0"),
            Ok(NicArg { has_model: false, network: None, spec: NicSpec::on("br0") })
        );
        for bad in ["network=a,vlan=7", "network=a,bridge=br0", "network=a,network=b", "network="] {
            assert!(nic(bad).is_err(), "{bad}");
        }
    }
}
