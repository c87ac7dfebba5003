use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::os::unix::fs::symlink;
use std::path::PathBuf;

use rustix::fs::{MemfdFlags, Mode, fchmod, fstat, memfd_create};

use super::operation::{OnFile, OnPath, Outcome, Request};
use super::service::RUNNER_ENTRIES_MAX;
use super::{FileService, Open};
use crate::{DiskGrant, FileGrant, Grants, Reach, RunnerGrant, Serve};

struct Storage {
    dir: tempfile::TempDir,
    grants: Grants,
}

impl Storage {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        for directory in ["state", "repository", "state/own.checkpoint"] {
            std::fs::create_dir(at(directory)).unwrap();
        }
        for file in ["state/own.1", "state/other.1", "kernel", "disk", "secret"] {
            std::fs::write(at(file), file).unwrap();
        }
        let files = vec![
            FileGrant::write(at("state/own."), Reach::Prefix),
            FileGrant::write(at("repository"), Reach::Tree),
            FileGrant::write(at("logs/own"), Reach::Tree),
            FileGrant::read(at("kernel"), Reach::File),
            FileGrant::write(at("device"), Reach::File),
        ];
        let disks = vec![DiskGrant { path: at("disk"), read_only: false }];
        Self { dir, grants: Grants { files, disks, ..Grants::default() } }
    }

    fn at(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn ask(&self, name: &str, operation: OnPath) -> io::Result<Outcome> {
        let request = Request::OnPath(self.at(name), operation);
        Ok(FileService::new(|_| None).serve(&self.grants, request, vec![])?.0)
    }

    #[track_caller]
    fn refuses(&self, name: &str, operation: OnPath) {
        let error = self.ask(name, operation).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{name}: {error}");
    }
}

#[test]
fn granted_files_can_be_used() {
    let storage = Storage::new();
    let create = || OnPath::Open(Open::write().create_new(0o600));
    storage.ask("kernel", OnPath::Open(Open::read())).unwrap();
    storage.ask("state/own.checkpoint/disk", create()).unwrap();
    storage.ask("state/own.checkpoint/disk", OnPath::HardLink(storage.at("state/own.2"))).unwrap();
    storage.ask("state/own.2", OnPath::Rename(storage.at("repository/moved"))).unwrap();
    assert!(storage.at("repository/moved").exists());
    storage.ask("state/own.checkpoint", OnPath::RemoveDirAll).unwrap();
    for directory in ["logs", "logs/own", "logs/own/deeper"] {
        storage.ask(directory, OnPath::CreateDir(0o700)).unwrap();
    }
    storage.ask("state", OnPath::SyncDir).unwrap();
    assert!(
        matches!(storage.ask("disk", OnPath::FreshStat), Ok(Outcome::Stat(it)) if it.bytes == 4)
    );
    let Ok(Outcome::Entries(seen)) = storage.ask("state", OnPath::ReadDir) else { panic!() };
    assert_eq!(seen.into_iter().map(|it| it.name).collect::<Vec<_>>(), ["own.1"]);
}

#[test]
fn files_without_a_grant_cannot_be_reached() {
    let storage = Storage::new();
    let outside =
        ["secret", "state/other.1", "repository/../secret", "state/own.checkpoint/../other.1"];
    for name in outside {
        storage.refuses(name, OnPath::Open(Open::read()));
        storage.refuses(name, OnPath::Stat);
        storage.refuses(name, OnPath::RemoveFile);
        storage.refuses(name, OnPath::HardLink(storage.at("state/own.9")));
        storage.refuses("state/own.1", OnPath::Rename(storage.at(name)));
    }
    storage.refuses("disk", OnPath::Open(Open::read()));
    storage.refuses("kernel", OnPath::Open(Open::write()));
    storage.refuses("kernel", OnPath::Open(Open::read().flags(libc::O_TRUNC)));
    storage.refuses("kernel", OnPath::HardLink(storage.at("state/own.9")));
    storage.refuses("state", OnPath::RemoveDirAll);
    storage.refuses("secret", OnPath::Connect);
    storage.refuses("repository", OnPath::Open(Open::read().flags(libc::O_PATH)));
    let directory = storage.ask("repository", OnPath::Open(Open::read())).unwrap_err();
    assert_eq!(directory.kind(), ErrorKind::IsADirectory);
}

#[test]
fn symlinks_are_not_followed_and_special_files_cannot_be_removed_or_replaced() {
    let storage = Storage::new();
    symlink(storage.at("secret"), storage.at("repository/file")).unwrap();
    symlink(storage.dir.path(), storage.at("repository/directory")).unwrap();
    for name in ["repository/file", "repository/directory/secret"] {
        let error = storage.ask(name, OnPath::Open(Open::read())).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::ELOOP), "{name}");
    }
    let _special = std::os::unix::net::UnixListener::bind(storage.at("device")).unwrap();
    storage.refuses("device", OnPath::RemoveFile);
    storage.refuses("state/own.1", OnPath::Rename(storage.at("device")));
}

#[test]
fn without_a_jailer_files_are_local() {
    let storage = Storage::new();
    super::create_dir_all(storage.at("a/b/c"), 0o700).unwrap();
    super::create_dir_all(storage.at("a/b/c"), 0o700).unwrap();
    assert!(super::create_dir_all(storage.at("secret"), 0o700).is_err());
    assert_eq!(super::read_to_string(storage.at("secret")).unwrap(), "secret");
    assert!(!super::exists(storage.at("a/b/c/d")).unwrap());
}

#[test]
fn the_jailer_refuses_fallocate_on_a_memfd() {
    let memory = memfd_create("test", MemfdFlags::CLOEXEC).unwrap();
    let request = Request::OnFile(OnFile::Fallocate { mode: 0, offset: 0, bytes: 4096 });
    let fds = vec![memory.try_clone().unwrap()];
    let error = FileService::new(|_| None).serve(&Grants::default(), request, fds).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PermissionDenied);
    assert_eq!(fstat(&memory).unwrap().st_blocks, 0);
}

#[test]
fn a_vmm_cannot_list_a_directory_that_it_has_filled() {
    let mut storage = Storage::new();
    storage.grants.runner = Some(RunnerGrant::at(storage.dir.path()));
    let fill = |prefix: &str| {
        for index in 0..=RUNNER_ENTRIES_MAX {
            std::fs::write(storage.at(&format!("state/{prefix}.{index}")), "").unwrap();
        }
    };
    fill("other");
    storage.ask("state", OnPath::ReadDir).unwrap();
    fill("own");
    storage.refuses("state", OnPath::ReadDir);
}

#[test]
fn waiting_for_the_mds_keeps_permissions_and_times_and_leaves_a_read_only_file_alone() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fchmod(&file, Mode::from_raw_mode(0o1640)).unwrap();
    let modified = || file.as_file().metadata().unwrap().modified().unwrap();
    let (before, read_only) = (modified(), std::fs::File::open(file.path()).unwrap());
    for (descriptor, mode) in [(read_only.as_fd(), 0o1640), (file.as_fd(), 0o640)] {
        OnFile::AwaitMds.run(&[descriptor]).unwrap();
        assert_eq!((fstat(&file).unwrap().st_mode & 0o7777, modified()), (mode, before));
    }
}
