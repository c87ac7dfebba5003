//! The server of a LUN: a process with its own network, mounts and host name, in which the kernel's NFS server runs.
//!
//! ```text
//!   gate, interface --> announce --> wait --> take --> format once --> mount XFS --> NFS --> open the gate --> serve
//!                                                                                                              |
//!   mark the key as stopped <-- unmount <-- stop NFS <-- delete the interface <-- superseded, or any failure --+
//! ```
//!
//! It serves once, and the agent starts another if it should. If it is killed, the kernel removes its namespaces, which
//! stops the NFS server and unmounts the file system. If it hangs, its gate closes. If its file system or the NFS
//! server hangs, it stops.

mod clients;
mod delegations;
mod file_system;
mod gate;
mod grace;
mod host;
mod nfsd;
mod paths;
mod progress;
mod records;

use std::net::{Ipv6Addr, UdpSocket};
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use bellwether_ceph::host::command;
use bellwether_claim::{Refusal, ServerKey, StorageLun};
use bellwether_proto::v1;
use bellwether_types::lun::LunTimes;
use bellwether_types::{ClusterId, NodeId};
use clap::Args;
use rustix::mm::{MlockAllFlags, mlockall};

use self::file_system::FileSystem;
use self::gate::Gate;
use self::host::Host;
use self::nfsd::Nfsd;
use self::paths::PathWatch;
use self::progress::Progress;
use super::devices::HostLun;
use super::error::{Context, LunError, Result};
use super::examine::open_unused;
use super::files::ServerDir;
use super::network::{Network, PROBE_PORT};
use super::probe::{Answer, PROBE_BYTES};
use crate::node::Node;

pub const SUBCOMMAND: &str = "serve-lun";
/// The gate's timers stop while the host is suspended, so the server must end before that.
pub(super) const UNIT_PROPERTIES: [&str; 2] = ["Conflicts=sleep.target", "Before=sleep.target"];
/// How often a server tries its lock, which the agent tests now and then.
const LOCK_TRIES: u32 = 20;

#[derive(Debug, Args)]
pub struct Settings {
    dir: PathBuf,
    cluster: ClusterId,
    node: u64,
    /// The interface that carries the storage's traffic.
    parent: String,
    /// The network namespace of that interface.
    host_network: PathBuf,
}

/// The command that starts a server.
pub(super) fn process(dir: &ServerDir, node: &Node, parent: &str) -> Result<Command> {
    let own = std::env::current_exe().at("find", "the agent's program")?;
    // An upgrade may have replaced the file.
    let own = own.to_string_lossy().trim_end_matches(" (deleted)").to_owned();
    let mut process = command("unshare");
    process
        .args(["--net", "--uts", "--mount", "--propagation=slave", &own, SUBCOMMAND])
        .arg(&dir.0);
    process.args([node.cluster.to_string(), node.id.0.to_string(), parent.to_owned()]);
    process.arg(format!("/proc/{}/ns/net", std::process::id()));
    Ok(process)
}

struct Server {
    dir: ServerDir,
    cluster: ClusterId,
    node: NodeId,
    lun: v1::LunSettings,
    key: ServerKey,
    times: LunTimes,
    network: Network,
    host: Host,
}

pub fn main(settings: Settings) -> anyhow::Result<()> {
    let dir = ServerDir(settings.dir);
    let lock = dir.lock_file()?;
    let is_locked = (0..LOCK_TRIES).any(|_| {
        lock.try_lock().inspect_err(|_| await_next_poll(Duration::from_millis(10))).is_ok()
    });
    anyhow::ensure!(is_locked, "the LUN has a server on this host already");
    let config = dir.config()?;
    let (cluster, node) = (settings.cluster, NodeId(settings.node));
    let lun =
        config.luns.first().filter(|it| it.server == node.0).ok_or(LunError::Dismissed)?.clone();
    // The checks of the reservation must not wait for a page while memory is short.
    let _else_they_may =
        mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT);
    let server = Server {
        key: ServerKey::new(cluster, lun.epoch, node),
        times: LunTimes::of(config.lease_ms),
        network: Network::of(&lun.uuid, &lun.wwid)?,
        host: Host::open(&settings.host_network, settings.parent)?,
        dir,
        cluster,
        node,
        lun,
    };
    let Err(end) = server.run();
    server.note_end(&end);
    match end {
        LunError::Dismissed | LunError::NewPath | LunError::Refused(Refusal::Superseded { .. }) => {
            Ok(())
        }
        failure => Err(failure.into()),
    }
}

impl Server {
    fn note(&self, status: v1::LunServerStatus) {
        if let Err(error) =
            self.dir.write_status(&v1::LunServerStatus { epoch: self.lun.epoch, ..status })
        {
            tracing::warn!(%error, "cannot tell the agent of the server's state");
        }
    }

    fn note_end(&self, end: &LunError) {
        self.note(match end {
            LunError::Refused(Refusal::Superseded { epoch }) => {
                // A rival of the same epoch must be outdone too.
                let successor_epoch = (*epoch).max(self.lun.epoch + 1);
                v1::LunServerStatus { successor_epoch, ..Default::default() }
            }
            LunError::Dismissed | LunError::NewPath => Default::default(),
            failure => v1::LunServerStatus { problem: failure.to_string(), ..Default::default() },
        });
    }

