//! Tests of individual rules of a replica.

use std::cell::RefCell;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::SystemTime;

use bellwether_claim::DiskLock;
use bellwether_proto::v1;
use bellwether_replica::wire::{Changes, pack_blocks, unpack_blocks};
use bellwether_replica::{Error, Receiver, copy_point, demote, drop_stale_journal, remove};
use bellwether_tracking::{Bitmap, changes_at_rest};

use crate::site::{BLOCK, ID, PAGE, Site, VM, read};

/// A replica with the points 1 to `points`. Point N fills the first page of block N with the byte N.
fn with_points(points: u8) -> (Site, Receiver) {
    let mut site = Site::new(8 * BLOCK);
    let mut receiver = site.open().unwrap();
    for number in 1..=points {
        site.write("disk-0", usize::from(number) * BLOCK, PAGE, number);
        assert_eq!(site.send(&mut receiver), (u64::from(number), 1));
    }
    (site, receiver)
}

fn tracked(site: &Site, token: &str) -> Option<u64> {
    let path = site.path("disk-0");
    let disk = File::open(&path).unwrap();
    let vm = VM.parse().unwrap();
    changes_at_rest(site.storage.path(), vm, 0, &path, &disk, token).ok().map(|it| it.bytes())
}

/// Modifies the replica's disk behind the receiver's back.
fn tamper(site: &Site) {
    let disk = File::options().write(true).open(site.path("disk-0")).unwrap();
    disk.write_all_at(&[0xee; PAGE], 0).unwrap();
    disk.set_modified(SystemTime::UNIX_EPOCH).unwrap();
}

fn demote_job(site: &Site, point: &v1::ReplicaPoint, unreplicated: bool) -> v1::DemoteJob {
    let (replica, point) = (site.replica(), Some(point.clone()));
    v1::DemoteJob { replica, point, unreplicated, now_ms: site.now_ms, ..<_>::default() }
}

#[test]
fn an_interrupted_first_copy_or_backlog_is_not_sent_again() {
    let mut site = Site::new(4 * BLOCK);
    for value in [1, 2] {
        site.write("disk-0", 0, 4 * BLOCK, value);
        let mut receiver = site.open().unwrap();
        let point = site.cut(&receiver.base(0));
        for pages in &site.offer(&mut receiver, &point)[..3] {
            receiver.pages(pages).unwrap();
        }
        drop(receiver);
        assert_eq!(site.send(&mut site.open().unwrap()), (u64::from(value), 1));
        assert!(site.copy(0) == site.files);
    }
}

#[test]
fn a_point_without_changes_extends_the_newest_and_keeps_the_better_consistency() {
    let (mut site, mut receiver) = with_points(2);
    for consistency in ["application", "crash"] {
        site.consistency = consistency;
        assert_eq!(site.send(&mut receiver), (2, 0));
    }
    let choose = |at_ms, frozen| {
        site.points().choose(&v1::PointChoice { at_ms, frozen, ..<_>::default() }).ok()?.summary
    };
    let newest = choose(0, true).unwrap();
    assert_eq!((newest.at_ms, newest.until_ms, &*newest.consistency), (2000, 4000, "application"));
    assert_eq!(choose(1999, false).unwrap().number, 1);
    assert_eq!((choose(999, false), choose(1999, true)), (None, None));
    let base = receiver.base(4500);
    assert_eq!((base.age_ms, &*base.files[0].token), (500, "at-4000"));
}

#[test]
fn a_clock_that_goes_back_keeps_the_points_in_order_and_their_dates_selectable() {
    let (mut site, mut receiver) = with_points(3);
    assert_eq!(receiver.base(100).age_ms, u64::MAX, "a point from the future has an unknown age");
    site.write("disk-0", 0, PAGE, 9);
    site.stage(&mut receiver, 0);
    site.now_ms = 500;
    site.commit(&mut receiver);
    receiver.apply().unwrap();
    let chosen = |at_ms| site.points().choose(&v1::PointChoice { at_ms, ..<_>::default() });
    assert_eq!([0, 2500].map(|at_ms| chosen(at_ms).unwrap().number), [4, 2]);
}

