//! The guest under QEMU. Each migration goes to a new process, over loopback TCP.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use bellwether_cluster_tests::{Cluster, Guest};
use bellwether_test_support::qemu::{Boot, Machine, Qemu, Qmp};
use serde_json::{Value, json};

use super::serial::{Channel, Serial};
use super::{Completed, STEADY_TICKS, Vm, certificates};
use crate::task::POLL_INTERVAL;
use crate::workload::{ANSWER_TIME, Workload};

const ADDRESS: &str = "127.0.0.1";
const TUNED_DOWNTIME_LIMIT_MS: u64 = 10;
/// QEMU's migration bandwidth limit with `Settings::Tuned` and `Settings::Tls`. It is far above what a loopback
/// connection carries.
pub const TUNED_BYTES_PER_S: u64 = 1 << 40;
/// The cipher that Bellwether uses for migrations over the network. It is faster than GnuTLS's default, AES-256-GCM.
const TLS_PRIORITY: &str = "NORMAL:-CIPHER-ALL:+AES-128-GCM";
/// QEMU never abandons a migration by itself. This timeout allows about five passes over memory at QEMU's default
/// bandwidth limit.
const TIME_LIMIT_PER_GIB: Duration = Duration::from_secs(40);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Settings {
    Default,
    Tuned,
    /// Like `Tuned`, which sets a short downtime limit and a very high bandwidth limit, but over mutual TLS.
    Tls,
    /// Like `Tls`, with four channels.
    Multifd,
}

pub struct QemuVm {
    guest: Guest,
    /// The directory for certificates, sockets and logs.
    directory: PathBuf,
    process: Process,
    /// How many destinations have been started.
    started: usize,
}

pub struct Process {
    qemu: Qemu,
    pub qmp: Qmp,
    pub serial: Serial,
}

impl QemuVm {
    pub async fn start(cluster: &Cluster, workload: &Workload) -> Result<Self> {
        let guest = cluster.guest("qemu")?.memory_mib(workload.memory_mib);
        let guest = guest.cmdline(workload.cmdline(0));
        let directory = cluster.root().join("qemu");
        std::fs::create_dir_all(&directory)
            .with_context(|| format!("create {}", directory.display()))?;
        certificates::write(&directory, ADDRESS)?;
        let process = Process::start(&guest, &directory.join("0"), &[]).await?;
        process.serial.ready(workload).await.with_context(|| process.log())?;
        Ok(Self { guest, directory, process, started: 0 })
    }

    /// Starts a QEMU process that waits for an incoming migration. Returns the process and the URI on which it listens.
    async fn start_destination(&mut self, settings: Settings) -> Result<(Process, String)> {
        self.started += 1;
        let files = self.directory.join(self.started.to_string());
        let mut process = Process::start(&self.guest, &files, &["-incoming", "defer"]).await?;
        process.configure(settings, &self.directory, "server")?;
        let uri = process.listen()?;
        Ok((process, uri))
    }

    /// Sets the migration parameters on the source. It sets all of them each time, because a cancelled migration leaves
    /// its parameters in place.
    fn configure_source(&mut self, settings: Settings, defaults: &Value) -> Result<()> {
        let (downtime_ms, bytes_per_s) = match settings {
            Settings::Default => {
                (defaults["downtime-limit"].clone(), defaults["max-bandwidth"].clone())
            }
            _ => (TUNED_DOWNTIME_LIMIT_MS.into(), TUNED_BYTES_PER_S.into()),
        };
        let parameters =
            json!({ "downtime-limit": downtime_ms, "max-bandwidth": bytes_per_s, "tls-creds": "" });
        self.process.qmp.execute("migrate-set-parameters", parameters)?;
        self.process.configure(settings, &self.directory, "client")
    }

    /// The source's final status, or None if the migration took too long and was cancelled.
    async fn outcome(&mut self) -> Result<Option<Value>> {
        let gib = u32::try_from(self.guest.memory_mib.div_ceil(1024))?;
        let cancel_at = Instant::now() + TIME_LIMIT_PER_GIB * gib;
        let mut pace = tokio::time::interval(POLL_INTERVAL);
        while Instant::now() < cancel_at + ANSWER_TIME {
            pace.tick().await;
            let status = self.process.qmp.execute("query-migrate", json!({}))?;
            match status["status"].as_str() {
                Some("completed") => return Ok(Some(status)),
                Some("cancelled") => return Ok(None),
                Some("failed") => bail!("the migration has failed: {}", status["error-desc"]),
                _ if Instant::now() < cancel_at => {}
                _ => drop(self.process.qmp.execute("migrate_cancel", json!({}))?),
            }
        }
        bail!("QEMU does not cancel the migration")
    }
}

impl Vm for QemuVm {
    type Method = Settings;

    fn serial(&self) -> &Serial {
        &self.process.serial
    }

