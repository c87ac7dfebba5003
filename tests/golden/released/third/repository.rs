//! A locked repository, whose key was changed between its two backups.

use std::process::Command;

use bellwether_backup::{Location, Progress, Repository, S3Location};
use bellwether_proto::v1;
use bellwether_test_support::minio::{ACCESS_KEY, Minio, SECRET_KEY};
use prost::Message;

use super::Stored;
use crate::stdout_of;

fn assert_whole(stored: &Stored, repository: &Repository) {
    assert_eq!(repository.id(), stored.state("east/snapshot").backups.repositories["vault"].id);
    let (backups, listed) = (repository.list().unwrap().backups, stored.json("backups.json"));
    assert_eq!(backups.len(), 2);
    for (index, disk) in ["web.first", "secret.second"].into_iter().enumerate() {
        let (backup, shown) = (&backups[index], &listed[index]);
        assert!(shown["id"] == backup.id && shown["copy_of"] == backup.copy_of, "{shown}");
        let record = v1::BackedUpVm::decode(&*backup.specification).unwrap();
        assert_eq!(record.encode_to_vec(), backup.specification, "a field of the record is lost");
        let reader = repository.reader(backup.file("disk-0").unwrap()).unwrap();
        let contents = reader.read_at(0, reader.bytes().try_into().unwrap()).unwrap();
        assert!(contents == stored.read(&format!("expected/{disk}.raw")), "{disk}");
    }
    let verified = repository.verify(&backups, &Progress::default()).unwrap();
    assert_eq!((verified.damaged, verified.notes), (Vec::new(), Vec::new()));
}

#[test]
fn the_latest_objects_of_the_locked_repository_are_read_from_a_directory() {
    let stored = Stored::unpack();
    let (location, key) =
        (Location::Directory(stored.path("vault/latest")), stored.text("backup.key"));
    assert_whole(&stored, &Repository::open(&location, key.as_bytes(), None).unwrap());
}

#[test]
#[ignore = "needs the S3 server MinIO"]
fn the_locked_repository_opens_on_s3_with_either_key() {
    let stored = Stored::unpack();
    let minio = Minio::start(&stored.path("minio")).unwrap();
    let location = Location::S3(S3Location {
        url: minio.locked_bucket().unwrap(),
        access_key_id: ACCESS_KEY.into(),
        secret_access_key: SECRET_KEY.into(),
        ..Default::default()
    });
    let store = location.store(std::time::Duration::from_secs(20)).unwrap();
    for versions in ["vault/older", "vault/latest"] {
        let mut find = Command::new("find");
        let names =
            stdout_of(find.arg(stored.path(versions)).args(["-type", "f", "-printf", "%P\n"]));
        for name in str::from_utf8(&names).unwrap().lines() {
            store.put(name, stored.read(&format!("{versions}/{name}")).into()).unwrap();
        }
    }
    for key in ["former-backup.key", "backup.key"] {
        let repository = Repository::open(&location, stored.text(key).as_bytes(), None).unwrap();
        assert_eq!(repository.lock_s(), 30 * 86_400);
        assert_whole(&stored, &repository);
    }
}
