//! The allow list of the files that an image may refer to.

use std::ffi::OsStr;
use std::fs::Metadata;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bellwether_types::text::excerpt;

use crate::{Error, Image};

/// The files that an image is allowed to refer to: its backing files, data files and extents.
#[derive(Debug, Default)]
pub struct Companions {
    files: Vec<Image>,
    /// Set if the files belong to an appliance. They are then looked up only by their names within the appliance.
    package: Option<Package>,
    /// The names that have already been resolved.
    links: Vec<Link>,
}

/// The file that the image at `from` refers to as `name`.
#[derive(Debug)]
struct Link {
    from: PathBuf,
    name: Vec<u8>,
    to: Arc<Image>,
}

/// The two forms of an appliance.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Package {
    Archive,
    /// An OVF descriptor, and the files beside it that it lists.
    Directory,
}

impl Package {
    /// The end of the error message for a file that is missing from the appliance.
    pub const fn lacks(self) -> &'static str {
        match self {
            Self::Archive => "which is not in the OVA",
            Self::Directory => "which must be beside the .ovf file, and listed in it",
        }
    }
}

impl Companions {
    /// Opens the files that the user listed.
    pub fn open(paths: &[PathBuf]) -> Result<Self, Error> {
        let files = paths.iter().map(|path| Image::open(path)).collect::<Result<_, _>>()?;
        Ok(Self { files, package: None, links: Vec::new() })
    }

    pub(crate) const fn of(package: Package, files: Vec<Image>) -> Self {
        Self { files, package: Some(package), links: Vec::new() }
    }

    /// Allows `to` as the file that `from` refers to as `name`.
    pub(super) fn link(&mut self, from: &Image, name: &[u8], to: Arc<Image>) {
        self.links.push(Link { from: from.path(), name: name.to_vec(), to });
    }

    /// The file with this name; `None` if no file or more than one has it.
    pub(crate) fn named(&self, name: &str) -> Option<&Image> {
        let mut found = self.files.iter().filter(|file| file.name == name);
        let first = found.next()?;
        if found.next().is_some() { None } else { Some(first) }
    }

    fn same_file(&self, named: &Metadata) -> Option<&Image> {
        for listed in &self.files {
            let Ok(metadata) = listed.file.metadata() else { continue };
            if metadata.dev() == named.dev() && metadata.ino() == named.ino() {
                return Some(listed);
            }
        }
        None
    }

    /// Finds the allowed file that `image` refers to as `name`, for example as its backing file. The path in `name` is
    /// never opened.
    pub(crate) fn find(
        &self,
        image: &Image,
        role: &'static str,
        name: &[u8],
    ) -> Result<&Image, Error> {
        if let Some(link) = self.links.iter().find(|it| it.name == name && it.from == image.path())
        {
            return Ok(&link.to);
        }
        let text = String::from_utf8_lossy(name);
        let refuse =
            |why: &str| image.invalid(format!("names the {role} `{}`, {why}", excerpt(&text)));
        // This is how QEMU tells `nbd:…` and `json:…` from paths.
        if text.is_empty() || text.split('/').next().is_some_and(|first| first.contains(':')) {
            return Err(refuse("which is not a file path; protocols are never followed"));
        }
        if let Some(package) = self.package {
            let member = self.named(text.trim_start_matches("./"));
            return member
                .ok_or_else(|| refuse(&format!("{}; --with does not apply", package.lacks())));
        }
        let name = Path::new(OsStr::from_bytes(name));
        let path = image.directory.as_deref().unwrap_or(Path::new("")).join(name);
        let has_place = image.directory.is_some() || name.is_absolute();
        let found = if has_place && let Ok(named) = path.metadata() {
            self.same_file(&named)
        } else {
            // The path that the image names cannot be resolved, because the image was downloaded or moved. So match by
            // the file name alone.
            name.file_name().and_then(|last| self.named(&last.to_string_lossy()))
        };
        found.ok_or_else(|| Error::Unlisted { file: image.name.clone(), role, path })
    }
}
