//! The steps for a Debian guest that runs PostgreSQL. The guest's own files are in `tests/lab/hosts/debian/database/`.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bellwether_test_support::wait::retry_every;
use serde_json::Value;

use super::Runner;
use super::command::POLL_INTERVAL;
use crate::cluster::{self, STORAGE_PATH, any_well, bell_json, bell_within};
use crate::debian::Variant;
use crate::lab::STORAGE;

/// The timeout of a step, meant only to catch a hang. It is long because emulated CPUs do all the work.
const TIMEOUT: Duration = Duration::from_secs(1800);
/// The offset of the partition in a disk that `tests/linux/disk.sh` makes.
const PARTITION_OFFSET: u64 = 1 << 20;

impl Runner<'_> {
    pub(super) fn database_vm(&mut self, vm: &str) -> Result<()> {
        let (from, device) = (any_well(self.lab)?, Variant::Database.device(self.lab)?);
        let copy = ["cp", "--sparse=always", &device, &format!("/export/{vm}.raw")];
        self.lab.exec_ok(STORAGE, &copy, TIMEOUT)?;
        let disk = format!("path={STORAGE_PATH}/{vm}.raw,format=raw");
        let create = ["vm", "create", vm, "--start", "--memory", "256M", "--disk", &disk];
        bell_json(self.lab, &from, &create).map(drop)
    }

    /// Waits until the guest has reported a value.
    pub(super) fn guest_value(&mut self, vm: &str, key: &str) -> Result<String> {
        let what = format!("the value `{key}` of {vm}");
        retry_every(POLL_INTERVAL, &what, TIMEOUT / 2, || {
            Ok(cluster::vm(self.lab, vm)?["guest"]["values"][key].as_str().map(str::to_owned))
        })
    }

    pub(super) fn back_up(&mut self, vm: &str, consistency: &str, method: &str) -> Result<()> {
        let from = any_well(self.lab)?;
        self.lab.note(bell_within(self.lab, &from, &["backup", "create", vm], TIMEOUT)?.trim());
        let listed = bell_json(self.lab, &from, &["backup", "list", vm])?;
        let backup: &Value =
            listed.as_array().and_then(|all| all.last()).context("none is listed")?;
        let is_so = backup["consistency"] == consistency && backup["files"][0]["method"] == method;
        ensure!(is_so, "the backup is {backup}");
        Ok(())
    }

    /// Checks that the file system of a stopped VM has no errors and no journal to replay. That shows that it was
    /// frozen or unmounted.
    pub(super) fn fsck(&mut self, vm: &str) -> Result<()> {
        let shown = cluster::vm(self.lab, vm)?;
        let path = shown["spec"]["disks"][0]["path"].as_str().context("the VM has no disk")?;
        let partition =
            format!("{}?offset={PARTITION_OFFSET}", path.replace(STORAGE_PATH, "/export"));
        let header = self.lab.exec_ok(STORAGE, &["dumpe2fs", "-h", &partition], TIMEOUT)?;
        ensure!(
            !header.contains("needs_recovery"),
            "broken promise: its file system was not frozen:\n{header}"
        );
        let check = self.lab.exec(STORAGE, &["e2fsck", "-fn", &partition], "", TIMEOUT)?;
        ensure!(
            check.code == 0,
            "broken promise: e2fsck exited with {}: {}",
            check.code,
            check.stdout.trim()
        );
        self.lab.note(check.stdout.lines().last().unwrap_or_default());
        Ok(())
    }
}
