//! Decides which file operations a jailer runs for its child.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{FileType, Mode, OFlags, ResolveFlags, fcntl_get_seals, fstat, openat2};

use super::operation::{OnFile, OnPath, Outcome, Request, entries};
use super::values::{Entry, Open};
use crate::{FileGrant, Grants, Serve, refused, with_fsuid};

const OPEN_FLAGS: i32 = libc::O_DIRECT
    | libc::O_DSYNC
    | libc::O_SYNC
    | libc::O_NONBLOCK
    | libc::O_NOFOLLOW
    | libc::O_CLOEXEC;

/// The most directory entries that a VMM may list. A listing is built in the jailer's memory, which no cgroup limits. A
/// VMM's directories normally have far fewer entries.
pub(super) const RUNNER_ENTRIES_MAX: usize = 4096;

type Answer = io::Result<(Outcome, Vec<OwnedFd>)>;
type IdentityOf = dyn Fn(&File) -> Option<u32> + Send + Sync;

/// The server half of [`crate::fs`].
pub struct FileService {
    identity_of: Box<IdentityOf>,
}

impl FileService {
    /// Creates the service. `identity_of` returns the uid under which a file was opened, or `None` if that was the
    /// jailer's own uid.
    pub fn new(identity_of: impl Fn(&File) -> Option<u32> + Send + Sync + 'static) -> Self {
        Self { identity_of: Box::new(identity_of) }
    }

    /// Runs an operation on descriptors from the child. The kernel checks that they were opened with the necessary
    /// access. The operation runs under the uid that opened the file, so a runner that was shut out of a disk stays
    /// shut out.
    fn on_files(&self, operation: OnFile, fds: Vec<OwnedFd>) -> Answer {
        let files: Vec<File> = fds.into_iter().map(File::from).collect();
        if !files.iter().all(|file| file.metadata().is_ok_and(|it| it.is_file())) {
            return Err(refused("this operation on anything but a regular file"));
        }
        // Refuse files in memory, which are the only ones that support F_GET_SEALS. Their pages would be charged to the
        // jailer, outside its child's cgroup.
        if files.iter().any(|file| fcntl_get_seals(file).is_ok()) {
            return Err(refused("this operation on a file in memory"));
        }
        let borrowed: Vec<_> = files.iter().map(AsFd::as_fd).collect();
        let number = match files.first().and_then(&self.identity_of) {
            Some(uid) => with_fsuid(uid, || operation.run(&borrowed)),
            None => operation.run(&borrowed),
        };
        Ok((Outcome::Number(number?), Vec::new()))
    }
}

impl Serve for FileService {
    type Request = Request;
    type Reply = Outcome;

    fn serve(&self, grants: &Grants, request: Request, fds: Vec<OwnedFd>) -> Answer {
        match request {
            Request::OnPath(path, operation) => on_path(grants, &path, &operation),
            Request::OnFile(operation) => self.on_files(operation, fds),
            Request::StoredExtents => {
                let extents = fds
                    .into_iter()
                    .next()
                    .and_then(|it| super::data_map::stored_extents(&it.into()));
                Ok((Outcome::Extents(extents), Vec::new()))
            }
        }
    }
}

fn on_path(grants: &Grants, path: &Path, operation: &OnPath) -> Answer {
    let leads_to = |granted: &Path| path.is_absolute() && granted.starts_with(path);
    let leads_to_grant = || {
        let disks = grants.disks.iter().map(|disk| disk.path.as_path());
        let claim = grants.runner.iter().map(|runner| runner.claim.as_path());
        grants.files.iter().map(|file| file.path.as_path()).chain(disks).chain(claim).any(leads_to)
    };
    match operation {
        OnPath::Open(how) => open(grants, path, *how),
        OnPath::Connect if grants.sockets.iter().any(|it| it == path) => operation.run(path),
        OnPath::Connect => Err(refused(format_args!("connecting to `{}`", path.display()))),
        OnPath::Temporary => {
            let is_here = |it: &FileGrant| it.writable && it.path.parent() == Some(path);
            if grants.runner.is_some() || !grants.files.iter().any(is_here) {
                return Err(refused(format_args!("a temporary file in `{}`", path.display())));
            }
            operation.run(path)
        }
        OnPath::RemoveFile | OnPath::RemoveDir | OnPath::RemoveDirAll => {
            operation.run(&movable(grants, path)?.path)
        }
        OnPath::Rename(to) | OnPath::HardLink(to) => {
            let (from, to) = (movable(grants, path)?, movable(grants, to)?);
            let is_rename = matches!(operation, OnPath::Rename(_));
            let operation = if is_rename { OnPath::Rename } else { OnPath::HardLink };
            operation(to.path.clone()).run(&from.path)
        }
        OnPath::CreateDir(_) if grants.files.iter().any(|it| it.writable && leads_to(&it.path)) => {
            operation.run(path)
        }
        OnPath::CreateDir(_) => operation.run(&resolve(grants, path, true)?.path),
        OnPath::ReadDir if covering(grants, path, false).is_none() && leads_to_grant() => {
            list(grants, path, |it| covering(grants, &path.join(&it.name), false).is_some())
        }
        OnPath::ReadDir if leads_to_grant() => list(grants, path, |_| true),
        OnPath::ReadDir => list(grants, &resolve(grants, path, false)?.path, |_| true),
        OnPath::SyncDir
        | OnPath::Stat
        | OnPath::FreshStat
        | OnPath::RefreshName
        | OnPath::Space => {
            if leads_to_grant() {
                operation.run(path)
            } else {
                operation.run(&resolve(grants, path, false)?.path)
            }
        }
    }
}

