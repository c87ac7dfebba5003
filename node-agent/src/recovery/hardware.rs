//! Records each VMM's hardware, so that a recovery can adopt a VM that the controllers have forgotten.
//!
//! A VMM is not trusted. Only the leader's commands add devices to the record; a VMM's replies only say which of those
//! devices it has.

use std::path::PathBuf;

use bellwether_broker::fs::replace_with;
use bellwether_proto::v1;
use bellwether_proto::v1::mirror_disk_request::Verb;
use bellwether_types::VmId;
use bellwether_types::vm::{DiskSpec, NicSpec, Spec};
use prost::Message;

use crate::runtime_dir::Home;

#[derive(Clone, PartialEq, Message)]
struct Record {
    #[prost(message, optional, tag = "1")]
    spec: Option<v1::VmSpec>,
    /// Devices that a hotplug may have added.
    #[prost(message, optional, tag = "2")]
    offered: Option<v1::Devices>,
    /// If a disk move is in progress, the last command that was sent for it.
    #[prost(message, optional, tag = "3")]
    moving: Option<v1::MirrorDiskRequest>,
}

fn path(home: &Home) -> PathBuf {
    home.dir().join("hardware.pb")
}

fn load(home: &Home) -> Option<Record> {
    Record::decode(&*std::fs::read(path(home)).ok()?).ok()
}

/// Writes the record. Like the other files of an incarnation, it is not synced. Errors are not returned, because they
/// must not fail the command.
fn save(home: &Home, record: &Record) {
    let path = path(home);
    let scratch = home.dir().join(".hardware.pb.tmp");
    if let Err(error) = replace_with(&path, &scratch, 0o666, &record.encode_to_vec()) {
        tracing::warn!(path = %path.display(), %error, "cannot record the VM's hardware");
        // Remove the previous hardware record, because a missing record is safer than an outdated one.
        let _ = std::fs::remove_file(&path);
    }
}

fn edit(home: &Home, change: impl FnOnce(&mut v1::VmSpec, &mut v1::Devices)) {
    let Some(mut record) = load(home) else { return };
    change(record.spec.get_or_insert_default(), record.offered.get_or_insert_default());
    save(home, &record);
}

/// Returns the VM's specification and, if a disk move is in progress, the last command that was sent for that move.
pub fn read(home: &Home) -> (Option<v1::VmSpec>, Option<v1::MirrorDiskRequest>) {
    match load(home) {
        Some(record) => (record.spec, record.moving),
        None => (None, None),
    }
}

pub fn note_start(home: &Home, spec: &Spec, disks: &[DiskSpec], nics: &[NicSpec]) {
    let disks = disks.iter().map(Into::into).collect();
    let offered = v1::Devices { disks, nics: nics.iter().map(Into::into).collect() };
    save(home, &Record { spec: Some(spec.into()), offered: Some(offered), moving: None });
}

pub fn note_adjusted(home: &Home, adjusted: Option<&v1::VmSpec>) {
    if let Some(adjusted) = adjusted {
        edit(home, |spec, _| spec.clone_from(adjusted));
    }
}

/// Records the devices that the VMM has after a hotplug of `wanted`, or after a query.
pub fn note_plugged(home: &Home, vm: VmId, wanted: Option<&v1::Devices>, has: &v1::PlugReply) {
    edit(home, |spec, offered| {
        if let Some(wanted) = wanted {
            offered.clone_from(wanted);
        }
        let disks = [std::mem::take(&mut spec.disks), offered.disks.clone()].concat();
        for path in &has.disks {
            if let Some(disk) = disks.iter().find(|disk| disk.path == *path) {
                spec.disks.push(disk.clone());
            }
        }
        let mut macs = Vec::new();
        let mut nics = Vec::new();
        for (mac, nic) in by_mac(vm, &spec.nics).chain(by_mac(vm, &offered.nics)) {
            if has.nics.contains(&mac) && !macs.contains(&mac) {
                macs.push(mac);
                nics.push(nic);
            }
        }
        spec.nics = nics;
    });
}

/// Records a command of a disk move. Call this before sending the command, because the VMM may act on it at once: it
/// may start waiting for the leader's decision, or switch to the target.
pub fn note_moving(home: &Home, request: &v1::MirrorDiskRequest) {
    let Some(mut record) = load(home) else { return };
    let is_over = record.spec.iter().flat_map(|it| &it.disks).any(|disk| disk.path == request.to);
    let is_known = record.moving.as_ref().is_some_and(|it| it.to == request.to);
    let is_poll = is_known && request.verb() == Verb::Copy;
    if !is_over && !is_poll {
        record.moving = Some(request.clone());
        save(home, &record);
    }
}

/// Records the end of a disk move: the VMM has switched to the new file, or has aborted the move.
pub fn note_moved(home: &Home, request: &v1::MirrorDiskRequest) {
    if request.verb() == Verb::Copy {
        return;
    }
    let Some(mut record) = load(home) else { return };
    if request.verb() == Verb::Switch
        && let Some(spec) = &mut record.spec
    {
        for disk in &mut spec.disks {
            if disk.path == request.from {
                disk.path.clone_from(&request.to);
            }
        }
    }
    if record.moving.as_ref().is_some_and(|it| it.to == request.to) {
        record.moving = None;
    }
    save(home, &record);
}

/// Pairs each NIC with the MAC address that the VMM gives it, so that NICs can be identified regardless of their order.
fn by_mac(vm: VmId, nics: &[v1::Nic]) -> impl Iterator<Item = (String, v1::Nic)> {
    (0..=u8::MAX).zip(nics).filter_map(move |(index, nic)| {
        let nic = NicSpec::try_from(nic.clone()).ok()?.named_at(vm, index);
        Some((nic.mac?.to_string(), (&nic).into()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime_dir::RuntimeDir;

    #[test]
    fn a_disk_move_is_recorded_until_it_is_decided_and_a_late_poll_changes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let vm = VmId::from_uuid(uuid::Uuid::from_u128(1));
        let home = RuntimeDir::open(dir.path()).unwrap().home(vm, bellwether_types::Epoch(1));
        std::fs::create_dir_all(home.dir()).unwrap();
        let with = |path: &str| {
            Some(v1::VmSpec { disks: vec![(&DiskSpec::raw(path)).into()], ..Default::default() })
        };
        let [copy, switch] = [Verb::Copy, Verb::Switch].map(|verb| v1::MirrorDiskRequest {
            verb: verb.into(),
            from: "/a".into(),
            to: "/b".into(),
            bytes_per_s: 0,
        });
        save(&home, &Record { spec: with("/a"), ..Record::default() });
        note_moving(&home, &copy);
        note_moved(&home, &copy);
        assert_eq!(read(&home), (with("/a"), Some(copy.clone())));
        note_moving(&home, &switch);
        note_moving(&home, &copy);
        assert_eq!(read(&home), (with("/a"), Some(switch.clone())));
        note_moved(&home, &switch);
        note_moving(&home, &copy);
        assert_eq!(read(&home), (with("/b"), None));
    }
}
