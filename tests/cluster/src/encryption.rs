//! Reads encrypted disks with nothing but a site's recovery key.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result};
use bellwether_luks::{Codec, DiskKey, key_file};
use bellwether_types::encryption::{KeyId, disk_bytes};

use crate::backup::{SOON, Site};
use crate::wait_for;

/// The file in a cluster's directory that has its recovery key.
pub const RECOVERY_KEY: &str = "recovery.key";

impl Site {
    /// Creates or replaces the recovery key, and saves it.
    pub async fn new_recovery_key(&self) -> Result<()> {
        let file = self.cluster.root().join(RECOVERY_KEY);
        let replace = if file.exists() { "--replace" } else { "" };
        let key = self.bell(&format!("cluster recovery-key {replace}")).await?;
        Ok(fs::write(file, key["recovery_key"].as_str().context("no key was printed")?)?)
    }

    pub async fn keys_are_current(&self) -> Result<()> {
        wait_for("the keys to be rewrapped", SOON, async || self.bell("disk keys").await.map(Some))
            .await
            .map(drop)
    }
}

pub fn key_of(path: &Path) -> Result<DiskKey> {
    let text = path.ancestors().find_map(|it| fs::read_to_string(it.join(RECOVERY_KEY)).ok());
    let digits =
        text.context("there is no recovery key")?.trim().replace("bwrk1-", "").to_uppercase();
    let recovery_key = data_encoding::BASE32_NOPAD.decode(digits.as_bytes())?;
    let id = KeyId::of(path).context("the file is plain")?;
    Ok(DiskKey::from_wrapped(id, &key_file::read(path)?, &recovery_key)?)
}

/// The content of a disk as its guest sees it, whether it is encrypted or not.
pub fn read_disk(path: &Path) -> Result<Vec<u8>> {
    let read = || {
        let file = File::open(path)?;
        if KeyId::of(path).is_some() {
            key_of(path)?.add_to_keyring();
        }
        let mut contents = vec![0; disk_bytes(path, file.metadata()?.len()) as usize];
        Codec::open(path, &file)?.content(&file).read_exact_at(&mut contents, 0)?;
        anyhow::Ok(contents)
    };
    read().with_context(|| format!("read {}", path.display()))
}
