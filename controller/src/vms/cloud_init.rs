//! The files of a cloud-init NoCloud seed. They are written as JSON, which is valid YAML and needs no escaping by hand.
//!
//! The operator's user data stays untouched in `user-data`. What the cluster adds goes into `vendor-data`, which
//! user data overrides.

use std::collections::BTreeMap;
use std::net::IpAddr;

use bellwether_cloud_init::{ssh_keys, user_data};
use bellwether_core::{State, Vm, all_nics};
use bellwether_proto::v1;
use bellwether_types::network::Cidr;
use bellwether_types::text::excerpt;
use serde_json::{Value, json};

use crate::base::error::{Error, in_field};

const KEYS_MAX: usize = 32;
const KEY_BYTES_MAX: usize = 16 << 10;
const USER_DATA_BYTES_MAX: usize = 256 << 10;
const HEADER: &str = "#cloud-config";

pub type SeedFiles = BTreeMap<String, Vec<u8>>;

/// Normalises the SSH keys to one key per entry, and returns a warning for each setting that is unlikely to work in the
/// guest.
pub fn review(config: &mut v1::CloudInit) -> Result<Vec<String>, Error> {
    // Join the keys into one text, because clients send each line of a key file as a separate key, even the lines of
    // one RFC 4716 block.
    let text = config.ssh_keys.join("\n");
    if ssh_keys::has_private_key(&text) {
        let text =
            "a private key was given as an SSH key; give its public key, usually a .pub file";
        return Err(Error::invalid(text).with_field("ssh_keys"));
    }
    let mut warnings = Vec::from_iter(user_data::warning(&config.user_data));
    let keys = ssh_keys::parse(&text).into_iter().take(KEYS_MAX + 1).map(|key| {
        key.unwrap_or_else(|line| {
            warnings.push(format!(
                "Line {line} of the SSH keys is not exactly one complete public key, so it may allow no login."
            ));
            text.lines().nth(line - 1).unwrap_or_default().to_owned()
        })
    });
    config.ssh_keys = keys.collect();
    Ok(warnings)
}

/// All files of a new VM's cloud-init seed.
pub fn files(state: &State, vm: &Vm, config: &v1::CloudInit) -> Result<SeedFiles, Error> {
    check(config)?;
    let mut vendor = json!({ "manage_etc_hosts": "localhost" });
    if !config.user.is_empty() {
        vendor["user"] = json!({ "name": config.user });
    }
    if !config.ssh_keys.is_empty() {
        vendor["ssh_authorized_keys"] = json!(config.ssh_keys);
    }
    let user_data = if config.user_data.is_empty() {
        format!("{HEADER}\n{{}}\n").into_bytes()
    } else {
        config.user_data.clone()
    };
    let mut files = identity(state, vm, config)?;
    files.insert("vendor-data".into(), format!("{HEADER}\n{vendor:#}\n").into_bytes());
    files.insert("user-data".into(), user_data);
    Ok(files)
}

/// The files of a cloud-init seed that differ between a VM and its clone. The instance ID is the VM's ID.
pub fn identity(state: &State, vm: &Vm, config: &v1::CloudInit) -> Result<SeedFiles, Error> {
    let hostname = if config.hostname.is_empty() { &vm.spec.name } else { &config.hostname };
    // cloud-init adds the SSH keys in `meta-data` to those in the user data, so the user data cannot replace them.
    let meta = json!({ "instance-id": vm.id.to_string(), "local-hostname": hostname, "public-keys": config.ssh_keys });
    let mut files = SeedFiles::from([("meta-data".into(), format!("{meta:#}\n").into_bytes())]);
    let interfaces = interfaces(state, vm, config)?;
    // Use version 2 of the network format only without a static address, because older releases of cloud-init get its
    // routes and DNS servers wrong.
    let network = if config.address.is_empty() {
        json!({ "version": 2, "ethernets": Value::from_iter(interfaces.iter().map(dhcp_ethernet)) })
    } else {
        json!({ "version": 1, "config": interfaces })
    };
    files.insert("network-config".into(), format!("{network:#}\n").into_bytes());
    Ok(files)
}

