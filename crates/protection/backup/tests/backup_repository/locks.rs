//! Locked repositories, on MinIO.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use bellwether_backup::{ErrorKind, Location, Manifest, Progress, Repository, Result, S3Location};
use bellwether_test_support::wait::retry_every;

use crate::keys::NEW_KEY;
use crate::s3::{Fault, Server, proxy};
use crate::support::*;

fn start() -> Server {
    let mut server = Server::start(false);
    server.location.url = server.minio.locked_bucket().unwrap();
    server
}

pub fn add(location: &S3Location, lock_s: u32, key: &[u8]) -> Result<Repository> {
    let location = Location::S3(S3Location { lock_s, ..location.clone() });
    Ok(Repository::open_or_create(&location, key)?.0.with_tuning(PATIENT))
}

pub fn until(what: &str, test: impl Fn() -> bool) {
    retry_every(Duration::from_millis(500), what, Duration::from_secs(90), || {
        Ok(test().then_some(()))
    })
    .unwrap();
}

#[test]
#[ignore = "needs the S3 server MinIO"]
fn locked_backups_survive_the_deletion_and_overwriting_of_everything() {
    let server = start();
    let (brief, lasting) =
        (add(&server.location, 8, KEY).unwrap(), add(&server.location, 3600, KEY).unwrap());
    // The later backups reuse packs whose first lock ends before the attack.
    let first = back_up(&brief, "first", &disk(1..=8)).unwrap();
    let disks = [disk(1..=9), disk(5..=12)];
    let backups = disks.each_ref().map(|it| back_up(&lasting, "web", it).unwrap());
    assert!(backups[0].stored_bytes < 2 * CHUNK && lasting.delete(&backups[0].id).is_err());
    until("the first lock to end", || brief.locked_until(&first.id).unwrap().is_none());
    lasting.add_key(NEW_KEY).unwrap();
    assert!(add(&server.location, 0, NEW_KEY).unwrap().remove_other_keys().unwrap().is_some());
    server.minio.wreck().unwrap();

    for key in [KEY, NEW_KEY] {
        let found = add(&server.location, 0, key).unwrap();
        assert_eq!((found.id(), found.lock_s()), (lasting.id(), 8));
        let listing = found.list().unwrap();
        assert!(
            listing.backups.len() == 2 && backups.iter().all(|it| listing.backups.contains(it))
        );
        listing.unreadable.iter().for_each(|it| found.delete(&it.id).unwrap());
        prune(&found);
        for (backup, data) in backups.iter().zip(&disks) {
            assert_restores(&found, &found.manifest(&backup.id).unwrap(), data);
        }
    }
    assert_eq!(add(&server.location, 0, &[9; 32]).err().unwrap().kind(), ErrorKind::WrongKey);
    let found = add(&server.location, 600, KEY).unwrap();
    assert_restores(&found, &back_up(&found, "after", &disks[1]).unwrap(), &disks[1]);
}

#[test]
#[ignore = "needs the S3 server MinIO"]
fn a_prune_frees_space_and_old_keys_once_their_locks_have_ended() {
    let server = start();
    let old = add(&server.location, 8, KEY).unwrap();
    let expiring = back_up(&old, "old", &disk(1..=8)).unwrap();
    old.add_key(NEW_KEY).unwrap();
    let new = add(&server.location, 3600, NEW_KEY).unwrap();
    assert!(new.add_key(KEY).is_err());
    // This leaves packs that are locked, and that no backup uses.
    drop(upload(&new, &disk([20])).unwrap());
    let kept = back_up(&new, "new", &disk([30])).unwrap();
    assert_eq!(prune(&new).freed_bytes, 0);
    until("the lock to end", || new.locked_until(&expiring.id).unwrap().is_none());
    new.delete(&expiring.id).unwrap();
    assert_eq!(prune(&new).freed_bytes / CHUNK, 8);
    let versions = server.minio.versions().unwrap();
    assert_eq!(versions.iter().filter(|(key, _)| key.starts_with("packs/")).count(), 2);
    assert_restores(&new, &kept, &disk([30]));
    assert_eq!(add(&server.location, 0, KEY).err().unwrap().kind(), ErrorKind::WrongKey);
}

