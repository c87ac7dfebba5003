//! Checks that Ceph is set up for fencing: this node may evict clients, and Ceph's settings keep an evicted client out.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::Deserialize;

use super::command::{CephCommand, CommandError};

/// The address that the eviction test blocklists, for one second. No client has this address.
const NOBODY: &str = "127.0.0.1:0/1";
/// The Ceph settings that must be on. Without them an MDS frees an evicted client's locks, but still lets its writes
/// through.
const REQUIRED: [&str; 2] = ["mds_session_blocklist_on_timeout", "mds_session_blocklist_on_evict"];
const EXPIRY: &str = "mon_osd_blocklist_default_expire";
/// The minimum acceptable lifetime of a blocklist entry: one day.
const EXPIRY_MIN_S: f64 = 86_400.0;
/// Ceph's default for `max_file_size`. It is too small for large disks, and for the state file of the largest VM.
const FILE_BYTES_DEFAULT: u64 = 1 << 40;
const FILE_BYTES_ADVISED: u64 = 64 << 40;

/// Why a check has failed.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    #[error(transparent)]
    Command(#[from] CommandError),
    #[error(
        "`ceph` reaches the cluster {reached}, but the storage is on {fsid}; set `ceph_conf` in agent.toml"
    )]
    OtherCluster { reached: String, fsid: String },
    #[error("{0}; the Ceph user needs `allow *` on the MDS and `osd blocklist` on the monitors")]
    CannotEvict(CommandError),
    #[error(
        "{0} is off, so an evicted host can still write to the disks of VMs; run `ceph config set mds {0} true`"
    )]
    SettingOff(&'static str),
    #[error(
        "a host that Ceph evicts by itself is blocklisted for only {seconds} s, and could write \
         again after a longer hang; run `ceph config set mon {EXPIRY} {}`",
        super::BLOCKLIST_S
    )]
    ShortBlocklist { seconds: f64 },
    #[error(
        "no disk or state file can be larger than {} GiB; run `ceph fs set {file_system} max_file_size \
         {FILE_BYTES_ADVISED}`",
        bytes >> 30
    )]
    SmallFiles { file_system: String, bytes: u64 },
    #[error(
        "`{}` is mounted with ceph-fuse, whose settings cannot be checked; make sure that \
         `fuse_disable_pagecache` is true, or use the kernel's client",
        path.display()
    )]
    FuseClient { path: PathBuf },
    #[error(
        "`{}` is in a second Ceph cluster, whose clients are not evicted and whose settings cannot be \
         checked; make sure that {} are on there",
        path.display(),
        REQUIRED.join(" and ")
    )]
    SecondCluster { path: PathBuf },
}

#[derive(Deserialize)]
struct Cluster {
    fsid: String,
}

/// Runs every command of an eviction, without evicting anybody.
pub async fn can_evict(ceph: &CephCommand, fsid: &str) -> Result<(), CheckError> {
    let reached = ceph.ask::<Cluster>(&["fsid"]).await?.fsid;
    if reached != fsid {
        return Err(CheckError::OtherCluster { reached, fsid: fsid.to_owned() });
    }
    let tried = async {
        ceph.sessions_of(&[]).await?;
        ceph.blocklist(ceph.connect().await?, &[NOBODY], 1).await
    };
    tried.await.map_err(CheckError::CannotEvict)
}

/// Checks that Ceph also blocklists the clients that it evicts by itself.
pub async fn blocklists(ceph: &CephCommand) -> Result<(), CheckError> {
    for setting in REQUIRED {
        let ranks: Vec<BTreeMap<String, String>> =
            ceph.tell_ranks(&["config", "get", setting]).await?;
        if !ranks.iter().all(|rank| rank.get(setting).is_some_and(|value| value == "true")) {
            return Err(CheckError::SettingOff(setting));
        }
    }
    Ok(())
}

/// Checks that, when Ceph evicts a client by itself, the blocklist entry lasts longer than a host could plausibly hang.
pub async fn blocklist_lasts(ceph: &CephCommand) -> Result<(), CheckError> {
    let seconds: f64 = ceph.ask(&["config", "get", "mon", EXPIRY]).await?;
    if seconds >= EXPIRY_MIN_S {
        return Ok(());
    }
    Err(CheckError::ShortBlocklist { seconds })
}

/// Checks that the limit on the size of a file has been raised.
pub async fn allows_large_files(ceph: &CephCommand) -> Result<(), CheckError> {
    let (bytes, name) = ceph.file_bytes_max().await?;
    if bytes > FILE_BYTES_DEFAULT {
        return Ok(());
    }
    Err(CheckError::SmallFiles { file_system: name, bytes })
}
