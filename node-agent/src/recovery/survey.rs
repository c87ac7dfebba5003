//! Collects the evidence for a recovery. It changes nothing.

use std::path::Path;

use bellwether_agent_core::Observation;
use bellwether_claim::{Claim, ClaimError, claim_path};
use bellwether_proto::v1;
use bellwether_types::{Arbiter, VmId};

use super::{contents, hardware, moves, names_in, safeguards};
use crate::node::Node;
use crate::runtime_dir::{Home, IncarnationRecord};
use crate::storage::{StorageError, state_dir};

pub fn of_node(node: &Node) -> anyhow::Result<v1::NodeSurvey> {
    let mut survey = v1::NodeSurvey { boot_id: node.boot_id.to_string(), ..Default::default() };
    let seen: std::collections::BTreeMap<_, _> = node.status_cache.all().into_iter().collect();
    for name in names_in(&node.runtime.homes())? {
        let Some((vm, epoch)) = name.split_once('.') else { continue };
        let (Ok(vm), Ok(epoch)) = (vm.parse(), epoch.parse()) else { continue };
        let home = node.runtime.home(vm, bellwether_types::Epoch(epoch));
        if let (Some(record), Some(seen)) = (home.read_record()?, seen.get(&vm)) {
            anyhow::ensure!(record.epoch == seen.epoch, "VM {vm} is changing its epoch; retry");
            survey.vmms.push(vmm(&home, &record, seen));
        }
    }
    // Read the floors after the VMMs. A VMM that is released between the two reads then appears in at least one of
    // them.
    for vm in ids_in(&node.runtime.root().join("floors"), ".json")? {
        let durable = node.runtime.floor(vm)?;
        survey.floors.insert(vm.to_string(), durable.floor.0);
        if let Some(task) = durable.seal_task {
            survey.last_task = survey.last_task.max(task.get());
        }
    }
    Ok(survey)
}

fn vmm(home: &Home, record: &IncarnationRecord, seen: &Observation) -> v1::SurveyedVmm {
    let (spec, moving) = hardware::read(home);
    v1::SurveyedVmm {
        vm_id: record.vm_id.to_string(),
        epoch: seen.epoch.0,
        state: seen.state.as_str().to_owned(),
        reason: seen.reason.clone().unwrap_or_default(),
        may_have_run: record.may_have_run,
        sealed: match &record.sealed {
            Some(sealed) if record.claiming.is_none() => Some(sealed.into()),
            _ => None,
        },
        is_leased: record.arbiter == Arbiter::Lease,
        spec,
        moving,
    }
}

/// `disks` are the paths that checkpoints may have been taken of.
pub fn of_storage(
    storage: &Path,
    mut disks: Vec<String>,
) -> Result<v1::StorageSurvey, StorageError> {
    let ids = ids_in(&storage.join("claims"), ".claim")?;
    let claims = ids.into_iter().map(|vm| claim(storage, vm)).collect::<Result<_, _>>()?;
    let (mut moves, mut fills, mut test_vms) = (Vec::new(), Vec::new(), Vec::new());
    for vm in ids_in(&storage.join("claims"), ".moves")? {
        moves.extend(moves::committed(storage, vm)?);
        fills.extend(moves::fills(storage, vm)?);
        test_vms.extend(moves::test_vm(storage, vm)?);
    }
    disks.extend(moves.iter().map(|it| it.from.clone()));
    let copies = contents::copies(storage, &disks)?;
    let replicas = contents::replicas(storage)?;
    Ok(v1::StorageSurvey {
        claims,
        state_names: names_in(&state_dir(storage))?,
        moves,
        fills,
        test_vms,
        copies,
        replica_files: replicas.files,
        unreadable_replicas: replicas.unreadable,
        owned_generations: replicas.owned_generations.into_iter().collect(),
        arrived_states: contents::arrived_states(storage)?.into_iter().collect(),
        safeguards: Some(safeguards::read(storage)?),
    })
}

pub fn claim(storage: &Path, vm: VmId) -> Result<v1::SurveyedClaim, StorageError> {
    let unclaimed = v1::SurveyedClaim { vm_id: vm.to_string(), ..Default::default() };
    Ok(match Claim::inspect(&claim_path(storage, vm)) {
        Ok((slot, _)) if !slot.claimed => unclaimed,
        Ok((slot, is_locked)) => v1::SurveyedClaim {
            epoch: slot.record.epoch.0,
            node: slot.record.node.0,
            boot_id: slot.record.boot_id.to_string(),
            is_locked,
            shut_down_epoch: slot.shut_down.map(|epoch| epoch.0),
            handover: slot.handover.map(Into::into),
            ..unclaimed
        },
        Err(ClaimError::Damaged { .. }) => v1::SurveyedClaim { is_damaged: true, ..unclaimed },
        Err(error) => return Err(error.into()),
    })
}

fn ids_in(dir: &Path, suffix: &str) -> Result<Vec<VmId>, StorageError> {
    Ok(names_in(dir)?.iter().filter_map(|name| name.strip_suffix(suffix)?.parse().ok()).collect())
}
