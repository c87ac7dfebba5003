//! Jobs for stopped VMs, on a repository in a directory. The cluster tests cover running VMs.
#![allow(clippy::unwrap_used, reason = "these are tests; the lint only knows test functions")]

mod backup;
mod catalog;
mod copy;
mod fetch;
mod grants;
mod restore;
mod warm;

use std::fmt::Debug;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};

use bellwether_proto::v1::mover_input::Kind as Input;
use bellwether_proto::v1::mover_job::Kind as Job;
use bellwether_proto::v1::mover_output::Kind as Output;
use bellwether_proto::v1::{self, BackupStage};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tonic::{Code, Status};

const MIB: u64 = 1 << 20;
const CHUNK: u64 = 256 << 10;
const HOUR_MS: u64 = 3_600_000;
const VM_ID: &str = "00000000-0000-0000-0000-000000000001";
const DISK_BYTES: u64 = 16 * MIB + 512;

/// A storage with the files of the VM `web`, and a repository.
struct Site {
    dir: tempfile::TempDir,
    /// A simulated clock, which dates each backup an hour after the previous one.
    hours: AtomicU64,
}

/// A job that runs.
struct Running {
    inputs: mpsc::Sender<v1::MoverInput>,
    outputs: mpsc::Receiver<v1::MoverOutput>,
    task: JoinHandle<Result<(), Status>>,
}

impl Running {
    fn start(job: v1::MoverJob) -> Self {
        let ((inputs, to_read), (to_write, outputs)) = (mpsc::channel(8), mpsc::channel(8));
        Self { inputs, outputs, task: tokio::spawn(bellwether_mover::run(job, to_read, to_write)) }
    }

    async fn send(&self, input: Input) {
        self.inputs.send(v1::MoverInput { kind: Some(input) }).await.unwrap();
    }

    /// Returns the next output, skipping all progress messages except the last.
    async fn next(&mut self) -> Result<Output, Status> {
        while let Some(output) = self.outputs.recv().await {
            match output.kind.unwrap() {
                Output::Progress(progress) if !progress.done => {}
                output => return Ok(output),
            }
        }
        Err((&mut self.task).await.unwrap().unwrap_err())
    }

    async fn pass_until(&mut self, stage: BackupStage) {
        for passed in 1..=i32::from(stage) {
            assert_eq!(self.next().await.unwrap(), Output::Waiting(passed));
            if passed < i32::from(stage) {
                self.send(Input::Proceed(passed)).await;
            }
        }
    }

    /// Lets the job proceed at each [`BackupStage`] where it waits, and returns its result. The backups that the job
    /// lists after its last wait are added to the result's `backups`.
    async fn finish(mut self) -> Result<v1::BackupProgress, Status> {
        let mut listed = Vec::new();
        loop {
            match self.next().await? {
                Output::Waiting(stage) => {
                    listed.clear();
                    self.send(Input::Proceed(stage)).await;
                }
                Output::Listed(backup) => listed.push(backup),
                Output::Progress(mut last) => {
                    last.backups.extend(listed);
                    return Ok(last);
                }
                _ => {}
            }
        }
    }

    /// Ends the job's input.
    async fn close(mut self) -> Result<(), Status> {
        drop(self.inputs);
        while self.outputs.recv().await.is_some() {}
        self.task.await.unwrap()
    }
}