#[test]
fn a_copy_is_exact_while_points_arrive_and_postpones_their_trimming() {
    let (mut site, receiver) = with_points(3);
    drop(receiver);
    site.journal_s = 1;
    let (job, wanted, receiver) = (site.copy_job(1), site.copy(1), site.open().unwrap());
    let ends = RefCell::new((site, receiver));
    let overwrite = |value| {
        let (site, receiver) = &mut *ends.borrow_mut();
        site.write("disk-0", 0, 8 * BLOCK, value);
        site.send(receiver);
    };
    // The progress callback runs between two chunks of the copy. A reflink copies everything at once, so then the
    // callback does not run.
    let copied = copy_point(&job, &|_| {
        overwrite(7);
        Ok(())
    });
    assert!(read(&copied.unwrap()) == wanted);
    overwrite(8);
    assert_eq!(ends.borrow().0.numbers().len(), 1);
}

#[test]
fn a_leader_whose_clock_is_ahead_expires_no_point_early() {
    let (mut site, receiver) = with_points(3);
    drop(receiver);
    site.now_ms += 30 * 86_400_000;
    let send = |site: &mut Site, value| {
        let job = v1::ReceiveJob {
            replica: site.replica(),
            journal_s: 10,
            journal_bytes: site.journal_bytes,
            now_ms: site.now_ms,
            ..<_>::default()
        };
        site.write("disk-0", 0, PAGE, value);
        site.send(&mut Receiver::open(&job).unwrap());
    };
    send(&mut site, 4);
    send(&mut site, 5);
    assert_eq!(site.numbers(), [1, 2, 3, 4, 5]);
    site.now_ms += 20_000;
    send(&mut site, 6);
    assert_eq!(site.numbers(), [6]);
}

#[test]
fn an_apply_interrupted_halfway_is_repeated() {
    let (mut site, mut receiver) = with_points(1);
    let first = site.files.clone();
    site.write("disk-0", 0, 9 * BLOCK, 5);
    site.stage(&mut receiver, 0);
    site.commit(&mut receiver);
    let committed =
        ["record.0", "record.1", "staging"].map(|it| (it, fs::read(site.path(it)).unwrap()));
    receiver.apply().unwrap();
    drop(receiver);
    // Simulate a crash during the apply: the undo data became durable, but the replica's updated record and the disk's
    // first page did not.
    for (name, contents) in committed {
        fs::write(site.path(name), contents).unwrap();
    }
    File::options()
        .write(true)
        .open(site.path("disk-0"))
        .unwrap()
        .write_all_at(&[0; PAGE], 0)
        .unwrap();
    assert!(site.copy(1) == first && site.copy(2) == site.files);
    assert_eq!(site.open().unwrap().base(0).files[0].token, "at-2000");
    assert!(
        fs::read(site.path("disk-0")).unwrap() == site.files["disk-0"] && site.copy(1) == first
    );
}

#[test]
fn an_externally_modified_replica_disk_is_resynced_and_loses_its_older_points() {
    let (mut site, receiver) = with_points(3);
    drop(receiver);
    tamper(&site);
    assert_eq!(site.numbers(), [3]);
    assert!(matches!(copy_point(&site.copy_job(3), &|_| Ok(())), Err(Error::Refused(_))));
    let mut receiver = site.open().unwrap();
    assert_eq!(receiver.base(0).files[0].token, "");
    assert_eq!(site.send(&mut receiver), (4, 1));
    assert!(site.numbers() == [4] && site.copy(4) == site.files);
}

#[test]
fn a_damaged_journal_fails_a_promotion_before_it_changes_anything() {
    let (mut site, receiver) = with_points(3);
    drop(receiver);
    let file = File::options().write(true).open(site.path("journal/1.point")).unwrap();
    file.set_len(file.metadata().unwrap().len() - 1).unwrap();
    site.generation = 2;
    assert!(matches!(site.promote(1), Err(Error::Damaged(_))));
    assert!(read(&site.promote(0).unwrap()) == site.files);
}

