//! Parsers for argument values that have their own syntax.

use std::path::PathBuf;
use std::str::FromStr;

use bellwether_types::CpuModel;
use bellwether_types::size::parse_mib;
use bellwether_types::vm::DiskSpec;

use crate::machine::SerialOutput;

/// A disk whose path may be relative to where this process starts, and whether it has sectors of 4096 bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskArg(pub DiskSpec, pub bool);

impl FromStr for DiskArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (text, are_large) = DiskSpec::take_sector_size(text)?;
        let disk: DiskSpec = text.parse()?;
        let path = absolute(&disk.path.to_string_lossy())?;
        Ok(Self(DiskSpec { path, ..disk }, are_large == Some(true)))
    }
}

/// Makes a path absolute, so that it does not depend on the working directory.
pub fn absolute(text: &str) -> Result<PathBuf, String> {
    std::path::absolute(text).map_err(|error| format!("path `{text}`: {error}"))
}

/// `256M`, `1.5G`, `1T`, or a plain number of MiB.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryMib(pub u64);

impl FromStr for MemoryMib {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        parse_mib(text).map(Self)
    }
}

/// A model of the CPU, by its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CpuArg(pub CpuModel);

impl FromStr for CpuArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        CpuModel::from_word(text).map(Self).ok_or_else(|| {
            format!("unknown CPU model `{text}`; use host, x86-64-v2, x86-64-v3 or x86-64-v4")
        })
    }
}

/// `stdio` or `file=FILE`
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SerialArg(pub SerialOutput);

impl FromStr for SerialArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once('=') {
            None if text == "stdio" => Ok(Self(SerialOutput::Stdout)),
            Some(("file", path)) if !path.is_empty() => {
                Ok(Self(SerialOutput::File(absolute(path)?)))
            }
            _ => Err(format!("unknown serial output `{text}`; use stdio or file=FILE")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_disks_are_parsed_and_mistakes_explained() {
        assert_eq!("1200M".parse(), Ok(MemoryMib(1200)));
        assert_eq!("4G".parse(), Ok(MemoryMib(4096)));
        assert_eq!("1T".parse(), Ok(MemoryMib(1 << 20)));
        assert_eq!(("1.5G".parse(), "256".parse()), (Ok(MemoryMib(1536)), Ok(MemoryMib(256))));
        assert!("4X".parse::<MemoryMib>().unwrap_err().contains("256M"));
        let disk: DiskArg = "path=/d.raw,format=raw,readonly".parse().unwrap();
        assert!(disk.0.read_only);
        assert!("path=/d.raw".parse::<DiskArg>().unwrap_err().contains("never guessed"));
        assert!("path=/d.raw,format=qcow2".parse::<DiskArg>().unwrap_err().contains("qcow2"));
        assert!("stdin".parse::<SerialArg>().is_err());
    }
}
