//! Saved memory resumes only on the disk files that it was saved with.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bellwether_proto::v1::{LoadRequest, StateFile};
use tempfile::tempdir;
use tonic::Code;

use crate::common::{Config, Vmm, assert_refused, disk};

const BYTES: u64 = 8 << 20;

/// Saves a guest that has written to its disk, and ends its VMM.
async fn saved(directory: &Path, config: &Config) -> StateFile {
    let mut source = Vmm::running(directory, config, 1).await;
    source.console().await.wait_for("journal 2").await;
    let file = source.save(directory, 1).await.unwrap().file.unwrap();
    source.stop().await;
    file
}

fn replace_by_copy(path: &Path) {
    let copy: PathBuf = path.with_extension("copy");
    fs::copy(path, &copy).unwrap();
    fs::rename(copy, path).unwrap();
}

/// In a migration, the source releases its disk locks after the destination has loaded the state but before the
/// destination starts. Another process could write to the disk in that gap.
#[tokio::test]
async fn a_write_between_load_and_start_is_noticed() {
    let directory = tempdir().unwrap();
    let path = disk(directory.path(), "disk.raw", BYTES);
    let config = Config::new().with_disk(&path);
    let file = saved(directory.path(), &config).await;
    let mut target = Vmm::created(directory.path(), &config).await;
    target.load(&file).await.unwrap();
    File::options().write(true).open(&path).unwrap().write_all_at(b"x", BYTES - 1).unwrap();
    assert_refused(target.start(2).await, Code::DataLoss, &["disk.raw", "was written"]);
    let status = target.status().await;
    assert_eq!((status.vcpu_exits, status.locked), (0, false));
}

#[tokio::test]
async fn a_disk_deleted_during_the_save_is_noticed() {
    let directory = tempdir().unwrap();
    let path = disk(directory.path(), "disk.raw", BYTES);
    let states = directory.path().join("states");
    fs::create_dir(&states).unwrap();
    let mut vmm = Vmm::running(directory.path(), &Config::new().with_disk(&path), 1).await;
    vmm.console().await.wait_for("journal 2").await;
    // Delete the disk as soon as the state file appears, which is after the save's first check of the disks.
    let watched = states.clone();
    let remover = std::thread::spawn(move || {
        while fs::read_dir(&watched).unwrap().next().is_none() {
            std::thread::yield_now();
        }
        fs::remove_file(path).unwrap();
    });
    assert_refused(vmm.save(&states, 1).await, Code::FailedPrecondition, &["is gone"]);
    remover.join().unwrap();
    assert_eq!(fs::read_dir(&states).unwrap().count(), 0);
    assert_eq!(vmm.status().await.state, "running");
}

#[tokio::test]
async fn a_replaced_read_only_image_blocks_a_save_but_causes_no_warning() {
    let directory = tempdir().unwrap();
    let [image, data] = ["image.raw", "data.raw"].map(|name| disk(directory.path(), name, BYTES));
    let mut config = Config::new();
    config.add_disk(&image, true);
    config.add_disk(&data, false);
    config.spec().cmdline = "tick_ms=10".into();
    let mut vmm = Vmm::running(directory.path(), &config, 1).await;
    replace_by_copy(&image);
    let refused = vmm.save(directory.path(), 1).await;
    assert_refused(refused, Code::FailedPrecondition, &["read-only disk", "was replaced"]);
    // The VMM checks the disks in order, and reports the first problem. The replaced image comes first, so a warning
    // that names the data disk shows that the image caused no warning.
    fs::remove_file(&data).unwrap();
    let status = vmm.wait_state("running", "disk-file: ").await;
    assert!(status.reason.contains("data.raw"), "{}", status.reason);
}

#[tokio::test]
async fn a_replaced_disk_needs_an_explicit_acceptance() {
    let directory = tempdir().unwrap();
    let path = disk(directory.path(), "disk.raw", BYTES);
    let config = Config::new().with_disk(&path);
    let file = saved(directory.path(), &config).await;
    replace_by_copy(&path);
    let mut refusing = Vmm::created(directory.path(), &config).await;
    assert_refused(refusing.load(&file).await, Code::FailedPrecondition, &["was replaced"]);
    assert!(refusing.start(2).await.is_err());

    let mut target = Vmm::created(directory.path(), &config).await;
    let request = LoadRequest { file: Some(file), accept_disks: true, ..Default::default() };
    target.client.load(request).await.unwrap();
    target.start(2).await.unwrap();
    target.console().await.wait_for("journal ").await;
}

#[tokio::test]
async fn a_read_only_image_is_compared_unless_it_may_differ_per_host() {
    let (directory, elsewhere) = (tempdir().unwrap(), tempfile::tempdir_in("/dev/shm").unwrap());
    for (place, is_compared) in [(&directory, true), (&elsewhere, false)] {
        let image = disk(place.path(), "image.raw", BYTES);
        let mut config = Config::new().with_disk(&disk(directory.path(), "disk.raw", BYTES));
        config.add_disk(&image, true);
        let file = saved(directory.path(), &config).await;
        replace_by_copy(&image);
        let loaded = Vmm::created(directory.path(), &config).await.load(&file).await;
        assert_eq!(loaded.is_err(), is_compared, "{loaded:?}");
    }
}
