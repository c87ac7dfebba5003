//! Takes a host out of Ceph when its node was removed: it unmounts the file system, and deletes Ceph's keys.

use std::sync::Arc;

use bellwether_ceph::{Context, Result};
use bellwether_types::ceph::{SHARED_MOUNT_USER, host_name, host_user};
use rustix::mount::{UnmountFlags, unmount};
use rustix::process::Signal;
use tokio::time::sleep;

use super::mount::mounted_at;
use super::{CONFIG_FILE, INTERVAL, Managed};

impl Managed {
    /// Waits for the node's removal, and then until the other loops have seen that Ceph's maps no longer have this host's
    /// monitor and disks. So the cluster's word alone deletes no data. A revoked key shows the same, because the leader
    /// checks the maps first.
    pub(super) async fn await_removal(&self) {
        let _never_closed = self.is_removed.subscribe().wait_for(|it| *it).await.is_ok();
        self.config.send_modify(|it| it.hosts.retain(|host| host.node != self.node.id.0));
        let monitor = self.dir.path().join(format!("mon.{}", host_name(self.node.id)));
        while monitor.exists() || !self.dir.disks().is_ok_and(|it| it.is_empty()) {
            if self.own_key().is_some() && self.ceph.is_refused() {
                return;
            }
            sleep(INTERVAL).await;
        }
    }

    pub(super) async fn leave(self: &Arc<Self>) -> Result<()> {
        // A mount or a key that is being made would appear after its removal.
        drop(self.work.write().await);
        let path = self.config().path;
        let host = host_name(self.node.id);
        if matches!(mounted_at(&path)?.as_deref(), Some("ceph" | "fuse.ceph-fuse")) {
            unmount(&path, UnmountFlags::DETACH).context("unmount", path.as_ref())?;
        }
        let monitor = format!("mon.{host}");
        let mut daemons = vec![monitor.clone(), format!("mgr.{host}"), format!("mds.{host}")];
        daemons.extend([host_user(self.node.id), SHARED_MOUNT_USER.to_owned()]);
        let disks = self.blocking(|this| this.dir.disks()).await?;
        for disk in &disks {
            if let Some(id) = disk.id {
                daemons.push(format!("osd.{id}"));
            }
        }
        for name in daemons {
            self.stop(&name, Signal::TERM).await?;
        }
        self.blocking(move |this| {
            // A host that was down during its removal still has these. The monitor's database holds all keys.
            this.dir.remove(&monitor)?;
            for disk in &disks {
                this.forget(disk)?;
            }
            let dir = this.dir.path();
            for entry in std::fs::read_dir(dir).context("read", dir)?.flatten() {
                let name = entry.file_name().to_string_lossy().into_owned();
                if name.ends_with(".keyring") {
                    this.dir.remove(&name)?;
                }
            }
            // This file goes last, because without it a restarted agent would not continue here.
            this.dir.remove(CONFIG_FILE)
        })
        .await?;
        // A recovery from an older state can make this node a member again.
        self.config.send_replace(<_>::default());
        *self.known.lock() = <_>::default();
        tracing::warn!("this node was removed, so its host has left Ceph and deleted the keys");
        Ok(())
    }
}
