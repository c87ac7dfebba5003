//! The image formats that can be imported, and their detection.

use std::fmt;
use std::fs::File;
use std::path::Path;
use std::str::FromStr;

use bellwether_image::{Foreign, identify};
use bellwether_input::has_extension;
use bellwether_types::text::excerpt;

use crate::job::length;
use crate::{Error, Image};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Format {
    Raw,
    Qcow2,
    Vhd,
    Vhdx,
    Vmdk,
    Vdi,
}

impl Format {
    const ALL: [Self; 6] = [Self::Raw, Self::Qcow2, Self::Vhd, Self::Vhdx, Self::Vmdk, Self::Vdi];

    /// The format's name for `qemu-img -f`.
    pub(crate) const fn driver(self) -> &'static str {
        match self {
            Self::Raw => "raw",
            Self::Qcow2 => "qcow2",
            Self::Vhd => "vpc",
            Self::Vhdx => "vhdx",
            Self::Vmdk => "vmdk",
            Self::Vdi => "vdi",
        }
    }

    /// The format that a signature stands for, if it can be imported.
    pub fn of(found: Foreign) -> Option<Self> {
        match found {
            Foreign::Image { driver, .. } => driver.parse().ok(),
            Foreign::FixedVhd => Some(Self::Vhd),
            _ => None,
        }
    }

    /// Detects the format of an image, or checks the given one. A file without a signature is raw by default.
    pub(crate) fn detect(image: &Image, given: Option<Self>) -> Result<Self, Error> {
        let Some(found) = signature(&image.file)? else {
            // A fixed-size VHD has its signature at the end, so a truncated one has none. Recognise it by its file name
            // instead.
            let name = Path::new(&image.name);
            let is_vhd =
                has_extension(name, "vhd") || has_extension(&name.with_extension(""), "vhd");
            return Ok(given.unwrap_or(if is_vhd { Self::Vhd } else { Self::Raw }));
        };
        match (Self::of(found), given) {
            (Some(format), Some(given)) if format != given => {
                Err(Error::OtherFormat { file: image.name.clone(), given, found })
            }
            (Some(format), _) => Ok(format),
            (None, _) => Err(image.invalid(format!("{found}; {}", found.remedy()))),
        }
    }
}

/// The format that the signature in the first or last sector indicates.
pub(crate) fn signature(file: &File) -> Result<Option<Foreign>, Error> {
    length(file).and_then(|bytes| identify(file, bytes)).map_err(Error::during("reading the image"))
}

/// A word that names no [`Format`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("unknown format `{}`; give raw, qcow2, vhd, vhdx, vmdk or vdi", excerpt(.word))]
pub struct UnknownFormat {
    word: String,
}

impl FromStr for Format {
    type Err = UnknownFormat;

    fn from_str(word: &str) -> Result<Self, UnknownFormat> {
        let is_named = |format: &Self| word == format.driver() || word == format.to_string();
        Self::ALL.into_iter().find(is_named).ok_or_else(|| UnknownFormat { word: word.to_owned() })
    }
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Self::Vhd { "vhd" } else { self.driver() })
    }
}