#[test]
fn promotion_starts_change_tracking_refuses_the_old_generation_and_is_idempotent() {
    let (mut site, receiver) = with_points(3);
    let disk = DiskLock::open(&site.path("disk-0"), false, 0).unwrap();
    let lock = || DiskLock::acquire(&disk, "disk-0".as_ref(), false, None);
    assert!(lock().is_err());
    drop(receiver);
    site.generation = 2;
    let point = site.promote(2).unwrap();
    assert_eq!((&*point.vms[0].files[0].token, tracked(&site, "base-2")), ("at-2000", Some(0)));
    let _vmm = lock().unwrap();
    assert_eq!(site.promote(2).unwrap(), point);
    assert!(site.numbers().is_empty());
    site.generation = 1;
    assert!(matches!(site.open(), Err(Error::Refused(_))));
    let refusal = site.points().choose(&<_>::default()).unwrap_err().to_string();
    assert!(refusal.contains("already taken") && refusal.ends_with("disk-0"), "{refusal}");
    let files = vec![site.file("disk-0")];
    remove(&v1::RemoveReplicaJob { replica: site.replica(), files, number: 0 }).unwrap();
    assert!(site.path("disk-0").exists());
}

#[test]
fn a_switchover_can_be_aborted_or_accepted_and_reversed() {
    let (mut site, mut receiver) = with_points(2);
    let finish = |site: &mut Site, mut receiver: Receiver, attempt| {
        site.stage(&mut receiver, attempt);
        let point = site.commit(&mut receiver);
        receiver.apply().unwrap();
        receiver.begin_tracking(&point).unwrap();
        point
    };
    finish(&mut site, receiver, 1);
    receiver = site.open().unwrap();
    site.write("disk-0", 0, PAGE, 9);
    let point = finish(&mut site, receiver, 2);
    assert_eq!((site.numbers(), tracked(&site, "base-2")), (vec![1, 2, 3], Some(0)));

    // Simulate that the VM now runs at this site and writes to its disk. The journal is then out of date, so no point
    // may be listed, even before `drop_stale_journal` has run.
    tamper(&site);
    site.write("disk-0", 0, PAGE, 0xee);
    for generation in [2, 3] {
        site.generation = generation;
        assert!(site.numbers().is_empty());
    }
    drop_stale_journal(site.storage.path(), ID, 2).unwrap();
    assert_eq!(fs::read_dir(site.path("journal")).unwrap().count(), 0);

    for _ in 0..2 {
        demote(&demote_job(&site, &point, false), &|_| Ok(())).unwrap();
    }
    drop_stale_journal(site.storage.path(), ID, 2).unwrap();
    assert!(site.numbers() == [4] && site.copy(4) == site.files);
    assert_eq!(site.open().unwrap().base(0).files[0].token, "base-3");
    assert_eq!(fs::read_dir(site.storage.path().join("claims")).unwrap().count(), 0);
}

#[test]
fn unreplicated_writes_are_kept_until_they_are_deleted() {
    let (mut site, receiver) = with_points(1);
    drop(receiver);
    site.generation = 2;
    let point = site.promote(0).unwrap();
    // Changed-block tracking also records the growth of a disk while no VMM runs.
    let disk = bellwether_volume::Target::new(None, &site.path("disk-0")).unwrap();
    bellwether_volume::grow(&disk, 10 * BLOCK as u64, Some(site.storage.path()), None).unwrap();
    let unreplicated = read(&point);
    (site.generation, site.journal_bytes) = (3, 0);
    let mut job = demote_job(&site, &point, true);
    job.base_tokens.insert(format!("{VM}/disk-0"), "base-2".into());
    demote(&job, &|_| Ok(())).unwrap();

    let mut receiver = site.open().unwrap();
    let base = receiver.base(0);
    assert_eq!((base.has_point, &*base.files[0].token), (false, "base-3"));
    assert_eq!(unpack_blocks(&base.files[0].also, 1 << 30).unwrap().bytes(), 2 * BLOCK as u64);
    site.tracking.insert(("base-3".into(), "disk-0".into()), Bitmap::new(BLOCK as u64));
    for value in [6, 7] {
        site.write("disk-0", 0, PAGE, value);
        site.send(&mut receiver);
    }
    assert!(receiver.base(0).files[0].also.is_empty());
    assert!(site.numbers() == [2, 4] && site.copy(2) == unreplicated && site.copy(4) == site.files);

    let job = v1::RemoveReplicaJob { replica: site.replica(), files: Vec::new(), number: 2 };
    remove(&job).unwrap();
    assert!(matches!(remove(&job), Err(Error::NotFound(_))));
    assert_eq!(fs::read_dir(site.path("kept")).unwrap().count(), 0);
}

