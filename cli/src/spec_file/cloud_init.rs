//! Builds the settings of a cloud-init seed from options and the files that they name.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use bellwether_cloud_init::user_data::{self, GZIP_MAGIC};
use bellwether_input::{FILE_BYTES_MAX, decode};
use bellwether_proto::v1;

use super::ssh_keys;
use crate::args::{CloudInitArgs, StaticAddressArgs};
use crate::exit::Failure;

const USER_DATA_BYTES_MAX: usize = 256 << 10;

/// The cloud-init settings, or `None` if the VM gets no seed. A VM gets a seed if it is created from an image, or if
/// any cloud-init option is given.
pub fn settings(args: &CloudInitArgs, has_image: bool) -> Result<Option<v1::CloudInit>, Failure> {
    if args.no_cloud_init || (!has_image && *args == CloudInitArgs::default()) {
        return Ok(None);
    }
    Ok(Some(v1::CloudInit {
        hostname: args.hostname.clone().unwrap_or_default(),
        user: args.user.clone().unwrap_or_default(),
        ssh_keys: ssh_keys::read_all(&args.ssh_keys)?,
        user_data: args.user_data.as_deref().map(user_data).transpose()?.unwrap_or_default(),
        ..static_network(&args.network)?
    }))
}

/// Settings with only the address, gateway and DNS servers.
pub fn static_network(args: &StaticAddressArgs) -> Result<v1::CloudInit, Failure> {
    let StaticAddressArgs { address, gateway, dns } = args;
    let Some(address) = address else {
        return if gateway.is_none() && dns.is_empty() {
            Ok(v1::CloudInit::default())
        } else {
            Err(Failure::usage("--gateway and --dns need a static address")
                .remedy("add --address, or leave them out to use DHCP"))
        };
    };
    if let Some(gateway) = gateway.filter(|it| it.is_ipv4() != address.address().is_ipv4()) {
        return Err(Failure::usage(format!(
            "the gateway {gateway} and the address {address} must have the same IP version"
        )));
    }
    Ok(v1::CloudInit {
        address: address.to_string(),
        gateway: gateway.map(|it| it.to_string()).unwrap_or_default(),
        dns: dns.iter().map(ToString::to_string).collect(),
        ..v1::CloudInit::default()
    })
}

/// Reads the user data. The file is read only once, because it may be a pipe.
fn user_data(path: &Path) -> Result<Vec<u8>, Failure> {
    let bad = |why: String| Failure::usage(format!("user data {}: {why}", path.display()));
    let too_large = || {
        bad(format!("it is larger than the limit of {} KiB", USER_DATA_BYTES_MAX >> 10))
            .remedy("compress it with gzip, or let the guest download the large parts")
    };
    let mut bytes = Vec::new();
    let read =
        File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    if read.map_err(|error| bad(error.to_string()))? as u64 > FILE_BYTES_MAX {
        return Err(too_large());
    }
    if !bytes.starts_with(GZIP_MAGIC) {
        bytes = decode(&bytes).map_err(|error| bad(error.to_string()))?.into_bytes();
    }
    match bytes.len() {
        0 => Err(bad("it is empty".into())),
        1..=USER_DATA_BYTES_MAX => Ok(bytes),
        _ => Err(too_large()),
    }
}

/// A warning about settings that are valid but probably a mistake.
pub fn seed_warning(settings: &v1::CloudInit) -> Option<String> {
    if settings.user_data.is_empty() && settings.ssh_keys.is_empty() {
        return Some(
            "No --ssh-key or --user-data was given. Most cloud images have no password, so you may not be able to \
             log in."
                .into(),
        );
    }
    user_data::warning(&settings.user_data)
}
