//! Copies a whole storage into an empty directory.
//!
//! [`copy_storage`] does that in one call. A copy that must survive interruptions takes several:
//!
//! ```text
//!   begin_storage_copy --> resume_storage_copy, repeated --> finish_storage_copy or discard_storage_copy
//! ```

mod journal;
mod plan;

use std::collections::{HashMap, HashSet};
use std::fs::{self, DirBuilder, File, Metadata};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::path::{Path, PathBuf};

use bellwether_broker::fs::{Open, open};

pub use self::journal::Attempt;
use self::journal::{Journal, list, not_empty};
pub(crate) use self::plan::version_of;
use self::plan::{Entry, Kind, Plan};
use crate::copy::copy;
use crate::disk::{remove, set_owner};
use crate::error::{Context, Result, VolumeError, if_found};
use crate::part::{Part, Resumed, part_path, read_sidecar};
use crate::source::{Source, allocated_bytes};
use crate::space::{require_space, writing_to};
use crate::target::{DIRECTORY_MODE, Target, sync_parent};
use crate::{Progress, Report};

/// Each file is written resumably under this name, and then renamed. Its own name would not do, because the storage may
/// hold both `NAME` and `NAME.part`.
const STAGED: &str = "storage-move.file";

/// The file that names a storage's new directory. It belongs to the old one, and is not copied.
pub const MOVED_TO: &str = "storage-moved-to";

/// Copies the contents of `from` with their holes, modes and modification times, and returns their size.
///
/// The file named `mark` appears last, so an incomplete copy is never mistaken for the storage. A failure removes all
/// that was copied.
pub fn copy_storage(from: &Path, to: &Path, mark: &str, report: Report) -> Result<u64> {
    writing_to(to, || {
        require_outside(to, from)?;
        let journal = Journal::create(to, &Attempt::default(), report)?;
        let mut tree = NewTree { to, mark: Path::new(mark), journal };
        let copied = tree.copy(from, report);
        // Ignore errors: after a failure the original one is reported, and a leftover journal does no harm.
        let _ = if copied.is_ok() { tree.journal.remove() } else { tree.discard() };
        copied
    })
}

/// Reserves the empty directory `to` for a copy of `from`.
pub fn begin_storage_copy(from: &Path, to: &Path, attempt: &Attempt, report: Report) -> Result<()> {
    require_outside(to, from)?;
    writing_to(to, || Journal::create(to, attempt, report).map(drop))
}

/// Like [`copy_storage`], into a reserved directory. Keeps what earlier attempts have copied of each file whose source
/// has not changed since. A failure leaves the complete files for the next attempt.
pub fn resume_storage_copy(
    from: &Path,
    to: &Path,
    mark: &str,
    attempt: &Attempt,
    report: Report,
) -> Result<u64> {
    writing_to(to, || {
        let journal = Journal::resume(to, attempt, report)?.ok_or_else(|| {
            VolumeError::Refused(format!(
                "`{}` no longer holds the copy that this move began; check that it is mounted, and repeat the move",
                to.display()
            ))
        })?;
        NewTree { to, mark: Path::new(mark), journal }.copy(from, report)
    })
}

/// Ends the reservation of `to`, after which no attempt can change it.
pub fn finish_storage_copy(to: &Path, attempt: &Attempt, report: Report) -> Result<()> {
    Journal::resume(to, attempt, report)?.map_or(Ok(()), Journal::remove)
}

/// Removes all that the attempts have copied. Does nothing unless `to` is still reserved for this copy.
pub fn discard_storage_copy(
    to: &Path,
    mark: &str,
    attempt: &Attempt,
    report: Report,
) -> Result<()> {
    let Some(journal) = Journal::resume(to, attempt, report)? else { return Ok(()) };
    NewTree { to, mark: Path::new(mark), journal }.discard()
}

fn require_outside(to: &Path, from: &Path) -> Result<()> {
    let from = fs::canonicalize(from).context("open", from)?;
    if fs::canonicalize(to).context("open", to)?.starts_with(&from) {
        return Err(VolumeError::Refused(format!(
            "`{}` is part of the storage `{}`; give an empty directory elsewhere",
            to.display(),
            from.display()
        )));
    }
    Ok(())
}

/// The copy that is being made.
struct NewTree<'a> {
    to: &'a Path,
    mark: &'a Path,
    journal: Journal,
}

