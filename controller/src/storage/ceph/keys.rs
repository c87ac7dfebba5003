//! The leader's copy of Ceph's keys, and their changes.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_core::storage::ceph::keys::KeyChanges;
use bellwether_types::ceph::{
    ADMIN_USER, KEY_HEADER, SECRET_BYTES, host_user, keyring_with_all_rights,
};
use data_encoding::BASE64;
use ring::rand::{SecureRandom, SystemRandom};
use serde::Deserialize;
use serde_json::json;

use super::commands::Monitors;
use crate::base::error::Error;

/// Ceph writes each listing to its audit log, so changes by others are noticed only this often.
const READ_INTERVAL_MS: u64 = 60_000;

#[derive(Deserialize)]
struct Listing {
    auth_dump: Vec<Entry>,
}

#[derive(Deserialize)]
struct Entry {
    entity: String,
    key: String,
}

/// It is empty until Ceph has answered, and after a change that may have failed.
#[derive(Default)]
pub struct Keys {
    by_user: BTreeMap<String, String>,
    read_at_ms: Option<u64>,
}

impl Keys {
    pub fn of(&self, user: &str) -> Option<&str> {
        self.by_user.get(user).map(String::as_str)
    }

    pub fn is_known_to_lack(&self, user: &str) -> bool {
        self.read_at_ms.is_some() && self.of(user).is_none()
    }

    pub fn users(&self) -> BTreeSet<String> {
        self.by_user.keys().cloned().collect()
    }

    pub async fn refresh(&mut self, monitors: &Monitors, now_ms: u64) -> Result<(), Error> {
        if self.read_at_ms.is_some_and(|at| now_ms.abs_diff(at) < READ_INTERVAL_MS) {
            return Ok(());
        }
        let listing: Listing = monitors.ask("auth ls").await?;
        self.by_user = listing.auth_dump.into_iter().map(|it| (it.entity, it.key)).collect();
        self.read_at_ms = Some(now_ms);
        Ok(())
    }

    pub async fn change(&mut self, monitors: &Monitors, changes: &KeyChanges) -> Result<(), Error> {
        tracing::info!(?changes, "changing Ceph's keys");
        *self = Self::default();
        for node in &changes.add {
            // Unlike `auth import`, this never replaces a key that a mount uses.
            let user = host_user(*node);
            let keyring = new_keyring(&user)?;
            monitors.send(json!({"prefix": "auth add", "entity": user, "input": keyring})).await?;
        }
        // This comes first, because the plan repeats a revocation only while its user exists.
        if !changes.revoke.is_empty() {
            let keyring = new_keyring(ADMIN_USER)?;
            monitors.send(json!({"prefix": "auth import", "input": keyring})).await?;
        }
        for user in &changes.revoke {
            monitors.send(json!({"prefix": "auth rm", "entity": user})).await?;
        }
        Ok(())
    }
}

/// A key that Ceph generates could have a type that older kernels lack.
fn new_keyring(user: &str) -> Result<String, Error> {
    let mut secret = [0_u8; SECRET_BYTES];
    SystemRandom::new()
        .fill(&mut secret)
        .map_err(|_| Error::internal("there are no random numbers"))?;
    let key = [KEY_HEADER.as_slice(), secret.as_slice()].concat();
    Ok(keyring_with_all_rights(user, &BASE64.encode(&key)))
}
