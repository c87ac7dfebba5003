//! The format of specification files.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use bellwether_input::{from_json, from_toml, has_extension, read_text};
use bellwether_proto::v1;
use bellwether_types::vm::{DiskBus, DiskSpec, NicSpec};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::hardware::HardwareEntry;
use super::settings::{Section, Texts, WithSettings};
use super::{invalid, word};
use crate::args::{CloudInitArgs, StaticAddressArgs};
use crate::exit::Failure;
use crate::parse::{self, DiskArg, ManagedDisk, NicArg, NicError};

/// The contents of a specification file.
pub type SpecFile = WithSettings<SpecKeys>;

impl Section for SpecKeys {
    const IS_PC: bool = false;
}

/// The keys of a specification file that the table of settings does not have.
#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
pub struct SpecKeys {
    pub name: Option<String>,
    /// Another key for `memory_mib`.
    pub memory: Option<NumberOrText>,
    pub disks: Vec<DiskEntry>,
    /// The NICs. An empty list means no NIC, even for a VM that is created from an image.
    pub nics: Option<Vec<NicEntry>>,
    pub possible_owners: Vec<NumberOrText>,
    pub oem_strings: Vec<String>,
    pub preferred_owners: Option<Vec<NumberOrText>>,
    /// The anti-affinity groups, each mapped to `hard` or `soft`.
    pub anti_affinity: Option<BTreeMap<String, String>>,
    pub affinity: Option<BTreeMap<String, String>>,
    pub start_after: Option<Vec<String>>,
    pub image: Option<String>,
    pub disk_size: Option<NumberOrText>,
    pub disk_bus: Option<String>,
    pub cdrom: Option<String>,
    pub cdrom2: Option<String>,
    pub os: Option<String>,
    pub machine_revision: u32,
    /// Another key for `max_memory_mib`.
    pub max_memory: Option<NumberOrText>,
    /// The named settings, as `bell vm show -o json` prints them.
    pub settings: Texts,
    /// `bell vm show -o json` prints these two. They mean nothing for a new VM.
    #[serde(rename = "added_memory_mib")]
    _added_memory_mib: u64,
    #[serde(rename = "keeps_firmware")]
    _keeps_firmware: bool,
    pub monitor: MonitorEntry,
    pub hardware: Option<WithSettings<HardwareEntry>>,
    pub storage: Option<String>,
    pub encrypt: bool,
    pub pool: Option<String>,
    pub cloud_init: CloudInitEntry,
    pub tags: BTreeMap<String, String>,
    /// The state that the VM should be in. Only `bell apply` uses it.
    pub state: Option<VmState>,
}

#[derive(Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "lowercase")]
pub enum VmState {
    Running,
    Stopped,
    Absent,
}

/// A disk in a file: the fields and values of the API message `Disk`, and the options of a managed disk.
#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
pub struct DiskEntry {
    name: Option<String>,
    size: Option<NumberOrText>,
    storage: Option<String>,
    image: Option<String>,
    path: String,
    format: String,
    read_only: bool,
    serial: String,
    on_error: String,
    discard: String,
    cache: String,
    mib_s: u32,
    iops: u32,
    burst_ms: u32,
    slot: Option<u32>,
    bus: String,
    sector_bytes: u32,
}

impl DiskEntry {
    pub fn into_arg(self) -> Result<DiskArg, Failure> {
        let managed = ManagedDisk {
            name: word(self.name.as_deref(), parse::name)?,
            bytes: word(self.size.map(|size| size.word()).as_deref(), parse::disk_bytes)?,
            storage: word(self.storage.as_deref(), parse::name)?,
            image: word(self.image.as_deref(), parse::name)?,
        };
        let format = match (self.format.is_empty(), self.path.is_empty()) {
            (true, true) => "raw".to_owned(),
            (true, false) => {
                return Err(invalid("the disk format is missing, and is never guessed"));
            }
            (false, _) => self.format,
        };
        let disk = v1::Disk {
            path: self.path,
            format,
            read_only: self.read_only || self.bus == DiskBus::Cdrom.as_str(),
            serial: self.serial,
            on_error: self.on_error,
            discard: self.discard,
            cache: self.cache,
            mib_s: self.mib_s,
            iops: self.iops,
            burst_ms: self.burst_ms,
            slot: self.slot,
            bus: self.bus,
            sector_bytes: self.sector_bytes,
        };
        disk.has_large_sectors().map_err(invalid)?;
        let sector_bytes = if disk.sector_bytes == 0 { None } else { Some(disk.sector_bytes) };
        let has_bus = !disk.bus.is_empty();
        let arg =
            DiskArg::new(managed, DiskSpec::try_from(disk).map_err(invalid)?).map_err(invalid)?;
        Ok(DiskArg { sector_bytes, has_bus, ..arg })
    }
}