impl NewTree<'_> {
    fn copy(&mut self, from: &Path, report: Report) -> Result<u64> {
        let (to, mark) = (self.to, self.mark);
        let from = &fs::canonicalize(from).context("open", from)?;
        let plan = Plan::new(from, to, mark, report)?;
        let kept = self.prune(&plan.entries)?;
        // A crash can leave a complete file under this name, with no record of its source.
        let staged = to.join(STAGED);
        if_found(fs::remove_file(&staged).context("remove", &staged))?;
        let total_bytes = plan.total_bytes;
        let reached = |bytes: u64| report(Progress { bytes: bytes.min(total_bytes), total_bytes });
        let old_mark = Source::open_verbatim(&from.join(mark))?;
        self.begin(&part_path(mark))?;
        let new_mark = Part::create(&Target::new(Some(to), &to.join(mark))?)?;
        // Copying the marker file also tests whether reflinks work. If they do, the copy needs no free space.
        if !new_mark.writer().reflink(&old_mark)? {
            // The partial file is either continued or emptied, so its space is available in both cases.
            let held_bytes = fs::metadata(part_path(&staged)).map_or(0, |it| allocated_bytes(&it));
            require_space(to, plan.needed_bytes(&kept).saturating_sub(held_bytes))?;
            copy(&old_mark, new_mark.writer(), to, &|_| Ok(()))?;
        }
        keep_attributes(new_mark.file(), &old_mark.metadata, &to.join(mark))?;
        self.fill(from, &plan.entries, &kept, &reached)?;
        // A partial file remains if its source was deleted.
        remove(&self.staged()?)?;
        sync_parent(&to.join(mark))?;
        self.begin(mark)?;
        new_mark.commit(|| reached(total_bytes))?;
        Ok(total_bytes)
    }

    fn discard(self) -> Result<()> {
        self.prune(&[])?;
        remove(&self.staged()?)?;
        self.journal.remove()
    }

    fn staged(&self) -> Result<Target> {
        Target::new(Some(self.to), &self.to.join(STAGED))
    }

    /// Removes what earlier attempts have created, except the directories and the up-to-date files among `wanted`.
    /// Returns the names of those.
    fn prune(&self, wanted: &[Entry]) -> Result<HashSet<PathBuf>> {
        let wanted: HashMap<&Path, &Kind> =
            wanted.iter().map(|it| (it.name.as_path(), &it.kind)).collect();
        let (mut kept, mut names) = (HashSet::new(), list(self.to)?);
        names.retain(|name| self.journal.version(name).is_some());
        // Remove the marker file first, because it says that the copy is complete.
        names.sort_by_key(|name| name.as_path() == self.mark);
        while let Some(name) = names.pop() {
            let path = self.to.join(&name);
            let found = fs::symlink_metadata(&path).context("look up", &path)?;
            match wanted.get(name.as_path()).copied() {
                Some(Kind::Directory(_)) if found.is_dir() => {
                    names.extend(list(&path)?.iter().map(|inner| name.join(inner)));
                    kept.insert(name);
                }
                Some(Kind::File { bytes, version, .. })
                    if found.is_file()
                        && found.len() == *bytes
                        && self.journal.version(&name) == Some(version.as_str()) =>
                {
                    kept.insert(name);
                }
                _ if found.is_dir() => fs::remove_dir_all(&path).context("remove", &path)?,
                _ => {
                    fs::remove_file(&path).context("remove", &path)?;
                    sync_parent(&path)?;
                }
            }
        }
        Ok(kept)
    }

    fn fill(
        &mut self,
        from: &Path,
        entries: &[Entry],
        kept: &HashSet<PathBuf>,
        reached: &dyn Fn(u64) -> Result<()>,
    ) -> Result<()> {
        // Continue the interrupted file before copying any other, which would overwrite it.
        let (_, interrupted) = read_sidecar(&self.to.join(STAGED));
        let mut ordered: Vec<&Entry> = entries.iter().collect();
        ordered.sort_by_key(|it| match &it.kind {
            Kind::File { version, .. } => *version != interrupted && !kept.contains(&it.name),
            _ => false,
        });
        let mut copied_bytes = 0_u64;
        for Entry { name, kind } in ordered {
            reached(copied_bytes)?;
            if !kept.contains(name) {
                self.begin(name)?;
                let path = self.to.join(name);
                match kind {
                    Kind::Directory(_) => {
                        let created = DirBuilder::new().mode(DIRECTORY_MODE).create(&path);
                        created.context("create", &path)?;
                    }
                    Kind::Link(target) => symlink(target, &path).context("create", &path)?,
                    Kind::File { .. } => {
                        let reached = |offset: u64| reached(copied_bytes.saturating_add(offset));
                        self.copy_file(from, name, &reached)?;
                    }
                }
            }
            if let Kind::File { bytes, .. } = kind {
                copied_bytes = copied_bytes.saturating_add(*bytes);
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

    fn copy_file(
        &mut self,
        from: &Path,
        name: &Path,
        reached: &dyn Fn(u64) -> Result<()>,
    ) -> Result<()> {
        // The source storage is in use, so this file may have been deleted since the storage was listed.
        let Some(mut source) = if_found(Source::open_verbatim(&from.join(name)))? else {
            return Ok(());
        };
        // The version is read before the data. So if the source changes during the copy, the next attempt starts again.
        let version = version_of(&source.metadata);
        let (staged, path) = (self.staged()?, self.to.join(name));
        let Resumed::Part(mut part) = Part::resume(&staged, Ok, &|_| reached(0))? else {
            return Err(not_empty(self.to, Path::new(STAGED)));
        };
        if part.version() != version {
            part.restart(&version)?;
        }
        source.start = part.offset();
        let advance = |offset| part.advance(offset).and_then(|()| reached(offset));
        let copied = copy(&source, part.writer(), self.to, &advance);
        part.interrupt_if_cancelled(copied)?;
        part.commit(|| Ok(()))?;
        fs::rename(staged.path(), &path).context("rename", staged.path())?;
        let copied = open(&path, Open::read()).context("open", &path)?;
        keep_attributes(&copied, &source.metadata, &path)?;
        self.journal.record(name, &version)
    }

    /// Prepares the creation of an entry. An entry directly in `to` is recorded, because only recorded ones are ever
    /// removed. An earlier copy of a file stops counting as complete.
    fn begin(&mut self, name: &Path) -> Result<()> {
        if fs::symlink_metadata(self.to.join(name)).is_ok() {
            return Err(not_empty(self.to, name));
        }
        if name.components().count() == 1 || self.journal.version(name).is_some() {
            self.journal.record(name, "")?;
        }
        Ok(())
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
