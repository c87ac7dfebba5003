//! This node's monitor, manager and metadata server (MDS).

use std::sync::Arc;

use bellwether_broker::fs::sync_parent;
use bellwether_ceph::host::{command, monitor_addresses, run};
use bellwether_ceph::{Context, Result};
use bellwether_types::ceph::host_name;
use rustix::process::Signal;
use serde::Deserialize;
use serde_json::json;

use super::Managed;
use super::connection::Recipient;
use super::keys::monitor_keyring;

#[derive(Deserialize)]
struct MonitorMap {
    mons: Vec<Named>,
}

#[derive(Deserialize)]
struct Named {
    name: String,
}

impl Managed {
    pub(super) async fn ensure_monitor(self: &Arc<Self>) -> Result<()> {
        let host = host_name(self.node.id);
        let name = format!("mon.{host}");
        let exists = self.dir.path().join(&name).exists();
        // The configuration alone never removes a monitor, because it can be old after a recovery from a lost quorum.
        let was_removed = async || {
            let map = self.ceph.ask::<MonitorMap>(Recipient::Monitors, "mon dump").await;
            map.is_ok_and(|map| map.mons.iter().all(|it| it.name != host))
        };
        match (self.is_monitor(), exists) {
            (false, false) => return Ok(()),
            (false, true) if was_removed().await => {
                self.stop(&name, Signal::KILL).await?;
                return self.blocking(move |this| this.dir.remove(&name)).await;
            }
            (true, false) => self.blocking(Self::create_monitor).await?,
            (_, true) => {}
        }
        if self.is_due(&name).await? {
            let addresses = monitor_addresses(self.address(&self.config().network)?);
            self.start(&name, &[format!("--public-addrv={addresses}")]).await?;
        }
        Ok(())
    }

    /// Creates the monitor's database under another name, and renames it when it is complete. At its first start, the
    /// monitor copies the data of the others and joins them.
    fn create_monitor(&self) -> Result<()> {
        const STAGED: &str = "new-monitor";
        let (config, host) = (self.config(), host_name(self.node.id));
        let name = format!("mon.{host}");
        let [staged, complete, map] = [STAGED, &name, "monmap"].map(|it| self.dir.path().join(it));
        if config.is_new {
            let addresses = monitor_addresses(self.address(&config.network)?);
            let create = |options: &[&str]| {
                run(command("monmaptool")
                    .args(["--create", "--clobber", "--fsid", &config.fsid])
                    .args(["--addv", &host, &addresses])
                    .args(options)
                    .arg(&map))
            };
            create_map_allowing_aes(create)?;
        } else {
            let words = ["--connect-timeout=30", "mon", "getmap", "--out-file"];
            run(command("ceph").arg("--conf").arg(self.dir.conf()).args(words).arg(&map))?;
        }
        rustix::fs::chmod(&map, 0o640.into()).context("write", &map)?;
        let keys = monitor_keyring(&config)?;
        let keyring = self.dir.write("initial.keyring", keys.as_bytes(), 0o640)?;
        self.dir.remove(STAGED)?;
        self.create_data_dir(STAGED)?;
        let mut create = self.daemon_command(&name);
        run(create
            .args(["--mkfs", "--mon-data"])
            .arg(&staged)
            .arg("--monmap")
            .arg(map)
            .arg("--keyring")
            .arg(keyring))?;
        run(command("sync").arg("--file-system").arg(&staged))?;
        self.dir.remove("initial.keyring")?;
        std::fs::rename(staged, &complete)
            .and_then(|()| sync_parent(&complete))
            .context("create", &complete)
    }

    /// Runs a manager or an MDS beside each monitor, except on a witness. They keep no data on the host.
    pub(super) async fn ensure_service(self: &Arc<Self>, kind: &str) -> Result<()> {
        let name = format!("{kind}.{}", host_name(self.node.id));
        if !self.is_monitor() || self.is_witness() {
            return self.stop(&name, Signal::TERM).await;
        }
        if self.is_due(&name).await? {
            self.fetch_key(kind, &name).await?;
            self.start(&name, &[]).await?;
        }
        Ok(())
    }

    /// Stores a daemon's key, which Ceph creates if necessary.
    pub(super) async fn fetch_key(self: &Arc<Self>, kind: &str, name: &str) -> Result<()> {
        let profile = format!("allow profile {kind}");
        let mut caps = vec!["mon", &profile, "osd", "allow *"];
        caps.extend(if kind == "mgr" { ["mds", "allow *"] } else { ["mgr", &profile] });
        if kind == "mds" {
            caps.extend(["mds", "allow"]);
        }
        let keyring = self
            .ceph
            .order(json!({"prefix": "auth get-or-create", "entity": name, "caps": caps}))
            .await?;
        let file = format!("{name}.keyring");
        self.blocking(move |this| this.dir.write(&file, keyring.as_bytes(), 0o640).map(drop)).await
    }
}

/// Creates the first monitor map. `monmaptool` runs that program with additional options.
///
/// Our keys have the type `aes`, which older kernels need. Releases that know `aes256k` allow only that by default, and
/// the others refuse the option.
fn create_map_allowing_aes(mut monmaptool: impl FnMut(&[&str]) -> Result<String>) -> Result<()> {
    if monmaptool(&["--auth-allowed-ciphers=aes,aes256k"]).is_err() {
        monmaptool(&[])?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bellwether_ceph::Error;

    use super::*;

    const OPTION: &str = "--auth-allowed-ciphers=aes,aes256k";

    #[test]
    fn a_release_that_knows_aes256k_is_told_to_allow_aes() {
        let mut runs = Vec::new();
        let created = create_map_allowing_aes(|options| {
            runs.push(options.join(" "));
            Ok(String::new())
        });
        assert!(created.is_ok());
        assert_eq!(runs, [OPTION]);
    }

    #[test]
    fn an_older_release_creates_the_map_without_the_option() {
        let mut runs = Vec::new();
        let created = create_map_allowing_aes(|options| {
            runs.push(options.join(" "));
            if options.is_empty() {
                Ok(String::new())
            } else {
                Err(Error::CommandFailed("usage".into()))
            }
        });
        assert!(created.is_ok());
        assert_eq!(runs, [OPTION, ""]);
    }

    #[test]
    fn the_refused_option_does_not_hide_another_failure() {
        let created = create_map_allowing_aes(|options| {
            let message = if options.is_empty() { "no space" } else { "usage" };
            Err(Error::CommandFailed(message.to_owned()))
        });
        assert_eq!(created.unwrap_err().to_string(), "no space");
    }
}