#[test]
fn an_existing_local_file_is_reused_while_it_matches_and_is_never_written() {
    let (mut site, mut receiver) = with_points(1);
    site.original = site.path("kernel").display().to_string();
    fs::write(&site.original, "old").unwrap();
    site.replace("kernel", Some(b"old".to_vec()));
    assert_eq!(site.send(&mut receiver), (2, 0));
    let before = site.files.clone();
    site.replace("kernel", Some(b"new".to_vec()));
    assert_eq!([site.send(&mut receiver), site.send(&mut receiver)], [(3, 1), (3, 0)]);
    assert_eq!(fs::read(&site.original).unwrap(), b"old");
    assert!(site.copy(2) == before && site.copy(3) == site.files);
}

#[test]
fn invalid_or_out_of_order_frames_are_refused() {
    let (mut site, mut receiver) = with_points(1);
    site.write("disk-0", 0, PAGE, 2);
    let point = site.cut(&receiver.base(0));
    let spoilers: [fn(&mut v1::ReplicaVm); 6] = [
        |vm| vm.vm_id = "../x".into(),
        |vm| vm.files[0].name = "a/b".into(),
        |vm| vm.files[0].slot = Some(99),
        |vm| vm.files[0].bytes = u64::MAX,
        |vm| vm.files[0].candidates = vec![1, 2, 3],
        |vm| vm.files.extend_from_within(..),
    ];
    for spoil in spoilers {
        let mut point = point.clone();
        spoil(&mut point.vms[0]);
        assert!(matches!(receiver.begin(point), Err(Error::Invalid(_))));
    }
    let pages = |name, offset: usize, bytes: usize| {
        let mut changes = Changes::default();
        changes.push(offset as u64, &vec![1; bytes]);
        changes.pack(VM, name).unwrap()
    };
    assert!(receiver.pages(&pages("disk-0", 0, PAGE)).is_err());
    assert!(receiver.commit(&v1::PointEnd::default()).is_err());
    receiver.begin(point.clone()).unwrap();
    assert!(receiver.pages(&pages("disk-1", 0, PAGE)).is_err());
    assert!(receiver.pages(&pages("disk-0", BLOCK, PAGE)).is_err());
    receiver.pages(&pages("disk-0", 0, BLOCK)).unwrap();
    assert!(receiver.pages(&pages("disk-0", 0, PAGE)).is_err());

    // If the file moves to another path, the blocks that changed since the last point are not enough to build it there.
    let mut moved = point;
    moved.vms[0].files[0].file = Some(site.file("elsewhere"));
    moved.vms[0].files[0].candidates = pack_blocks(&Bitmap::new(BLOCK as u64), 0).unwrap();
    assert!(matches!(receiver.begin(moved), Err(Error::Refused(_))));
    drop(receiver);
    assert_eq!(site.open().unwrap().base(0).files[0].token, "");
}

#[test]
fn a_removal_deletes_only_the_replicas_own_files() {
    let (mut site, mut receiver) = with_points(1);
    for contents in [Some(vec![1; PAGE]), None] {
        site.replace("disk-1", contents);
        site.send(&mut receiver);
    }
    drop(receiver);
    fs::write(site.path("other"), "").unwrap();
    let files = vec![site.file("disk-0")];
    for _ in 0..2 {
        remove(&v1::RemoveReplicaJob { replica: site.replica(), files: files.clone(), number: 0 })
            .unwrap();
    }
    let left = fs::read_dir(site.path("")).unwrap().map(|it| it.unwrap().file_name());
    assert_eq!(left.collect::<Vec<_>>(), ["other"]);
}
