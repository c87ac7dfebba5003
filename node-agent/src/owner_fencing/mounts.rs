//! Finds the mount of a path in the mount table, without touching the storage.

use std::path::Path;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Mount {
    pub fs_type: String,
    /// The server, the export and the mount options. The result of an ownership probe stays valid while these are
    /// unchanged.
    pub key: String,
}

impl Mount {
    /// Finds the mount that contains `path`, which must have no symbolic links. `table` has the format of
    /// `/proc/self/mountinfo`.
    pub fn of(table: &str, path: &Path) -> Option<Self> {
        let escapes = [('\\', "\\134"), (' ', "\\040"), ('\t', "\\011"), ('\n', "\\012")];
        let escape = |path: String, (plain, escaped): (char, &str)| path.replace(plain, escaped);
        let path = escapes.into_iter().fold(path.to_str()?.to_owned(), escape);
        let holding = table.lines().filter_map(|line| {
            let (mount, file_system) = line.split_once(" - ")?;
            let mut fields = mount.split(' ');
            let (root, point) = (fields.nth(3)?, fields.next()?);
            Path::new(&path).starts_with(point).then_some((point.len(), root, file_system))
        });
        // Of several mounts at one point, this finds the last, which hides the others.
        let (_, root, file_system) = holding.max_by_key(|(length, ..)| *length)?;
        let fs_type = file_system.split(' ').next()?.to_owned();
        Some(Self { fs_type, key: format!("{file_system} {root}") })
    }

    pub fn is_nfs(&self) -> bool {
        matches!(self.fs_type.as_str(), "nfs" | "nfs4")
    }
}
