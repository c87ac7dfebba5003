//! Conversions between wire messages and domain types. Input from the wire is validated once, here, so the rest of
//! the code handles only domain types.

use std::path::{Path, PathBuf};

use bellwether_types::vm::{
    DiskBus, DiskOptions, DiskSpec, Hardware, NicModel, NicOptions, NicSpec, VmOptions, VmSpec,
};
use bellwether_types::{
    Balloon, CpuModel, Discard, DiskCache, DiskErrorPolicy, DiskFormat, DiskLimits, Epoch,
    Features, Handover, LinkState, NodeId, PausePromise, Ports, Processor, RestartPolicy,
    SpecError, Spoofing, StateFileRef,
};

use crate::v1;

mod definition;
mod extensions;
mod first_release;
mod hardware;
mod settings;
mod standby;

pub use extensions::machine_revision;

/// Why a message is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ConvertError {
    #[error("the field `{0}` is missing")]
    Missing(&'static str),
    #[error("the field `{field}` has the value `{value}`; {expected}")]
    Invalid { field: &'static str, value: String, expected: &'static str },
    #[error(transparent)]
    Spec(#[from] SpecError),
}

impl From<ConvertError> for tonic::Status {
    fn from(error: ConvertError) -> Self {
        tonic::Status::invalid_argument(error.to_string())
    }
}

impl From<&DiskSpec> for v1::Disk {
    fn from(disk: &DiskSpec) -> Self {
        Self {
            path: disk.path.display().to_string(),
            format: disk.format.as_str().into(),
            read_only: disk.read_only,
            serial: disk.options.serial.clone(),
            on_error: disk.options.on_error.as_str().into(),
            discard: disk.options.discard.as_str().into(),
            cache: disk.options.cache.as_str().into(),
            mib_s: disk.options.limits.mib_s,
            iops: disk.options.limits.iops,
            burst_ms: disk.options.limits.burst_ms,
            slot: disk.options.slot.map(u32::from),
            bus: unless_default(disk.options.bus),
            sector_bytes: 0,
        }
    }
}

impl From<&VmSpec> for v1::Devices {
    fn from(spec: &VmSpec) -> Self {
        Self {
            disks: spec.disks.iter().map(v1::Disk::from).collect(),
            nics: spec.nics.iter().map(v1::Nic::from).collect(),
        }
    }
}

impl From<&NicSpec> for v1::Nic {
    fn from(nic: &NicSpec) -> Self {
        let NicOptions { tap: _, vlan, mbit_s, spoofing, isolated, link, slot, model } =
            &nic.options;
        Self {
            bridge: nic.bridge.clone(),
            mac: nic.mac.map(|mac| mac.to_string()).unwrap_or_default(),
            tap: nic.existing_tap().unwrap_or_default().into(),
            trunk: nic.trunk().map(|trunk| trunk.to_string()).unwrap_or_default(),
            vlan: (*vlan).into(),
            mbit_s: *mbit_s,
            spoofing: spoofing.as_str().into(),
            link: link.as_str().into(),
            slot: slot.map(u32::from),
            isolated: *isolated,
            network: String::new(),
            model: unless_default(*model),
        }
    }
}

impl TryFrom<v1::Nic> for NicSpec {
    type Error = ConvertError;

    fn try_from(nic: v1::Nic) -> Result<Self, ConvertError> {
        let mac = match nic.mac.as_str() {
            "" => None,
            text => Some(text.parse().map_err(|_| ConvertError::Invalid {
                field: "nics.mac",
                value: text.to_owned(),
                expected: "give an address like 02:00:5e:10:00:01",
            })?),
        };
        let vlan = u16::try_from(nic.vlan).map_err(|_| ConvertError::Invalid {
            field: "nics.vlan",
            value: nic.vlan.to_string(),
            expected: "give 1 to 4094",
        })?;
        let spoofing = word("nics.spoofing", nic.spoofing, "give deny or allow", |word| {
            Spoofing::from_word(word)
        })?;
        let link = word("nics.link", nic.link, "give up or down", LinkState::from_word)?;
        let slot = slot("nics.slot", nic.slot)?;
        let model = word("nics.model", nic.model, "give virtio or e1000", NicModel::from_word)?;
        let v1::Nic { tap, mbit_s, isolated, .. } = nic;
        let options = NicOptions { tap, vlan, mbit_s, spoofing, isolated, link, slot, model };
        let spec = Self { bridge: nic.bridge, mac, options };
        let (field, value) = ("nics.trunk", nic.trunk.clone());
        let expected = "give either a tap device, or a bridge with at most 16 VLANs or ranges from 1 to 4094, \
            like 10,20-29, or all";
        spec.with_trunk(&nic.trunk).map_err(|_| ConvertError::Invalid { field, value, expected })
    }
}

impl TryFrom<v1::Disk> for DiskSpec {
    type Error = ConvertError;

    fn try_from(disk: v1::Disk) -> Result<Self, ConvertError> {
        let invalid = |value: &str, expected| ConvertError::Invalid {
            field: "disk.format",
            value: value.to_owned(),
            expected,
        };
        let format = DiskFormat::from_word(&disk.format)
            .ok_or_else(|| invalid(&disk.format, "give raw or qcow2"))?;
        let v1::Disk { mib_s, iops, burst_ms, .. } = disk;
        let options = DiskOptions {
            serial: disk.serial,
            on_error: word("disk.on_error", disk.on_error, "give stop or report", |word| {
                DiskErrorPolicy::from_word(word)
            })?,
            discard: word("disk.discard", disk.discard, "give unmap or ignore", |word| {
                Discard::from_word(word)
            })?,
            limits: DiskLimits { mib_s, iops, burst_ms },
            cache: word("disk.cache", disk.cache, "give none or host", DiskCache::from_word)?,
            slot: slot("disk.slot", disk.slot)?,
            bus: word("disk.bus", disk.bus, "give virtio, sata or cdrom", DiskBus::from_word)?,
        };
        let path = PathBuf::from(disk.path);
        let disk = Self { path, format, read_only: disk.read_only, options };
        disk.check().map_err(|expected| invalid(format.as_str(), expected))?;
        Ok(disk)
    }
}

fn slot(field: &'static str, slot: Option<u32>) -> Result<Option<u8>, ConvertError> {
    let invalid = |slot: u32| ConvertError::Invalid {
        field,
        value: slot.to_string(),
        expected: "give a slot number from 0 to 15 for a disk, or 0 to 7 for a NIC",
    };
    slot.map(|slot| u8::try_from(slot).map_err(|_| invalid(slot))).transpose()
}

/// Parses a keyword with `from_word`; an empty string gives the default value.
fn word<T: Default>(
    field: &'static str,
    word: String,
    expected: &'static str,
    from_word: impl Fn(&str) -> Option<T>,
) -> Result<T, ConvertError> {
    match word.as_str() {
        "" => Ok(T::default()),
        text => from_word(text).ok_or(ConvertError::Invalid { field, value: word, expected }),
    }
}

/// Formats a value as its keyword, or as an empty string if it is the default.
fn unless_default<T: Default + PartialEq + ToString>(value: T) -> String {
    if value == T::default() { String::new() } else { value.to_string() }
}

/// Formats a path; `None` becomes an empty string.
fn text_of(path: Option<&Path>) -> String {
    path.map(|path| path.display().to_string()).unwrap_or_default()
}

fn path_of(text: String) -> Option<PathBuf> {
    (!text.is_empty()).then(|| PathBuf::from(text))
}

impl From<&VmSpec> for v1::VmSpec {
    fn from(spec: &VmSpec) -> Self {
        Self {
            name: spec.name.clone(),
            vcpus: spec.vcpus,
            memory_mib: spec.memory_mib,
            kernel: text_of(spec.kernel.as_deref()),
            initrd: text_of(spec.initrd.as_deref()),
            cmdline: spec.cmdline.clone(),
            disks: spec.disks.iter().map(v1::Disk::from).collect(),
            nics: spec.nics.iter().map(v1::Nic::from).collect(),
            possible_owners: spec.possible_owners.iter().map(|node| node.0).collect(),
            priority: spec.priority,
            restart: match spec.restart {
                RestartPolicy::Restart => "restart".into(),
                RestartPolicy::Never => "never".into(),
            },
            cpu: spec.options.cpu.to_string(),
            oem_strings: spec.options.oem_strings.clone(),
            memory_target_mib: spec.options.memory_target_mib.unwrap_or(0),
            hardware: (spec.options.hardware != Hardware::default())
                .then(|| (&spec.options.hardware).into()),
            ..Self::default()
        }
    }
}

impl TryFrom<v1::VmSpec> for VmSpec {
    type Error = ConvertError;

    fn try_from(spec: v1::VmSpec) -> Result<Self, ConvertError> {
        let spec = Self {
            name: spec.name,
            vcpus: spec.vcpus,
            memory_mib: spec.memory_mib,
            kernel: path_of(spec.kernel),
            initrd: path_of(spec.initrd),
            cmdline: spec.cmdline,
            disks: spec.disks.into_iter().map(DiskSpec::try_from).collect::<Result<_, _>>()?,
            nics: spec.nics.into_iter().map(NicSpec::try_from).collect::<Result<_, _>>()?,
            possible_owners: spec.possible_owners.into_iter().map(NodeId).collect(),
            priority: spec.priority,
            restart: restart_policy(spec.restart)?,
            options: VmOptions {
                cpu: cpu_model(spec.cpu)?,
                oem_strings: spec.oem_strings,
                memory_target_mib: Some(spec.memory_target_mib).filter(|mib| *mib > 0),
                hardware: spec.hardware.unwrap_or_default().try_into()?,
            },
        };
        spec.validate()?;
        Ok(spec)
    }
}

impl From<Balloon> for v1::BalloonStatus {
    fn from(balloon: Balloon) -> Self {
        let Balloon { has_driver, target, actual, total, free, available } = balloon;
        Self {
            target_bytes: target,
            actual_bytes: actual,
            total_bytes: total,
            free_bytes: free,
            available_bytes: available,
            has_driver,
        }
    }
}

impl From<v1::BalloonStatus> for Balloon {
    fn from(status: v1::BalloonStatus) -> Self {
        Self {
            has_driver: status.has_driver,
            target: status.target_bytes,
            actual: status.actual_bytes,
            total: status.total_bytes,
            free: status.free_bytes,
            available: status.available_bytes,
        }
    }
}

/// Parses a CPU model; an empty string selects the default.
pub fn cpu_model(text: String) -> Result<CpuModel, ConvertError> {
    let expected = "give common, host, x86-64-v2, x86-64-v3 or x86-64-v4";
    word("cpu", text, expected, CpuModel::from_word)
}

impl From<&Processor> for v1::Processor {
    fn from(processor: &Processor) -> Self {
        let Processor { vendor, features, address_bits, tsc_khz, scales_tsc } = processor.clone();
        Self { vendor, features: features.0, address_bits, tsc_khz, scales_tsc }
    }
}

/// The limits on a reported CPU: the length of its vendor's name, and the number of its feature words.
const VENDOR_LEN_MAX: usize = 32;
const FEATURE_WORDS_MAX: usize = 64;

impl TryFrom<v1::Processor> for Processor {
    type Error = ConvertError;

    fn try_from(processor: v1::Processor) -> Result<Self, ConvertError> {
        let v1::Processor { vendor, features, address_bits, tsc_khz, scales_tsc } = processor;
        if vendor.len() > VENDOR_LEN_MAX || features.len() > FEATURE_WORDS_MAX {
            return Err(ConvertError::Invalid {
                field: "processor",
                value: format!(
                    "{} feature words and a vendor of {} bytes",
                    features.len(),
                    vendor.len()
                ),
                expected: "the CPU vendor string or the list of feature words is too long",
            });
        }
        Ok(Self { vendor, features: Features(features), address_bits, tsc_khz, scales_tsc })
    }
}

/// Parses a restart policy; an empty string selects the default.
pub fn restart_policy(word: String) -> Result<RestartPolicy, ConvertError> {
    match word.as_str() {
        "" | "restart" => Ok(RestartPolicy::Restart),
        "never" => Ok(RestartPolicy::Never),
        _ => Err(ConvertError::Invalid {
            field: "restart",
            value: word,
            expected: "give restart or never",
        }),
    }
}

impl From<&StateFileRef> for v1::StateFile {
    fn from(file: &StateFileRef) -> Self {
        Self {
            path: file.path.display().to_string(),
            hash: file.hash.to_vec(),
            epoch: file.epoch.0,
            bytes: file.bytes,
        }
    }
}

impl TryFrom<v1::StateFile> for StateFileRef {
    type Error = ConvertError;

    fn try_from(file: v1::StateFile) -> Result<Self, ConvertError> {
        let hash = hash_of("state_file.hash", &file.hash)?;
        Ok(Self {
            path: PathBuf::from(file.path),
            hash,
            epoch: Epoch(file.epoch),
            bytes: file.bytes,
        })
    }
}

impl From<Handover> for v1::Handover {
    fn from(it: Handover) -> Self {
        let (epoch, hash) = (it.epoch.0, it.hash.to_vec());
        Self { epoch, generation: it.generation, bytes: it.bytes, hash }
    }
}

impl TryFrom<v1::Handover> for Handover {
    type Error = ConvertError;

    fn try_from(it: v1::Handover) -> Result<Self, ConvertError> {
        let hash = hash_of("handover.hash", &it.hash)?;
        Ok(Self { epoch: Epoch(it.epoch), generation: it.generation, bytes: it.bytes, hash })
    }
}

impl From<PausePromise> for v1::PausePromise {
    fn from(it: PausePromise) -> Self {
        Self { pause_ms: it.pause_ms, beyond_lease_ms: it.beyond_lease_ms }
    }
}

impl From<v1::PausePromise> for PausePromise {
    fn from(it: v1::PausePromise) -> Self {
        Self { pause_ms: it.pause_ms, beyond_lease_ms: it.beyond_lease_ms }
    }
}

fn hash_of(field: &'static str, bytes: &[u8]) -> Result<[u8; 32], ConvertError> {
    bytes.try_into().map_err(|_| ConvertError::Invalid {
        field,
        value: format!("{} bytes", bytes.len()),
        expected: "a Blake3 hash has 32 bytes",
    })
}

impl From<Ports> for v1::Ports {
    fn from(ports: Ports) -> Self {
        Self {
            api: ports.api.into(),
            raft: ports.raft.into(),
            join: ports.join.into(),
            agent: ports.agent.into(),
        }
    }
}

impl TryFrom<v1::Ports> for Ports {
    type Error = ConvertError;

    fn try_from(ports: v1::Ports) -> Result<Self, ConvertError> {
        Ok(Self {
            api: port("ports.api", ports.api)?,
            raft: port("ports.raft", ports.raft)?,
            join: port("ports.join", ports.join)?,
            agent: port("ports.agent", ports.agent)?,
        })
    }
}

fn port(field: &'static str, value: u32) -> Result<u16, ConvertError> {
    match u16::try_from(value) {
        Ok(0) | Err(_) => Err(ConvertError::Invalid {
            field,
            value: value.to_string(),
            expected: "a port is a number from 1 to 65535",
        }),
        Ok(port) => Ok(port),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nic_options_survive_a_round_trip() {
        for words in [
            "bridge=br0",
            "bridge=br0,mac=02:00:5e:10:00:01,vlan=7,mbit-s=9,spoofing=allow,isolated=yes,link=down,slot=2",
            "tap=tap7",
            "bridge=br0,vlan=7,trunk=10+20-29",
        ] {
            let nic: NicSpec = words.parse().unwrap();
            assert_eq!(NicSpec::try_from(v1::Nic::from(&nic)).unwrap(), nic, "{words}");
        }
    }
}
