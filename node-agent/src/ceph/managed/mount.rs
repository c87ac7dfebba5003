//! Mounts the file system, with the kernel's client or else with ceph-fuse.

use std::ffi::CString;
use std::fs::DirBuilder;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bellwether_ceph::host::MONITOR_PORTS;
use bellwether_ceph::{Context, Error, Result};
use bellwether_types::NodeId;
use bellwether_types::ceph::{DEFAULT_DIR, SHARED_MOUNT_USER, STORAGE, host_user, node_of};
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use rustix::process::Signal;
use serde::Deserialize;

use super::Managed;
use super::connection::Recipient;
use crate::ceph::client_at;
use crate::ceph::command::FsDump;

/// The file with the address of this node's client, and the ID of the boot in which it was mounted.
const CLIENT_FILE: &str = "client-address";

#[derive(Deserialize)]
struct Blocklisted {
    blocklist: std::collections::BTreeMap<String, String>,
}

struct Mount {
    kind: String,
    options: String,
}

/// The type of the file system that is mounted at `path`.
pub(crate) fn mounted_at(path: &str) -> Result<Option<String>> {
    Ok(find_mount(path)?.map(|it| it.kind))
}

/// This reads only the mount table, and so cannot block.
fn find_mount(path: &str) -> Result<Option<Mount>> {
    let table = Path::new("/proc/self/mounts");
    let text = std::fs::read(table).context("read", table)?;
    for line in String::from_utf8_lossy(&text).lines().rev() {
        if let [_, point, kind, options, ..] = Vec::from_iter(line.split(' '))[..]
            && point == path
        {
            return Ok(Some(Mount { kind: kind.to_owned(), options: options.to_owned() }));
        }
    }
    Ok(None)
}

/// The node whose key a mount by the kernel's client uses, or `None` for the shared key.
fn key_owner(options: &str) -> Option<NodeId> {
    options.split(',').find_map(|it| it.strip_prefix("name=")).and_then(node_of)
}

/// Refuses the mount of a host that has joined again without a reboot. It works only until its tickets expire.
fn check_key_owner(options: &str, node: NodeId) -> Result<()> {
    match key_owner(options) {
        Some(owner) if owner != node => Err(Error::MountedAsFormerHost { user: host_user(owner) }),
        _ => Ok(()),
    }
}

/// Refuses a mount point whose contents the mount would hide.
pub fn check_mount_point(path: &str) -> Result<()> {
    let existing = Path::new(path).ancestors().find(|it| it.exists()).unwrap_or("/".as_ref());
    if !existing.is_dir() || existing.canonicalize().context("find", existing)? != existing {
        return Err(Error::MountPointIndirect { path: path.to_owned() });
    }
    if mounted_at(path)?.is_some()
        || std::fs::read_dir(path).is_ok_and(|mut all| all.next().is_some())
    {
        return Err(Error::MountPointInUse { path: path.to_owned() });
    }
    Ok(())
}

impl Managed {
    pub(super) async fn ensure_mount(self: &Arc<Self>) -> Result<()> {
        let path = self.config().path;
        let user = if self.own_key().is_some() {
            host_user(self.node.id)
        } else {
            SHARED_MOUNT_USER.to_owned()
        };
        // The process of ceph-fuse is known by its user.
        let mut fuse =
            if self.has_shared_mount(&path).await? { SHARED_MOUNT_USER } else { user.as_str() };
        self.known.lock().has_left_shared_key = fuse != SHARED_MOUNT_USER;
        let stored = std::fs::read_to_string(self.dir.path().join(CLIENT_FILE)).unwrap_or_default();
        let mut words = stored.split_whitespace();
        let (last_client, boot) = (words.next(), words.next());
        match mounted_at(&path)?.as_deref() {
            // An evicted ceph-fuse cannot lock its files again, so it is replaced.
            Some("fuse.ceph-fuse")
                if self.find(fuse).await?.is_none() || self.is_evicted(last_client).await =>
            {
                self.stop(fuse, Signal::KILL).await?;
                self.retire_client(last_client).await?;
                unmount(&path, UnmountFlags::DETACH).context("unmount", path.as_ref())?;
                fuse = &user;
            }
            Some("ceph" | "fuse.ceph-fuse") => return self.blocking(Self::use_mount).await,
            _ => {}
        }
        self.known.lock().client = None;
        // After a power cut of all hosts, the MDS would wait 45 s for the old clients.
        // A client of this boot may still serve VMs, after `umount --lazy`.
        let is_of_this_boot = boot == Some(&self.node.boot_id.to_string());
        self.retire_client(if is_of_this_boot { None } else { last_client }).await?;
        let is_served =
            self.ceph.ask::<FsDump>(Recipient::Monitors, "fs dump").await?.serving().is_ok();
        if !is_served || !self.is_due(fuse).await? {
            return Ok(());
        }
        let mount_user = fuse.to_owned();
        if !self.blocking(move |this| this.mount_with_kernel(&mount_user)).await? {
            let started = self.start(fuse, &[path]).await;
            started.map_err(|error| Error::NoClient(Box::new(error)))?;
        }
        Ok(())
    }

