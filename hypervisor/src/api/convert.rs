//! Conversions between gRPC messages and the VMM's own types.

use std::path::PathBuf;
use std::time::Duration;

use bellwether_memory::Progress;
use bellwether_proto::v1;
use bellwether_statefile::StateKey;
use bellwether_types::vm::{DiskSpec, NicSpec, Spec};
use bellwether_types::{BootId, Mac, NodeId, Processor};
use tonic::Status;

use super::pre_copy;
use crate::devices::balloon::{Balloon, Stats};
use crate::driver::status_cache::View;
use crate::driver::{Activated, CheckpointOptions, CreateConfig, Kind, Plugged, Taken, VmmError};
use crate::fencing::lease::Arbiter;
use crate::fencing::locks::host_boot_id;
use crate::machine::SerialOutput;
use crate::machine::slots::Devices;
use crate::migration::snapshot::Sealed;
use crate::protection::checkpoint::Copied;

impl From<VmmError> for Status {
    fn from(error: VmmError) -> Self {
        let text = error.to_string();
        match error.kind() {
            Kind::Invalid => Self::invalid_argument(text),
            Kind::NotFound => Self::not_found(text),
            Kind::Precondition => Self::failed_precondition(text),
            Kind::Aborted => Self::aborted(text),
            Kind::Exhausted => Self::resource_exhausted(text),
            Kind::DataLoss => Self::data_loss(text),
            Kind::Internal => Self::internal(text),
        }
    }
}

/// The minimum for the storage server's lease on the claim's lock. The guest is paused if the claim has not been
/// written for almost this long. The claim is written every second, so a shorter lease would pause a healthy guest.
const CLAIM_LEASE_MS_MIN: u64 = 3000;

/// Validates a request to create a machine, and converts it.
pub fn to_config(request: v1::CreateRequest) -> Result<CreateConfig, Status> {
    let spec =
        request.spec.ok_or_else(|| Status::invalid_argument("the field `spec` is missing"))?;
    let vm_id = request.vm_id.parse().map_err(|_| invalid("vm_id", &request.vm_id))?;
    let boot_id: BootId = match request.boot_id.as_str() {
        "" => host_boot_id(),
        text => text.parse().map_err(|_| invalid("boot_id", text))?,
    };
    let arbiter = match request.arbiter.as_str() {
        "storage" => Arbiter::Storage,
        "lease" => Arbiter::Lease,
        "none" => Arbiter::None,
        other => return Err(invalid("arbiter", other)),
    };
    let claim_lease = match request.claim_lease_ms {
        0 => None,
        CLAIM_LEASE_MS_MIN.. => Some(Duration::from_millis(request.claim_lease_ms)),
        short => return Err(invalid("claim_lease_ms", &short.to_string())),
    };
    let state_key = match fixed_bytes("state_key", &request.state_key)? {
        Some(key) => Some(StateKey::new(key)),
        None => StateKey::brokered_if_any().map_err(|error| Status::internal(error.to_string()))?,
    };
    Ok(CreateConfig {
        vm_id,
        spec: Spec::try_from(spec)?,
        firmware: None,
        claim_path: path(request.claim_path),
        claim_lease,
        pause_ms: request.pause_ms,
        node_id: NodeId(request.node_id),
        boot_id,
        arbiter,
        lease_path: path(request.lease_path),
        serial: path(request.serial_path).map_or(SerialOutput::RingOnly, SerialOutput::File),
        console_log: path(request.console_log_directory),
        state_key,
        processor: request.processor.map(Processor::try_from).transpose()?,
        generation_id: fixed_bytes("generation_id", &request.generation_id)?,
        fill_bytes_per_s_max: Some(request.fill_bytes_per_s_max).filter(|rate| *rate > 0),
    })
}

/// Parses an optional field of `N` bytes.
pub fn fixed_bytes<const N: usize>(field: &str, bytes: &[u8]) -> Result<Option<[u8; N]>, Status> {
    if bytes.is_empty() {
        return Ok(None);
    }
    bytes.try_into().map(Some).map_err(|_| {
        let length = bytes.len();
        Status::invalid_argument(format!(
            "the field `{field}` has {length} bytes; give {N}, or none"
        ))
    })
}

fn invalid(field: &str, value: &str) -> Status {
    let expected = match field {
        "arbiter" => "storage, lease or none",
        "claim_lease_ms" => "0 or at least 3000",
        _ => "a UUID",
    };
    Status::invalid_argument(format!(
        "the field `{field}` has the value `{value}`; give {expected}"
    ))
}

fn path(text: String) -> Option<PathBuf> {
    if text.is_empty() { None } else { Some(PathBuf::from(text)) }
}

