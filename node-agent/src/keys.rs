//! Gets the keys of encrypted disks: reads their key files, and has the leader unwrap them (ADR 0061).
//!
//! These calls block like any access to a storage, so they belong on the threads for that.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::Duration;

use bellwether_broker::fs;
use bellwether_luks::{DiskKey, KeyError, key_file};
use bellwether_member::{CallFailure, reason_of};
use bellwether_proto::v1;
use bellwether_proto::v1::node_keys_client::NodeKeysClient;
use bellwether_types::encryption::{KeyId, key_path};
use bellwether_volume::{Context, Result, Target, part_path};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

/// Long enough for an election.
const LEADER_WAIT: Duration = Duration::from_secs(10);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub struct Keys {
    runtime: Handle,
    /// The connection over which the lease was last renewed.
    controller: watch::Sender<Option<Channel>>,
    /// The unwrapped keys, each with the content of its key file.
    known: Mutex<BTreeMap<KeyId, (Vec<u8>, DiskKey)>>,
}

impl Keys {
    pub fn new(runtime: Handle) -> Self {
        Self { runtime, controller: watch::Sender::default(), known: Mutex::default() }
    }

    pub fn note_controller(&self, channel: Channel) {
        self.controller.send_replace(Some(channel));
    }

    /// Returns a file's key, and adds it to the agent's keyring. `None` for a plain file.
    pub fn load(&self, path: &Path) -> Result<Option<DiskKey>> {
        let key =
            KeyId::of(path).map(|id| self.read(id, path)).transpose().context("open", path)?;
        Ok(key.inspect(DiskKey::add_to_keyring))
    }

    /// Like [`Self::load`], but a new file first gets a key file: that of `like` if both name the same key.
    pub fn provide(&self, target: &Target, like: Option<&Path>) -> Result<Option<DiskKey>> {
        let path = target.path();
        let Some(id) = KeyId::of(path) else { return Ok(None) };
        target.create_directories()?;
        self.create(path, like.filter(|it| KeyId::of(it) == Some(id)))
            .context("store the key of", path)?;
        self.load(path)
    }

    fn create(&self, path: &Path, like: Option<&Path>) -> io::Result<()> {
        if let Some(like) = like {
            return key_file::copy(like, path);
        }
        // A new key must never stand in for the lost key of existing data.
        for file in [part_path(path), key_path(path).with_extension(""), key_path(path)] {
            fs::refresh_name(&file);
            if fs::exists(&file)? {
                return fs::sync_parent(path);
            }
        }
        let request = v1::KeyFile { path: path.display().to_string(), content: Vec::new() };
        let made = self.ask(async |mut leader| leader.generate_key(request.clone()).await)?;
        key_file::create(path, &made.content)
    }

    /// The key file is read each time, so that the readiness tests notice its loss.
    fn read(&self, id: KeyId, path: &Path) -> io::Result<DiskKey> {
        let known = || self.known.lock();
        let mut content = key_file::read(path)?;
        if content.is_empty() {
            fs::stat(path)?;
            content = known().get(&id).ok_or(KeyError::Missing)?.0.clone();
            tracing::warn!(path = %path.display(), "the key file is missing, and is written again from memory");
            key_file::create(path, &content)?;
        }
        if let Some((_, key)) = known().get(&id).filter(|it| it.0 == content) {
            return Ok(key.clone());
        }
        let request = v1::KeyFile { path: path.display().to_string(), content };
        let reply = self.ask(async |mut leader| leader.unwrap_key(request.clone()).await)?;
        let key = DiskKey::parse(&reply.key)?;
        known().insert(id, (request.content, key.clone()));
        Ok(key)
    }

    /// Calls the leader. While there is none, it tries again after each renewal of the lease.
    fn ask<T>(
        &self,
        call: impl AsyncFn(NodeKeysClient<Channel>) -> std::result::Result<Response<T>, Status>,
    ) -> io::Result<T> {
        let mut controller = self.controller.subscribe();
        controller.mark_changed();
        let is_refusal = |it: &Status| {
            CallFailure::of(it) == CallFailure::Answered && it.code() != Code::Unavailable
        };
        let attempts = async {
            loop {
                controller.changed().await.map_err(io::Error::other)?;
                let Some(channel) = controller.borrow_and_update().clone() else { continue };
                match timeout(CALL_TIMEOUT, call(NodeKeysClient::new(channel))).await {
                    Ok(Ok(reply)) => return Ok(reply.into_inner()),
                    Ok(Err(status)) if is_refusal(&status) => {
                        return Err(io::Error::other(reason_of(&status)));
                    }
                    _ => {}
                }
            }
        };
        let answered = self.runtime.block_on(async { timeout(LEADER_WAIT, attempts).await });
        answered.map_err(|_| {
            io::Error::other("no controller has answered the request for its key; try again")
        })?
    }
}

/// Gives a checkpoint's copy the key file of the disk that it is about to revert. A VMM writes none beside its copies.
/// It does nothing unless `copy` exists, has the same key as `disk`, and lacks a key file.
pub fn share_key_file(disk: &Path, copy: &Path) -> Result<()> {
    if KeyId::of(copy).is_none() || KeyId::of(copy) != KeyId::of(disk) {
        return Ok(());
    }
    let share = || {
        fs::refresh_name(copy);
        if !fs::exists(copy)? || !key_file::read(copy)?.is_empty() {
            return Ok(());
        }
        if key_file::read(disk)?.is_empty() {
            return Ok(());
        }
        // `disk` may be a temporary name. The header of the file with the final name shows whether the keys match.
        key_file::copy(&key_path(disk).with_extension(""), copy)
    };
    share().context("store the key of", copy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_without_a_key_file_gets_that_of_its_disk() {
        let dir = tempfile::tempdir().unwrap();
        let path = |stem: &str, key: u64| dir.path().join(KeyId::new(key).name(stem));
        let (disk, copy, other) = (path("web", 1), path("disk-0", 1), path("disk-1", 2));
        key_file::create(&disk, b"wrapped").unwrap();
        for file in [&copy, &other] {
            std::fs::write(file, "").unwrap();
            share_key_file(&disk.with_added_extension("revert"), file).unwrap();
        }
        assert_eq!(key_file::read(&copy).unwrap(), b"wrapped");
        assert!(key_file::read(&other).unwrap().is_empty());
    }
}
