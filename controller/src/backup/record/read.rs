//! Reads a VM's record, which is its definition as a backup or replica stores it. Looks up in this cluster the
//! networks, nodes and VMs that the record names.

use std::collections::BTreeSet;
use std::str::FromStr;

use bellwether_core::version::{BY_ID, REVISIONS, THIRD_REVISION};
use bellwether_core::vm::definition::{Definition, Forward, NicSettings, Purpose};
use bellwether_core::vm::hardware::drives::is_cd;
use bellwether_core::vm::profile::{Edit, Profile, Quarantine};
use bellwether_core::{State, Vm};
use bellwether_proto::{rules, v1};
use bellwether_types::network::RULES_MAX;
use bellwether_types::text::excerpt;
use bellwether_types::vm::{NicSpec, Spec};
use bellwether_types::{Arbiter, NodeId, VmId, VmRules};

use super::{QUARANTINE_RULES, WITHOUT_NICS, pending};
use crate::base::commit::refusal;
use crate::base::error::Error;

/// A VM's definition from a backup or replica, after the networks, nodes and VMs that it names have been looked up in
/// this cluster. It still has its old file paths, and it has no CD.
pub struct Recorded {
    pub definition: Definition,
    /// Notes on the settings that this cluster cannot provide.
    pub notes: Vec<String>,
}

/// How a restore treats the recorded NICs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Nics {
    OldAddresses,
    NewAddresses,
    Omitted,
}

/// Returns the VM that a restore creates, the ports to forward to it, and notes on the settings that could not be
/// restored. See [`read`].
pub fn revive(
    state: &State,
    record: &v1::BackedUpVm,
    (id, name): (VmId, &str),
    nics: Nics,
) -> Result<(Vm, Vec<Forward>, Vec<String>), Error> {
    let mut record = record.clone();
    if nics == Nics::Omitted {
        record.spec.iter_mut().for_each(|spec| spec.nics.clear());
        record.networks.clear();
    }
    let Recorded { definition, mut notes } = read(state, &record, name)?;
    let own_tap = definition.spec.nics.iter().find(|nic| !nic.options.tap.is_empty());
    if let Some(nic) = own_tap.filter(|_| nics == Nics::NewAddresses) {
        return Err(Error::refused(format!(
            "the VM has a NIC on the tap device {}, which two VMs cannot share; {WITHOUT_NICS}",
            nic.options.tap
        )));
    }
    if !definition.changes.is_empty() || !record.other_pending.is_empty() {
        notes.push("hardware changes that were pending at the backup were dropped".into());
    }
    let purpose = if nics == Nics::OldAddresses { Purpose::Restore } else { Purpose::RestoreAs };
    let mut definition = definition.for_purpose(purpose);
    for NicSettings { network, address, .. } in &mut definition.nics {
        let overlay = state.network(network).ok().and_then(|it| it.overlay.as_ref());
        // Request the old IP address only at cluster version `BY_ID` or later. From that version on, the commit assigns
        // another address if the requested one is taken.
        let may_ask = |it| state.version >= BY_ID && overlay.is_some_and(|o| o.is_for_vms(it));
        if let Some(old) = address.take_if(|it| !may_ask(*it)) {
            notes.push(format!("its address {old} on network {network} is not kept"));
        }
    }
    let (mut vm, forwards) = definition.into_vm(id);
    // Drop dependencies that do not exist as VMs here, such as those that are only replicas.
    vm.rules.start_after.retain(|other| state.vms.contains_key(other));
    notes.extend(state.drop_conflicting_rules(&mut vm));
    Ok((vm, forwards, notes))
}