/// A NIC in a file: the fields and values of the API message `Nic`, and the name of a network.
#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
pub struct NicEntry {
    network: Option<String>,
    bridge: String,
    mac: String,
    tap: String,
    vlan: u32,
    trunk: String,
    mbit_s: u32,
    spoofing: String,
    link: String,
    slot: Option<u32>,
    isolated: bool,
    model: String,
}

impl NicEntry {
    pub fn into_arg(self) -> Result<NicArg, Failure> {
        let Self {
            network,
            bridge,
            mac,
            tap,
            vlan,
            trunk,
            mbit_s,
            spoofing,
            link,
            slot,
            isolated,
            model,
        } = self;
        let network = word(network.as_deref(), parse::name)?;
        let is_placed = !bridge.is_empty() || !tap.is_empty() || vlan != 0;
        let bridge = match network {
            Some(_) if is_placed => return Err(invalid(NicError::ConflictsWithNetwork)),
            Some(_) => NicArg::UNRESOLVED_BRIDGE.to_owned(),
            None => bridge,
        };
        let nic = v1::Nic {
            bridge,
            mac,
            tap,
            vlan,
            trunk,
            mbit_s,
            spoofing,
            link,
            slot,
            isolated,
            model,
            network: String::new(),
        };
        Ok(NicArg {
            network,
            has_model: !nic.model.is_empty(),
            spec: NicSpec::try_from(nic).map_err(invalid)?,
        })
    }
}

/// The table `monitor`.
#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
pub struct MonitorEntry {
    command: Option<String>,
    interval: Option<String>,
    failures: Option<u32>,
    start_period: Option<String>,
    restart: Option<bool>,
    delays_dependents: Option<bool>,
}

impl MonitorEntry {
    pub fn message(&self) -> Result<v1::ApplicationMonitor, Failure> {
        Ok(v1::ApplicationMonitor {
            command: self.command.clone(),
            interval_s: word(self.interval.as_deref(), parse::whole_seconds)?,
            failures: self.failures,
            start_period_s: word(self.start_period.as_deref(), parse::whole_seconds)?,
            restart: self.restart,
            delays_dependents: self.delays_dependents,
        })
    }
}

/// The table `cloud_init`.
#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
pub struct CloudInitEntry {
    hostname: Option<String>,
    user: Option<String>,
    ssh_key_files: Vec<PathBuf>,
    user_data_file: Option<PathBuf>,
    address: Option<String>,
    gateway: Option<IpAddr>,
    dns: Vec<IpAddr>,
}

impl CloudInitEntry {
    /// Merges these settings with the options, which take precedence. Relative paths start at `directory`.
    pub fn under(&self, args: &CloudInitArgs, directory: &Path) -> Result<CloudInitArgs, Failure> {
        let locate = |path: &PathBuf| match (path.strip_prefix("~"), std::env::home_dir()) {
            (Ok(rest), Some(home)) => home.join(rest),
            _ => directory.join(path),
        };
        let CloudInitArgs { ssh_keys, user, hostname, user_data, network, no_cloud_init } =
            args.clone();
        Ok(CloudInitArgs {
            ssh_keys: super::given_or(ssh_keys, self.ssh_key_files.iter().map(locate).collect()),
            user: user.or(word(self.user.as_deref(), parse::name)?),
            hostname: hostname.or(word(self.hostname.as_deref(), parse::name)?),
            user_data: user_data.or(self.user_data_file.as_ref().map(locate)),
            network: StaticAddressArgs {
                address: network
                    .address
                    .or(word(self.address.as_deref(), parse::interface_address)?),
                gateway: network.gateway.or(self.gateway),
                dns: super::given_or(network.dns, self.dns.clone()),
            },
            no_cloud_init,
        })
    }
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a whole number or a string")]
pub enum NumberOrText {
    Number(u64),
    Text(String),
}

impl NumberOrText {
    pub fn word(&self) -> String {
        match self {
            Self::Number(number) => number.to_string(),
            Self::Text(text) => text.clone(),
        }
    }
}

/// Reads a TOML or JSON file, by its extension.
pub fn read_structured<T: DeserializeOwned>(path: &Path) -> Result<T, Failure> {
    let bad = |reason: String| Failure::usage(format!("{}: {reason}", path.display()));
    let text = read_text(path).map_err(|error| bad(error.to_string()))?;
    let parsed = if has_extension(path, "toml") {
        from_toml(&text)
    } else if has_extension(path, "json") {
        from_json(&text)
    } else {
        return Err(bad("unknown file format; the file name must end in .toml or .json".into()));
    };
    parsed.map_err(|error| bad(error.to_string()))
}