/// Lists the NICs for cloud-init to configure: the first NIC, and those on managed subnets. Waiting for DHCP on the
/// other NICs could delay the boot.
fn interfaces(state: &State, vm: &Vm, config: &v1::CloudInit) -> Result<Vec<Value>, Error> {
    let mut fixed = static_subnet(config)?;
    let mut interfaces = Vec::new();
    for (index, (mac, nic)) in all_nics(vm).into_iter().enumerate() {
        let network = state.catalog.networks.iter().find(|(_, network)| network.has(&nic));
        let overlay = network.and_then(|(name, network)| Some((name, network.overlay.as_ref()?)));
        let subnets = match (fixed.take(), overlay) {
            (Some(_), Some((name, _))) => {
                return Err(Error::invalid(format!(
                    "network {name} gives each NIC a fixed address by DHCP; omit the static address"
                ))
                .with_field("address"));
            }
            (Some(subnet), None) => vec![subnet],
            (None, _) if index == 0 || overlay.is_some() => vec![json!({ "type": "dhcp" })],
            (None, _) => Vec::new(),
        };
        let name = format!("eth{index}");
        let mut interface = json!({ "type": "physical", "name": name, "mac_address": mac.to_string(), "subnets": subnets });
        if let Some((_, overlay)) = overlay {
            interface["mtu"] = json!(overlay.mtu);
        }
        interfaces.push(interface);
    }
    match fixed {
        Some(_) => Err(Error::invalid("a static address needs a NIC").with_field("address")),
        None => Ok(interfaces),
    }
}

/// Describes a DHCP interface in version 2 of cloud-init's network format. That version can set the DHCP client
/// identity.
///
/// By default systemd-networkd derives the identity from `/etc/machine-id`. A clone keeps that file, and so would get
/// the same DHCP lease as its source.
fn dhcp_ethernet(interface: &Value) -> (&str, Value) {
    let name = interface["name"].as_str().unwrap_or_default();
    let mut ethernet =
        json!({ "match": { "macaddress": interface["mac_address"] }, "set-name": name });
    if interface["subnets"].get(0).is_some() {
        ethernet["dhcp4"] = json!(true);
        ethernet["dhcp-identifier"] = json!("mac");
    }
    if let Some(mtu) = interface.get("mtu") {
        ethernet["mtu"] = mtu.clone();
    }
    (name, ethernet)
}

fn static_subnet(config: &v1::CloudInit) -> Result<Option<Value>, Error> {
    let v1::CloudInit { address, gateway, dns, .. } = config;
    if address.is_empty() {
        return if gateway.is_empty() && dns.is_empty() {
            Ok(None)
        } else {
            Err(Error::invalid("a gateway or DNS server needs a static address")
                .with_field("address"))
        };
    }
    let cidr: Cidr = address.parse().map_err(Error::invalid).map_err(in_field("address"))?;
    if !address.contains('/') {
        let text = format!("the address needs its prefix length, such as {address}/24");
        return Err(Error::invalid(text).with_field("address"));
    }
    let mut others = dns.iter().chain(Some(gateway).filter(|gateway| !gateway.is_empty()));
    if let Some(bad) = others.find(|text| text.parse::<IpAddr>().is_err()) {
        let text = format!("`{}` is not an IP address", excerpt(bad));
        return Err(Error::invalid(text).with_field(if dns.contains(bad) {
            "dns"
        } else {
            "gateway"
        }));
    }
    let kind = if cidr.address().is_ipv4() { "static" } else { "static6" };
    let mut subnet = json!({ "type": kind, "address": cidr.to_string(), "dns_nameservers": dns });
    if !gateway.is_empty() {
        subnet["gateway"] = json!(gateway);
    }
    Ok(Some(subnet))
}

