//! `export` and `serve` through a mock controller, and all reading commands on a real repository without a cluster.

use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use bellwether_backup::{CHUNK_BYTES, Location, Manifest, Repository};
use bellwether_nbd::Client;
use bellwether_proto::v1::{BackupRead, CreateVmRequest};
use prost::Message;

use super::{AT_MS, DISK_BYTES, ID, backup, disk, expect, interrupt, mock, specification, start};
use crate::support::Lab;

const KEY: &str = "correct horse battery staple";

fn connect(socket: &Path) -> Client<UnixStream> {
    Client::connect(UnixStream::connect(socket).unwrap(), "disk-0").unwrap()
}

fn read(client: &mut Client<UnixStream>, offset: usize, bytes: usize) -> Option<Vec<u8>> {
    let mut data = vec![7; bytes];
    client.read(offset as u64, &mut data).ok().map(|()| data)
}

#[test]
fn an_export_is_sparse_and_its_specification_creates_the_vm() {
    let (lab, state) = mock::serve();
    let mut large = backup("nas", AT_MS);
    large.files[0].bytes = 1 << 40;
    state.lock().backups = vec![large];
    let to = lab.base.path().join("new/web");
    let export = format!("backup export web --latest --to {}", to.display());
    expect(&lab.bell(&export), 0, "disk-0.raw");
    let file = std::fs::File::open(to.join("disk-0.raw")).unwrap();
    let (metadata, mut head) = (file.metadata().unwrap(), vec![0; DISK_BYTES]);
    std::os::unix::fs::FileExt::read_exact_at(&file, &mut head, 0).unwrap();
    assert!(head == disk() && metadata.len() == 1 << 40 && metadata.blocks() * 512 < 1 << 20);
    assert!(state.lock().requests::<BackupRead>().len() < 20, "zeros are not requested");

    let created = lab.bell(&format!("vm create --file {}/vm.json", to.display()));
    assert_eq!(created.code, 0, "{created:?}");
    let request: CreateVmRequest = state.lock().last();
    let spec = request.spec.unwrap();
    assert_eq!(Path::new(&spec.disks[0].path), to.join("disk-0.raw"));
    assert_eq!((spec.vcpus, spec.nics[0].mac.as_str()), (2, "02:00:00:00:00:01"));
    assert!(request.rules.unwrap().restart_limit.is_some());

    std::fs::remove_file(to.join("disk-0.raw")).unwrap();
    expect(&lab.bell(&export), 4, "vm.json` already exists");
    assert_eq!(to.read_dir().unwrap().count(), 1);
}

#[test]
fn a_failed_export_leaves_nothing() {
    let (lab, state) = mock::serve();
    state.lock().backups = vec![backup("nas", AT_MS)];
    state.lock().damaged_at = Some(5 << 20);
    let export = format!("backup export web --latest --to {}/new/web", lab.base.path().display());
    expect(&lab.bell(&export), 1, "fails authentication");
    state.lock().backups[0].files[0].name = "../disk-0".into();
    expect(&lab.bell(&export), 1, "invalid name");
    assert!(!lab.base.path().join("new").exists());
}

