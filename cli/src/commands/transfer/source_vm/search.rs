//! Finds and reads the descriptions that a command names.

use std::fs::{DirEntry, File};
use std::io::{self, ErrorKind, Read};
use std::path::{Component, Path, PathBuf};

use bellwether_import::Error;
use bellwether_import::source_vm::{DESCRIPTION_BYTES_MAX, is_description, read_description};
use bellwether_types::text::{escape, excerpt, write_natural_key};

use crate::commands::check_path;
use crate::exit::{Exit, Failure};
use crate::output::Output;

const VMS_MAX: usize = 1000;
/// How many levels of subdirectories are searched.
const DEPTH_MAX: usize = 4;
/// How many files and directories one command looks at.
const ENTRIES_MAX: usize = 100_000;

/// The file in which another product describes a VM.
pub struct Description {
    /// Absolute.
    pub path: String,
    /// At most one byte more than a description may have.
    pub bytes: Vec<u8>,
}

impl Description {
    pub fn directory(&self) -> &str {
        Path::new(&self.path).parent().and_then(Path::to_str).unwrap_or("/")
    }

    pub fn file_name(&self) -> &str {
        self.path.rsplit('/').next().unwrap_or_default()
    }
}

/// The descriptions at or below `paths`, each once. Those of a directory are in natural order.
pub fn find(output: &Output, paths: &[PathBuf]) -> Result<Vec<Description>, Failure> {
    let mut search = Search { output, found: Vec::new(), matches: 0, entries: 0 };
    for path in paths {
        if !path.is_dir() {
            search.add(read(path)?)?;
            continue;
        }
        let matches_before = search.matches;
        search.visit(path, 0)?;
        if search.matches == matches_before {
            let message = format!("there is no description of a VM below `{}`", quoted(path));
            return Err(Failure::new(Exit::NotFound, message).remedy(format!(
                "give a directory with .vmx, .conf, .xml or .json files at most {DEPTH_MAX} levels below it; \
                 symbolic links in it are not followed"
            )));
        }
    }
    Ok(search.found)
}

struct Search<'a> {
    output: &'a Output,
    found: Vec<Description>,
    /// Also counts the descriptions that were found again.
    matches: usize,
    entries: usize,
}

impl Search<'_> {
    fn visit(&mut self, directory: &Path, depth: usize) -> Result<(), Failure> {
        if depth > DEPTH_MAX {
            self.skip(directory, &format!("it is more than {DEPTH_MAX} levels deep"));
            return Ok(());
        }
        let listing = match directory.read_dir() {
            Ok(listing) => listing,
            // Such as `lost+found`.
            Err(error) if depth > 0 && error.kind() == ErrorKind::PermissionDenied => {
                self.skip(directory, &error.to_string());
                return Ok(());
            }
            Err(error) => return Err(unreadable(directory, &error)),
        };
        for entry in self.sort(directory, listing)? {
            let path = entry.path();
            let kind = entry.file_type().map_err(|error| unreadable(&path, &error))?;
            if kind.is_dir() {
                self.visit(&path, depth + 1)?;
            } else if kind.is_file() && is_description(&path) {
                self.consider(&path)?;
            } else if is_description(&path) {
                self.skip(&path, "it is not a regular file");
            }
        }
        Ok(())
    }

    /// Leaves out hidden entries: in `.snapshot` or `.zfs`, a file server shows old copies of every VM.
    fn sort(
        &mut self,
        directory: &Path,
        listing: std::fs::ReadDir,
    ) -> Result<Vec<DirEntry>, Failure> {
        let mut entries = Vec::new();
        for entry in listing {
            self.entries += 1;
            if self.entries > ENTRIES_MAX {
                return Err(Failure::usage(format!(
                    "the directories have more than {ENTRIES_MAX} entries"
                ))
                .remedy("give the descriptions themselves, or smaller directories"));
            }
            let entry = entry.map_err(|error| unreadable(directory, &error))?;
            if !entry.file_name().as_encoded_bytes().starts_with(b".") {
                entries.push(entry);
            }
        }
        entries.sort_by_cached_key(|entry| {
            let mut key = Vec::new();
            write_natural_key(&entry.file_name().to_string_lossy(), &mut key);
            key
        });
        Ok(entries)
    }

    /// Skips the files of other programs. A broken description is kept, and blocks the import.
    fn consider(&mut self, path: &Path) -> Result<(), Failure> {
        let description = read(path)?;
        if let Err(error @ Error::NotAVm { .. }) =
            read_description(description.file_name(), &description.bytes)
        {
            self.skip(path, &error.to_string());
            return Ok(());
        }
        self.add(description)
    }

    fn add(&mut self, description: Description) -> Result<(), Failure> {
        self.matches += 1;
        if self.found.iter().any(|known| known.path == description.path) {
            return Ok(());
        }
        if self.found.len() == VMS_MAX {
            return Err(Failure::usage(format!("there are more than {VMS_MAX} VMs"))
                .remedy("import them with several commands"));
        }
        self.found.push(description);
        Ok(())
    }

    fn skip(&self, path: &Path, reason: &str) {
        self.output.note(&escape(&format!("skipping `{}`: {reason}", path.display())));
    }
}

pub fn read(path: &Path) -> Result<Description, Failure> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(DESCRIPTION_BYTES_MAX as u64 + 1).read_to_end(&mut bytes))
        .map_err(|error| unreadable(path, &error))?;
    Ok(Description { path: absolute(path)?, bytes })
}

/// A path as a node needs it. It need not exist on this machine, unless it has a `..`.
pub fn absolute(path: &Path) -> Result<String, Failure> {
    let has_parent = path.components().any(|it| it == Component::ParentDir);
    let full = if has_parent { path.canonicalize() } else { std::path::absolute(path) };
    let full = PathBuf::from_iter(full.map_err(|error| unreadable(path, &error))?.components());
    check_path("cannot import", &full)?;
    Ok(full.to_string_lossy().into_owned())
}

pub fn unreadable(path: &Path, error: &io::Error) -> Failure {
    let exit = if error.kind() == ErrorKind::NotFound { Exit::NotFound } else { Exit::Refused };
    Failure::new(exit, format!("cannot read `{}`: {error}", quoted(path)))
}

fn quoted(path: &Path) -> String {
    excerpt(&path.to_string_lossy())
}
