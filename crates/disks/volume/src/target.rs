//! The path of a file, checked against its storage.

use std::io::ErrorKind;
use std::path::{Component, Path, PathBuf};

use bellwether_broker::fs::{self, parent};
use bellwether_luks::Codec;
use bellwether_types::encryption::header_bytes;
use bellwether_types::text::excerpt;

use crate::error::{Context, Result, VolumeError};

pub(crate) const DIRECTORY_MODE: u32 = 0o700;

/// A file on a storage, or a disk that was given by its path.
#[derive(Clone, Debug)]
pub struct Target {
    storage: Option<PathBuf>,
    path: PathBuf,
    /// Whether the file gets the stored bytes of a file with the same key, including the header.
    pub(crate) is_verbatim: bool,
}

/// Accepts only an absolute path.
pub fn checked_path(text: &str) -> Result<PathBuf> {
    if Path::new(text).is_absolute() {
        Ok(text.into())
    } else {
        Err(VolumeError::Invalid(format!("`{}` is not an absolute path", excerpt(text))))
    }
}

impl Target {
    /// Checks the text of the paths, without any I/O.
    pub fn new(storage: Option<&Path>, path: &Path) -> Result<Self> {
        let invalid =
            |problem: &str| VolumeError::Invalid(format!("`{}` {problem}", path.display()));
        if !path.is_absolute() || path.file_name().is_none() {
            return Err(invalid("is not the absolute path of a file"));
        }
        if let Some(storage) = storage.filter(|storage| !is_below(path, storage)) {
            return Err(invalid(&format!("is not below the storage `{}`", storage.display())));
        }
        Ok(Self {
            storage: storage.map(Path::to_owned),
            path: path.components().collect(),
            is_verbatim: false,
        })
    }

    pub(crate) fn codec(&self) -> Result<Codec> {
        if self.is_verbatim {
            Ok(Codec::default())
        } else {
            Codec::of(&self.path).context("write", &self.path)
        }
    }

    /// The offset in the file at which the written data begins.
    pub(crate) fn start(&self) -> u64 {
        if self.is_verbatim { 0 } else { header_bytes(&self.path) }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The directory of the file's storage or, if no storage was given, the file's parent directory.
    pub fn storage(&self) -> &Path {
        self.storage.as_deref().unwrap_or(parent(&self.path))
    }

    /// Creates the directories between the storage and the file, but never the storage itself.
    pub fn create_directories(&self) -> Result<()> {
        let between = parent(&self.path).ancestors().take_while(|it| *it != self.storage());
        for directory in between.collect::<Vec<_>>().into_iter().rev() {
            match fs::create_dir(directory, DIRECTORY_MODE) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => continue,
                created => created.context("create the directory", directory)?,
            }
            sync_parent(directory)?;
        }
        Ok(())
    }
}

fn is_below(path: &Path, storage: &Path) -> bool {
    let is_name = |component| matches!(component, Component::Normal(_));
    path.strip_prefix(storage)
        .is_ok_and(|rest| rest.file_name().is_some() && rest.components().all(is_name))
}

/// [`fs::sync_parent`], with an error that names the directory.
pub fn sync_parent(path: &Path) -> Result<()> {
    fs::sync_parent(path).context("flush", parent(path))
}
