//! Conversions between protobuf messages and the core's types.

use std::num::NonZeroU64;

use bellwether_agent_core::{
    ActivateTimings, AgentCommand, Observation, SaveTimings, SealedState, Stamped, VmmReport,
    VmmState,
};
use bellwether_agent_steps as steps;
use bellwether_proto::{ConvertError, v1};
use bellwether_types::{
    Arbiter, Balloon, BootId, DISKS_MAX, Epoch, FencingMethod, Handover, NICS_MAX, PausePromise,
    StateFileRef, VmId,
};

const TEXT_BYTES_MAX: usize = 1 << 10;
const PATH_BYTES_MAX: usize = 4 << 10;

/// Truncates a message from a VMM. One renewal carries the messages of all VMMs, and the controller refuses a renewal
/// that is too large.
pub fn cut(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned()
}

/// Truncates the lists and texts in a VMM's reply to a hotplug, because the leader writes the reply to the Raft log.
pub fn plugged(reply: v1::PlugReply) -> v1::PlugReply {
    // Allow twice the usual number of devices, because a device that the guest has not released yet may be listed
    // beside its replacement.
    let (disks_max, nics_max) = (2 * DISKS_MAX, 2 * NICS_MAX);
    let texts = |all: &[String], count| all.iter().take(count).map(|it| cut(it)).collect();
    let disks = reply.disks.into_iter().filter(|path| path.len() <= PATH_BYTES_MAX);
    v1::PlugReply {
        disks: disks.take(disks_max).collect(),
        nics: texts(&reply.nics, nics_max),
        waits: reply.waits,
        problems: texts(&reply.problems, disks_max + nics_max),
    }
}

/// The VM that a command is about, and the command itself.
pub fn stamped(
    order: Option<v1::Order>,
    what: AgentCommand,
) -> Result<(VmId, Stamped), ConvertError> {
    let order = order.ok_or(ConvertError::Missing("order"))?;
    let vm = vm_id(&order.vm_id)?;
    let boot = boot_id(&order.boot_id)?;
    let epoch = Epoch(order.epoch);
    let task = NonZeroU64::new(order.task);
    Ok((vm, Stamped { term: order.term, task, epoch, boot, order: what }))
}

fn boot_id(text: &str) -> Result<BootId, ConvertError> {
    text.parse().map_err(|_| ConvertError::Invalid {
        field: "boot_id",
        value: text.to_owned(),
        expected: "a boot id is a UUID",
    })
}

/// The hash of a state file, or none for an empty field.
pub fn state_hash(bytes: &[u8]) -> Result<Option<[u8; 32]>, ConvertError> {
    if bytes.is_empty() {
        return Ok(None);
    }
    bytes.try_into().map(Some).map_err(|_| ConvertError::Invalid {
        field: "state_hash",
        value: format!("{} bytes", bytes.len()),
        expected: "a Blake3 hash has 32 bytes",
    })
}

pub fn vm_id(text: &str) -> Result<VmId, ConvertError> {
    text.parse().map_err(|_| ConvertError::Invalid {
        field: "vm_id",
        value: text.to_owned(),
        expected: "a VM id is a UUID",
    })
}

pub fn arbiter(word: &str) -> Result<Arbiter, ConvertError> {
    Arbiter::from_word(word).ok_or_else(|| ConvertError::Invalid {
        field: "arbiter",
        value: word.to_owned(),
        expected: "use storage or lease",
    })
}

pub fn state_file(file: Option<v1::StateFile>) -> Result<StateFileRef, ConvertError> {
    let file = file.ok_or(ConvertError::Missing("file"))?;
    if file.path.len() > PATH_BYTES_MAX {
        let (value, expected) = (cut(&file.path), "a path has at most 4096 bytes");
        return Err(ConvertError::Invalid { field: "path", value, expected });
    }
    StateFileRef::try_from(file)
}