    /// Returns why the server has ended.
    fn run(&self) -> Result<std::convert::Infallible> {
        // Do all that needs no LUN first, because the predecessor serves until the announcement.
        let gate = Arc::new(Gate::create(&self.host, self.network, self.times)?);
        let nfsd = Nfsd::prepare(&self.dir.0, self.network, self.times)?;
        paths::restore_paths(&self.host, &self.lun.wwid);
        let device = HostLun::find(&self.lun.wwid)?;
        device.check_reachable(self.lun.uses_multipath)?;
        let file_system = Arc::new(FileSystem::new(&self.dir.0, device.clone()));
        let is_formatted = file_system.check_contents(&self.lun, self.cluster)?;
        self.host.remove_partition_maps(&device)?;
        let paths = device.open();
        let Err(end) = self.take(&device, &paths).and_then(|()| {
            let mut watch = PathWatch::new(&self.host, &self.lun.wwid, &device, self.key)?;
            if !is_formatted {
                file_system.format(&self.lun, self.cluster)?;
            }
            file_system.mount(&self.host)?;
            self.serve(&gate, &nfsd, &file_system, &mut watch)
        });
        tracing::info!(wwid = self.lun.wwid, why = %end, "the server of a LUN stops");
        self.note_end(&end);
        // Nothing may reach the clients from here on: they would take an error for their guests'.
        gate.remove()?;
        if !matches!(end, LunError::InUse) || file_system.is_mounted() {
            self.host.queue_without_paths(&device, false);
            nfsd.stop()?;
            file_system.unmount()?;
            let paths = HostLun::find(&self.lun.wwid).map_or(paths, |it| it.open());
            let _else_the_successor_waits = paths.vacate(self.key);
            paths::restore_paths(&self.host, &self.lun.wwid);
        }
        Err(end)
    }

    fn take(&self, device: &HostLun, paths: &StorageLun) -> Result<()> {
        // A server that was killed may have left its file system with queued I/O, which must fail before any registration.
        let unused = open_unused(&device.device())
            .inspect_err(|_| self.host.queue_without_paths(device, false))?;
        StorageLun::drop_cache(&unused).at("flush", device.device())?;
        paths.announce(self.key).map_err(LunError::Reservation)??;
        let silent_at = Instant::now() + Duration::from_millis(self.times.takeover_ms);
        self.note(v1::LunServerStatus { is_starting: true, ..Default::default() });
        tracing::info!(
            wwid = self.lun.wwid,
            epoch = self.lun.epoch,
            "announced this server on the LUN"
        );
        while Instant::now() < silent_at
            && !paths.is_vacated(self.key).map_err(LunError::Reservation)?
        {
            await_next_poll(Duration::from_millis(self.times.probe_ms / 8));
        }
        paths.take(self.key).map_err(LunError::Reservation)??;
        tracing::info!(wwid = self.lun.wwid, "reserved the LUN");
        StorageLun::drop_cache(&unused).at("flush", device.device())
    }

    fn serve(
        &self,
        gate: &Arc<Gate>,
        nfsd: &Nfsd,
        file_system: &Arc<FileSystem>,
        watch: &mut PathWatch<'_>,
    ) -> Result<std::convert::Infallible> {
        let export = file_system.export();
        let records = records::Records::open(&file_system.records())?;
        let clients =
            Arc::new(clients::Clients::new(records, nfsd, self.network, Arc::clone(gate)));
        let mut admitted = nfsd.admit(&[], &self.dir.config()?.clients)?;
        let grace = grace::Grace::new(self.dir.clone(), nfsd, self.network, self.times, &export);
        nfsd.start(&export, &clients)?;
        self.answer_probes()?;
        watch.start(gate, file_system, self.times)?;
        self.note(v1::LunServerStatus::default());
        tracing::info!(wwid = self.lun.wwid, epoch = self.lun.epoch, "serving the LUN");
        let (opened, waiting) = (Arc::clone(gate), Arc::clone(&clients));
        spawn("grace", move || grace.run(&opened, &waiting))?;
        let (growing, host) = (Arc::clone(file_system), self.host.clone());
        let wwid = self.lun.wwid.clone();
        spawn("grow", move || growing.follow_size(&host, &wwid))?;
        let mut progress = Progress::watch(file_system.records(), self.network, self.times)?;
        loop {
            watch.check(self.times)?;
            progress.check()?;
            clients.check()?;
            let config = self.dir.config()?;
            // Another node's server announces itself on the LUN. Until then, this one is better than none.
            let is_dismissed = |it: &v1::LunSettings| {
                it.epoch != self.lun.epoch && [0, self.node.0].contains(&it.server)
            };
            if config.luns.iter().any(is_dismissed) {
                return Err(LunError::Dismissed);
            }
            admitted = nfsd.admit(&admitted, &config.clients)?;
        }
    }

    fn answer_probes(&self) -> Result<()> {
        let socket =
            UdpSocket::bind((Ipv6Addr::UNSPECIFIED, PROBE_PORT)).at("open", "a UDP socket")?;
        let instance = uuid::Uuid::new_v4().as_u64_pair().1;
        let answer = Answer { node: self.node, epoch: self.lun.epoch, instance }.encode();
        spawn("probes", move || {
            bellwether_schedule::be_prompt();
            loop {
                if let Ok((PROBE_BYTES, from)) = socket.recv_from(&mut [0; PROBE_BYTES]) {
                    let _the_gate_may_be_closed = socket.send_to(&answer, from);
                }
            }
        })
    }
}

fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> Result<()> {
    thread::Builder::new().name(name.into()).spawn(work).map(drop).at("start", "a thread")
}

#[expect(
    clippy::disallowed_methods,
    reason = "neither a LUN nor the kernel announces these changes"
)]
fn await_next_poll(pause: Duration) {
    thread::sleep(pause);
}