fn check(config: &v1::CloudInit) -> Result<(), Error> {
    let is_name = |text: &str, len_max: usize, more: &str| {
        let is_plain = |it: char| it.is_ascii_alphanumeric() || more.contains(it);
        text.len() <= len_max && !text.starts_with(['-', '.']) && text.chars().all(is_plain)
    };
    let is_key = |key: &String| key.len() <= KEY_BYTES_MAX && !key.contains(char::is_control);
    if !is_name(&config.hostname, 253, "-.") {
        let text = "the host name may have up to 253 letters, digits, hyphens and dots";
        return Err(Error::invalid(text).with_field("hostname"));
    }
    if !is_name(&config.user, 32, "-._") {
        let text = "the user name may have up to 32 letters, digits, hyphens, dots and underscores";
        return Err(Error::invalid(text).with_field("user"));
    }
    if config.ssh_keys.len() > KEYS_MAX || !config.ssh_keys.iter().all(is_key) {
        let text = format!("give at most {KEYS_MAX} SSH keys, each one line of at most 16 KiB");
        return Err(Error::invalid(text).with_field("ssh_keys"));
    }
    if config.user_data.len() > USER_DATA_BYTES_MAX {
        let text = "the user data exceeds 256 KiB; compress it with gzip";
        return Err(Error::invalid(text).with_field("user_data"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bellwether_types::vm::{NicSpec, Spec, VmSpec};
    use bellwether_types::{VmId, VmRules};

    use super::*;

    fn vm(nics: usize) -> Vm {
        let spec = v1::VmSpec {
            name: "web".into(),
            vcpus: 1,
            memory_mib: 64,
            kernel: "/k".into(),
            ..Default::default()
        };
        let spec = Spec::try_from(spec)
            .unwrap()
            .map(|it| VmSpec { nics: vec![NicSpec::on("br0"); nics], ..it });
        Vm::new(VmId::from_uuid(uuid::Uuid::from_u128(7)), spec, VmRules::default(), 0)
    }

    fn json_of(files: &SeedFiles, name: &str) -> Value {
        serde_json::from_str(str::from_utf8(&files[name]).unwrap().trim_start_matches(HEADER))
            .unwrap()
    }

    #[test]
    fn operator_text_is_passed_through_unchanged() {
        let key = "ssh-ed25519 AAAA \"me\": [x] #".to_owned();
        let config = v1::CloudInit {
            ssh_keys: vec![key.clone()],
            user_data: b"#!/bin/sh\n".into(),
            address: "192.0.2.5/24".into(),
            gateway: "192.0.2.1".into(),
            ..Default::default()
        };
        let files = files(&State::default(), &vm(2), &config).unwrap();
        assert_eq!(json_of(&files, "vendor-data")["ssh_authorized_keys"], json!([key]));
        assert_eq!(json_of(&files, "meta-data")["local-hostname"], "web");
        assert_eq!(files["user-data"], b"#!/bin/sh\n");
        let nics = &json_of(&files, "network-config")["config"];
        assert_eq!(
            (&nics[0]["subnets"][0]["gateway"], &nics[1]["subnets"]),
            (&json!("192.0.2.1"), &json!([]))
        );
    }

    #[test]
    fn a_dhcp_client_is_identified_by_its_mac_address() {
        let (vm, config) = (vm(2), v1::CloudInit::default());
        let mac = |index: usize| json!({ "macaddress": all_nics(&vm)[index].0.to_string() });
        let eth0 =
            json!({ "match": mac(0), "set-name": "eth0", "dhcp4": true, "dhcp-identifier": "mac" });
        let eth1 = json!({ "match": mac(1), "set-name": "eth1" });
        assert_eq!(
            json_of(&identity(&State::default(), &vm, &config).unwrap(), "network-config"),
            json!({ "version": 2, "ethernets": { "eth0": eth0, "eth1": eth1 } })
        );
    }

    #[test]
    fn ssh_keys_are_normalized_and_errors_in_keys_and_user_data_are_reported() {
        let key =
            "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEB me";
        let mut config = v1::CloudInit {
            ssh_keys: vec![format!("- {}", key.replace(' ', "\u{a0}")), "ssh-rsa AAAA".into()],
            user_data: b"#cloud-config\na: b: c\n".into(),
            ..Default::default()
        };
        let warnings = review(&mut config).unwrap();
        assert_eq!(config.ssh_keys, [key, "ssh-rsa AAAA"]);
        assert!(warnings[0].contains("line 2:") && warnings[1].starts_with("Line 2 of the SSH"));
        config.ssh_keys.push("-----BEGIN OPENSSH PRIVATE KEY-----".into());
        assert!(review(&mut config).unwrap_err().message().contains("private key"));
    }

    #[test]
    fn settings_that_could_not_work_are_refused() {
        let with_address =
            |address: &str| v1::CloudInit { address: address.into(), ..Default::default() };
        for (config, nics, cause) in [
            (with_address("192.0.2.5"), 1, "prefix length"),
            (with_address("192.0.2.5/24"), 0, "needs a NIC"),
            (
                v1::CloudInit { gateway: "192.0.2.1".into(), ..Default::default() },
                1,
                "needs a static",
            ),
            (v1::CloudInit { user: "a b".into(), ..Default::default() }, 1, "user name"),
        ] {
            let refused = files(&State::default(), &vm(nics), &config).unwrap_err();
            assert!(refused.message().contains(cause), "{refused}");
        }
    }
}