fn list(grants: &Grants, path: &Path, is_visible: impl Fn(&Entry) -> bool) -> Answer {
    let mut visible = Vec::new();
    for entry in entries(path)? {
        visible.extend(Some(entry?).filter(&is_visible));
        if grants.runner.is_some() && visible.len() > RUNNER_ENTRIES_MAX {
            return Err(refused(format_args!("listing more than {RUNNER_ENTRIES_MAX} files")));
        }
    }
    Ok((Outcome::Entries(visible), Vec::new()))
}

fn open(grants: &Grants, path: &Path, how: Open) -> Answer {
    if how.flags & !OPEN_FLAGS != 0 {
        return Err(refused(format_args!("the open flags {:#o}", how.flags)));
    }
    let resolved = resolve(grants, path, how.changes_the_file())?;
    let no_link = if resolved.directory.is_some() { libc::O_NOFOLLOW } else { 0 };
    let (outcome, fds) = OnPath::Open(how.flags(no_link | libc::O_NOCTTY)).run(&resolved.path)?;
    for fd in &fds {
        if FileType::from_raw_mode(fstat(fd)?.st_mode) == FileType::Directory {
            return Err(rustix::io::Errno::ISDIR.into());
        }
    }
    Ok((outcome, fds))
}

/// A granted path, in a form that no symbolic link can redirect.
struct Resolved {
    /// The open directory through which `path` is resolved; `None` if the grant names the whole path.
    directory: Option<OwnedFd>,
    path: PathBuf,
}

fn covering<'a>(grants: &'a Grants, path: &'a Path, writes: bool) -> Option<(&'a Path, &'a Path)> {
    // Only the lock service touches a runner's claim, whatever else is granted.
    if grants.runner.as_ref().is_some_and(|runner| runner.claim == path) {
        return None;
    }
    let sufficient = grants.files.iter().filter(|grant| grant.writable || !writes);
    let splits = sufficient.filter_map(|grant| grant.split(path));
    splits.min_by_key(|(_, rest)| rest.as_os_str().len())
}

fn resolve(grants: &Grants, path: &Path, writes: bool) -> io::Result<Resolved> {
    let verb = if writes { "writing" } else { "reading" };
    let (base, rest) = covering(grants, path, writes)
        .ok_or_else(|| refused(format_args!("{verb} `{}`", path.display())))?;
    let (Some(between), Some(name)) = (rest.parent(), rest.file_name()) else {
        return Ok(Resolved { directory: None, path: base.into() });
    };
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let mut directory = rustix::fs::open(base, flags, Mode::empty())?;
    if !between.as_os_str().is_empty() {
        directory = openat2(&directory, between, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS)?;
    }
    let path = Path::new("/proc/self/fd").join(directory.as_raw_fd().to_string()).join(name);
    Ok(Resolved { directory: Some(directory), path })
}

/// Resolves a name that is to be removed, replaced or linked. Refuses a device such as /dev/kvm, even if the device is
/// granted as writable.
fn movable(grants: &Grants, path: &Path) -> io::Result<Resolved> {
    let resolved = resolve(grants, path, true)?;
    match std::fs::symlink_metadata(&resolved.path) {
        Ok(found) if !found.is_file() && !found.is_dir() => {
            Err(refused(format_args!("moving or removing `{}`", path.display())))
        }
        _ => Ok(resolved),
    }
}
