//! Copies a whole storage into an empty directory.

mod plan;

use std::fs::{self, DirBuilder, File, Metadata};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};

use bellwether_broker::fs::parent;
use bellwether_claim::identity::refresh_name;

use self::plan::{Entry, Kind, LOST_AND_FOUND, Plan};
use crate::copy::copy;
use crate::disk::set_owner;
use crate::error::{Context, Result, VolumeError, if_found};
use crate::part::{FILE_MODE, Part};
use crate::source::Source;
use crate::space::{require_space, writing_to};
use crate::target::{DIRECTORY_MODE, Target, sync_parent};
use crate::writer::Writer;
use crate::{Progress, Report};

/// Copies the contents of `from` with their holes, modes and modification times, and returns their size.
///
/// The file named `mark` appears last, so an incomplete copy is never mistaken for the storage. A failure removes all
/// that was copied.
pub fn copy_storage(from: &Path, to: &Path, mark: &str, report: Report) -> Result<u64> {
    let from = &fs::canonicalize(from).context("open", from)?;
    require_empty(to, from)?;
    let plan = Plan::new(from, to, mark, report)?;
    let total_bytes = plan.total_bytes;
    let reached = |bytes: u64| report(Progress { bytes: bytes.min(total_bytes), total_bytes });
    writing_to(to, || {
        let old_mark = Source::open(&from.join(mark))?;
        let new_mark = Part::create(&Target::new(Some(to), &to.join(mark))?)?;
        // Copying the marker file also tests whether reflinks work. If they do, the copy needs no free space.
        if !new_mark.writer().reflink(&old_mark)? {
            require_space(to, plan.needed_bytes)?;
            copy(&old_mark, new_mark.writer(), to, &|_| Ok(()))?;
        }
        keep_attributes(new_mark.file(), &old_mark.metadata, &to.join(mark))?;
        let mut tree = NewTree { from, to, created: Vec::new() };
        tree.fill(&plan.entries, &reached)?;
        sync_parent(&to.join(mark))?;
        // Add the marker file to the clean-up list before committing it, because the commit can still fail after it has
        // renamed the file.
        tree.created.push(to.join(mark));
        new_mark.commit(|| reached(total_bytes))?;
        tree.created.clear();
        Ok(total_bytes)
    })
}

fn require_empty(to: &Path, from: &Path) -> Result<()> {
    let refused = |problem: String| {
        let to = to.display();
        Err(VolumeError::Refused(format!("`{to}` {problem}; give an empty directory elsewhere")))
    };
    if fs::canonicalize(to).context("open", to)?.starts_with(from) {
        return refused(format!("is part of the storage `{}`", from.display()));
    }
    refresh_name(to.join(LOST_AND_FOUND));
    for entry in fs::read_dir(to).context("list", to)? {
        let name = entry.context("list", to)?.file_name();
        if name != LOST_AND_FOUND {
            return refused(format!("is not empty: it contains `{}`", name.display()));
        }
    }
    Ok(())
}

/// The copy that is being made. Dropping it removes the paths in `created`.
struct NewTree<'a> {
    from: &'a Path,
    to: &'a Path,
    /// The files and directories that the copy has created directly in `to`.
    created: Vec<PathBuf>,
}

impl NewTree<'_> {
    fn fill(&mut self, entries: &[Entry], reached: &dyn Fn(u64) -> Result<()>) -> Result<()> {
        let mut copied_bytes = 0_u64;
        for Entry { name, kind } in entries {
            reached(copied_bytes)?;
            let path = self.to.join(name);
            match kind {
                Kind::Directory(_) => {
                    self.create(&path, DirBuilder::new().mode(DIRECTORY_MODE).create(&path))?;
                }
                Kind::Link(target) => self.create(&path, symlink(target, &path))?,
                Kind::File { bytes } => {
                    self.copy_file(name, &|offset| reached(copied_bytes.saturating_add(offset)))?;
                    copied_bytes = copied_bytes.saturating_add(*bytes);
                }
            }
        }
        // Set the directories' attributes last, innermost first, because a directory may be read-only.
        for Entry { name, kind } in entries.iter().rev() {
            if let Kind::Directory(metadata) = kind {
                let path = self.to.join(name);
                keep_attributes(&File::open(&path).context("open", &path)?, metadata, &path)?;
            }
        }
        Ok(())
    }

    fn copy_file(&mut self, name: &Path, reached: &dyn Fn(u64) -> Result<()>) -> Result<()> {
        // The source storage is in use, so this file may have been deleted since the storage was listed.
        let Some(source) = if_found(Source::open(&self.from.join(name)))? else { return Ok(()) };
        let path = self.to.join(name);
        let file = File::options().write(true).create_new(true).mode(FILE_MODE).open(&path);
        let file = self.create(&path, file)?;
        copy(&source, Writer::new(&file, &path), self.to, reached)?;
        keep_attributes(&file, &source.metadata, &path)
    }

    /// Passes on the `outcome` of creating `path`, and adds the path to an error. If `path` was created directly in the
    /// destination directory, records it for removal on drop.
    fn create<T>(&mut self, path: &Path, outcome: std::io::Result<T>) -> Result<T> {
        if outcome.is_ok() && parent(path) == self.to {
            self.created.push(path.into());
        }
        outcome.context("create", path)
    }
}

impl Drop for NewTree<'_> {
    fn drop(&mut self) {
        for path in self.created.iter().rev() {
            // Ignore errors, because the original error is the one to report.
            let _ = fs::remove_file(path).or_else(|_| fs::remove_dir_all(path));
        }
    }
}

/// Gives a file the attributes of `like`, and flushes it. The owner is kept only where the storage allows it.
fn keep_attributes(file: &File, like: &Metadata, path: &Path) -> Result<()> {
    match set_owner(file, like) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
        outcome => outcome.context("set the owner of", path)?,
    }
    file.set_permissions(like.permissions()).context("set the mode of", path)?;
    like.modified().and_then(|time| file.set_modified(time)).context("set the time of", path)?;
    file.sync_all().context("flush", path)
}
