//! VMs that run the test guest.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use bellwether_proto::v1;

/// The configuration of a test's VM.
#[derive(Clone, Debug)]
pub struct Guest {
    pub name: String,
    pub memory_mib: u64,
    pub vcpus: u32,
    pub kernel: PathBuf,
    pub disk: Option<PathBuf>,
    pub nics: Vec<v1::Nic>,
    pub cmdline: String,
    pub priority: u32,
    pub never_restart: bool,
}

/// The size of the test guest's disk: the 8192 sectors to which the guest writes its journal records.
const DISK_BYTES: u64 = 8192 * 512;

impl Guest {
    /// A small VM that is quick to boot and to migrate.
    pub fn small(name: &str, kernel: &Path) -> Self {
        Self {
            name: name.to_owned(),
            memory_mib: 64,
            vcpus: 1,
            kernel: kernel.to_owned(),
            disk: None,
            nics: Vec::new(),
            cmdline: "tick_ms=10 mem_mib=16 dirty_mib_s=8 verify_mib_s=32 journal_ms=20".to_owned(),
            priority: 0,
            never_restart: false,
        }
    }

    pub fn memory_mib(mut self, mib: u64) -> Self {
        self.memory_mib = mib;
        self
    }

    pub fn cmdline(mut self, cmdline: impl Into<String>) -> Self {
        self.cmdline = cmdline.into();
        self
    }

    /// Adds a new, empty raw disk on the storage.
    pub fn with_disk(mut self, storage: &Path) -> Result<Self> {
        let path = storage.join(format!("{}.raw", self.name));
        let made = File::create(&path).and_then(|file| file.set_len(DISK_BYTES));
        made.with_context(|| format!("make disk {}", path.display()))?;
        self.disk = Some(path);
        Ok(self)
    }

    pub fn spec(&self) -> v1::VmSpec {
        let disk = |path: &PathBuf| v1::Disk {
            path: path.display().to_string(),
            format: "raw".to_owned(),
            ..v1::Disk::default()
        };
        v1::VmSpec {
            name: self.name.clone(),
            vcpus: self.vcpus,
            memory_mib: self.memory_mib,
            kernel: self.kernel.display().to_string(),
            initrd: String::new(),
            nics: self.nics.clone(),
            cmdline: self.cmdline.clone(),
            disks: self.disk.iter().map(disk).collect(),
            possible_owners: Vec::new(),
            priority: self.priority,
            restart: if self.never_restart { "never" } else { "restart" }.to_owned(),
            cpu: String::new(),
            oem_strings: Vec::new(),
            memory_target_mib: 0,
            hardware: None,
            ..Default::default()
        }
    }
}