pub fn to_status(view: &View) -> v1::VmmStatus {
    let (state, reason) = view.shown();
    let memory = view.memory.as_ref().map(|memory| memory.progress());
    let (memory_loaded_bytes, memory_total_bytes) = loaded_and_total(view, memory);
    v1::VmmStatus {
        vm_id: view.vm_id.map(|id| id.to_string()).unwrap_or_default(),
        epoch: view.epoch.unwrap_or(0),
        state: state.into(),
        reason,
        locked: view.locked,
        lease_deadline_ns: view.lease.as_ref().map_or(0, |lease| lease.deadline_ns()),
        memory_loaded_bytes,
        memory_total_bytes,
        vcpu_exits: view.machine.as_ref().map_or(0, |machine| machine.vcpus.exits()),
        pid: bellwether_broker::host_pid(),
        sealed: view.sealed.as_ref().map(|sealed| v1::SealedState {
            file: Some((&sealed.file).into()),
            timings: Some(to_timings(sealed)),
        }),
        memory_ahead_bytes: view.ahead_bytes,
        balloon: view.machine.as_ref().map(|machine| to_balloon(&machine.balloon.device)),
        guest_agent: view.machine.as_ref().is_some_and(|machine| machine.guest.has_agent()),
        handover: view.handover.map(v1::Handover::from),
        predecessor: view.predecessor.map(v1::PausePromise::from),
        fencing: view.fencing.map_or("", |method| method.as_str()).to_owned(),
        standby: super::standby::to_status(view),
        capabilities: bellwether_types::capability::of_vmm(),
        pre_copy: view.pre_copy.as_ref().map(|watched| pre_copy::to_progress(&watched.now())),
    }
}

fn to_balloon(balloon: &Balloon) -> v1::BalloonStatus {
    let (target_bytes, actual_bytes) = balloon.target_and_actual();
    let Stats { total, free, available } = balloon.stats().unwrap_or_default();
    v1::BalloonStatus {
        target_bytes,
        actual_bytes,
        total_bytes: total,
        free_bytes: free,
        available_bytes: available,
        has_driver: balloon.has_driver(),
    }
}

/// Returns how many bytes of guest memory are loaded, and the total size. All memory counts as loaded unless a restore
/// is in progress.
fn loaded_and_total(view: &View, progress: Option<Progress>) -> (u64, u64) {
    match (progress, &view.machine) {
        (Some(progress), _) => (progress.loaded_bytes, progress.total_bytes),
        (None, Some(machine)) => (machine.ram.present_size(), machine.ram.present_size()),
        (None, None) => (0, 0),
    }
}

pub fn to_devices(devices: v1::Devices) -> Result<Devices, Status> {
    let v1::Devices { disks, nics } = devices;
    Ok(Devices {
        disks: disks.into_iter().map(DiskSpec::try_from).collect::<Result<_, _>>()?,
        nics: nics.into_iter().map(NicSpec::try_from).collect::<Result<_, _>>()?,
    })
}

pub fn to_plugged(plugged: Plugged) -> v1::PlugReply {
    let Plugged { disks, nics, waits, problems } = plugged;
    let disks = disks.iter().map(|path| path.display().to_string()).collect();
    v1::PlugReply { disks, nics: nics.iter().map(Mac::to_string).collect(), waits, problems }
}

pub fn to_checkpoint(request: v1::TakeCheckpointRequest) -> Result<CheckpointOptions, Status> {
    let v1::TakeCheckpointRequest { directory, generation, rate_bytes_per_s, thin } = request;
    let missing = || Status::invalid_argument("the field `directory` is missing");
    let directory = path(directory).ok_or_else(missing)?;
    let rate_bytes_per_s = (rate_bytes_per_s > 0).then_some(rate_bytes_per_s);
    Ok(CheckpointOptions { directory, generation, rate_bytes_per_s, is_thin: thin })
}

pub fn to_taken(taken: &Taken) -> v1::CheckpointReply {
    v1::CheckpointReply {
        file: Some((&taken.saved.file).into()),
        timings: Some(to_timings(&taken.saved)),
        disks: Some(to_copied(taken.disks)),
        bytes: taken.bytes,
        keep_us: taken.saved.times.keep_us,
    }
}

pub fn to_copied(copied: Copied) -> v1::CopyProgress {
    let Copied { is_done, bytes, of_bytes } = copied;
    v1::CopyProgress { done: is_done, copied_bytes: bytes, total_bytes: of_bytes }
}

pub fn to_timings(sealed: &Sealed) -> v1::SaveTimings {
    v1::SaveTimings {
        stop_us: sealed.times.stop_us,
        save_us: sealed.times.save_us,
        seal_us: sealed.times.seal_us,
        bytes_written: sealed.bytes_written,
        stopped_at_ns: sealed.times.stopped_at_ns,
    }
}

pub fn to_activated(activated: Activated) -> v1::ActivateTimings {
    v1::ActivateTimings {
        lock_us: activated.lock_us,
        resume_us: activated.resume_us,
        running_at_ns: activated.running_at_ns.unwrap_or(0),
    }
}