    /// Whether a mount was made before this host had its own key. It keeps the shared one until it is unmounted.
    async fn has_shared_mount(self: &Arc<Self>, path: &str) -> Result<bool> {
        if let Some(found) = find_mount(path)?
            && found.kind == "ceph"
        {
            check_key_owner(&found.options, self.node.id)?;
            return Ok(key_owner(&found.options).is_none());
        }
        Ok(self.find(SHARED_MOUNT_USER).await?.is_some())
    }

    async fn retire_client(&self, client: Option<&str>) -> Result<()> {
        let Some(address) = client else { return Ok(()) };
        self.known.lock().client = None;
        self.blocklist(address).await?;
        self.dir.remove(CLIENT_FILE)
    }

    async fn is_evicted(&self, client: Option<&str>) -> bool {
        let Some(address) = client else { return false };
        self.ceph
            .ask::<Blocklisted>(Recipient::Monitors, "osd dump")
            .await
            .is_ok_and(|it| it.blocklist.contains_key(address))
    }

    /// Returns false if the kernel has no Ceph client.
    fn mount_with_kernel(&self, user: &str) -> Result<bool> {
        let key = self.stored_key(user).ok_or(Error::NoHostKey)?;
        let config = self.config();
        let path = Path::new(&config.path);
        check_mount_point(&config.path)?;
        std::fs::create_dir_all(path).context("create", path)?;
        let monitors = Vec::from_iter(
            self.monitors().into_iter().map(|it| SocketAddr::new(it, MONITOR_PORTS[1]).to_string()),
        );
        let options = format!(
            "name={},secret={key},fsid={},recover_session=clean",
            user.trim_start_matches("client."),
            config.fsid
        );
        let options = CString::new(options).context("mount", path)?;
        match mount(
            monitors.join(",") + ":/",
            path,
            "ceph",
            MountFlags::NODEV | MountFlags::NOSUID,
            &*options,
        ) {
            Err(Errno::NODEV) => Ok(false),
            mounted => mounted.map(|()| true).context("mount", path),
        }
    }

    /// Prepares a new mount, and keeps the address of its client up to date.
    fn use_mount(&self) -> Result<()> {
        let (config, known) = (self.config(), self.known.lock().client);
        let path = PathBuf::from(config.path);
        let id = match known {
            Some(id) => id,
            None => {
                let client = client_at(&path)
                    .map_err(|it| Error::ClientUnknown(it.into()))?
                    .filter(|it| it.fsid == config.fsid);
                let client =
                    client.ok_or_else(|| Error::OtherFileSystem { path: path.to_path_buf() })?;
                for dir in [DEFAULT_DIR, STORAGE].map(|it| path.join(it)) {
                    DirBuilder::new()
                        .recursive(true)
                        .mode(0o700)
                        .create(&dir)
                        .context("create", &dir)?;
                }
                bellwether_broker::fs::register_ceph_mount(&path, &self.dir.conf())
                    .context("register", &path)?;
                *self.known.lock().client.insert(client.id)
            }
        };
        let address =
            self.known.lock().sessions.get(&id).map(|it| format!("{it} {}", self.node.boot_id));
        address.map_or(Ok(()), |it| self.dir.write(CLIENT_FILE, it.as_bytes(), 0o600).map(drop))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_with_the_key_of_a_former_node_is_refused() {
        let options = |name: &str| format!("rw,nosuid,name={name},secret=<hidden>,acl");
        assert_eq!(key_owner(&options("bellwether")), None);
        assert_eq!(key_owner(&options("bw5")), Some(NodeId(5)));
        for (name, is_usable) in [("bellwether", true), ("bw5", true), ("bw4", false)] {
            assert_eq!(check_key_owner(&options(name), NodeId(5)).is_ok(), is_usable, "{name}");
        }
    }
}
