//! Parsers for argument values that have their own syntax.

use std::path::PathBuf;
use std::str::FromStr;

use bellwether_types::CpuModel;
use bellwether_types::size::parse_mib;
use bellwether_types::vm::DiskSpec;

use crate::machine::SerialOutput;

/// Why the value of an argument is refused.
#[derive(Debug, thiserror::Error)]
pub enum ArgError {
    /// The reason is text, because `bellwether_types` parses disks and sizes.
    #[error("{0}")]
    InvalidDisk(String),
    #[error("{0}")]
    InvalidSize(String),
    #[error("path `{path}`: {error}")]
    InvalidPath { path: String, error: std::io::Error },
    #[error("unknown CPU model `{0}`; use host, x86-64-v2, x86-64-v3 or x86-64-v4")]
    UnknownCpuModel(String),
    #[error("unknown serial output `{0}`; use stdio or file=FILE")]
    UnknownSerialOutput(String),
}

/// A disk whose path may be relative to where this process starts, and whether it has sectors of 4096 bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskArg(pub DiskSpec, pub bool);

impl FromStr for DiskArg {
    type Err = ArgError;

    fn from_str(text: &str) -> Result<Self, ArgError> {
        let (text, are_large) = DiskSpec::take_sector_size(text).map_err(ArgError::InvalidDisk)?;
        let disk: DiskSpec = text.parse().map_err(ArgError::InvalidDisk)?;
        let path = absolute(&disk.path.to_string_lossy())?;
        Ok(Self(DiskSpec { path, ..disk }, are_large == Some(true)))
    }
}

/// Makes a path absolute, so that it does not depend on the working directory.
pub fn absolute(text: &str) -> Result<PathBuf, ArgError> {
    std::path::absolute(text)
        .map_err(|error| ArgError::InvalidPath { path: text.to_owned(), error })
}

/// `256M`, `1.5G`, `1T`, or a plain number of MiB.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryMib(pub u64);

impl FromStr for MemoryMib {
    type Err = ArgError;

    fn from_str(text: &str) -> Result<Self, ArgError> {
        parse_mib(text).map(Self).map_err(ArgError::InvalidSize)
    }
}

/// A model of the CPU, by its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CpuArg(pub CpuModel);

impl FromStr for CpuArg {
    type Err = ArgError;

    fn from_str(text: &str) -> Result<Self, ArgError> {
        CpuModel::from_word(text)
            .map(Self)
            .ok_or_else(|| ArgError::UnknownCpuModel(text.to_owned()))
    }
}

/// `stdio` or `file=FILE`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SerialArg(pub SerialOutput);

impl FromStr for SerialArg {
    type Err = ArgError;

    fn from_str(text: &str) -> Result<Self, ArgError> {
        match text.split_once('=') {
            None if text == "stdio" => Ok(Self(SerialOutput::Stdout)),
            Some(("file", path)) if !path.is_empty() => {
                Ok(Self(SerialOutput::File(absolute(path)?)))
            }
            _ => Err(ArgError::UnknownSerialOutput(text.to_owned())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_disks_are_parsed_and_mistakes_explained() {
        for (text, mib) in
            [("1200M", 1200), ("4G", 4096), ("1T", 1 << 20), ("1.5G", 1536), ("256", 256)]
        {
            assert_eq!(text.parse::<MemoryMib>().unwrap(), MemoryMib(mib), "{text}");
        }
        assert!("4X".parse::<MemoryMib>().unwrap_err().to_string().contains("256M"));
        let disk: DiskArg = "path=/d.raw,format=raw,readonly".parse().unwrap();
        assert!(disk.0.read_only);
        assert!(
            "path=/d.raw".parse::<DiskArg>().unwrap_err().to_string().contains("never guessed")
        );
        assert!(
            "path=/d.raw,format=qcow2"
                .parse::<DiskArg>()
                .unwrap_err()
                .to_string()
                .contains("qcow2")
        );
        assert!("stdin".parse::<SerialArg>().is_err());
    }
}
