//! Creating and opening repositories.

use std::fs;

use bellwether_backup::{ErrorKind, Location, Repository, Result, S3Location};
use tempfile::TempDir;

use crate::support::*;

fn kind<T>(result: Result<T>) -> Option<ErrorKind> {
    result.err().map(|error| error.kind())
}

#[test]
fn a_repository_opens_only_with_its_key_and_its_id() {
    let (directory, repository) = in_directory();
    let place = at(directory.path());
    let (again, created) = Repository::open_or_create(&place, KEY).unwrap();
    assert_eq!((again.id(), created), (repository.id(), false));
    assert_eq!(kind(Repository::open(&place, KEY, Some(repository.id()))), None);
    assert_eq!(kind(Repository::open(&place, KEY, Some("0123"))), Some(ErrorKind::NotFound));
    assert_eq!(kind(Repository::open(&place, &[7; 32], None)), Some(ErrorKind::WrongKey));
    assert_eq!(kind(Repository::open_or_create(&place, &[7; 32])), Some(ErrorKind::WrongKey));
    for length in [0, 15, 65_537] {
        assert_eq!(
            kind(Repository::open(&place, &vec![7; length], None)),
            Some(ErrorKind::Invalid)
        );
    }
}

#[test]
fn a_damaged_config_is_not_reported_as_a_wrong_key_and_its_copy_repairs_it() {
    let (directory, _) = in_directory();
    let [config, copy] = ["config", "config.copy"].map(|name| directory.path().join(name));
    flip_bit(&config, 40);
    let repository = Repository::open(&at(directory.path()), KEY, None).unwrap();
    assert!(verify(&repository).1[0].contains("restored from its copy"));
    assert_eq!(fs::read(&config).unwrap(), fs::read(&copy).unwrap());

    for offset in [0, 8, 40, 100, 143] {
        [&config, &copy].iter().for_each(|file| flip_bit(file, offset));
        let opened = Repository::open_or_create(&at(directory.path()), KEY);
        assert_eq!(kind(opened), Some(ErrorKind::Damaged), "{offset}");
        [&config, &copy].iter().for_each(|file| flip_bit(file, offset));
    }
}

#[test]
fn a_newer_repository_format_is_refused_with_its_version_number() {
    let directory = TempDir::new().unwrap();
    let mut record = b"BWBACKUP\x03\0\0\0 and whatever follows".to_vec();
    record.extend(blake3::hash(&record).as_bytes());
    fs::write(directory.path().join("config"), record).unwrap();
    let error = Repository::open(&at(directory.path()), KEY, None).err().unwrap();
    assert!(error.to_string().contains("format 3"), "{error}");
}

#[test]
fn a_repository_is_created_only_in_an_empty_directory() {
    let directory = TempDir::new().unwrap();
    let (place, missing) = (at(directory.path()), directory.path().join("missing"));
    assert_eq!(kind(Repository::open(&place, KEY, None)), Some(ErrorKind::NotFound));
    assert_eq!(kind(Repository::open_or_create(&at(&missing), KEY)), Some(ErrorKind::Unreachable));
    assert!(files(&directory, "").is_empty());

    fs::write(directory.path().join("notes.txt"), "mine").unwrap();
    assert_eq!(kind(Repository::open_or_create(&place, KEY)), Some(ErrorKind::Invalid));
    fs::remove_file(directory.path().join("notes.txt")).unwrap();
    for name in ["lost+found", "#recycle", "@eaDir"] {
        fs::create_dir(directory.path().join(name)).unwrap();
    }
    assert_eq!(kind(Repository::open_or_create(&place, KEY)), None);
}

#[test]
fn nothing_is_written_to_the_mount_point_of_an_unmounted_repository() {
    let (directory, repository) = in_directory();
    let backup = back_up(&repository, "web", &disk([1])).unwrap();
    let writer = upload(&repository, &disk([2])).unwrap();
    let elsewhere = TempDir::new().unwrap();
    fs::rename(directory.path(), elsewhere.path()).unwrap();
    fs::create_dir(directory.path()).unwrap();

    let unreachable = Some(ErrorKind::Unreachable);
    assert_eq!(kind(writer.commit(manifest("web"))), unreachable);
    assert_eq!(kind(repository.writer(None)), unreachable);
    assert_eq!(kind(repository.list()), unreachable);
    assert_eq!(kind(restore(&repository, &backup)), unreachable);
    assert!(files(&directory, "").is_empty());
}

#[test]
fn bad_s3_settings_are_refused_without_quoting_secrets() {
    let good = S3Location {
        url: "http://127.0.0.1:1/bucket".into(),
        access_key_id: "hidden-id".into(),
        secret_access_key: "hidden-secret".into(),
        ..Default::default()
    };
    let urls = [
        "127.0.0.1/bucket",
        "ftp://127.0.0.1/bucket",
        "http://127.0.0.1",
        "http://127.0.0.1/",
        "http://127.0.0.1:99999/bucket",
        "http://me:hidden@127.0.0.1/bucket",
        "http://127.0.0.1/bucket?hidden",
        "http://127.0.0.1/bucket/../other",
    ];
    let mut bad = Vec::from(urls.map(|url| S3Location { url: url.into(), ..good.clone() }));
    bad.push(S3Location { access_key_id: String::new(), ..good.clone() });
    bad.push(S3Location { secret_access_key: String::new(), ..good.clone() });
    bad.push(S3Location { region: "a/b".into(), ..good.clone() });
    bad.push(S3Location { ca_pem: "no certificate".into(), ..good.clone() });
    for location in bad {
        // `store` only validates the location. It sends no request to the server.
        let (url, location) = (location.url.clone(), Location::S3(location));
        let error = location.store(TUNING.writer_timeout).err().expect(&url);
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(!format!("{error} {location:?}").contains("hidden"), "{error}");
    }
}
