//! The files and disk labels of managed Ceph, from a host with a disk (`n1`) and a witness (`n2`).

use std::fs::{self, File};
use std::process::Command;

use bellwether_ceph::CephDir;
use bellwether_ceph::device::{Device, Label};
use bellwether_proto::v1;
use prost::Message;

use super::Stored;
use crate::stdout_of;

#[test]
fn the_ceph_settings_of_each_host_match_the_replicated_state() {
    let stored = Stored::unpack();
    let ceph = stored.state("ceph").ceph.unwrap();
    for host in ["n1", "n2"] {
        let directory = CephDir::beside(&stored.path("ceph").join(host));
        assert_eq!(directory.is_witness(), host == "n2");
        assert!(directory.has_monitor_at([10, 82, 0, 1].into()));
        let bytes = fs::read(directory.path().join("config.pb")).unwrap();
        let config = v1::CephConfig::decode(&*bytes).unwrap();
        assert!(config.encode_to_vec() == bytes, "a field of the configuration is lost");
        assert_eq!(config.fsid, ceph.fsid);
        assert_eq!(config.path, ceph.path.display().to_string());
        assert_eq!(config.network, "10.82.0.0/24");
        assert_eq!(config.keys.len(), 48);
        // The daemons' keys and data are stored under the host's name, so that must not change.
        let name = bellwether_types::ceph::host_name(ceph.hosts[0].node);
        assert_eq!(directory.path().join(format!("mds.{name}.keyring")).exists(), host == "n1");
    }
}

#[test]
fn the_record_of_a_ceph_disk_is_read_and_written_without_loss() {
    let stored = Stored::unpack();
    let released = stored.json("ceph/n1-ceph/disks.json");
    let directory = CephDir::beside(&stored.path("ceph/n1"));
    let disks = directory.edit_disks(|disks| Ok(disks.clone())).unwrap();
    assert_eq!((disks.len(), disks[0].id), (1, Some(0)));
    let ours = stored.json("ceph/n1-ceph/disks.json");
    for (key, value) in released[0].as_object().unwrap() {
        assert_eq!(&ours[0][key], value, "{key}");
    }
}

#[test]
#[ignore = "needs root and loop devices"]
fn both_released_labels_name_the_recorded_osd() {
    let stored = Stored::unpack();
    let directory = CephDir::beside(&stored.path("ceph/n1"));
    let osd = directory.disks().unwrap()[0].uuid;
    for (label, is_bluestore) in [("ceph/reserved.label", false), ("ceph/bluestore.label", true)] {
        let printed =
            stdout_of(Command::new("losetup").args(["--find", "--show"]).arg(stored.path(label)));
        let path = str::from_utf8(&printed).unwrap().trim();
        // The kernel detaches the device when this file is closed, also after a panic.
        let _held = File::open(path).unwrap();
        stdout_of(Command::new("losetup").args(["--detach", path]));
        let device = Device::at(path.as_ref()).unwrap();
        assert_eq!(device.label().unwrap(), Some(Label { osd, is_bluestore }));
        assert_eq!(directory.check_device(&device, false).unwrap(), Some(osd));
    }
}
