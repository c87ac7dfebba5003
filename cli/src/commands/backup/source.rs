//! A repository that is read through the cluster, or directly by a data mover inside this process.

use std::pin::Pin;

use bellwether_proto::v1;
use bellwether_proto::v1::mover_input::Kind as Input;
use bellwether_proto::v1::mover_job::Kind as Job;
use bellwether_proto::v1::mover_output::Kind as Output;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::Status;

use super::{cancellable, repository, secrets};
use crate::args::BackupSourceArgs;
use crate::client::{Backups, Cluster};
use crate::commands::Session;
use crate::commands::work::{Updates, updates};
use crate::exit::{Exit, Failure, Subject, exit_of, reason_of};

/// The maximum number of reads in flight.
pub const READS_MAX: usize = 8;

/// The stream of replies to an RPC or a data mover's job. Dropping the stream cancels the RPC or job.
pub type Replies<T> = Pin<Box<dyn Stream<Item = Result<T, Status>>>>;

pub enum Source {
    /// A repository that is read through the cluster. The string is the repository's name; an empty name selects the
    /// cluster's only repository.
    Cluster(Cluster, String),
    /// A repository that is read directly. The value is a template for the data mover's jobs, whose `kind` is filled in
    /// for each job. The kind `OpenJob` would create a missing repository, and is never used.
    Direct(Box<v1::MoverJob>),
}

impl Source {
    pub fn open(session: &Session<'_>, args: &BackupSourceArgs) -> Result<Self, Failure> {
        if args.access.path.is_none() && args.access.s3.is_none() {
            return Ok(Self::Cluster(session.cluster()?, args.repo.clone().unwrap_or_default()));
        }
        let (location, secrets) = secrets::access(&args.access)?;
        Ok(Self::Direct(Box::new(v1::MoverJob {
            repository_name: format!("{}{}", location.path, location.s3_url),
            repository_id: args.repo_id.clone().unwrap_or_default(),
            may_be_locked: true,
            location: Some(location),
            secrets: Some(secrets),
            ..Default::default()
        })))
    }

    pub const fn cluster(&self) -> Option<&Cluster> {
        match self {
            Self::Cluster(cluster, _) => Some(cluster),
            Self::Direct(_) => None,
        }
    }

    /// Returns the backups, oldest first, and the failure of the first repository that could not be listed. If no
    /// repository was named, all repositories of the cluster are listed.
    pub async fn list(
        &self,
        session: &Session<'_>,
        vm: &str,
    ) -> Result<(Vec<v1::Backup>, Option<Failure>), Failure> {
        let names = match self {
            Self::Cluster(cluster, name) if name.is_empty() => {
                repository::all(cluster).await?.into_iter().map(|it| it.name).collect()
            }
            Self::Cluster(_, name) => vec![name.clone()],
            Self::Direct(job) => vec![job.repository_name.clone()],
        };
        cancellable(session, "list the backups", async {
            let mut backups = Vec::new();
            let mut failure = None;
            for name in names {
                match self.list_one(session, name, vm.to_owned()).await {
                    Ok(found) => backups.extend(found),
                    Err(other) if failure.is_some() => session.output.warning(&other.message),
                    Err(first) => failure = Some(first),
                }
            }
            // An earlier release reports no order.
            backups.sort_by_key(|backup| backup.order.max(backup.at_ms));
            Ok((backups, failure))
        })
        .await
    }

    async fn list_one(
        &self,
        session: &Session<'_>,
        repository: String,
        vm: String,
    ) -> Result<Vec<v1::Backup>, Failure> {
        let what = format!("list the backups in {repository}");
        let mut replies: Replies<Output> = match self {
            Self::Cluster(cluster, _) => {
                let request = v1::ListBackupsRequest { repository, vm };
                let call = async |mut client: Backups| client.list_backups(request.clone()).await;
                let backups = cluster.query(&what, &Subject::Backup, call).await?;
                Box::pin(backups.map(|backup| backup.map(Output::Listed)))
            }
            Self::Direct(job) => start(job, Job::List(v1::ListJob { vm }), Input::Read, Some).1,
        };
        let mut backups = Vec::new();
        while let Some(reply) = replies.next().await {
            match reply.map_err(|status| self.failure(&what, &status))? {
                Output::Listed(backup) if backup.problem.is_empty() => backups.push(backup),
                Output::Listed(v1::Backup { id, problem, .. }) => {
                    session.output.warning(&format!("backup {id} cannot be read: {problem}"));
                }
                _ => {}
            }
        }
        Ok(backups)
    }

