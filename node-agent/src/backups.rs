//! The `HostBackups` service, which starts a data mover for each call and relays its messages. See `mover.proto`.
//!
//! A mover is a process of its own, so that its memory, its computation and a repository that hangs cannot delay
//! the node's lease. Its secrets reach it only through the pipe. It ends when the agent does.

mod launch;
mod relay;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use bellwether_proto::v1::host_backups_server::HostBackups;
use bellwether_proto::v1::mover_job::Kind;
use bellwether_proto::v1::{self, mover_input};
use bellwether_proxy::ProxySettings;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use self::relay::Mover;
use crate::config::AgentConfig;
use crate::files::FilesService;
use crate::node::Node;
use crate::own_files::OwnFiles;
use crate::{guests, wire};

/// The limit on concurrent movers. All VMs of a backup group need their movers at the same time, so the limit exceeds
/// the size of a group. For the same reason, a job beyond the limit is refused rather than queued.
const MOVERS_MAX: usize = 48;
/// The limit on movers for instant restores. It is separate from the other limits, because running guests wait for
/// these movers.
const FEEDERS_MAX: usize = 64;
/// The limit on replication movers. Each replicated VM has a sender, and each replica a receiver, for as long as the
/// link is up.
const REPLICATORS_MAX: usize = 512;
const QUEUED_OUTPUTS_MAX: usize = 2;

type Outputs = mpsc::Sender<Result<v1::MoverOutput, Status>>;

#[derive(Clone)]
pub struct BackupsService {
    node: Arc<Node>,
    files: FilesService,
    proxy: ProxySettings,
    download_allow: Vec<String>,
    /// `None` if this node does not replicate directly.
    replication_ports: Option<[u16; 2]>,
    movers: Arc<Semaphore>,
    feeders: Arc<Semaphore>,
    replicators: Arc<Semaphore>,
}

#[tonic::async_trait]
impl HostBackups for BackupsService {
    type RunStream = ReceiverStream<Result<v1::MoverOutput, Status>>;

    async fn run(
        &self,
        request: Request<Streaming<v1::MoverInput>>,
    ) -> Result<Response<Self::RunStream>, Status> {
        let (outputs, receiver) = mpsc::channel(QUEUED_OUTPUTS_MAX);
        // The task outlives the call, to reap the mover.
        tokio::spawn(self.clone().serve(request.into_inner(), outputs));
        Ok(Response::new(ReceiverStream::new(receiver)))
    }
}

impl BackupsService {
    pub fn new(node: Arc<Node>, files: FilesService, config: &AgentConfig) -> Self {
        launch::sweep(&node);
        let limit = |permits| Arc::new(Semaphore::new(permits));
        let (movers, feeders) = (limit(MOVERS_MAX), limit(FEEDERS_MAX));
        let (proxy, download_allow) = (config.proxy.clone(), config.download_allow.clone());
        Self {
            node,
            files,
            proxy,
            download_allow,
            replication_ports: config.direct_replication.then_some(config.replication_ports),
            movers,
            feeders,
            replicators: limit(REPLICATORS_MAX),
        }
    }

    async fn serve(self, mut inputs: Streaming<v1::MoverInput>, outputs: Outputs) {
        let mut mover = None;
        let work = async {
            let job = tokio::select! {
                job = self.admit(&mut inputs) => job?,
                () = outputs.closed() => return Ok(()),
            };
            // Await the start outside any `select!`. If the start were cancelled, the mover's process would never be
            // reaped.
            let mover = mover.insert(self.start(job).await?);
            tokio::select! {
                outcome = mover.relay(inputs, &outputs, &self.files) => outcome,
                () = outputs.closed() => Ok(()),
            }
        };
        let outcome: Result<(), Status> = work.await;
        let report = async move {
            if let Err(status) = outcome {
                let _caller_is_gone = outputs.send(Err(status)).await;
            }
        };
        tokio::join!(report, futures::future::OptionFuture::from(mover.map(Mover::end)));
    }

