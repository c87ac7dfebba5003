//! Creates, runs and erases the OSDs of this node's disks.

use std::path::PathBuf;
use std::sync::Arc;

use bellwether_ceph::device::Device;
use bellwether_ceph::host::{command, run};
use bellwether_ceph::{Context, Disk, Error, Result};
use rustix::process::Signal;
use serde::Deserialize;
use serde_json::json;
use uuid::Uuid;

use super::connection::Recipient;
use super::{INTERVAL, Managed};

const ERASE_ATTEMPTS: usize = 5;

#[derive(Deserialize)]
struct OsdMap {
    osds: Vec<Osd>,
}

#[derive(Deserialize)]
pub(super) struct Osd {
    #[serde(rename = "osd")]
    pub id: u32,
    uuid: Uuid,
    pub up: u8,
    /// The epoch of the OSD map in which it last came up; 0 if it never has.
    up_from: u64,
    /// Such as `10.0.0.2:6801/1234`.
    pub public_addr: String,
}

/// An OSD has a device node of its own, because udev gives the usual one back to root after each write.
fn device_node(disk: &Disk) -> PathBuf {
    format!("/dev/bellwether-osd-{}", disk.uuid).into()
}

impl Managed {
    pub(super) async fn osds(&self) -> Result<Vec<Osd>> {
        Ok(self.ceph.ask::<OsdMap>(Recipient::Monitors, "osd dump").await?.osds)
    }

    async fn osd_of(&self, disk: &Disk) -> Result<Option<Osd>> {
        Ok(self.osds().await?.into_iter().find(|it| it.uuid == disk.uuid))
    }

    /// Reads the records of the disks, so that new ones are reported and get their memory.
    pub(super) fn note_disks(&self) -> Result<Vec<Disk>> {
        let disks = self.dir.disks()?;
        self.reserve_memory(disks.len());
        self.known.lock().disks.clone_from(&disks);
        Ok(disks)
    }

    pub(super) async fn ensure_osds(self: &Arc<Self>) -> Result<()> {
        let _turn = self.osd_turn.lock().await;
        let disks = self.blocking(Self::note_disks).await?;
        for disk in disks {
            let (uuid, outcome) = (disk.uuid, self.ensure_osd(disk).await);
            self.known
                .lock()
                .disk_problems
                .insert(uuid, outcome.err().map(|it| it.to_string()).unwrap_or_default());
        }
        Ok(())
    }

    async fn ensure_osd(self: &Arc<Self>, disk: Disk) -> Result<()> {
        if let Some(id) = disk.id
            && !self.is_due(&format!("osd.{id}")).await?
        {
            return Ok(());
        }
        let id = match (disk.id, self.osd_of(&disk).await?) {
            // The OSD was removed while this host was down. Its device stays as it is.
            (Some(_), None) => return self.blocking(move |this| this.forget(&disk)).await,
            (Some(id), Some(_)) => id,
            (None, Some(osd)) if osd.up_from > 0 => osd.id,
            (None, _) => self.create_osd(disk.clone()).await?,
        };
        self.blocking(move |this| {
            let found = Disk { path: this.attach(&disk, id)?.path, id: Some(id), ..disk };
            this.dir.edit_disks(|all| {
                all.iter_mut()
                    .filter(|it| it.uuid == found.uuid)
                    .for_each(|it| it.clone_from(&found));
                Ok(())
            })
        })
        .await?;
        self.start(&format!("osd.{id}"), &[]).await
    }

    /// Registers and formats an OSD that has never run.
    async fn create_osd(self: &Arc<Self>, disk: Disk) -> Result<u32> {
        let id = self.ceph.order(json!({"prefix": "osd new", "uuid": disk.uuid})).await?;
        let id: u32 = id.trim().parse().map_err(|_| Error::UnreadableOsdId { id: id.clone() })?;
        let name = format!("osd.{id}");
        // An agent that crashed may have left its attempt running.
        self.stop(&name, Signal::KILL).await?;
        self.fetch_key("osd", &name).await?;
        self.blocking(move |this| {
            this.dir.remove(&name)?;
            this.attach(&disk, id)?.write_label(Some(disk.uuid))?;
            run(this.daemon_command(&name).args([
                "--mkfs",
                "--no-mon-config",
                "--osd-uuid",
                &disk.uuid.to_string(),
            ]))?;
            run(command("sync").arg("--file-system").arg(this.dir.path()))?;
            Ok(id)
        })
        .await
    }

    /// Finds a disk's device, and gives it to the OSD.
    fn attach(&self, disk: &Disk, id: u32) -> Result<Device> {
        let device = disk.device().ok_or(Error::DeviceMissing)?;
        self.create_data_dir(&format!("osd.{id}"))?;
        self.dir.remove(&format!("osd.{id}/block"))?;
        let link = self.dir.path().join(format!("osd.{id}/block"));
        let node = device_node(disk);
        std::os::unix::fs::symlink(&node, &link).context("create", &link)?;
        run(command("cp")
            .args(["--recursive", "--remove-destination"])
            .args([&device.path, &node]))?;
        run(command("chown").arg("ceph:ceph").arg(&node))?;
        Ok(device)
    }

    pub(super) fn forget(&self, disk: &Disk) -> Result<()> {
        let _or_gone_with_a_reboot = std::fs::remove_file(device_node(disk));
        self.dir.edit_disks(|all| {
            all.retain(|it| it.uuid != disk.uuid);
            // Ceph may have given the ID to another disk of this host.
            let Some(id) = disk.id.filter(|id| all.iter().all(|it| it.id != Some(*id))) else {
                return Ok(());
            };
            self.dir.remove(&format!("osd.{id}"))?;
            self.dir.remove(&format!("osd.{id}.keyring"))
        })
    }

    pub(super) async fn erase_osd(self: &Arc<Self>, uuid: &str) -> Result<()> {
        let _turn = self.osd_turn.lock().await;
        let disks = self.blocking(|this| this.dir.disks()).await?;
        let Some(disk) = disks.into_iter().find(|it| it.uuid.to_string() == uuid) else {
            return Ok(());
        };
        if let Some(osd) = self.osd_of(&disk).await? {
            if osd.up_from > 0 {
                self.ceph
                    .order(json!({"prefix": "osd safe-to-destroy", "ids": [osd.id.to_string()]}))
                    .await?;
            }
            self.stop(&format!("osd.{}", osd.id), Signal::KILL).await?;
        }
        // The kernel releases a device a moment after its process has gone. A broken device keeps its label.
        for _ in 0..ERASE_ATTEMPTS {
            let disk = disk.clone();
            let erased = self
                .blocking(move |_| disk.device().map_or(Ok(()), |it| it.write_label(None)))
                .await;
            let Err(error) = erased else { break };
            tracing::warn!(%error, "cannot erase the label of a removed disk");
            tokio::time::sleep(INTERVAL).await;
        }
        self.blocking(move |this| this.forget(&disk)).await
    }
}