    pub async fn verify(
        &self,
        session: &Session<'_>,
        what: &str,
        vm: String,
    ) -> Result<Updates, Failure> {
        match self {
            Self::Cluster(cluster, repository) => {
                let request = v1::VerifyBackupsRequest {
                    repository: repository.clone(),
                    vm,
                    keep_running: true,
                    detach: session.global.detach,
                };
                let call = async |mut client: Backups| client.verify_backups(request.clone()).await;
                Ok(updates(cluster.query(what, &Subject::Backup, call).await?))
            }
            Self::Direct(job) => {
                session.refuse_detached_transfer()?;
                let pick = |output| match output {
                    Output::Progress(progress) => Some(progress),
                    _ => None,
                };
                Ok(updates(start(job, Job::Verify(v1::VerifyJob { vm }), Input::Read, pick).1))
            }
        }
    }

    /// Opens a backup as `ReadBackup` does. The first reply describes it.
    pub async fn read(
        &self,
        what: &str,
        choice: v1::BackupChoice,
    ) -> Result<(mpsc::Sender<v1::BackupRead>, Replies<v1::BackupData>), Failure> {
        match self {
            Self::Cluster(cluster, repository) => {
                let choice = Some(v1::BackupChoice { repository: repository.clone(), ..choice });
                let call = async |mut client: Backups| {
                    let (reads, later) = mpsc::channel(READS_MAX);
                    let first = v1::BackupRead { choice: choice.clone(), ..Default::default() };
                    let requests = tokio_stream::once(first).chain(ReceiverStream::new(later));
                    Ok(client.read_backup(requests).await?.map(|replies| (reads, replies)))
                };
                let (reads, replies) = cluster.query(what, &Subject::Backup, call).await?;
                Ok((reads, Box::pin(replies)))
            }
            Self::Direct(job) => {
                let pick = |output| match output {
                    Output::Data(data) => Some(data),
                    _ => None,
                };
                Ok(start(
                    job,
                    Job::Read(v1::ReadJob { choice: Some(choice), check_originals: false }),
                    Input::Read,
                    pick,
                ))
            }
        }
    }

    /// Converts an error in the reply stream to a failure. Reading changes nothing, so the outcome is never unknown.
    pub fn failure(&self, what: &str, status: &Status) -> Failure {
        let plain = |exit| Failure::new(exit, format!("cannot {what}: {}", reason_of(status)));
        match (self, exit_of(status.code())) {
            (_, Exit::Unknown | Exit::Unreachable) => plain(Exit::Refused),
            (Self::Direct(_), exit) => plain(exit),
            (Self::Cluster(..), _) => Failure::from_status(what, &Subject::Backup, status),
        }
    }
}

/// Starts a data mover job. Returns a sender for read requests to the job, and a stream of the job's outputs that
/// `pick` selects.
///
/// The job has its own thread and runtime, so that a hung repository cannot keep the process from ending.
pub fn start<R: Send + 'static, T: Send + 'static>(
    job: &v1::MoverJob,
    kind: Job,
    wrap: fn(R) -> Input,
    pick: fn(Output) -> Option<T>,
) -> (mpsc::Sender<R>, Replies<T>) {
    let job = v1::MoverJob { kind: Some(kind), ..job.clone() };
    let (reads, requested) = mpsc::channel(READS_MAX);
    let (sender, replies) = mpsc::channel(READS_MAX);
    std::thread::spawn(move || {
        let ended = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime.block_on(relay(
                job,
                ReceiverStream::new(requested).map(wrap),
                &sender,
                pick,
            )),
            Err(error) => Err(Status::internal(format!("cannot start the async runtime: {error}"))),
        };
        if let Err(status) = ended {
            drop(sender.blocking_send(Err(status)));
        }
    });
    (reads, Box::pin(ReceiverStream::new(replies)))
}

async fn relay<T>(
    job: v1::MoverJob,
    mut reads: impl Stream<Item = Input> + Unpin,
    replies: &mpsc::Sender<Result<T, Status>>,
    pick: fn(Output) -> Option<T>,
) -> Result<(), Status> {
    let (to_mover, inputs) = mpsc::channel(1);
    let (outputs, mut from_mover) = mpsc::channel::<v1::MoverOutput>(1);
    let forward_reads = async {
        while let Some(read) = reads.next().await {
            let kind = Some(read);
            drop(to_mover.send(v1::MoverInput { kind }).await);
        }
        // Keep the data mover's input open during this wait, because closing it would cancel the job.
        replies.closed().await;
    };
    let forward_outputs = async {
        while let Some(output) = from_mover.recv().await {
            if let Some(reply) = output.kind.and_then(pick) {
                drop(replies.send(Ok(reply)).await);
            }
        }
    };
    let work =
        async { tokio::join!(bellwether_mover::run(job, inputs, outputs), forward_outputs).0 };
    tokio::select! {
        ended = work => ended,
        () = forward_reads => Ok(()),
    }
}
