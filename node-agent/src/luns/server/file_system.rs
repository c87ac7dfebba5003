//! The XFS file system on a LUN: formats it once, mounts it, and grows it with the LUN.
//!
//! Its root has the directory `export`, which is the storage, and the file `clients`.

use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bellwether_ceph::host::{command, run};
use bellwether_proto::v1;
use bellwether_types::ClusterId;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

use super::await_next_poll;
use super::host::Host;
use crate::luns::devices::{HostLun, bytes_of};
use crate::luns::error::{Context, LunError, Result, set};
use crate::luns::examine::signatures;
use crate::luns::superblock::{Superblock, label_of};

/// Turns off the features of a newer `mkfs.xfs` that hosts with Linux 6.1 could not mount.
const OLD_FEATURES: [&str; 4] = ["-i", "exchange=0", "-n", "parent=0"];
const RESCAN_INTERVAL: Duration = Duration::from_secs(15);

pub struct FileSystem {
    root: PathBuf,
    device: HostLun,
    is_mounted: AtomicBool,
}

impl FileSystem {
    pub fn new(dir: &Path, device: HostLun) -> Self {
        Self { root: dir.join("xfs"), device, is_mounted: AtomicBool::new(false) }
    }

    pub fn export(&self) -> PathBuf {
        self.root.join("export")
    }

    pub fn records(&self) -> PathBuf {
        self.root.join("clients")
    }

    fn is_formatted(&self, lun: &v1::LunSettings) -> Result<bool> {
        let found = Superblock::read(&self.device.device())?;
        Ok(found.is_some_and(|it| it.uuid.to_string() == lun.uuid && it.is_complete))
    }

    /// Returns whether the LUN has the storage's file system. Fails if it lacks that, and must not get it.
    pub fn check_contents(&self, lun: &v1::LunSettings, cluster: ClusterId) -> Result<bool> {
        if self.is_formatted(lun)? {
            return Ok(true);
        }
        if !lun.may_format {
            return Err(LunError::OtherContents);
        }
        let found = signatures(&self.device.device(), cluster)?;
        if found.is_empty() || lun.may_erase {
            return Ok(false);
        }
        Err(LunError::HasData { signatures: found.join(", ") })
    }

    /// Needs the reservation. A predecessor may have formatted the LUN since the first check.
    pub fn format(&self, lun: &v1::LunSettings, cluster: ClusterId) -> Result<()> {
        if self.check_contents(lun, cluster)? {
            return Ok(());
        }
        tracing::info!(wwid = lun.wwid, "formatting the LUN");
        let device = self.device.device();
        run(command("wipefs").args(["--all", "--force"]).arg(&device))?;
        let mut mkfs = command("mkfs.xfs");
        let dry_run = run(command("mkfs.xfs").args(["-N", "-f"]).args(OLD_FEATURES).arg(&device));
        if dry_run.is_ok() {
            mkfs.args(OLD_FEATURES);
        }
        // Discarding all blocks could take an array hours.
        mkfs.args([
            "-q",
            "-f",
            "-K",
            "-L",
            &label_of(cluster),
            "-m",
            &format!("reflink=1,uuid={}", lun.uuid),
        ]);
        Ok(run(mkfs.arg(device)).map(drop)?)
    }

    pub fn mount(&self, host: &Host) -> Result<()> {
        let device = self.device.device();
        // Another host may have grown it.
        if Superblock::read(&device)?.is_some_and(|it| it.bytes > self.device.bytes()) {
            rescan(host, &self.device)?;
        }
        fs::create_dir_all(&self.root).at("create", &self.root)?;
        let flags = MountFlags::NOATIME | MountFlags::NODEV | MountFlags::NOSUID;
        // This host may also serve a snapshot or clone of the LUN, which has the same UUID.
        mount(&device, &self.root, "xfs", flags, c"nouuid").at("mount", &device)?;
        self.is_mounted.store(true, Ordering::SeqCst);
        if !self.export().exists() {
            DirBuilder::new().mode(0o700).create(self.export()).at("create", self.export())?;
            File::open(&self.root).and_then(|it| it.sync_all()).at("sync", &self.root)?;
        }
        Ok(())
    }

    pub fn is_mounted(&self) -> bool {
        self.is_mounted.load(Ordering::SeqCst)
    }

    /// Fails if XFS has shut down after an error. It does no I/O.
    pub fn check(&self) -> Result<()> {
        fs::metadata(&self.root).map(drop).at("use the file system on", self.device.device())
    }

    /// The kernel finishes this when the last file is closed, at the latest when this process ends.
    pub fn unmount(&self) -> Result<()> {
        if self.is_mounted.swap(false, Ordering::SeqCst) {
            unmount(&self.root, UnmountFlags::DETACH).at("unmount", self.device.device())?;
        }
        Ok(())
    }

    /// Grows the file system whenever the LUN has grown.
    pub fn follow_size(&self, host: &Host, wwid: &str) {
        let mut tried_bytes =
            Superblock::read(&self.device.device()).ok().flatten().map_or(0, |it| it.bytes);
        loop {
            await_next_poll(RESCAN_INTERVAL);
            let grown = HostLun::find(wwid).and_then(|device| {
                rescan(host, &device)?;
                // A block of XFS has 4 KiB.
                if self.is_mounted() && device.bytes() >= tried_bytes + 4096 {
                    run(command("xfs_growfs").arg("-d").arg(&self.root))?;
                    tried_bytes = device.bytes();
                    tracing::info!(wwid, bytes = tried_bytes, "grew the file system with its LUN");
                }
                Ok(())
            });
            if let Err(error) = grown {
                tracing::warn!(wwid, %error, "cannot grow the file system");
            }
        }
    }
}

/// Has the host read the LUN's size again.
fn rescan(host: &Host, device: &HostLun) -> Result<()> {
    let paths = device.paths_up();
    for path in &paths {
        set(path.join("device/rescan"), "1")?;
    }
    if let Some(name) = device.map_name()
        && paths.iter().all(|it| bytes_of(it) > device.bytes())
    {
        host.multipathd(&["resize", "map", &name]);
    }
    Ok(())
}