/// Converts a VMM's status.
pub fn vmm_report(status: &v1::VmmStatus) -> Result<VmmReport, ConvertError> {
    let state = VmmState::from_word(&status.state).ok_or_else(|| ConvertError::Invalid {
        field: "state",
        value: cut(&status.state),
        expected: "expected a state listed in vmm.proto",
    })?;
    Ok(VmmReport {
        state,
        epoch: if status.epoch == 0 { None } else { Some(Epoch(status.epoch)) },
        locked: status.locked,
        reason: if status.reason.is_empty() { None } else { Some(cut(&status.reason)) },
        memory_loaded_bytes: status.memory_loaded_bytes,
        memory_total_bytes: status.memory_total_bytes,
        guest_agent: status.guest_agent,
        balloon: status.balloon.map(Balloon::from),
        sealed: status.sealed.clone().map(sealed_state).transpose()?,
        handover: status.handover.clone().map(Handover::try_from).transpose()?,
        predecessor: status.predecessor.map(PausePromise::from),
        fencing: FencingMethod::from_word(&status.fencing),
        standby: status.standby.as_ref().map(Into::into),
    })
}

fn sealed_state(sealed: v1::SealedState) -> Result<SealedState, ConvertError> {
    let timings = save_timings(sealed.timings.unwrap_or_default());
    Ok(SealedState { file: state_file(sealed.file)?, timings })
}

/// Converts the reply to a save.
pub fn saved(reply: v1::SaveReply) -> Result<SealedState, ConvertError> {
    let timings = save_timings(reply.timings.unwrap_or_default());
    Ok(SealedState { file: state_file(reply.file)?, timings })
}

fn save_timings(timings: v1::SaveTimings) -> SaveTimings {
    SaveTimings {
        stop_us: timings.stop_us,
        save_us: timings.save_us,
        seal_us: timings.seal_us,
        bytes_written: timings.bytes_written,
        stopped_at_ns: timings.stopped_at_ns,
    }
}

pub fn save_timings_out(timings: &SaveTimings) -> v1::SaveTimings {
    v1::SaveTimings {
        stop_us: timings.stop_us,
        save_us: timings.save_us,
        seal_us: timings.seal_us,
        bytes_written: timings.bytes_written,
        stopped_at_ns: timings.stopped_at_ns,
    }
}

pub fn activate_timings(timings: v1::ActivateTimings) -> ActivateTimings {
    ActivateTimings {
        lock_us: timings.lock_us,
        resume_us: timings.resume_us,
        running_at_ns: timings.running_at_ns,
    }
}

pub fn activate_timings_out(timings: &ActivateTimings) -> v1::ActivateTimings {
    v1::ActivateTimings {
        lock_us: timings.lock_us,
        resume_us: timings.resume_us,
        running_at_ns: timings.running_at_ns,
    }
}

pub fn observation(vm: VmId, observation: &Observation) -> v1::VmObservation {
    v1::VmObservation {
        vm_id: vm.to_string(),
        epoch: observation.epoch.0,
        state: observation.state.as_str().to_owned(),
        reason: observation.reason.clone().unwrap_or_default(),
        memory_loaded_bytes: observation.memory_loaded_bytes,
        memory_total_bytes: observation.memory_total_bytes,
        guest_agent: observation.guest_agent,
        balloon: observation.balloon.map(v1::BalloonStatus::from),
        fencing: observation.fencing.map_or("", FencingMethod::as_str).to_owned(),
        standby: observation.standby.as_ref().map(Into::into),
    }
}

pub fn status_in(status: &tonic::Status) -> steps::Status {
    steps::Status::new(steps::Code::from_number(status.code().into()), cut(status.message()))
}

pub fn status_out(status: steps::Status) -> tonic::Status {
    tonic::Status::new((status.code as i32).into(), status.message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_and_lists_from_a_vmm_are_truncated() {
        let long = "€".repeat(PATH_BYTES_MAX);
        let short = "€".repeat(TEXT_BYTES_MAX / 3);
        let status =
            v1::VmmStatus { state: "running".into(), reason: long.clone(), ..<_>::default() };
        assert_eq!(vmm_report(&status).unwrap().reason.unwrap(), short);
        assert_eq!(status_in(&tonic::Status::internal(long.clone())).message, short);

        let disks = [vec![long.clone()], vec!["/disk".to_owned(); 100]].concat();
        let many = vec![long; 100];
        let reply =
            plugged(v1::PlugReply { disks, nics: many.clone(), waits: true, problems: many });
        assert_eq!(reply.disks, vec!["/disk"; 2 * DISKS_MAX]);
        assert_eq!(reply.nics, vec![short.clone(); 2 * NICS_MAX]);
        assert_eq!(reply.problems, vec![short; 2 * (DISKS_MAX + NICS_MAX)]);
    }
}
