//! The directory with a host's Ceph files, and its records of the host's disks.
//!
//! ```text
//!   blank --> has our label --> recorded --> formatted, and the record has the OSD's ID --> the OSD runs
//! ```
//!
//! Only [`CephDir::reserve`] takes a device's name. Later steps find the device by its label, because a reboot can change
//! the names. An OSD without a recorded ID has never run, so it holds no data.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bellwether_broker::fs::{Open, replace_durably, sync_parent};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::device::Device;
use crate::host::{self, command, run};
use crate::{Context, Error, Result};

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Disk {
    pub uuid: Uuid,
    /// The device's name when it was last found.
    pub path: PathBuf,
    pub id: Option<u32>,
}

impl Disk {
    /// Finds the device that has this disk's label.
    pub fn device(&self) -> Option<Device> {
        let is_it =
            |device: &Device| device.label().ok().flatten().is_some_and(|it| it.osd == self.uuid);
        Device::at(&self.path).ok().filter(is_it).or_else(|| Device::all().into_iter().find(is_it))
    }
}

/// It lies beside the agent's data directory, which Ceph's user may not enter.
#[derive(Clone, Debug)]
pub struct CephDir(PathBuf);

impl CephDir {
    pub fn beside(agent_dir: &Path) -> Self {
        let full = std::path::absolute(agent_dir).unwrap_or_else(|_| agent_dir.into());
        let mut path = PathBuf::from_iter(full.components()).into_os_string();
        path.push("-ceph");
        Self(path.into())
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub fn conf(&self) -> PathBuf {
        self.0.join("ceph.conf")
    }

    pub fn has_monitor_at(&self, address: IpAddr) -> bool {
        fs::read_to_string(self.conf())
            .is_ok_and(|it| it.contains(&host::monitor_addresses(address)))
    }

    /// Checks that this host can run Ceph's daemons.
    pub fn check_host(&self) -> Result<()> {
        if !rustix::process::geteuid().is_root() {
            return Err(Error::NotRoot);
        }
        let is_closed = |dir: &&Path| fs::metadata(dir).is_ok_and(|it| it.mode() & 0o001 == 0);
        match self.0.ancestors().skip(1).find(is_closed) {
            Some(dir) => Err(Error::DirectoryClosed { dir: dir.to_owned() }),
            None => host::check_packages(),
        }
    }

    /// Creates the directory. Its files get the group `ceph`.
    pub fn create(&self) -> Result<()> {
        let created = run(command("install")
            .args(["--directory", "--mode=2750", "--group=ceph"])
            .arg(&self.0));
        created.map_err(|error| Error::DirectoryNotCreated(Box::new(error)))?;
        sync_parent(&self.0).context("create", &self.0)
    }

    /// Replaces one of the directory's files, if its contents differ.
    pub fn write(&self, name: &str, contents: &[u8], mode: u32) -> Result<PathBuf> {
        let path = self.0.join(name);
        if !fs::read(&path).is_ok_and(|old| old == contents) {
            let (staged, how) =
                (self.0.join(format!(".{}", Uuid::new_v4())), Open::write().create(mode));
            replace_durably(&path, &staged, how, |file| file.write_all(contents))
                .context("write", &path)?;
        }
        // The agent's umask removes the group's permissions.
        rustix::fs::chmod(&path, mode.into()).context("write", &path)?;
        Ok(path)
    }

    /// Removes a file or subdirectory, if it exists.
    pub fn remove(&self, name: &str) -> Result<()> {
        let path = self.0.join(name);
        match if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) } {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| sync_parent(&path)).context("remove", &path),
        }
    }

    /// Whether this host runs only a monitor, and no VMs.
    pub fn is_witness(&self) -> bool {
        self.0.join("witness").exists()
    }

    pub fn mark_as_witness(&self) -> Result<()> {
        self.write("witness", b"", 0o600).map(drop)
    }

    pub fn disks(&self) -> Result<Vec<Disk>> {
        let path = self.0.join("disks.json");
        match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            read => serde_json::from_slice(&read.context("read", &path)?).context("read", &path),
        }
    }

    /// Changes the records of the disks, under a lock.
    pub fn edit_disks<T>(&self, edit: impl FnOnce(&mut Vec<Disk>) -> Result<T>) -> Result<T> {
        let _lock =
            File::open(&self.0).and_then(|it| it.lock().map(|()| it)).context("lock", &self.0)?;
        let mut disks = self.disks()?;
        let result = edit(&mut disks)?;
        self.write("disks.json", &serde_json::to_vec(&disks).context("write", &self.0)?, 0o600)?;
        Ok(result)
    }

    /// Checks that a device may become an OSD. Returns its UUID if it already is one of this host.
    pub fn check_device(&self, device: &Device, may_erase: bool) -> Result<Option<Uuid>> {
        let disks = self.disks()?;
        let label = device.label().ok().flatten();
        if let Some(own) = label.filter(|label| disks.iter().any(|it| it.uuid == label.osd)) {
            return Ok(Some(own.osd));
        }
        device.check_usable()?;
        if let Some(osd) = disks.iter().filter_map(Disk::device).find(|it| it.overlaps(device)) {
            return Err(Error::DeviceOverlaps { path: device.path.clone(), osd: osd.path });
        }
        match device.signatures()?.join(", ") {
            found if found.is_empty() || may_erase => Ok(None),
            found => Err(Error::DeviceHoldsData { path: device.path.clone(), found }),
        }
    }

    /// Labels a device and records it, after which the agent makes it an OSD. A repeated call changes nothing.
    pub fn reserve(&self, device: &Device, may_erase: bool) -> Result<Uuid> {
        self.create()?;
        self.edit_disks(|disks| {
            if let Some(uuid) = self.check_device(device, may_erase)? {
                return Ok(uuid);
            }
            if may_erase {
                device.erase_signatures()?;
            }
            let uuid = Uuid::new_v4();
            device.write_label(Some(uuid))?;
            disks.push(Disk { uuid, path: device.path.clone(), id: None });
            Ok(uuid)
        })
    }
}
