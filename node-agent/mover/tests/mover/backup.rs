use bellwether_backup::{Location, Repository};
use bellwether_claim::claim_path;
use bellwether_tracking::{Owner, Tracker};
use bellwether_volume::{Target, grow};
use rustix::fs::{FallocateFlags, fallocate};

use super::*;

const DATA_BYTES: u64 = 2 * MIB + 512;

/// Imitates a backup of the running VM: starts changed-block tracking on the disk, and commits a backup of zeros with
/// the tracking token.
fn begin_tracking(site: &Site, tracked_runs: u32) -> Tracker {
    site.disk().set_len(0).and_then(|()| site.disk().set_len(DISK_BYTES)).unwrap();
    let tracker = Tracker::new(site.path("disk"), 0);
    let claim = claim_path(site.dir.path(), VM_ID.parse().unwrap());
    tracker.set_owner(Owner { claim, epoch: 1, previous_epoch: None });
    let token = tracker.cut(&site.disk(), DISK_BYTES, "main", None).token;
    let location = Location::Directory(site.path("repository"));
    let mut writer = Repository::open(&location, &[7; 32], None).unwrap().writer(None).unwrap();
    writer.start_file("disk-0", DISK_BYTES, None).unwrap();
    writer.finish().unwrap();
    let name = "disk-0".into();
    let files = vec![bellwether_backup::BackupFile { name, token, tracked_runs, ..<_>::default() }];
    let manifest = bellwether_backup::Manifest { vm_id: VM_ID.into(), files, ..<_>::default() };
    writer.commit(manifest).unwrap();
    tracker
}

/// Simulates a guest write that changed-block tracking records, followed by a stop of the VM.
fn guest_writes(site: &Site, tracker: &Tracker, offset: u64, data: &[u8]) {
    assert!(tracker.note(&site.disk(), DISK_BYTES, &(offset..offset + data.len() as u64)));
    site.write(offset, data);
    tracker.settle(&site.disk());
}

fn discard(site: &Site, offset: u64) {
    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    fallocate(site.disk(), punch, offset, MIB).unwrap();
}

#[tokio::test]
async fn only_data_is_read_and_only_changes_are_stored() {
    let site = Site::new().await;
    let first = site.back_up_by("full").await;
    assert_eq!((first.consistency.as_str(), first.read_bytes), ("stopped", DATA_BYTES + 1001));
    assert!(first.stored_bytes > 2 * MIB && (HOUR_MS..2 * HOUR_MS).contains(&first.at_ms));
    assert_eq!(site.back_up_by("unchanged").await.read_bytes, 0);

    discard(&site, 8 * MIB);
    site.write(5, b"changed");
    let compared = site.back_up_by("compared").await;
    assert!(compared.files[0].method_note.contains("not being tracked"), "{compared:?}");
    assert!(compared.stored_bytes < 2 * CHUNK && compared.files[1].method == "unchanged");

    site.disk().set_len(MIB - 512).unwrap();
    site.back_up_by("compared").await;
    let job = v1::BackupJob { compare: true, ..site.backup_job() };
    let forced = site.run(Job::Backup(job)).await.unwrap();
    assert_eq!(forced.backups[0].read_bytes, MIB - 512 + 1001);
    assert_eq!((forced.bytes, forced.total_bytes), (MIB - 512 + 1001, MIB - 512 + 1001));
}

#[tokio::test]
async fn tracking_is_used_until_something_else_writes_the_disk() {
    let site = Site::new().await;
    let tracker = begin_tracking(&site, 0);
    guest_writes(&site, &tracker, CHUNK - 1, b"two chunks");
    assert_eq!(site.back_up_by("tracked").await.read_bytes, 2 * CHUNK + 1001);
    site.back_up_by("unchanged").await;

    assert!(tracker.note(&site.disk(), DISK_BYTES, &(0..MIB)));
    discard(&site, 0);
    guest_writes(&site, &tracker, DISK_BYTES - 3, b"end");
    assert_eq!(site.back_up_by("tracked").await.read_bytes, 512);

    let disk = Target::new(None, &site.path("disk")).unwrap();
    grow(&disk, 20 * MIB, Some(site.dir.path()), None).unwrap();
    site.back_up_by("tracked").await;

    site.write(3 * MIB, b"edited");
    let compared = site.back_up_by("compared").await;
    assert!(compared.files[0].method_note.contains("was modified"), "{compared:?}");
}

#[tokio::test]
async fn every_thirtieth_backup_compares_the_disk_and_finds_untracked_changes() {
    let site = Site::new().await;
    let tracker = begin_tracking(&site, 28);
    site.write(9 * MIB, b"missed");
    guest_writes(&site, &tracker, 0, b"seen");
    assert_eq!(site.back_up().await.files[0].method, "tracked");

    let scrub = site.run(Job::Backup(site.backup_job())).await.unwrap();
    assert_eq!(scrub.backups[0].files[0].method, "compared");
    assert!(scrub.notes[0].contains("missed changes in 1 blocks of disk-0"), "{scrub:?}");
    guest_writes(&site, &tracker, 0, b"again");
    site.back_up_by("tracked").await;
}

#[tokio::test]
async fn a_backup_cancelled_at_any_stage_leaves_no_backup() {
    use BackupStage::{Cut, Frozen, Prepared, Uploaded};
    let site = Site::new().await;
    for stage in [Prepared, Frozen, Cut, Uploaded] {
        let mut running = site.start(Job::Backup(site.backup_job()));
        running.pass_until(stage).await;
        assert_fails(running.close().await, Code::Cancelled, "cancelled");
    }
    assert_eq!(site.list("").await, []);
    site.back_up_by("full").await;
}

#[tokio::test]
async fn a_disk_that_changes_or_lacks_blocks_is_not_backed_up() {
    let site = Site::new().await;
    let mut running = site.start(Job::Backup(site.backup_job()));
    running.pass_until(BackupStage::Cut).await;
    site.write(0, b"late");
    running.send(Input::Proceed(BackupStage::Cut.into())).await;
    assert_fails(running.finish().await, Code::Aborted, "was modified");

    fs::write(site.path("disk.restoring"), "").unwrap();
    let refused = site.run(Job::Backup(site.backup_job())).await;
    assert_fails(refused, Code::FailedPrecondition, "still being restored");
    assert_eq!(site.list("").await, []);
}

#[tokio::test]
async fn a_vmm_that_is_gone_or_too_old_is_reported() {
    let site = Site::new().await;
    let start = || {
        let runner = Some(v1::RunnerRef { vm_id: VM_ID.into() });
        let job = site.job(Job::Backup(v1::BackupJob { runner, ..site.backup_job() }));
        Running::start(v1::MoverJob { vmm_socket: site.path("vmm").display().to_string(), ..job })
    };
    assert_fails(start().finish().await, Code::Aborted, "VMM was lost");

    let listener = tokio::net::UnixListener::bind(site.path("vmm")).unwrap();
    let server = tonic::transport::Server::builder().add_routes(<_>::default());
    tokio::spawn(
        server.serve_with_incoming(tokio_stream::wrappers::UnixListenerStream::new(listener)),
    );
    assert_fails(start().finish().await, Code::FailedPrecondition, "migrate or restart");
}
