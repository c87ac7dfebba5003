//! Finds a file below the given directories, by the path that it had on the source's host.
//!
//! Those paths are untrusted. So a path is never opened: its components are only compared with directory entries. The
//! file whose own path ends with the most of them wins, and then the one with the same letter case.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use bellwether_broker::fs::{self, Entry, Kind, Open, Stat};
use bellwether_types::text::excerpt;
use rustix::fs::OFlags;
use rustix::io::Errno;

use super::watch::identity;
use crate::chain::Reference;
use crate::error::listed;
use crate::{Error, Image};

/// Of a longer path, only this many components at its end are used.
const COMPONENTS_MAX: usize = 64;

pub(super) struct Lookup {
    directories: Vec<PathBuf>,
    /// The directories that were read. One that cannot be read counts as empty.
    listings: HashMap<PathBuf, Vec<Entry>>,
}

struct Candidate {
    path: PathBuf,
    stat: Stat,
    file: io::Result<File>,
    rank: Rank,
}

/// How well a file matches a name. More is better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    components: usize,
    has_same_case: bool,
}

impl Lookup {
    pub fn new(directories: &[PathBuf]) -> Self {
        let directories =
            directories.iter().filter_map(|it| std::path::absolute(it).ok()).collect();
        Self { directories, listings: HashMap::new() }
    }

    /// Finds the file that a description names for the disk with this label.
    pub fn find_disk(&mut self, label: &str, file: &str) -> Result<Image, Error> {
        self.find(file.as_bytes(), None)?.ok_or_else(|| Error::DiskNotFound {
            disk: label.into(),
            file: file.into(),
            directories: self.directories.clone(),
        })
    }

    /// Finds a file that an image names: relative to the image if it is there, and otherwise as [`Self::find`] does.
    pub fn follow(&mut self, reference: &Reference<'_>) -> Result<Image, Error> {
        for name in reference.names {
            if let Some(image) = self.find_relative(name, reference.from)? {
                return Ok(image);
            }
        }
        let name = String::from_utf8_lossy(reference.names.first().copied().unwrap_or_default());
        if reference.is_beside() {
            return Err(reference.from.invalid(format!(
                "needs the {} `{}`, which is not a file in its directory; copy it there",
                reference.role,
                excerpt(&name)
            )));
        }
        // The longest name tells most about the file's place.
        let mut names = reference.names.to_vec();
        names.sort_by_key(|name| std::cmp::Reverse(components(name).len()));
        for name in names {
            if let Some(image) = self.find(name, Some(reference.from))? {
                return Ok(image);
            }
        }
        Err(reference.from.invalid(format!(
            "needs the {} `{}`, which is not below {}; add its directory with --disk-dir",
            reference.role,
            excerpt(&name),
            listed(&self.directories)
        )))
    }

    /// Tries each suffix of the name in each directory. `child` is an image that names the file, and so is not it.
    fn find(&mut self, name: &[u8], child: Option<&Image>) -> Result<Option<Image>, Error> {
        let wanted = components(name);
        let mut paths = Vec::new();
        for directory in self.directories.clone() {
            for first in 0..wanted.len() {
                paths.extend(self.descend(&directory, &wanted[first..]));
            }
        }
        if let Some(child) = child {
            paths.retain(|path| *path != child.path());
        }
        choose(name, &wanted, paths)
    }

    fn find_relative(&mut self, name: &[u8], from: &Image) -> Result<Option<Image>, Error> {
        let is_absolute = matches!(name, [b'/' | b'\\' | b'[', ..] | [_, b':', ..]);
        if is_absolute {
            return Ok(None);
        }
        let Some(beside) = &from.directory else { return Ok(None) };
        let joined = [beside.as_os_str().as_bytes(), b"/", name].concat();
        let wanted = components(&joined);
        let mut paths = Vec::new();
        for directory in self.directories.clone() {
            let prefix = components(directory.as_os_str().as_bytes());
            if let Some(rest) = wanted.strip_prefix(prefix.as_slice()) {
                paths.extend(self.descend(&directory, rest));
            }
        }
        choose(name, &wanted, paths)
    }

    /// The paths below `directory` that have these components in any letter case, and pass through no symbolic link.
    fn descend(&mut self, directory: &Path, wanted: &[&OsStr]) -> Vec<PathBuf> {
        if wanted.is_empty() {
            return Vec::new();
        }
        let mut paths = vec![directory.to_owned()];
        for (index, component) in wanted.iter().enumerate() {
            let needs_directory = index + 1 < wanted.len();
            for parent in std::mem::take(&mut paths) {
                for entry in self.list(&parent) {
                    if entry.is_dir == needs_directory && is_alike(&entry.name, component) {
                        paths.push(parent.join(&entry.name));
                    }
                }
            }
        }
        paths
    }

