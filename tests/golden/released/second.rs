//! Opens what two paired sites of release 0.2 have stored, and raises their cluster version.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use bellwether_backup::{Location, Progress, Repository};
use bellwether_core::command::Change;
use bellwether_core::{Command, Outcome, State, version};
use bellwether_proto::v1;
use bellwether_raft::{DATABASE_FILE, OfflineDatabase};
use bellwether_tracking::changes_at_rest;
use bellwether_tracking::restoring::{BLOCK_BYTES, Map};
use bellwether_types::VmId;
use bellwether_types::audit::Entry;
use prost::Message;
use serde_json::Value;
use tempfile::TempDir;
use xxhash_rust::xxh3::xxh3_64;

use crate::{assert_same_state, unpack, with_file_version};

const SITES: [&str; 2] = ["east", "west"];

struct Sites(TempDir);

impl Sites {
    fn unpack() -> Self {
        Self(unpack("8eba4d6d/sites.tar.xz"))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.path(name)).unwrap()
    }

    /// A list that the released `bell` has printed.
    fn listed(&self, name: &str) -> Vec<Value> {
        serde_json::from_slice(&self.read(name)).unwrap()
    }

    /// Replays the log of a site.
    fn state(&self, site: &str) -> State {
        OfflineDatabase::open(&self.path(site).join("controller"), 1).unwrap().state
    }

    fn repository(&self) -> Repository {
        let (location, key) =
            (Location::Directory(self.path("repository")), self.read("backup.key"));
        let id = self.state("east").backups.repositories["main"].id.clone();
        Repository::open(&location, key.trim_ascii(), Some(&id)).unwrap()
    }

    fn upgraded(&self, site: &str) -> State {
        let mut state = self.state(site);
        let change = Change::RaiseVersion { to: version::LATEST, supported_by: [1].into() };
        let at = state.events.back().unwrap().at;
        assert_eq!(state.apply(Command { at, change }), Outcome::Done);
        assert_eq!(state.invariants(), Ok(()));
        state
    }
}

fn id_of(state: &State, name: &str) -> VmId {
    state.find_vm(name).unwrap().id
}

/// Replaying each site's log must give the same state as in the earlier release. That release saved its state as a
/// snapshot, `recovered.redb`, when `bellwether-controller recover` was run.
#[test]
fn replaying_each_raft_log_gives_the_state_that_the_release_saved() {
    let sites = Sites::unpack();
    for site in SITES {
        let mut state = sites.state(site);
        assert_eq!((state.version, state.invariants()), (2, Ok(())));
        fs::rename(sites.path(site).join("recovered.redb"), sites.path(DATABASE_FILE)).unwrap();
        let reached = OfflineDatabase::open(sites.0.path(), 1).unwrap().state;
        let sole = state.controllers[&1].clone();
        state.begin_recovery(reached.recovery.began_at, sole, reached.recovery.term);
        assert_same_state(state, reached, site);
    }
}

#[test]
fn the_databases_hold_what_the_released_bell_listed() {
    let sites = Sites::unpack();
    for (site, count) in SITES.into_iter().zip([8, 1]) {
        let (state, vms) = (sites.upgraded(site), sites.listed(&format!("{site}/vms.json")));
        assert_eq!((vms.len(), state.vms.len()), (count, count));
        for shown in vms {
            let vm = state.find_vm(shown["spec"]["name"].as_str().unwrap()).unwrap();
            assert_eq!(shown["id"], vm.id.to_string());
            assert_eq!(shown["epoch"], vm.epoch.0);
            assert_eq!(shown["pool"], vm.profile.pool);
            assert_eq!(shown["quarantined"], vm.profile.quarantine.is_some());
        }
        for shown in sites.listed(&format!("{site}/disks.json")) {
            let volume = &state.catalog.volumes[shown["path"].as_str().unwrap()];
            assert!(shown["name"] == volume.name && shown["bytes"] == volume.bytes, "{shown}");
        }
        for shown in sites.listed(&format!("{site}/replications.json")) {
            let replication = &state.dr.replications[shown["id"].as_str().unwrap()];
            assert_eq!(shown["role"] == "owner", replication.owns());
        }
    }
}

/// The backup policy was set for the VMs `db`, `web`, `old` and `gone`. Then `gone` was deleted, `old` was renamed, and
/// a new VM took the name `old`. The earlier release backs up that new VM, so the policy must still cover it after the
/// upgrade.
#[test]
fn the_upgrade_binds_policies_and_filters_to_the_vms_that_they_selected() {
    let sites = Sites::unpack();
    let (before, after) = (sites.state("east"), sites.upgraded("east"));
    let nightly = &after.backups.policies["nightly"].settings;
    assert_eq!(nightly.vm_ids, ["db", "web", "old"].map(|name| id_of(&after, name)).into());
    assert_eq!(nightly.vms, ["gone".to_owned()].into());
    let covered = |state: &State, policy: &str| {
        let settings = &state.backups.policies[policy].settings;
        BTreeSet::from_iter(
            state.vms.values().filter(|vm| settings.covers(state, vm)).map(|vm| vm.id),
        )
    };
    for policy in ["nightly", "tagged"] {
        assert_eq!(covered(&after, policy), covered(&before, policy), "{policy}");
    }
    let filter = &after.notifications.targets["pager"].settings.filter;
    assert_eq!((&filter.vm_ids, filter.vms.len()), (&[id_of(&after, "db")].into(), 0));
}