impl Site {
    /// Creates a storage and a repository. The VM's disk has data in its first and its ninth MiB, and in its last
    /// sector.
    async fn new() -> Self {
        let site = Self { dir: tempfile::tempdir().unwrap(), hours: AtomicU64::new(1) };
        for name in ["repository", "claims", "state"] {
            fs::create_dir(site.path(name)).unwrap();
        }
        fs::write(site.path("kernel"), noise(0, 1001)).unwrap();
        File::create(site.path("disk")).unwrap().set_len(DISK_BYTES).unwrap();
        for (at, bytes) in [(0, MIB), (8 * MIB, MIB), (16 * MIB, 512)] {
            site.write(at, &noise(at + 1, bytes));
        }
        site.run(Job::Open(<_>::default())).await.unwrap();
        site
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn file(&self, name: &str) -> Option<v1::FileRef> {
        let storage = v1::StorageRef { path: self.storage(), marker: String::new() };
        Some(v1::FileRef { storage: Some(storage), path: self.path(name).display().to_string() })
    }

    fn storage(&self) -> String {
        self.dir.path().display().to_string()
    }

    fn disk(&self) -> File {
        File::options().read(true).write(true).open(self.path("disk")).unwrap()
    }

    /// Writes to the disk and advances its modification time, because the file system's clock may be too coarse to show
    /// the change.
    fn write(&self, offset: u64, data: &[u8]) {
        let disk = self.disk();
        let before = disk.metadata().unwrap().modified().unwrap();
        disk.write_all_at(data, offset).unwrap();
        disk.set_modified(before + std::time::Duration::from_millis(10)).unwrap();
    }

    fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.path(name)).unwrap()
    }

    fn job(&self, kind: Job) -> v1::MoverJob {
        let path = self.path("repository").display().to_string();
        v1::MoverJob {
            location: Some(v1::RepositoryLocation { path, ..<_>::default() }),
            secrets: Some(v1::RepositorySecrets { key: vec![7; 32], ..<_>::default() }),
            repository_name: "main".into(),
            kind: Some(kind),
            ..<_>::default()
        }
    }

    fn start(&self, kind: Job) -> Running {
        Running::start(self.job(kind))
    }

    async fn run(&self, kind: Job) -> Result<v1::BackupProgress, Status> {
        self.start(kind).finish().await
    }

    fn backup_job(&self) -> v1::BackupJob {
        let source = |name: &str, file, slot| v1::BackupSource { name: name.into(), file, slot };
        v1::BackupJob {
            vm_id: VM_ID.into(),
            vm_name: "web".into(),
            vm: Some(v1::BackedUpVm { description: "the shop".into(), ..<_>::default() }),
            sources: vec![
                source("disk-0", self.file("disk"), Some(0)),
                source("kernel", self.file("kernel"), None),
            ],
            storage: self.storage(),
            begun_ms: self.hours.fetch_add(1, Ordering::Relaxed) * HOUR_MS,
            ..<_>::default()
        }
    }

    async fn back_up(&self) -> v1::Backup {
        self.run(Job::Backup(self.backup_job())).await.unwrap().backups.remove(0)
    }

    /// Makes a backup, and checks that it used `method` and that it restores to the disk's current contents.
    async fn back_up_by(&self, method: &str) -> v1::Backup {
        let backup = self.back_up().await;
        assert_eq!(backup.files[0].method, method, "{backup:?}");
        self.restore(&backup, "disk-0", false).await.unwrap();
        assert!(self.read("restored/disk-0") == self.read("disk"));
        backup
    }

    async fn restore(
        &self,
        backup: &v1::Backup,
        name: &str,
        on_demand: bool,
    ) -> Result<(), Status> {
        let file = self.file(&format!("restored/{name}"));
        let targets =
            vec![v1::RestoreTarget { name: name.into(), file, on_demand, resumable: false }];
        let job = v1::RestoreJob { backup_id: backup.id.clone(), targets };
        self.run(Job::Restore(job)).await.map(drop)
    }

    async fn list(&self, vm: &str) -> Vec<v1::Backup> {
        self.run(Job::List(v1::ListJob { vm: vm.into() })).await.unwrap().backups
    }

    /// Flips a bit in the middle of the repository's largest file.
    fn damage(&self) {
        let (mut directories, mut files) = (vec![self.path("repository")], Vec::new());
        while let Some(directory) = directories.pop() {
            for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
                if path.is_dir() { &mut directories } else { &mut files }.push(path);
            }
        }
        let pack = files.iter().max_by_key(|path| path.metadata().unwrap().len()).unwrap();
        let mut bytes = fs::read(pack).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::remove_file(pack).unwrap();
        fs::write(pack, bytes).unwrap();
    }
}

/// Data that cannot be compressed.
fn noise(mut state: u64, bytes: u64) -> Vec<u8> {
    let next = |_| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 56) as u8
    };
    (0..bytes).map(next).collect()
}

#[track_caller]
fn assert_fails(result: Result<impl Debug, Status>, code: Code, words: &str) {
    let status = result.unwrap_err();
    assert_eq!(status.code(), code, "{status}");
    assert!(status.message().contains(words), "{status}");
}
