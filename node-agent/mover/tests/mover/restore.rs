use std::os::unix::fs::MetadataExt;

use bellwether_tracking::restoring::Map;
use bellwether_volume::{Restored, Target};
use prost::Message;

use super::*;

async fn open(site: &Site, choice: v1::BackupChoice) -> Result<(Running, v1::BackupData), Status> {
    let mut running =
        site.start(Job::Read(v1::ReadJob { choice: Some(choice), check_originals: false }));
    let first = data(&mut running).await?;
    Ok((running, first))
}

async fn data(running: &mut Running) -> Result<v1::BackupData, Status> {
    match running.next().await? {
        Output::Data(data) => Ok(data),
        other => panic!("{other:?}"),
    }
}

fn read(file: &str, offset: u64, length: u32) -> Input {
    Input::Read(v1::BackupRead { choice: None, file: file.into(), offset, length })
}

fn web(at_ms: u64) -> v1::BackupChoice {
    v1::BackupChoice { vm: "web".into(), at_ms, ..<_>::default() }
}

#[tokio::test]
async fn a_restored_file_is_sparse_and_has_its_exact_length() {
    let site = Site::new().await;
    let backup = site.back_up_by("full").await;
    assert!(site.path("restored/disk-0").metadata().unwrap().blocks() * 512 < 3 * MIB);
    site.restore(&backup, "kernel", false).await.unwrap();
    assert_eq!(site.read("restored/kernel"), site.read("kernel"));
    assert_fails(site.restore(&backup, "initrd", false).await, Code::NotFound, "initrd");
}

#[tokio::test]
async fn a_restore_of_damaged_data_leaves_no_file() {
    let site = Site::new().await;
    let backup = site.back_up().await;
    site.damage();
    assert_eq!(site.restore(&backup, "disk-0", false).await.unwrap_err().code(), Code::DataLoss);
    assert_eq!(fs::read_dir(site.path("restored")).unwrap().count(), 0);
}

#[tokio::test]
async fn a_read_names_the_damaged_backup_and_the_next_backup_does_not_inherit_it() {
    let site = Site::new().await;
    let backup = site.back_up().await;
    site.damage();
    let (reading, _) = open(&site, web(0)).await.unwrap();
    for offset in [0, 8 * MIB] {
        reading.send(read("disk-0", offset, 1 << 20)).await;
    }
    let file = site.file("restored/disk-0");
    let targets = vec![v1::RestoreTarget { name: "disk-0".into(), file, ..<_>::default() }];
    let restoring =
        site.start(Job::Restore(v1::RestoreJob { backup_id: backup.id.clone(), targets }));
    for mut running in [reading, restoring] {
        let mut named = Vec::new();
        while let Some(output) = running.outputs.recv().await {
            if let Some(Output::Progress(progress)) = output.kind {
                named.extend(progress.damaged.into_iter().map(|it| it.id));
            }
        }
        assert_eq!(named, [backup.id.as_str()]);
        assert_eq!(running.task.await.unwrap().unwrap_err().code(), Code::DataLoss);
    }

    let job = v1::BackupJob { verify_earlier: true, ..site.backup_job() };
    let next = site.run(Job::Backup(job)).await.unwrap().backups.remove(0);
    site.restore(&next, "disk-0", false).await.unwrap();
    assert!(site.read("restored/disk-0") == site.read("disk"));
}

#[tokio::test]
async fn choosing_the_latest_backup_reports_an_unreadable_manifest() {
    let site = Site::new().await;
    site.back_up().await;
    let newest = site.back_up().await;
    let manifest = site.path("repository/backups").join(&newest.id);
    fs::remove_file(&manifest).unwrap();
    fs::write(&manifest, [7; 200]).unwrap();
    let job = v1::ReadJob { choice: Some(web(0)), check_originals: false };
    let mut running = site.start(Job::Read(job));
    let mut named = Vec::new();
    while let Some(Output::Progress(progress)) = running.outputs.recv().await.unwrap().kind {
        named.extend(progress.damaged.into_iter().map(|it| it.id));
    }
    assert_eq!(named, [newest.id]);
}

/// Leaves the partial file of a restore that was interrupted at 4 MiB. Its data is not the backup's, so a test can see
/// what is kept. Another thread had already written further on, where the disk has a hole.
fn interrupt_restore(site: &Site) {
    let target = Target::new(Some(site.dir.path()), &site.path("restored/disk-0")).unwrap();
    let file = Restored::resume(&target, DISK_BYTES, || Ok(())).unwrap().unwrap();
    file.write(0, b"kept").unwrap();
    file.write(5 * MIB, b"discarded").unwrap();
    file.advance(4 * MIB);
    file.interrupt();
}

async fn resume_restore(site: &Site, backup: &v1::Backup) -> Result<v1::BackupProgress, Status> {
    let (name, file) = ("disk-0".into(), site.file("restored/disk-0"));
    let targets = vec![v1::RestoreTarget { name, file, on_demand: false, resumable: true }];
    site.run(Job::Restore(v1::RestoreJob { backup_id: backup.id.clone(), targets })).await
}