    fn list(&mut self, directory: &Path) -> &[Entry] {
        let listing = self.listings.entry(directory.to_owned());
        listing.or_insert_with(|| fs::read_dir(directory).unwrap_or_default())
    }
}

/// The components of a path of Linux, Windows or ESXi, without a drive letter, `.` and `..`. The `[datastore]` of ESXi
/// becomes a component, because a directory may have its name.
fn components(name: &[u8]) -> Vec<&OsStr> {
    let mut found = Vec::new();
    let mut rest = name;
    if let [b'[', inner @ ..] = name
        && let Some(end) = inner.iter().position(|byte| *byte == b']')
    {
        found.push(OsStr::from_bytes(&inner[..end]));
        rest = inner[end + 1..].trim_ascii_start();
    } else if let [drive, b':', after @ ..] = name
        && drive.is_ascii_alphabetic()
    {
        rest = after;
    }
    for component in rest.split(|byte| matches!(byte, b'/' | b'\\')) {
        match component {
            b"" | b"." => {}
            b".." => drop(found.pop()),
            _ => found.push(OsStr::from_bytes(component)),
        }
    }
    found.split_off(found.len().saturating_sub(COMPONENTS_MAX))
}

fn is_alike(one: &OsStr, other: &OsStr) -> bool {
    match (one.to_str(), other.to_str()) {
        (Some(one), Some(other)) if !one.is_ascii() => one.to_lowercase() == other.to_lowercase(),
        _ => one.eq_ignore_ascii_case(other),
    }
}

/// Opens the file that matches best. Fails if another file matches equally well.
fn choose(name: &[u8], wanted: &[&OsStr], paths: Vec<PathBuf>) -> Result<Option<Image>, Error> {
    let mut candidates = Vec::new();
    for path in paths {
        candidates.extend(Candidate::open(path, wanted));
    }
    candidates.sort_by_key(|candidate| std::cmp::Reverse(candidate.rank));
    let mut candidates = candidates.into_iter();
    let Some(Candidate { path, stat, file, rank }) = candidates.next() else { return Ok(None) };
    if let Some(rival) =
        candidates.find(|it| it.rank == rank && identity(&it.stat) != identity(&stat))
    {
        return Err(Error::invalid(
            &String::from_utf8_lossy(name),
            format!(
                "could be `{}` or `{}`; with --disk-dir, give only the right directory, or one above both",
                path.display(),
                rival.path.display()
            ),
        ));
    }
    match file {
        Ok(file) => Ok(Some(Image::at(&path, file))),
        Err(source) => Err(Error::Open { path, source }),
    }
}

impl Candidate {
    /// `None` for a special file, and for a symbolic link that is not a volume's name.
    fn open(path: PathBuf, wanted: &[&OsStr]) -> Option<Self> {
        let stat = fs::stat(&path).ok()?;
        // If the file is replaced by a FIFO meanwhile, opening it must not wait.
        let flags = match stat.kind {
            Kind::BlockDevice if is_among_devices(&path) => OFlags::NONBLOCK,
            Kind::BlockDevice | Kind::File => OFlags::NONBLOCK | OFlags::NOFOLLOW,
            Kind::Directory | Kind::Other => return None,
        };
        let file = fs::open(&path, Open::read().flags(flags.bits().cast_signed()));
        if file.as_ref().is_err_and(|error| Errno::from_io_error(error) == Some(Errno::LOOP)) {
            return None;
        }
        let mut rank = Rank { components: 0, has_same_case: true };
        for (actual, expected) in path.iter().rev().zip(wanted.iter().rev()) {
            if !is_alike(actual, expected) {
                break;
            }
            rank.components += 1;
            rank.has_same_case &= actual == *expected;
        }
        Some(Self { path, stat, file, rank })
    }
}

/// Whether a path is below `/dev`, where LVM and ZFS name their volumes by symbolic links. Anyone can make a link in
/// `/dev/shm`.
fn is_among_devices(path: &Path) -> bool {
    let climbs = path.components().any(|it| it == Component::ParentDir);
    path.starts_with("/dev") && !path.starts_with("/dev/shm") && !climbs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_links_below_dev_may_name_a_volume() {
        assert!(is_among_devices(Path::new("/dev/zvol/rpool/data/vm-100-disk-0")));
        for path in ["/dev/shm/disk", "/dev/../srv/disk", "/devices/disk", "/srv/dev/disk"] {
            assert!(!is_among_devices(Path::new(path)), "{path}");
        }
    }
}