    async fn set_paused(&mut self, paused: bool) -> Result<()> {
        self.process.qmp.execute(if paused { "stop" } else { "cont" }, json!({}))?;
        Ok(())
    }

    /// Migrates the guest. The destination process starts before the timing does, whereas Bellwether's total time
    /// includes that start.
    async fn migrate(&mut self, settings: Settings) -> Result<Option<Completed>> {
        let (mut destination, uri) = self.start_destination(settings).await?;
        let defaults = destination.qmp.execute("query-migrate-parameters", json!({}))?;
        self.configure_source(settings, &defaults)?;
        let cpu = super::cpu_meter(self.guest.memory_mib)?;
        let (mark, requested_at) = (self.process.serial.mark(), Instant::now());
        self.process.qmp.execute("migrate", json!({ "uri": uri }))?;
        let Some(status) = self.outcome().await.with_context(|| destination.log())? else {
            return Ok(None);
        };
        // Without post-copy, the guest resumes only when all its memory has arrived.
        let ended_at = destination.serial.first_line(ANSWER_TIME).await;
        let ended_at = ended_at.with_context(|| destination.log())?;
        let cpu_s_per_gib = cpu()?;
        destination.serial.ticks(STEADY_TICKS).await?;
        let source = std::mem::replace(&mut self.process, destination).serial;
        Ok(Some(Completed {
            source,
            mark,
            requested_at,
            ended_at,
            cpu_s_per_gib,
            measures: measures(&status),
        }))
    }
}

impl Process {
    pub async fn start(guest: &Guest, files: &Path, arguments: &[&str]) -> Result<Self> {
        let Guest { kernel, memory_mib, cmdline, disk, .. } = guest;
        let boot = Boot { machine: Machine::Pc, guest: kernel, memory_mib: *memory_mib, cmdline };
        let mut command = boot.command()?;
        if let Some(disk) = disk {
            let file = disk.display().to_string().replace(',', ",,");
            command.arg("-drive").arg(format!("file={file},format=raw,if=none,id=disk,cache=none"));
            command.args(["-device", "virtio-blk-pci,drive=disk,disable-legacy=on"]);
        }
        let mut qemu = Qemu::start(command.args(arguments), files)?;
        let (input, output) = qemu.take_serial().context("QEMU has no serial port")?;
        let serial = Serial::attach(Channel::Qemu(input, output)).await?;
        Ok(Self { qmp: qemu.qmp()?, qemu, serial })
    }

    /// Listens for a migration, and returns its URI.
    pub fn listen(&mut self) -> Result<String> {
        self.qmp.execute("migrate-incoming", json!({ "uri": format!("tcp:{ADDRESS}:0") }))?;
        let status = self.qmp.execute("query-migrate", json!({}))?;
        let port = status["socket-address"][0]["port"].as_str();
        let port = port.with_context(|| format!("QEMU names no port: {status}"))?;
        Ok(format!("tcp:{ADDRESS}:{port}"))
    }

    /// `endpoint` is "server" or "client". Each verifies the other's certificate.
    fn configure(&mut self, settings: Settings, directory: &Path, endpoint: &str) -> Result<()> {
        let multifd = json!({ "capability": "multifd", "state": settings == Settings::Multifd });
        self.qmp.execute("migrate-set-capabilities", json!({ "capabilities": [multifd] }))?;
        if !matches!(settings, Settings::Tls | Settings::Multifd) {
            return Ok(());
        }
        let objects = self.qmp.execute("qom-list", json!({ "path": "/objects" }))?;
        if !objects.as_array().into_iter().flatten().any(|it| it["name"] == endpoint) {
            let credentials = json!({
                "qom-type": "tls-creds-x509",
                "id": endpoint,
                "endpoint": endpoint,
                "dir": directory,
                "verify-peer": true,
                "priority": TLS_PRIORITY,
            });
            self.qmp.execute("object-add", credentials)?;
        }
        self.qmp.execute(
            "migrate-set-parameters",
            json!({ "tls-creds": endpoint, "multifd-channels": 4 }),
        )?;
        Ok(())
    }

    pub fn pid(&self) -> u32 {
        self.qemu.pid()
    }

    pub fn log(&self) -> String {
        format!("QEMU's log: `{}`", self.qemu.log())
    }
}

/// Extracts the measurements from the source's reply to `query-migrate`.
fn measures(status: &Value) -> BTreeMap<String, u64> {
    let fields = [
        ("downtime_ms", "/downtime"),
        ("total_time_ms", "/total-time"),
        ("transferred_bytes", "/ram/transferred"),
        ("dirty_sync_count", "/ram/dirty-sync-count"),
    ];
    let entry = |(key, path): (&str, &str)| Some((key.to_owned(), status.pointer(path)?.as_u64()?));
    fields.into_iter().filter_map(entry).collect()
}