    /// Reads the job, checks its storages, and finds its VMM.
    async fn admit(&self, inputs: &mut Streaming<v1::MoverInput>) -> Result<v1::MoverJob, Status> {
        let Some(mover_input::Kind::Job(mut job)) = inputs.message().await?.and_then(|it| it.kind)
        else {
            return Err(Status::invalid_argument("the first input of a mover must be its job"));
        };
        for storage in storages(&job) {
            self.files.require_mounted(storage).await?;
        }
        let (own, path) =
            (&self.node.own_files, |it: &Option<v1::FileRef>| Some(it.as_ref()?.path.clone()));
        match &mut job.kind {
            Some(Kind::Backup(v1::BackupJob { sources, storage, .. })) => {
                let paths = sources.iter().filter_map(|it| path(&it.file)).collect();
                check_sources(own, paths, storage).await?;
            }
            Some(Kind::Export(v1::ExportJob { disks, storage, .. })) => {
                let paths = disks.iter().filter_map(|it| path(&it.file)).collect();
                check_sources(own, paths, storage).await?;
            }
            Some(Kind::SourceVm(job)) => self.skip_own_directories(job).await?,
            Some(Kind::Receive(job)) => {
                job.listen = job.listen.take().and(self.replication_ports).map(|[first, last]| {
                    v1::ListenPorts {
                        ip: self.node.address.to_string(),
                        first: first.into(),
                        last: last.into(),
                    }
                });
            }
            Some(Kind::Send(job)) => {
                let is_allowed = |peer| {
                    self.replication_ports
                        .is_some_and(|ports| may_connect(self.node.address, ports, peer))
                };
                if let Some(refused) =
                    job.direct.take_if(|it| !it.address.parse().is_ok_and(is_allowed))
                {
                    tracing::info!(
                        address = refused.address,
                        "`direct_replication` or `replication_ports` excludes the replica's node; sending through the leaders"
                    );
                }
            }
            Some(Kind::Fetch(fetch)) => {
                fetch.allowed_subnets.clone_from(&self.download_allow);
            }
            _ => {}
        }
        let runner = match &job.kind {
            Some(Kind::Backup(backup)) => backup.runner.clone(),
            Some(Kind::Feed(feed)) => feed.runner.clone(),
            Some(Kind::Send(send)) if send.runs_here => {
                Some(v1::RunnerRef { vm_id: send.vm_id.clone() })
            }
            _ => None,
        };
        job.vmm_socket = match runner {
            Some(runner) => self.vmm_socket(&runner).await?,
            None => String::new(),
        };
        Ok(job)
    }

    /// Takes the directories out of a job through which a description could name the cluster's own files.
    async fn skip_own_directories(&self, job: &mut v1::SourceVmJob) -> Result<(), Status> {
        let Some(source) = &mut job.source else { return Ok(()) };
        for directory in std::mem::take(&mut source.directories) {
            let (own, storage) = (self.node.own_files.clone(), PathBuf::from(&job.storage));
            let path = PathBuf::from(&directory);
            let check = self.files.check(path.clone(), move |_| Ok(own.overlaps(&path, &storage)));
            if check.await? {
                job.skipped_directories.push(directory);
            } else {
                source.directories.push(directory);
            }
        }
        Ok(())
    }

    async fn vmm_socket(&self, runner: &v1::RunnerRef) -> Result<String, Status> {
        let (runtime, vm) = (Arc::clone(&self.node.runtime), wire::vm_id(&runner.vm_id)?);
        let found =
            tokio::task::spawn_blocking(move || guests::find_capture_socket(&runtime, vm)).await;
        match found.map_err(io::Error::from).flatten() {
            Ok(Some(socket)) => Ok(socket.display().to_string()),
            Ok(None) => Err(Status::aborted(format!("the VM has left node {}", self.node.name))),
            Err(error) => Err(Status::unavailable(format!("list the VMMs: {error}"))),
        }
    }

    async fn start(&self, mut job: v1::MoverJob) -> Result<Mover, Status> {
        let node = self.node.name.clone();
        let limit = match &job.kind {
            Some(Kind::Feed(_)) => &self.feeders,
            Some(Kind::Fetch(_) | Kind::Import(_) | Kind::Export(_)) => &self.movers,
            Some(Kind::SourceVm(_) | Kind::Hash(_) | Kind::Apply(_) | Kind::Guest(_)) => {
                &self.movers
            }
            _ if job.location.is_none() => &self.replicators,
            _ => &self.movers,
        };
        let permit = Arc::clone(limit).try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!(
                "node {node} runs too many data movers; try again when some have ended"
            ))
        })?;
        bellwether_mover::choose_proxy(&mut job, &self.proxy);
        let here = Arc::clone(&self.node);
        let launched = tokio::task::spawn_blocking(move || {
            launch::launch(&here, &mut job).map(|launched| (job, launched))
        });
        let launched = launched.await.map_err(io::Error::from).flatten();
        let (job, (process, grants)) = launched.map_err(|error| {
            Status::resource_exhausted(format!("start a data mover on node {node}: {error}"))
        })?;
        let own_files = self.node.own_files.clone();
        Ok(Mover { job, process, grants, own_files, node, _permit: permit })
    }
}