/// Reads the VM definition that a backup or replica stores (its record), and resolves its references in this cluster. A
/// malformed record gives DATA_LOSS, whose message is a sentence fragment for the caller to complete.
pub fn read(state: &State, record: &v1::BackedUpVm, name: &str) -> Result<Recorded, Error> {
    #[rustfmt::skip]
    let v1::BackedUpVm {
        spec, rules, arbiter, tags, description, values, heartbeat_restart_s, cpu_weight, cpu_limit_percent, networks,
        disks, cluster_id, quarantined, pending, forwards, start_after_ids, generation_seed, monitor,
        fault_tolerance,
        // `quarantine(record)` reads this field below.
        quarantine_allow: _,
        // The caller handles the remaining fields.
        cdrom: _, second_cdrom: _, is_complete: _, other_pending: _, peer_name: _,
    } = record.clone();
    let mut spec = Spec::try_from(v1::VmSpec { name: name.into(), ..spec.unwrap_or_default() })?;
    if disks.len() != spec.disks.len() || networks.len() != spec.nics.len() {
        return Err(Error::damaged("its lists of disks or NICs differ"));
    }
    if spec.disks.iter().any(is_cd) {
        return Err(Error::damaged("it has a CD among its files"));
    }
    let fault_tolerance = crate::vms::standby::setting(&fault_tolerance)
        .map_err(|_| invalid("its fault tolerance"))?;
    if state.version < REVISIONS
        && (spec.is_revised() || monitor.is_some() || fault_tolerance.is_on())
    {
        return Err(Error::refused(format!(
            "VM {name} needs cluster version {REVISIONS}; upgrade all controllers"
        )));
    }
    check_revision(state, &spec)?;
    let (old_rules, mut notes) = (rules.unwrap_or_default(), Vec::new());
    let start_after = dependencies(state, &old_rules.start_after, &start_after_ids, &mut notes);
    let mut rules = read_rules(&old_rules, start_after)?;
    let is_home = cluster_id == super::cluster_id(state);
    let is_known = |node: &NodeId| is_home && state.nodes.contains_key(node);
    if !spec.possible_owners.iter().chain(&rules.preferred_owners).all(is_known) {
        notes
            .push("possible and preferred owners that are not in this cluster were dropped".into());
    }
    spec.possible_owners.retain(is_known);
    rules.preferred_owners.retain(is_known);
    let nics = spec.nics.iter_mut().zip(&networks);
    let nics = nics.map(|(nic, old)| read_nic(state, nic, old, quarantined));
    let definition = Definition {
        nics: nics.collect::<Result<_, _>>()?,
        spec,
        changes: pending::decode(pending.unwrap_or_default())?,
        rules,
        affinity: rules::affinity(v1::Groups { groups: old_rules.affinity })?,
        arbiter: Arbiter::from_word(&arbiter).ok_or_else(|| invalid("its arbiter"))?,
        tags,
        description,
        values,
        heartbeat_restart_s,
        cpu_weight,
        cpu_limit_percent,
        forwards: forwards.into_iter().map(read_forward).collect::<Result<_, _>>()?,
        quarantine: quarantine(record)?,
        pool: String::new(),
        monitor: monitor.map(|it| crate::vms::monitor::merged(None, it)).transpose()?,
        generation_seed,
        fault_tolerance,
    };
    check_limits(&definition).map(|()| Recorded { definition, notes })
}

/// Checks a recorded definition against the same limits as an operator's edit.
fn check_limits(definition: &Definition) -> Result<(), Error> {
    let edit = Edit {
        set_tags: definition.tags.clone(),
        description: Some(definition.description.clone()),
        set_values: definition.values.clone(),
        heartbeat_restart_s: Some(definition.heartbeat_restart_s),
        cpu_weight: Some(definition.cpu_weight),
        cpu_limit_percent: Some(definition.cpu_limit_percent),
        monitor: definition.monitor.clone(),
        ..Edit::default()
    };
    Profile::default().edited(edit).map(drop).map_err(refusal)
}

