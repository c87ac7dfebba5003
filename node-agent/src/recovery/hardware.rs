//! Records what each VMM is made of, so that a recovery can adopt a VM that the controllers have forgotten.
//!
//! As with the grants, only the leader's commands add to the record; a VMM's replies can only select from it.

use std::io;
use std::path::{Path, PathBuf};

use bellwether_proto::v1;
use bellwether_types::{DiskSpec, NicSpec, VmId, VmSpec};
use prost::Message;

use crate::runtime_dir::Home;

#[derive(Clone, PartialEq, Message)]
struct Record {
    #[prost(message, optional, tag = "1")]
    spec: Option<v1::VmSpec>,
    /// Devices that a hotplug may have added.
    #[prost(message, optional, tag = "2")]
    offered: Option<v1::Devices>,
}

fn path(home: &Home) -> PathBuf {
    home.dir().join("hardware.pb")
}

fn load(home: &Home) -> Option<Record> {
    Record::decode(&*std::fs::read(path(home)).ok()?).ok()
}

/// Like the other files of an incarnation it is not synced. A failure must not fail the command.
fn save(home: &Home, record: &Record) {
    let (path, scratch) = (path(home), home.dir().join(".hardware.pb.tmp"));
    let written: io::Result<()> = std::fs::write(&scratch, record.encode_to_vec())
        .and_then(|()| std::fs::rename(&scratch, &path));
    if let Err(error) = written {
        tracing::warn!(path = %path.display(), %error, "cannot record the VM's hardware");
        // No record is better than an outdated one.
        let _ = std::fs::remove_file(&path);
    }
}

fn edit(home: &Home, change: impl FnOnce(&mut v1::VmSpec, &mut v1::Devices)) {
    let Some(mut record) = load(home) else { return };
    change(record.spec.get_or_insert_default(), record.offered.get_or_insert_default());
    save(home, &record);
}

pub fn spec(home: &Home) -> Option<v1::VmSpec> {
    load(home)?.spec
}

pub fn note_start(home: &Home, spec: &VmSpec, disks: &[DiskSpec], nics: &[NicSpec]) {
    let disks = disks.iter().map(Into::into).collect();
    let offered = v1::Devices { disks, nics: nics.iter().map(Into::into).collect() };
    save(home, &Record { spec: Some(spec.into()), offered: Some(offered) });
}

pub fn note_adjusted(home: &Home, adjusted: Option<&v1::VmSpec>) {
    if let Some(adjusted) = adjusted {
        edit(home, |spec, _| spec.clone_from(adjusted));
    }
}

/// After a hotplug of `wanted`, or a question about the devices.
pub fn note_plugged(home: &Home, vm: VmId, wanted: Option<&v1::Devices>, has: &v1::PlugReply) {
    edit(home, |spec, offered| {
        if let Some(wanted) = wanted {
            offered.clone_from(wanted);
        }
        let disks = [std::mem::take(&mut spec.disks), offered.disks.clone()].concat();
        let disk = |path: &String| disks.iter().find(|disk| disk.path == *path).cloned();
        spec.disks = has.disks.iter().filter_map(disk).collect();
        let known: Vec<_> = by_mac(vm, &spec.nics).chain(by_mac(vm, &offered.nics)).collect();
        let is_first = |(at, (mac, _)): &(usize, &(String, v1::Nic))| {
            has.nics.contains(mac) && known.iter().position(|it| it.0 == *mac) == Some(*at)
        };
        spec.nics = known.iter().enumerate().filter(is_first).map(|it| it.1.1.clone()).collect();
    });
}

/// After a running VM's disk has moved.
pub fn note_moved(home: &Home, from: &Path, to: &Path) {
    edit(home, |spec, _| {
        for disk in spec.disks.iter_mut().filter(|disk| Path::new(&disk.path) == from) {
            disk.path = to.display().to_string();
        }
    });
}

/// The NICs with the addresses that the VMM gives them, which then no longer depend on their order.
fn by_mac(vm: VmId, nics: &[v1::Nic]) -> impl Iterator<Item = (String, v1::Nic)> {
    (0..=u8::MAX).zip(nics).filter_map(move |(index, nic)| {
        let nic = NicSpec::try_from(nic.clone()).ok()?.named_at(vm, index);
        Some((nic.mac?.to_string(), (&nic).into()))
    })
}
