//! Opens replicas that release 0.2 has written (`tests/golden/README.md`).
//!
//! Their records name paths and inodes that no longer exist, so the tests use lower-level functions that do not check
//! them.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use bellwether_proto::v1;
use bellwether_tracking::Bitmap;

use crate::disk::Disk;
use crate::journal::{Outputs, rewind};
use crate::record::path_of;
use crate::store::Directory;
use crate::wire::{BLOCK_BYTES, Changes, pack_blocks};
use crate::{Points, Receiver, demote};

const VM: &str = "00000000-0000-4000-8000-000000000001";
/// The byte that fills each page of the disk, at the points 1 to 4.
const PAGES: [&[u8]; 4] = [&[9, 9], &[1, 0, 2], &[0, 3], &[4, 0, 5, 0]];

fn contents(number: u64) -> Vec<u8> {
    PAGES[number as usize - 1].iter().flat_map(|byte| [*byte; 4096]).collect()
}

fn write(storage: &Path) {
    let text = |path: &Path| path.display().to_string();
    let on = Some(v1::StorageRef { path: text(storage), marker: String::new() });
    let replica = Some(v1::ReplicaRef {
        id: "golden".into(),
        storage: on.clone(),
        generation: 2,
        ..Default::default()
    });
    let point = |number: u64| {
        let (bytes, mut all) = (contents(number).len() as u64, Bitmap::new(BLOCK_BYTES));
        all.set(&(0..bytes));
        let file = v1::ReplicaFile {
            name: "disk-0".into(),
            bytes,
            slot: Some(0),
            token: format!("token-{number}"),
            candidates: pack_blocks(&all, bytes).unwrap(),
            file: Some(v1::FileRef { storage: on.clone(), path: text(&storage.join("disk")) }),
            ..<_>::default()
        };
        let (vm_id, description) = (VM.into(), vec![number as u8]);
        let vm = v1::ReplicaVm { vm_id, description, files: vec![file], ..<_>::default() };
        v1::ReplicaPoint { vms: vec![vm], ..<_>::default() }
    };
    fs::write(storage.join("disk"), contents(1)).unwrap();
    let job = v1::DemoteJob {
        replica: replica.clone(),
        point: Some(point(1)),
        unreplicated: true,
        now_ms: 1000,
        ..<_>::default()
    };
    demote(&job, &|_| Ok(())).unwrap();
    let job = v1::ReceiveJob { replica, journal_s: 60, journal_bytes: 1 << 20, ..<_>::default() };
    let mut receiver = Receiver::open(&job).unwrap();
    for number in 2..=4 {
        receiver.begin(point(number)).unwrap();
        let mut changes = Changes::default();
        for (index, page) in contents(number).chunks(4096).enumerate() {
            changes.push(index as u64 * 4096, page);
        }
        receiver.pages(&changes.pack(VM, "disk-0").unwrap()).unwrap();
        receiver.commit(&v1::PointEnd { age_ms: 0, at_ms: number * 1000 }).unwrap();
    }
}

#[test]
fn all_recovery_points_of_the_golden_format_1_replica_are_readable() {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/golden/replica-1");
    if !golden.exists() && std::env::var_os("BELLWETHER_BLESS").is_some() {
        let storage = tempfile::tempdir().unwrap();
        write(storage.path());
        assert!(
            Command::new("cp")
                .arg("-r")
                .arg(storage.path())
                .arg(&golden)
                .status()
                .unwrap()
                .success()
        );
    }
    let directory = Directory::new(&golden, "golden").unwrap();
    let points = Points { record: directory.read().unwrap(), directory, is_taken_over: false };
    assert_eq!(points.record.generation, 2);
    assert!(points.record.is_pending(4));
    let written = crate::replica_files(&golden, "golden").unwrap();
    assert!(matches!(written.as_slice(), [disk] if disk.ends_with("/disk")), "{written:?}");
    assert!(points.record.files.values().map(|it| it.token.as_str()).eq(["token-4"]));
    let listed = points.list().unwrap();
    let listed: Vec<_> = listed.iter().map(|it| (it.number, it.at_ms, it.kind.as_str())).collect();
    assert_eq!(
        listed,
        [
            (1, 1000, "unreplicated"),
            (2, 2000, "journal"),
            (3, 3000, "journal"),
            (4, 4000, "journal")
        ]
    );
    assert_eq!(
        fs::read(points.directory.path.join(format!("kept/1.{VM}.disk-0"))).unwrap(),
        contents(1)
    );

    for number in 2..=4 {
        let point = points.choose(&v1::PointChoice { number, ..<_>::default() }).unwrap();
        assert_eq!(point.vms[0].description, [number as u8]);
        let found = rewound(&points, number, &point.vms[0].files[0], &golden.join("disk"));
        assert_eq!(found, contents(number), "point {number}");
    }
}

/// The contents of a file at a point. `newest` is the current path of the replica's file.
fn rewound(points: &Points, number: u64, file: &v1::ReplicaFile, newest: &Path) -> Vec<u8> {
    let copy = tempfile::NamedTempFile::new().unwrap();
    fs::write(&copy, fs::read(newest).unwrap()).unwrap();
    let disk = Disk::new(File::options().write(true).open(&copy).unwrap(), copy.path()).unwrap();
    disk.resize(file.bytes).unwrap();
    let outputs = Outputs::from([(path_of(file).to_owned(), (Arc::new(disk), file.bytes))]);
    rewind(&points.directory, &points.record, number, &outputs).unwrap();
    fs::read(&copy).unwrap()
}

#[test]
fn all_recovery_points_of_the_golden_group_replica_are_readable() {
    let archive =
        concat!(env!("CARGO_MANIFEST_DIR"), "/../../../tests/golden/8eba4d6d/sites.tar.xz");
    let copy = tempfile::tempdir().unwrap();
    let unpacked = Command::new("tar")
        .args(["--no-same-owner", "-xf", archive, "-C"])
        .arg(copy.path())
        .status();
    assert!(unpacked.unwrap().success());
    let here = |path: &str| copy.path().join(path.trim_start_matches("/srv/"));
    let id = "01a2bddb-cfc3-7481-8c6d-12768f9bda48";
    let directory = Directory::new(&here("west/storage"), id).unwrap();
    let points = Points { record: directory.read().unwrap(), directory, is_taken_over: false };
    assert!(points.list().unwrap().iter().map(|it| it.number).eq(1..=46));

    // The first disks of `db` and `web`, at each point.
    let disks = Vec::from_iter((1..=46).map(|number| {
        let point = points.choose(&v1::PointChoice { number, ..<_>::default() }).unwrap();
        ["db", "web"].map(|name| {
            let vm = point.vms.iter().find(|vm| vm.name == name).unwrap();
            let file = vm.files.iter().find(|file| file.name == "disk-0").unwrap();
            rewound(&points, number, file, &here(path_of(file)))
        })
    }));
    let at_owner = |name| fs::read(here("east/storage/disks").join(name)).unwrap();
    assert!(disks[45] == ["db-root-30c9e6d3.raw", "web-0-23d54388.raw"].map(at_owner));
    let backed_up = fs::read(here("db-root.backed-up.raw")).unwrap();
    assert!(disks[0][0] != backed_up && disks.iter().any(|[db, _]| *db == backed_up));
    // The guest only appends sectors, so a sector that was written at one point is unchanged at the next.
    for pair in disks.windows(2) {
        let mut sectors = pair[0][0].chunks(512).zip(pair[1][0].chunks(512));
        assert!(sectors.all(|(before, after)| before == after || before == [0; 512]));
    }
}