#[test]
#[ignore = "needs the S3 server MinIO"]
fn a_place_that_would_not_lock_is_refused() {
    let server = start();
    let refused = |location: S3Location, words: &str| {
        let error = add(&location, 60, KEY).err().unwrap().to_string();
        assert!(error.contains(words), "{error}");
    };
    let at = |path: &str| S3Location {
        url: format!("{}/{path}", server.minio.url),
        ..server.location.clone()
    };
    refused(at("bucket"), "Object Lock enabled");
    add(&at("locked/plain"), 0, KEY).unwrap();
    refused(at("locked/plain"), "created without a lock");
    let ignoring = proxy(Some(server.address), |head| {
        if head.starts_with("PUT") && head.contains("retention") {
            Fault::Answer("")
        } else {
            Fault::None
        }
    });
    refused(
        S3Location { url: ignoring.url.replace("bucket", "locked"), ..ignoring },
        "does not enforce",
    );
    add(&at("locked/some/prefix"), 60, KEY).unwrap();

    // The first version whose lock is read has none. Ceph's RGW has a code of its own for that.
    let mut is_first = true;
    let rgw = proxy(Some(server.address), move |head| {
        if head.starts_with("GET") && head.contains("retention=") && std::mem::take(&mut is_first) {
            Fault::Refuse(404, "ObjectLockConfigurationNotFoundError")
        } else {
            Fault::None
        }
    });
    add(&S3Location { url: rgw.url.replace("bucket/some", "locked/rgw"), ..rgw }, 60, KEY).unwrap();
}

#[test]
#[ignore = "needs the S3 server MinIO"]
fn a_download_cap_that_begins_at_any_read_is_no_damage() {
    let server = start();
    let reads_left = Arc::new(AtomicUsize::new(usize::MAX));
    let left = reads_left.clone();
    let capped = proxy(Some(server.address), move |head| {
        let is_download = head.starts_with("GET /locked/") && !head.contains("retention=");
        if is_download && left.try_update(SeqCst, SeqCst, |it| it.checked_sub(1)).is_err() {
            Fault::Refuse(403, "AccessDenied")
        } else {
            Fault::None
        }
    });
    let location = S3Location { url: capped.url.replace("bucket", "locked"), ..capped };
    let repository = add(&location, 3600, KEY).unwrap();
    back_up(&repository, "web", &disk(1..=2)).unwrap();
    for allowed in 0.. {
        reads_left.store(allowed, SeqCst);
        let verified = repository.list().and_then(|listing| {
            assert_eq!(listing.unreadable, []);
            repository.verify(&listing.backups, &Progress::default())
        });
        match verified {
            Err(error) => assert_eq!(error.kind(), ErrorKind::Denied, "{error}"),
            Ok(verified) => {
                assert!(allowed > 3 && verified.damaged.is_empty() && verified.notes.is_empty());
                break;
            }
        }
    }
    assert!(!server.minio.versions().unwrap().iter().any(|(key, _)| key.contains("condemned/")));
    reads_left.store(0, SeqCst);
    assert_eq!(add(&location, 3600, KEY).err().unwrap().kind(), ErrorKind::Denied);
}

#[test]
#[ignore = "needs the S3 server MinIO"]
fn forgeries_by_a_holder_of_the_key_hide_no_backup() {
    let server = start();
    let real = add(&server.location, 3600, KEY).unwrap();
    let backup = back_up(&real, "web", &disk(1..=3)).unwrap();
    let name = format!("backups/{}", backup.id);
    real.put_sealed(&name, &[]).unwrap();
    let other =
        S3Location { url: format!("{}/other", server.location.url), ..server.location.clone() };
    add(&other, 3600, KEY).unwrap();
    for (from, to) in [(&*name, "forged"), ("forged", &name), ("other/config", "config")] {
        server.minio.plant(from, to).unwrap();
    }
    assert!(add(&server.location, 0, KEY).err().unwrap().to_string().contains(real.id()));
    let found =
        Repository::discover(&Location::S3(server.location.clone()), KEY, Some(real.id())).unwrap();
    assert_eq!(found.manifest(&backup.id).unwrap(), backup);
    assert_restores(&found, &backup, &disk(1..=3));
}

#[test]
#[ignore = "needs the S3 server MinIO"]
fn a_listing_of_versions_continues_beyond_its_first_page() {
    let server = start();
    let location = S3Location {
        lock_s: 60,
        url: format!("{}/a b+c", server.location.url),
        ..server.location.clone()
    };
    let store = Location::S3(location).store(Duration::from_secs(20)).unwrap();
    (0..1020).for_each(|n| store.put(&format!("packs/{}", n / 3), "x".into()).unwrap());
    assert_eq!(store.list("packs").unwrap().len(), 340);
    store.put("index/01", "x".into()).unwrap();
    assert_eq!(store.list("index").unwrap()[0].name, "01");
    assert!(
        (0..340).all(|n| store.get_each(&format!("packs/{n}"), Some(0..0)).unwrap().count() == 3)
    );
}

#[test]
#[ignore = "needs the S3 server MinIO"]
fn a_locked_backup_with_a_future_date_does_not_outrank_a_later_one() {
    let server = start();
    let repository = add(&server.location, 3600, KEY).unwrap();
    let store = |at_ms: u64| {
        let new = Manifest { at_ms, ..manifest("web") };
        upload(&repository, &disk([1])).unwrap().commit(new).unwrap().id
    };
    let year_2200_ms = 7_258_118_400_000;
    let ids = [store(year_2200_ms), store(1_000)];
    assert!(repository.list().unwrap().backups.iter().map(|it| &it.id).eq(&ids));
}
