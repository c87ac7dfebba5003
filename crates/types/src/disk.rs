//! The first release's structs for a virtual disk and its settings, which keep their original fields.

use std::path::PathBuf;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::vm;
pub use crate::vm::disk::{
    BURST_MS, Discard, DiskCache, DiskErrorPolicy, DiskFormat, DiskLimits, SERIAL_LEN_MAX,
    is_serial, raw_disk_argument,
};

/// The first release's form of [`vm::DiskOptions`], which has no bus.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DiskOptions {
    pub serial: String,
    pub on_error: DiskErrorPolicy,
    pub discard: Discard,
    pub limits: DiskLimits,
    pub cache: DiskCache,
    pub slot: Option<u8>,
}

/// The first release's form of [`vm::DiskSpec`], which describes only virtio disks. Converting to it drops the bus.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(from = "vm::DiskSpec", into = "vm::DiskSpec")]
pub struct DiskSpec {
    pub path: PathBuf,
    pub format: DiskFormat,
    pub read_only: bool,
    pub options: DiskOptions,
}

impl DiskSpec {
    /// See [`vm::DiskSpec::raw`].
    pub fn raw(path: impl Into<PathBuf>) -> Self {
        vm::DiskSpec::raw(path).into()
    }

    /// See [`vm::DiskSpec::check`].
    pub fn check(&self) -> Result<(), &'static str> {
        vm::DiskSpec::from(self.clone()).check()
    }

    /// See [`vm::DiskSpec::serial_at`].
    pub fn serial_at(&self, index: usize) -> String {
        vm::DiskSpec::from(self.clone()).serial_at(index)
    }

    /// See [`vm::DiskSpec::slot_at`].
    pub fn slot_at(&self, index: usize) -> usize {
        vm::DiskSpec::from(self.clone()).slot_at(index)
    }

    /// See [`vm::DiskSpec::named_at`].
    pub fn named_at(self, index: usize) -> Self {
        vm::DiskSpec::from(self).named_at(index).into()
    }
}

impl FromStr for DiskSpec {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let disk: vm::DiskSpec = text.parse()?;
        match disk.options.bus {
            vm::DiskBus::Virtio => Ok(disk.into()),
            bus => Err(format!("this program does not support bus={bus}; use a virtio disk")),
        }
    }
}

impl From<DiskSpec> for vm::DiskSpec {
    fn from(DiskSpec { path, format, read_only, options }: DiskSpec) -> Self {
        let DiskOptions { serial, on_error, discard, limits, cache, slot } = options;
        let bus = vm::DiskBus::Virtio;
        let options = vm::DiskOptions { serial, on_error, discard, limits, cache, slot, bus };
        Self { path, format, read_only, options }
    }
}

impl From<vm::DiskSpec> for DiskSpec {
    fn from(vm::DiskSpec { path, format, read_only, options }: vm::DiskSpec) -> Self {
        let vm::DiskOptions { serial, on_error, discard, limits, cache, slot, .. } = options;
        let options = DiskOptions { serial, on_error, discard, limits, cache, slot };
        Self { path, format, read_only, options }
    }
}