#[tokio::test]
async fn an_interrupted_restore_continues_at_its_recorded_offset() {
    let site = Site::new().await;
    let backup = site.back_up().await;
    interrupt_restore(&site);
    let mut expected = site.read("disk");
    expected[..4 << 20].fill(0);
    expected[..4].copy_from_slice(b"kept");
    // The second job finds the file complete.
    for _ in 0..2 {
        let done = resume_restore(&site, &backup).await.unwrap();
        assert_eq!((done.bytes, done.total_bytes), (DISK_BYTES, DISK_BYTES));
        assert!(site.read("restored/disk-0") == expected);
        assert_eq!(fs::read_dir(site.path("restored")).unwrap().count(), 1);
    }
}

#[tokio::test]
async fn a_resumed_restore_trusts_neither_a_torn_offset_nor_damaged_data() {
    let site = Site::new().await;
    let backup = site.back_up().await;
    let tear = || {
        interrupt_restore(&site);
        let torn = format!("{:020} {:020}\n", 4 * MIB, 0);
        fs::write(site.path("restored/disk-0.part.pos"), torn).unwrap();
    };
    tear();
    resume_restore(&site, &backup).await.unwrap();
    assert!(site.read("restored/disk-0") == site.read("disk"));

    fs::remove_file(site.path("restored/disk-0")).unwrap();
    tear();
    site.damage();
    assert_eq!(resume_restore(&site, &backup).await.unwrap_err().code(), Code::DataLoss);
    assert_eq!(fs::read_dir(site.path("restored")).unwrap().count(), 0);
}

#[tokio::test]
async fn an_instant_restore_writes_the_first_block_and_maps_all_other_data() {
    let site = Site::new().await;
    site.restore(&site.back_up().await, "disk-0", true).await.unwrap();
    let map = Map::read(&site.path("restored/disk-0")).unwrap().unwrap();
    let (mut restored, disk) = (site.read("restored/disk-0"), site.read("disk"));
    assert!(!map.missing.any(&(0..CHUNK)) && restored != disk);
    for block in map.missing.blocks_from(0) {
        let block = block.start as usize..block.end.min(DISK_BYTES) as usize;
        restored[block.clone()].copy_from_slice(&disk[block]);
    }
    assert!(restored == disk);
}

#[tokio::test]
async fn reads_are_answered_in_order_until_the_input_ends() {
    let site = Site::new().await;
    let (backup, disk) = (site.back_up().await, site.read("disk"));
    let (mut running, first) = open(&site, web(0)).await.unwrap();
    assert_eq!(first.backup, Some(backup));
    assert_eq!(v1::BackedUpVm::decode(&*first.specification).unwrap().description, "the shop");
    for (offset, length) in [(3, 2 << 20), (MIB, 4096), (DISK_BYTES - 2, 9)] {
        running.send(read("disk-0", offset, length)).await;
    }
    assert!(data(&mut running).await.unwrap().data == disk[3..][..2 << 20]);
    let zeros = v1::BackupData { zero_until: 8 * MIB, ..<_>::default() };
    assert_eq!(data(&mut running).await.unwrap(), zeros);
    assert_eq!(data(&mut running).await.unwrap().data, disk[disk.len() - 2..]);
    running.close().await.unwrap();

    for (request, code) in [
        (read("disk-1", 0, 1), Code::NotFound),
        (read("disk-0", u64::MAX, 1), Code::OutOfRange),
        (read("disk-0", 0, u32::MAX), Code::OutOfRange),
    ] {
        let (mut running, _) = open(&site, web(0)).await.unwrap();
        running.send(request).await;
        assert_eq!(data(&mut running).await.unwrap_err().code(), code);
    }
}

#[tokio::test]
async fn a_backup_is_chosen_by_time_or_by_id() {
    let site = Site::new().await;
    let (older, newer) = (site.back_up().await, site.back_up().await);
    let chosen = async |choice| open(&site, choice).await.map(|(_, first)| first.backup.unwrap());
    assert_eq!(chosen(web(0)).await.unwrap(), newer);
    assert_eq!(chosen(web(newer.at_ms - 1)).await.unwrap(), older);
    assert_fails(chosen(web(1)).await, Code::NotFound, "no backup of VM web from that time");
    let by_id = |vm: &str| v1::BackupChoice { vm: vm.into(), id: older.id.clone(), ..web(0) };
    assert_eq!(chosen(by_id("")).await.unwrap(), older);
    assert_fails(chosen(by_id("db")).await, Code::NotFound, "of VM db");

    let job = v1::BackupJob { begun_ms: 1, ..site.backup_job() };
    let behind = site.run(Job::Backup(job)).await.unwrap().backups.remove(0);
    assert_eq!(chosen(web(0)).await.unwrap(), behind);
    assert_eq!(chosen(web(older.at_ms)).await.unwrap(), older);
}