/// Whether a sender may connect to an address. The other site chooses it, and must not reach other services through us.
fn may_connect(own: IpAddr, [first, last]: [u16; 2], peer: SocketAddr) -> bool {
    let ip = peer.ip().to_canonical();
    let is_local = ip.is_loopback() || ip.is_unspecified();
    (first..=last).contains(&peer.port()) && (!is_local || own.is_loopback())
}

/// Refuses to back up, export or replicate the cluster's own files.
async fn check_sources(own: &OwnFiles, paths: Vec<String>, storage: &str) -> Result<(), Status> {
    let (own, storage) = (own.clone(), storage.to_owned());
    let checked = tokio::task::spawn_blocking(move || {
        paths.iter().try_for_each(|path| own.check("file", path.as_ref(), storage.as_ref()))
    });
    let checked = checked.await.map_err(io::Error::from)?;
    checked.map_err(|error| Status::failed_precondition(error.to_string()))
}

/// The storages that a job reads or writes, each once.
fn storages(job: &v1::MoverJob) -> Vec<v1::StorageRef> {
    let of = |file: &Option<v1::FileRef>| file.as_ref()?.storage.clone();
    let of_replica = |replica: &Option<v1::ReplicaRef>| replica.as_ref()?.storage.clone();
    let mut storages: Vec<_> = match &job.kind {
        Some(Kind::Backup(backup)) => {
            let default = v1::StorageRef { path: backup.storage.clone(), marker: String::new() };
            backup.sources.iter().filter_map(|source| of(&source.file)).chain([default]).collect()
        }
        Some(Kind::Restore(restore)) => {
            restore.targets.iter().filter_map(|target| of(&target.file)).collect()
        }
        Some(
            Kind::Fetch(v1::FetchJob { target: file, .. })
            | Kind::Import(v1::ImportJob { source: file, .. })
            | Kind::Hash(v1::HashJob { disk: file }),
        ) => of(file).into_iter().collect(),
        Some(Kind::Export(export)) => export
            .disks
            .iter()
            .filter_map(|disk| of(&disk.file))
            .chain(of(&export.target))
            .collect(),
        Some(Kind::SourceVm(job)) => {
            job.targets.values().filter_map(|file| file.storage.clone()).collect()
        }
        Some(Kind::Apply(job)) => {
            job.disks.iter().chain(&job.changes).filter_map(|file| file.storage.clone()).collect()
        }
        Some(Kind::Guest(job)) => {
            job.disks.iter().filter_map(|disk| of(&disk.file)).chain(of(&job.changes)).collect()
        }
        Some(Kind::CopyPoint(copy)) => {
            let targets = copy.targets.values().filter_map(|file| file.storage.clone());
            targets.chain(of_replica(&copy.replica)).collect()
        }
        Some(
            Kind::Send(v1::SendJob { replica, .. })
            | Kind::Receive(v1::ReceiveJob { replica, .. })
            | Kind::Points(v1::PointsJob { replica, .. })
            | Kind::Promote(v1::PromoteJob { replica, .. })
            | Kind::Demote(v1::DemoteJob { replica, .. })
            | Kind::RemoveReplica(v1::RemoveReplicaJob { replica, .. }),
        ) => of_replica(replica).into_iter().collect(),
        _ => Vec::new(),
    };
    storages.sort_by(|a, b| a.path.cmp(&b.path));
    storages.dedup();
    storages
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_other_site_can_name_only_a_replication_port_of_another_host() {
        let allows = |peer: &str| {
            super::may_connect([192, 0, 2, 1].into(), [7500, 7755], peer.parse().unwrap())
        };
        assert!(allows("198.51.100.1:7500"));
        for peer in ["198.51.100.1:22", "127.0.0.1:7500", "0.0.0.0:7500", "[::ffff:127.0.0.1]:7500"]
        {
            assert!(!allows(peer), "{peer}");
        }
    }
}