#[test]
fn the_upgrade_binds_a_recovery_plan_to_the_replicated_vms() {
    let sites = Sites::unpack();
    let (east, west) = (sites.state("east"), sites.upgraded("west"));
    let bound = ["db", "web"].map(|name| (name.to_owned(), id_of(&east, name)));
    assert_eq!(west.dr.plans["shop"].vms, bound.into());
}

#[test]
fn every_backup_is_listed_verified_and_read() {
    let sites = Sites::unpack();
    let repository = sites.repository();
    let (backups, listed) = (repository.list().unwrap().backups, sites.listed("east/backups.json"));
    assert_eq!((backups.len(), listed.len()), (7, 7));
    for (backup, shown) in backups.iter().zip(listed) {
        assert!(shown["id"] == backup.id && shown["vm_id"] == backup.vm_id, "{shown}");
        let record = v1::BackedUpVm::decode(&*backup.specification).unwrap();
        assert_eq!(record.encode_to_vec(), backup.specification, "a field of the record is lost");
        assert_eq!(shown["vm"], record.spec.unwrap().name);
    }
    let verified = repository.verify(&backups, &Progress::default()).unwrap();
    assert_eq!((verified.damaged, verified.notes), (Vec::new(), Vec::new()));

    for (backup, file, original) in [
        (6, "disk-0", "db-root.backed-up.raw"),
        (6, "kernel", "east/storage/guest.elf"),
        (5, "disk-1", "east/storage/nvram/desk-42fbc1b8.raw"),
        (1, "disk-1", "east/storage/seeds/web-edc1861f.raw"),
    ] {
        let reader = repository.reader(backups[backup].file(file).unwrap()).unwrap();
        let contents = reader.read_at(0, reader.bytes().try_into().unwrap()).unwrap();
        assert!(contents == sites.read(original), "{original}");
    }
}

/// Adapts the contents of a `.marks` file (changed-block tracking) to a copy of its disk. The file records the disk's
/// inode, size and modification time, so these are replaced with the copy's values.
fn marks_for_copy(marks: &[u8], disk_name: &str, copy: &fs::Metadata) -> Vec<u8> {
    let (magic, body) = (&marks[..8], &marks[16..marks.len() - 8]);
    let name_at = body.windows(disk_name.len()).position(|it| it == disk_name.as_bytes()).unwrap();
    // The disk's name is followed by one byte that says `Some`, and then by the file's version.
    let body = with_file_version(body, name_at + disk_name.len() + 1, copy);
    let (length, checksum) = (body.len() as u64, xxh3_64(&body));
    [magic, &length.to_le_bytes(), &body, &checksum.to_le_bytes()].concat()
}

#[test]
fn the_tracking_files_name_the_blocks_that_changed_since_the_last_backup() {
    let (sites, name) = (Sites::unpack(), "db-root-30c9e6d3.raw");
    let (db, path) = (id_of(&sites.state("east"), "db"), format!("east/storage/disks/{name}"));
    let disk = fs::File::open(sites.path(&path)).unwrap();
    let marks = format!("east/storage/claims/{db}.disk-0.marks");
    let for_copy = marks_for_copy(&sites.read(&marks), name, &disk.metadata().unwrap());
    fs::write(sites.path(&marks), for_copy).unwrap();

    let backup = sites.repository().list().unwrap().backups.pop().unwrap();
    let (token, original) = (&backup.file("disk-0").unwrap().token, Path::new("/srv").join(&path));
    let changed = changes_at_rest(&sites.path("east/storage"), db, 0, &original, &disk, token);
    let (then, now) = (sites.read("db-root.backed-up.raw"), sites.read(&path));
    let block = bellwether_tracking::BLOCK_BYTES as usize;
    assert!(then[..block] != now[..block] && then[block..] == now[block..]);
    let changed = changed.unwrap();
    assert!(changed.all(&(0..block as u64)) && changed.bytes() == block as u64, "{changed:?}");
}

#[test]
fn the_restore_map_names_the_blocks_that_were_still_missing() {
    let sites = Sites::unpack();
    let map = Map::read(&sites.path("east/storage/disks/copy-0-f509cc3b.raw")).unwrap().unwrap();
    assert_eq!((map.disk_bytes, map.total_bytes), (4 << 20, map.missing.bytes()));
    let image = sites.read("east/storage/images/base-09a32034.raw");
    let has_data = |start: u64| image[start as usize] != 0;
    let with_data = (0..map.disk_bytes).step_by(BLOCK_BYTES as usize).filter(|it| has_data(*it));
    let missing = map.missing.blocks_from(0).map(|block| block.start);
    assert_eq!(Vec::from_iter(missing), Vec::from_iter(with_data));
}

#[test]
fn the_audit_files_are_unbroken_chains_of_the_replicated_entries() {
    let sites = Sites::unpack();
    for site in SITES {
        let file = sites.read(&format!("{site}/controller/audit/00000000000000000001.jsonl"));
        let parse = |line| serde_json::from_str::<Entry>(line).unwrap();
        let entries = Vec::from_iter(str::from_utf8(&file).unwrap().lines().map(parse));
        let mut before = None;
        for entry in &entries {
            assert_eq!(entry.verify(before), Ok(()));
            before = Some((entry.seq, entry.hash));
        }
        assert!(entries.len() > 10 && sites.state(site).audit.log.entries().eq(&entries), "{site}");
    }
}
