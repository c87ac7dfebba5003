//! Reads a VM's record, which is its portable form as a backup or replica stores it. Looks up in this cluster the
//! networks, nodes and VMs that the record names.

use std::collections::BTreeSet;
use std::str::FromStr;

use bellwether_core::version::{BY_ID, CATALOG, REVISIONS, THIRD_REVISION, TRUNKS};
use bellwether_core::vm::hardware::drives::is_cd;
use bellwether_core::vm::hardware::named_settings;
use bellwether_core::vm::portable::{Forward, NicSettings, PortableVm, Purpose};
use bellwether_core::vm::profile::{Edit, Profile, Quarantine};
use bellwether_core::{State, Vm};
use bellwether_proto::{rules, v1};
use bellwether_types::network::RULES_MAX;
use bellwether_types::text::excerpt;
use bellwether_types::vm::settings::{Holder, Values};
use bellwether_types::vm::{NicSpec, Revision, Spec};
use bellwether_types::{Arbiter, NodeId, VmId, VmRules};

use super::{QUARANTINE_RULES, WITHOUT_NICS, pending};
use crate::base::commit::refusal;
use crate::base::error::Error;

/// A VM from a backup or replica, after the networks, nodes and VMs that it names have been looked up in
/// this cluster. It still has its old file paths, and it has no CD.
pub struct Recorded {
    pub portable: PortableVm,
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
/// restored. `purpose` decides about the plain settings, and `nics` about the addresses. See [`read`].
pub fn revive(
    state: &State,
    record: &v1::BackedUpVm,
    id: VmId,
    name: &str,
    nics: Nics,
    purpose: Purpose,
) -> Result<(Vm, Vec<Forward>, Vec<String>), Error> {
    let mut record = record.clone();
    if nics == Nics::Omitted {
        record.spec.iter_mut().for_each(|spec| spec.nics.clear());
        record.networks.clear();
    }
    let Recorded { portable, mut notes } = read(state, &record, name)?;
    let own_tap = portable.spec.nics.iter().find_map(NicSpec::existing_tap);
    if let Some(tap) = own_tap
        && nics == Nics::NewAddresses
    {
        return Err(Error::refused(format!(
            "the VM has a NIC on the tap device {tap}, which two VMs cannot share; {WITHOUT_NICS}"
        )));
    }
    if !portable.changes.is_empty() || !record.other_pending.is_empty() {
        notes.push("hardware changes that were pending at the backup were dropped".into());
    }
    let for_nics = if nics == Nics::OldAddresses { Purpose::Restore } else { Purpose::RestoreAs };
    let mut portable = portable.with_plain_settings_for(purpose).with_other_settings_for(for_nics);
    for NicSettings { network, address, .. } in &mut portable.nics {
        let overlay = state.network(network).ok().and_then(|it| it.overlay.as_ref());
        // Request the old IP address only at cluster version `BY_ID` or later. From that version on, the commit assigns
        // another address if the requested one is taken.
        let may_ask = |it| state.version >= BY_ID && overlay.is_some_and(|o| o.is_for_vms(it));
        if let Some(old) = address.take_if(|it| !may_ask(*it)) {
            notes.push(format!("its address {old} on network {network} is not kept"));
        }
    }
    let (mut vm, forwards) = portable.into_vm(id);
    // Drop dependencies that do not exist as VMs here, such as those that are only replicas.
    vm.rules.start_after.retain(|other| state.vms.contains_key(other));
    notes.extend(state.drop_conflicting_rules(&mut vm));
    Ok((vm, forwards, notes))
}

/// Reads the record that a backup or replica stores of a VM, and resolves its references in this cluster. A
/// malformed record gives DATA_LOSS, whose message is a sentence fragment for the caller to complete.
pub fn read(state: &State, record: &v1::BackedUpVm, name: &str) -> Result<Recorded, Error> {
    let mut whole = record.clone();
    whole.recover_named_settings();
    #[rustfmt::skip]
    let v1::BackedUpVm {
        spec, rules, arbiter, tags, values, networks, disks, cluster_id, quarantined, pending, forwards,
        start_after_ids, generation_seed, monitor,
        // `profile_settings(record)` reads these fields below.
        description: _, heartbeat_restart_s: _, cpu_weight: _, cpu_limit_percent: _, fault_tolerance: _,
        // `quarantine(record)` reads this field below.
        quarantine_allow: _,
        // The caller handles the remaining fields.
        cdrom: _, second_cdrom: _, is_complete: _, other_pending: _, peer_name: _,
    } = whole;
    let mut spec = Spec::try_from(v1::VmSpec { name: name.into(), ..spec.unwrap_or_default() })?;
    if disks.len() != spec.disks.len() || networks.len() != spec.nics.len() {
        return Err(Error::damaged("its lists of disks or NICs differ"));
    }
    if spec.disks.iter().any(is_cd) {
        return Err(Error::damaged("it has a CD among its files"));
    }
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
    let portable = PortableVm {
        nics: nics.collect::<Result<_, _>>()?,
        spec,
        changes: pending::decode(pending.unwrap_or_default())?,
        rules,
        affinity: rules::affinity(v1::Groups { groups: old_rules.affinity })?,
        arbiter: Arbiter::from_word(&arbiter).ok_or_else(|| invalid("its arbiter"))?,
        tags,
        values,
        profile_settings: profile_settings(record)?,
        forwards: forwards.into_iter().map(read_forward).collect::<Result<_, _>>()?,
        quarantine: quarantine(record)?,
        pool: String::new(),
        monitor: monitor.map(|it| crate::vms::monitor::merged(None, it)).transpose()?,
        generation_seed,
    };
    check_version(state, &portable)?;
    check_limits(&portable).map(|()| Recorded { portable, notes })
}

/// The recorded plain settings that a profile holds.
fn profile_settings(record: &v1::BackedUpVm) -> Result<Values, Error> {
    let (mut profile, mut recorded) = (Profile::default(), record.setting_values());
    profile.take_settings(&mut recorded);
    if let Some((setting, _)) = recorded.iter().next() {
        return Err(invalid(&format!("its {}", setting.label)));
    }
    Ok(profile.setting_values())
}

/// Refuses a portable form with a setting that not all of this cluster's controllers can keep.
fn check_version(state: &State, portable: &PortableVm) -> Result<(), Error> {
    let PortableVm { spec, changes, monitor, profile_settings, .. } = portable;
    let mut settings = spec.setting_values();
    settings.extend(profile_settings.clone());
    let mut needed = settings.without_defaults().min_version();
    needed = needed.max(named_settings(changes).min_version());
    if spec.is_revised() || monitor.is_some() {
        needed = needed.max(REVISIONS);
    }
    if spec.ext.revision >= Revision::Third {
        needed = needed.max(THIRD_REVISION);
    }
    if spec.has_trunk() {
        needed = needed.max(TRUNKS);
    }
    // Every cluster that has records has the settings of version `CATALOG`.
    if needed > state.version.max(CATALOG) {
        return Err(Error::refused(format!(
            "VM {} needs cluster version {needed}; upgrade all controllers",
            spec.name
        )));
    }
    Ok(())
}

/// Checks a record against the same limits as an operator's edit.
fn check_limits(portable: &PortableVm) -> Result<(), Error> {
    let mut edit = Edit {
        set_tags: portable.tags.clone(),
        set_values: portable.values.clone(),
        monitor: portable.monitor.clone(),
        ..Edit::default()
    };
    edit.take_settings(&mut portable.profile_settings.clone());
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
        if nic.has_trunk() && network.overlay.is_some() {
            return Err(Error::refused(format!(
                "the VM had a trunk on network {}, which has no VLANs in this cluster; create it with the kind \
                 bridge, or {WITHOUT_NICS}",
                old.network
            )));
        }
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
    if record.quarantined { Ok(Some(Quarantine { allow })) } else { Ok(None) }
}

fn parse<T: FromStr>(text: &str, what: &str) -> Result<T, Error> {
    text.parse().map_err(|_| invalid(what))
}

fn invalid(what: &str) -> Error {
    Error::damaged(format!("{what} is invalid"))
}
