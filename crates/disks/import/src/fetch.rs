//! Gets an image from a file or URL: downloads, verifies and decompresses it.

use std::ffi::OsString;
use std::fmt;
use std::path::{Path, PathBuf};

use bellwether_image::{Foreign, LAYOUT_BYTES, described_bytes};
use bellwether_types::text::excerpt;
use ureq::http::Uri;

use crate::download::download;
use crate::format::signature;
use crate::job::read_at;
use crate::resume::Temporary;
use crate::unpack::unpack;
use crate::{Checksum, Destination, Error, Image, Job, Reach};

/// The location of an image: a file or a URL.
#[derive(Clone, Debug)]
pub enum Location {
    File(PathBuf),
    Url(Uri),
}

/// An argument begins like a URL, but cannot be downloaded.
#[derive(Debug, thiserror::Error)]
#[error("`{}` is not a valid http or https URL", excerpt(text))]
pub struct InvalidUrl {
    text: String,
}

impl Location {
    /// An argument that begins with `SCHEME://` is a URL, and anything else is a path.
    pub fn parse(word: OsString) -> Result<Self, InvalidUrl> {
        let text = word.to_string_lossy();
        let is_scheme = |scheme: &&str| scheme.bytes().all(|it| it.is_ascii_alphanumeric());
        if text.split_once("://").map(|(scheme, _)| scheme).filter(is_scheme).is_none() {
            return Ok(Self::File(word.into()));
        }
        match text.parse::<Uri>() {
            Ok(url) if matches!(url.scheme_str(), Some("http" | "https")) => Ok(Self::Url(url)),
            _ => Err(InvalidUrl { text: text.into_owned() }),
        }
    }

    /// The last component of the path.
    pub fn file_name(&self) -> String {
        let path = match self {
            Self::File(path) => path,
            Self::Url(url) => Path::new(url.path()),
        };
        path.file_name().map_or_else(|| self.to_string(), |name| name.to_string_lossy().into())
    }
}

/// Leaves out a URL's password and query, which may be secret.
impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => write!(f, "{}", path.display()),
            Self::Url(url) => {
                let host = url.authority().and_then(|it| it.as_str().rsplit('@').next());
                let scheme = url.scheme_str().unwrap_or_default();
                write!(f, "{scheme}://{}{}", host.unwrap_or_default(), url.path())
            }
        }
    }
}

/// Returns the decompressed file. The checksum is that of the file as published, before it is decompressed.
pub fn fetch(job: &Job, from: &Location, checksum: Option<&Checksum>) -> Result<Image, Error> {
    let image = match from {
        Location::File(path) => Image::open(path)?,
        Location::Url(url) => {
            let mut to = Temporary::new(job.file()?);
            fetch_into(job, url, &Reach::Anywhere, checksum.is_some(), &mut to)?;
            Image::unnamed(to.file, from.file_name())
        }
    };
    image.verify(job, checksum)?;
    image.unpacked(job)
}

/// Downloads the file into `to`, resuming a partial download if possible. Fails if nothing could reveal a truncated
/// download: the protocol did not mark the end of the data, there is no checksum, and the file has no known format,
/// partition table or file system.
pub fn fetch_into(
    job: &Job,
    url: &Uri,
    reach: &Reach,
    has_checksum: bool,
    to: &mut dyn Destination,
) -> Result<(), Error> {
    if download(job, url, reach, to)? || has_checksum || signature(to.file())?.is_some() {
        return Ok(());
    }
    let start =
        read_at(to.file(), 0, LAYOUT_BYTES as u64).map_err(Error::during("reading the image"))?;
    described_bytes(&start).map(drop).ok_or(Error::UnknownSize)
}

impl Image {
    pub fn verify(&self, job: &Job, checksum: Option<&Checksum>) -> Result<(), Error> {
        checksum.map_or(Ok(()), |checksum| checksum.verify(job, &self.name, &self.file))
    }

    pub fn is_compressed(&self) -> Result<bool, Error> {
        Ok(matches!(signature(&self.file)?, Some(Foreign::Compressed { .. })))
    }

    /// The decompressed image, or the image itself if it is not compressed.
    pub fn unpacked(self, job: &Job) -> Result<Self, Error> {
        Ok(Self { file: unpack(job, &self.name, self.file)?, ..self })
    }
}