/// Looks up each VM by ID. Falls back to the name if the ID is unknown here, because a restore assigns a new ID.
fn dependencies(
    state: &State,
    names: &[String],
    ids: &[String],
    notes: &mut Vec<String>,
) -> BTreeSet<VmId> {
    let is_known = |id: &VmId| state.vms.contains_key(id) || state.replication_of(*id).is_some();
    let mut found = BTreeSet::new();
    for (index, name) in names.iter().enumerate() {
        let id = ids.get(index).and_then(|id| id.parse().ok()).filter(is_known);
        match id.or_else(|| Some(state.find_vm(name)?.id)) {
            Some(id) => _ = found.insert(id),
            None => notes.push(format!(
                "the start dependency on VM {}, which does not exist here, was dropped",
                excerpt(name)
            )),
        }
    }
    found
}

fn read_rules(old: &v1::VmRules, start_after: BTreeSet<VmId>) -> Result<VmRules, Error> {
    let limit = v1::RestartLimit { times: old.restarts_max, period_s: old.restarts_period_s };
    Ok(VmRules {
        preferred_owners: old.preferred_owners.iter().copied().map(NodeId).collect(),
        failback: rules::failback(&old.failback)?.unwrap_or_default(),
        anti_affinity: rules::groups(v1::Groups { groups: old.anti_affinity.clone() })?,
        start_after,
        restart_limit: rules::restart_limit(limit),
        pre_copy: rules::pre_copy(&old.pre_copy)?.unwrap_or_default(),
        downtime_ms: old.downtime_ms,
    })
}

/// Resolves a recorded NIC in this cluster, where a network of the same name may use a different bridge.
fn read_nic(
    state: &State,
    nic: &mut NicSpec,
    old: &v1::NicNetwork,
    is_quarantined: bool,
) -> Result<NicSettings, Error> {
    let v1::NicNetwork { mac, network, address, firewall } = old;
    if !network.is_empty() {
        let network = state.network(network).map_err(|_| {
            Error::refused(format!(
                "the VM had a NIC on network {network}, which this cluster does not have; create it with `bell \
                 network create`, or {WITHOUT_NICS}"
            ))
        })?;
        (nic.bridge, nic.options.vlan) = (network.bridge.clone(), network.vlan);
    }
    let own = firewall.iter().skip(if is_quarantined { QUARANTINE_RULES.len() } else { 0 });
    Ok(NicSettings {
        mac: parse(mac, "a MAC address")?,
        network: network.clone(),
        address: address.parse().ok(),
        firewall: own.map(|rule| parse(rule, "a firewall rule")).collect::<Result<_, _>>()?,
    })
}

fn read_forward(forward: v1::BackedUpForward) -> Result<Forward, Error> {
    let v1::BackedUpForward { network, is_udp, port, to_port } = forward;
    let read = |port: u32| u16::try_from(port).map_err(|_| invalid("a forwarded port"));
    Ok(Forward { network, is_udp, port: read(port)?, to_port: read(to_port)? })
}

pub fn quarantine(record: &v1::BackedUpVm) -> Result<Option<Quarantine>, Error> {
    if record.quarantine_allow.len() > RULES_MAX {
        return Err(invalid("its quarantine"));
    }
    let allow = record.quarantine_allow.iter().map(|it| parse(it, "an address of its quarantine"));
    let allow = allow.collect::<Result<_, _>>()?;
    Ok(record.quarantined.then_some(Quarantine { allow }))
}

fn parse<T: FromStr>(text: &str, what: &str) -> Result<T, Error> {
    text.parse().map_err(|_| invalid(what))
}

fn invalid(what: &str) -> Error {
    Error::damaged(format!("{what} is invalid"))
}

fn check_revision(state: &State, spec: &Spec) -> Result<(), Error> {
    if state.version < THIRD_REVISION && spec.ext.revision >= bellwether_types::vm::Revision::Third
    {
        return Err(Error::refused(format!(
            "VM {} needs cluster version {THIRD_REVISION}; upgrade all controllers",
            spec.name
        )));
    }
    Ok(())
}
