//! This host's keyrings. The files are its record, because the leader knows the keys only while Ceph answers.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bellwether_ceph::{CephDir, Error, Result};
use bellwether_proto::v1;
use bellwether_types::NodeId;
use bellwether_types::ceph::{
    ADMIN_USER, FILE_SYSTEM, KEY_HEADER, SECRET_BYTES, SHARED_MOUNT_USER, host_user,
    keyring_with_all_rights,
};

use super::Managed;

/// The position of a key in `CephConfig.keys`.
#[derive(Clone, Copy)]
enum Key {
    Monitors,
    Admin,
    Mount,
}

/// The keyring of a key with which Ceph was created, if the leader has sent that key.
fn initial_keyring(config: &v1::CephConfig, which: Key) -> Option<String> {
    let secret = config.keys.chunks(SECRET_BYTES).nth(which as usize)?;
    let key = STANDARD.encode([KEY_HEADER.as_slice(), secret].concat());
    Some(match which {
        Key::Monitors => format!("[mon.]\nkey = {key}\ncaps mon = \"allow *\"\n"),
        Key::Admin => keyring_with_all_rights(ADMIN_USER, &key),
        Key::Mount => format!(
            "[{SHARED_MOUNT_USER}]\nkey = {key}\ncaps mon = \"allow r\"\ncaps mds = \"allow rwp\"\ncaps osd = \"allow rw tag cephfs data={FILE_SYSTEM}\"\n"
        ),
    })
}

/// The keys of a new monitor. Only the first needs the users' keys, which the others copy from it.
pub(super) fn monitor_keyring(config: &v1::CephConfig) -> Result<String> {
    let mut keyring = initial_keyring(config, Key::Monitors).ok_or(Error::NoMonitorKey)?;
    if config.is_new {
        keyring.extend(initial_keyring(config, Key::Admin));
        keyring.extend(initial_keyring(config, Key::Mount));
    }
    Ok(keyring)
}

fn file_of(user: &str) -> String {
    format!("{user}.keyring")
}

fn stored_key(dir: &CephDir, user: &str) -> Option<String> {
    let keyring = std::fs::read_to_string(dir.path().join(file_of(user))).ok()?;
    keyring.lines().find_map(|it| it.strip_prefix("key = ")).map(str::to_owned)
}

fn write_keyrings(dir: &CephDir, config: &v1::CephConfig, node: NodeId) -> Result<()> {
    let write = |user: &str, keyring: String| dir.write(&file_of(user), keyring.as_bytes(), 0o600);
    let own = host_user(node);
    if !config.admin_key.is_empty() {
        write(ADMIN_USER, keyring_with_all_rights(ADMIN_USER, &config.admin_key))?;
    }
    if !config.host_key.is_empty() {
        write(&own, keyring_with_all_rights(&own, &config.host_key))?;
    }
    if stored_key(dir, &own).is_some() {
        // A mount that still uses the shared key has it in memory.
        return dir.remove(&file_of(SHARED_MOUNT_USER));
    }
    for (user, which) in [(ADMIN_USER, Key::Admin), (SHARED_MOUNT_USER, Key::Mount)] {
        if let Some(keyring) = initial_keyring(config, which) {
            write(user, keyring)?;
        }
    }
    Ok(())
}

impl Managed {
    pub(super) fn write_keyrings(&self) -> Result<()> {
        write_keyrings(&self.dir, &self.config(), self.node.id)
    }

    pub(super) fn stored_key(&self, user: &str) -> Option<String> {
        stored_key(&self.dir, user)
    }

    pub(super) fn own_key(&self) -> Option<String> {
        self.stored_key(&host_user(self.node.id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_replaces_the_shared_keys_and_keeps_its_own_while_the_leader_knows_none() {
        let base = tempfile::tempdir().unwrap();
        let dir = CephDir::beside(&base.path().join("agent"));
        std::fs::create_dir(dir.path()).unwrap();
        let keys_after = |config: &v1::CephConfig| {
            write_keyrings(&dir, config, NodeId(2)).unwrap();
            [ADMIN_USER, SHARED_MOUNT_USER, "client.bw2"].map(|it| stored_key(&dir, it))
        };
        let shared = v1::CephConfig { keys: vec![7; 48], ..Default::default() };
        let initial = Some("AQABAAAAAAAAABAABwcHBwcHBwcHBwcHBwcHBw==".to_owned());
        assert_eq!(keys_after(&shared), [initial.clone(), initial, None]);

        let own = v1::CephConfig {
            host_key: "own".into(),
            admin_key: "new".into(),
            ..Default::default()
        };
        let expected = [Some("new".to_owned()), None, Some("own".to_owned())];
        for config in [own, v1::CephConfig::default(), shared] {
            assert_eq!(keys_after(&config), expected);
        }
    }
}
