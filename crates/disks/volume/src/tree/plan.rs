//! Lists the files of a storage before it is copied. If one of them cannot be copied, the copy is refused before
//! anything is written.

use std::collections::HashSet;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bellwether_broker::fs::{SYSTEM_ENTRIES, parent};
use rustix::io::Errno;

use super::STAGED;
use super::journal::JOURNAL;
use crate::error::{Context, Result, VolumeError, if_found};
use crate::part::{part_path, sidecar_path};
use crate::source::Source;
use crate::{Progress, Report};

const ENTRIES_MAX: usize = 1_000_000;

#[derive(Default)]
pub(super) struct Plan {
    /// The entries to copy. A directory comes before its contents.
    pub(super) entries: Vec<Entry>,
    /// The sum of the file sizes.
    pub(super) total_bytes: u64,
}

pub(super) struct Entry {
    /// Relative to the storage.
    pub(super) name: PathBuf,
    pub(super) kind: Kind,
}

pub(super) enum Kind {
    Directory(Box<Metadata>),
    File { bytes: u64, needed_bytes: u64, version: String },
    Link(PathBuf),
}

impl Plan {
    /// Lists everything below `from`, except the marker file `mark`, a copy's own files and [`SYSTEM_ENTRIES`]. `from`
    /// must be canonical.
    pub(super) fn new(from: &Path, to: &Path, mark: &Path, report: Report) -> Result<Self> {
        let mut plan = Self::default();
        let mut skipped = vec![mark.to_owned(), JOURNAL.into(), super::MOVED_TO.into()];
        skipped.extend(SYSTEM_ENTRIES.map(PathBuf::from));
        let staged = Path::new(STAGED);
        skipped.extend([staged.to_owned(), part_path(staged), sidecar_path(staged)]);
        let mut directories = vec![PathBuf::new()];
        while let Some(directory) = directories.pop() {
            let path = from.join(&directory);
            for entry in fs::read_dir(&path).context("list", &path)? {
                report(Progress::default())?;
                let name = directory.join(entry.context("list", &path)?.file_name());
                if skipped.contains(&name) {
                    continue;
                }
                let Some(kind) = if_found(plan.inspect(&from.join(&name), from, to))? else {
                    continue;
                };
                if plan.entries.len() == ENTRIES_MAX {
                    return Err(refused(from, &format!("it has more than {ENTRIES_MAX} files")));
                }
                if matches!(kind, Kind::Directory(_)) {
                    directories.push(name.clone());
                }
                plan.entries.push(Entry { name, kind });
            }
        }
        Ok(plan)
    }

    fn inspect(&mut self, path: &Path, from: &Path, to: &Path) -> Result<Kind> {
        let metadata = fs::symlink_metadata(path).context("look up", path)?;
        if metadata.is_dir() {
            return Ok(Kind::Directory(Box::new(metadata)));
        }
        if metadata.is_symlink() {
            return link_target(path, from, to).map(Kind::Link);
        }
        if !metadata.is_file() {
            return Err(refused(path, "it is a device, FIFO or socket; remove it or move it away"));
        }
        let source = Source::open_verbatim(path)?;
        self.total_bytes = self.total_bytes.saturating_add(source.bytes);
        let (needed_bytes, version) = (source.needed_bytes()?, version_of(&source.metadata));
        Ok(Kind::File { bytes: source.bytes, needed_bytes, version })
    }

    /// The sum of the file sizes without their holes, except those of the files in `copied`.
    pub(super) fn needed_bytes(&self, copied: &HashSet<PathBuf>) -> u64 {
        let needed = self.entries.iter().map(|entry| match entry.kind {
            Kind::File { needed_bytes, .. } if !copied.contains(&entry.name) => needed_bytes,
            _ => 0,
        });
        needed.fold(0, u64::saturating_add)
    }
}

/// A text that changes whenever the file is written or replaced. It includes the change time, which, unlike the
/// modification time, no program can set back.
pub(crate) fn version_of(file: &Metadata) -> String {
    let (inode, bytes) = (file.ino(), file.size());
    let modified = format!("{}.{:09}", file.mtime(), file.mtime_nsec());
    format!("{inode} {bytes} {modified} {}.{:09}", file.ctime(), file.ctime_nsec())
}

/// The target for the copy of a symbolic link. If the link points into the storage, its copy points to the same place
/// in the new storage. Any other copy points to the same place as the original, so a relative target becomes absolute.
fn link_target(link: &Path, from: &Path, to: &Path) -> Result<PathBuf> {
    let is_loop = match fs::canonicalize(link) {
        Ok(resolved) => link.starts_with(resolved),
        Err(error) => Errno::from_io_error(&error) == Some(Errno::LOOP),
    };
    if is_loop {
        return Err(refused(link, "it is a symbolic link that forms a loop; remove it"));
    }
    let target = fs::read_link(link).context("read the link", link)?;
    let named = parent(link).join(&target);
    // Do not resolve the last component: it may be another link, such as the stable name of a device.
    let resolved = match named.file_name() {
        Some(name) => fs::canonicalize(parent(&named)).map(|directory| directory.join(name)),
        None => fs::canonicalize(&named),
    };
    let Ok(resolved) = resolved else { return Ok(target) };
    Ok(match (resolved.strip_prefix(from), target.is_absolute()) {
        (Ok(inside), true) => to.join(inside),
        (Err(_), false) => resolved,
        _ => target,
    })
}

fn refused(path: &Path, problem: &str) -> VolumeError {
    VolumeError::Refused(format!("cannot copy `{}`: {problem}", path.display()))
}