#[test]
fn damage_fails_only_the_reads_that_touch_it() {
    let (lab, state) = mock::serve();
    state.lock().backups = vec![backup("nas", AT_MS)];
    let socket = lab.base.path().join("nbd");
    let serve = format!("backup serve web --latest --socket {}", socket.display());
    let server = start(lab.command(&serve), "serving");
    assert_eq!(socket.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    expect(&lab.bell(&serve), 4, "already exists");
    let (mut first, mut second) = (connect(&socket), connect(&socket));
    assert!(read(&mut first, 1, DISK_BYTES - 1).unwrap() == disk()[1..]);
    state.lock().damaged_at = Some(100);
    assert_eq!(read(&mut second, 0, 512), None);
    assert_eq!(read(&mut second, 2 << 20, 512).unwrap(), disk()[2 << 20..][..512]);
    state.lock().damaged_at = Some((2 << 20) + 600);
    assert_eq!(
        read(&mut first, (2 << 20) + 512, 99).unwrap(),
        disk()[(2 << 20) + 512..][..99],
        "it is cached"
    );
    let mut choices = state.lock().requests::<BackupRead>().into_iter().filter_map(|it| it.choice);
    assert_eq!(choices.next_back().unwrap().id, ID, "the backup stays the same");
    expect(&interrupt(server), 0, "nbd+unix:///disk-0?socket=");
    assert!(!socket.exists());
}

/// Creates a repository with one backup. Returns a test fixture in which `bell` has no context, the repository's
/// directory, the options that open the repository, and the backup's ID.
fn repository() -> (Lab, PathBuf, String, String) {
    let lab = Lab::new();
    let directory = lab.base.path().join("repository");
    std::fs::create_dir(&directory).unwrap();
    let location = Location::Directory(directory.clone());
    let (repository, _) = Repository::open_or_create(&location, KEY.as_bytes()).unwrap();
    let mut writer = repository.writer(None).unwrap();
    let file = writer.start_file("disk-0", DISK_BYTES as u64, None).unwrap();
    for (chunk, data) in (0..).zip(disk().chunks(CHUNK_BYTES)) {
        writer.put(file, chunk, data.to_vec()).unwrap();
    }
    writer.finish().unwrap();
    let manifest = Manifest {
        vm: "web".into(),
        at_ms: AT_MS,
        files: vec![bellwether_backup::BackupFile { name: "disk-0".into(), ..Default::default() }],
        specification: specification().encode_to_vec(),
        ..Default::default()
    };
    let id = writer.commit(manifest).unwrap().id;
    let key = lab.file("key", format!("{KEY}\r\n"));
    let options = format!("--path {} --key-file {key}", directory.display());
    (lab, directory, options, id)
}

#[test]
fn a_repository_and_its_key_are_enough_to_read_backups() {
    let (lab, _, options, id) = repository();
    assert!(!lab.config().exists());
    expect(&lab.bell(&format!("backup list {options}")), 0, "2026-03-01 13:33:20");
    assert_eq!(lab.bell(&format!("backup show {id} {options} -o json")).json()["vm"], "web");
    expect(&lab.bell(&format!("backup verify {options}")), 0, "1 backup verified");
    let to = lab.base.path().join("web");
    let export = |at: &str| {
        lab.bell(&format!("backup export web {options} --at {at} --to {}", to.display()))
    };
    expect(&export("2026-03-01T13:33:19"), 3, "web");
    expect(&export("2026-03-01T13:33:20"), 0, &id);
    assert!(std::fs::read(to.join("disk-0.raw")).unwrap() == disk());
    let socket = lab.base.path().join("nbd");
    let serve = format!("backup serve web {options} --id {id} --socket {}", socket.display());
    let server = start(lab.command(&serve), "serving");
    assert!(read(&mut connect(&socket), 0, DISK_BYTES).unwrap() == disk());
    assert_eq!(interrupt(server).code, 0);
}

fn files_below(path: PathBuf) -> Vec<PathBuf> {
    match path.read_dir() {
        Ok(entries) => entries.flat_map(|entry| files_below(entry.unwrap().path())).collect(),
        Err(_) => vec![path],
    }
}

#[test]
fn without_a_cluster_damage_and_a_wrong_key_are_reported() {
    let (lab, directory, options, id) = repository();
    let pack =
        files_below(directory).into_iter().max_by_key(|it| it.metadata().unwrap().len()).unwrap();
    let mut bytes = std::fs::read(&pack).unwrap();
    bytes[200] ^= 1;
    std::fs::remove_file(&pack).unwrap();
    std::fs::write(&pack, bytes).unwrap();
    expect(&lab.bell(&format!("backup verify {options}")), 1, &id);
    lab.file("key", "another key of enough bytes");
    let ran = lab.bell(&format!("backup list {options}"));
    assert!(ran.code != 0 && ran.stderr.contains("key"), "{ran:?}");
}

#[test]
fn without_a_cluster_a_repository_can_be_chosen_by_its_id() {
    let (lab, directory, options, backup) = repository();
    let opened = Repository::open(&Location::Directory(directory), KEY.as_bytes(), None).unwrap();
    let list = |id: &str| lab.bell(&format!("backup list {options} --repo-id {id}"));
    expect(&list(opened.id()), 0, &backup);
    let other = list(&"0".repeat(32));
    assert!(other.code != 0 && other.stderr.contains(opened.id()), "{other:?}");
}

#[test]
fn reading_never_creates_a_repository() {
    let lab = Lab::new();
    let (empty, key) = (lab.base.path().join("empty"), lab.file("key", KEY));
    std::fs::create_dir(&empty).unwrap();
    let place = empty.display();
    for command in [
        "list".to_owned(),
        "verify".to_owned(),
        format!("show {ID}"),
        format!("export web --latest --to {place}/web"),
        format!("serve web --latest --socket {place}/nbd"),
    ] {
        expect(
            &lab.bell(&format!("backup {command} --path {place} --key-file {key}")),
            3,
            "repository",
        );
        assert_eq!(empty.read_dir().unwrap().count(), 0, "{command}");
    }
    for options in ["--path /nas", "--key-file key", "--repo nas --key-file key", "--region eu"] {
        assert_eq!(lab.bell(&format!("backup list {options}")).code, 2, "{options}");
    }
}
