//! The data mover, which runs one job on a backup repository, a replica or an image. See `mover.proto`.
//!
//! The repository's calls block, possibly indefinitely, so a job has a thread of its own. Meanwhile [`run`] reports the
//! progress, and stops waiting for a cancelled job that does not end. Ending the process at any moment harms neither
//! the repository nor a guest.
#![forbid(unsafe_code)]

mod at_rest;
mod backup;
mod browse;
mod catalog;
mod copy;
mod damage;
mod direct;
mod failure;
mod feed;
pub mod grants;
mod guest;
mod images;
pub mod keys;
mod libguestfs;
mod link;
mod memory;
mod pins;
pub mod pipe;
mod point;
pub mod process;
mod read;
mod replica;
mod restore;
mod send;
mod settings;
mod source_vm;
mod vmm;

use std::sync::Arc;
use std::time::Duration;

use bellwether_proto::v1::mover_job::Kind;
use bellwether_proto::v1::{self, mover_output};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout};
use tonic::Status;

pub use self::backup::{is_unchanged, original_path};
pub use self::failure::volume_status;
use self::failure::{Result, cancelled};
pub use self::libguestfs::remove_abandoned_homes;
use self::link::{Inputs, Link, Meter, on_thread};
pub use self::settings::{Settings, choose_proxy};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// How long a cancelled job may take to clean up in the repository.
const CANCEL_MAX: Duration = Duration::from_millis(1500);
/// The capacity of a job's input queue. A backup gets one input for each of its stages, and the queue has room for all
/// of them.
const QUEUED_INPUTS_MAX: usize = 8;

/// Runs one job. `inputs` carries the messages that follow the job's description. Closing `inputs` cancels the job. The
/// exception is a `ReadJob`, which answers the pending requests and ends without an error. The last output of a
/// successful job has `progress.done` set. The caller must keep reading `outputs`.
///
/// This needs a Tokio runtime, single-threaded or multi-threaded, with I/O and timers enabled.
pub async fn run(
    job: v1::MoverJob,
    inputs: mpsc::Receiver<v1::MoverInput>,
    outputs: mpsc::Sender<v1::MoverOutput>,
) -> std::result::Result<(), Status> {
    let is_read = matches!(job.kind, Some(Kind::Read(_)));
    let ((wanted, is_wanted), meter) = (watch::channel(()), Arc::<Meter>::default());
    let link = Link::new(outputs.clone(), is_wanted, Arc::clone(&meter));
    let (queue, queued) = mpsc::channel(QUEUED_INPUTS_MAX);
    let mut work = std::pin::pin!(on_thread(move || carry_out(&job, queued, &link)));
    let input_ended = async {
        forward(inputs, queue).await;
        if is_read {
            std::future::pending::<()>().await;
        }
    };
    let ended = tokio::select! {
        result = &mut work => Some(result),
        () = input_ended => None,
        () = report(&meter, &outputs) => None,
    };
    drop(wanted);
    let result = match ended {
        Some(result) => result,
        None => timeout(CANCEL_MAX, work).await.unwrap_or_else(|_| Err(cancelled())),
    }?;
    let v1::BackupProgress { step, bytes, total_bytes, .. } = meter.read();
    let last = v1::BackupProgress { step, bytes, total_bytes, done: true, ..result };
    Ok(outputs.send(progress(last)).await.map_err(|_| cancelled())?)
}

/// Runs the job, and returns the fields of the final progress message other than the byte counts.
fn carry_out(job: &v1::MoverJob, inputs: Inputs, link: &Link) -> Result<v1::BackupProgress> {
    let kind = job.kind.as_ref().ok_or_else(|| {
        Status::unimplemented("this node's agent does not know the job; upgrade it")
    })?;
    let open = || {
        link.meter.begin(format!("opening {}", job.repository_name), 0);
        catalog::Catalog::open(job)
    };
    let catalog = || open().map(|(catalog, _)| catalog);
    match kind {
        Kind::Send(send) => send::run(send, &job.vmm_socket, inputs, link),
        Kind::Mirror(mirror) => memory::mirror(mirror, inputs, link),
        Kind::Receive(_)
        | Kind::Points(_)
        | Kind::Promote(_)
        | Kind::Demote(_)
        | Kind::CopyPoint(_)
        | Kind::RemoveReplica(_) => replica::run(kind, inputs, link),
        Kind::Guest(job) => guest::run(job, link),
        Kind::Fetch(fetch) => images::fetch(fetch, settings::proxy_of(job), link),
        Kind::Import(import) => images::import(import, link),
        Kind::SourceVm(job) => source_vm::run(job, link),
        Kind::Hash(job) => source_vm::hash::run(job, link),
        Kind::Apply(job) => source_vm::update::apply(job, link),
        Kind::Export(export) => images::export(export, link),
        Kind::Open(open) if open.probe => catalog::probe(job, &open.expected_backups, link),
        Kind::Open(v1::OpenJob { check_writes, .. }) => {
            let (catalog, created) = open()?;
            if *check_writes {
                catalog.repository.check_writable()?;
            }
            let (name, lock_s) = (job.repository_name.clone(), catalog.repository.lock_s());
            let location = job.location.clone().map(|it| v1::RepositoryLocation { lock_s, ..it });
            let opened = v1::Repository {
                name,
                location,
                id: catalog.id().into(),
                created,
                ..<_>::default()
            };
            link.send(mover_output::Kind::Opened(opened)).map(|()| <_>::default())
        }
        Kind::Backup(backup) => backup::run(&catalog()?, backup, &job.vmm_socket, inputs, link),
        Kind::Copy(copy) => copy::run(&catalog()?, copy, link),
        Kind::Key(key) => catalog()?.change_key(key),
        Kind::Browse(browse) => browse::run(&catalog()?, browse, inputs, link),
        Kind::Pin(pin) => pins::run(&catalog()?, pin, link),
        Kind::List(list) => catalog()?.list(list, link),
        Kind::Verify(verify) => catalog()?.verify(verify, link),
        Kind::Prune(prune) => catalog()?.prune(prune, inputs, link),
        Kind::Restore(restore) => {
            let catalog = catalog()?;
            damage::report(
                &catalog,
                &restore.backup_id,
                link,
                restore::run(&catalog, restore, link),
            )
        }
        Kind::Feed(feed) if job.location.is_none() => {
            feed::from_images(feed, &job.vmm_socket, link)
        }
        Kind::Feed(feed) => {
            let catalog = catalog()?;
            let fed = feed::run(&catalog, feed, &job.vmm_socket, link);
            damage::report(&catalog, &feed.backup_id, link, fed)
        }
        Kind::Read(read) => read::run(&catalog()?, read, inputs, link),
    }
}

/// Forwards the inputs to the job's queue, until they end.
async fn forward(mut inputs: Inputs, queue: mpsc::Sender<v1::MoverInput>) {
    while let Some(input) = inputs.recv().await {
        let _job_has_ended = queue.send(input).await;
    }
}

/// Sends the job's progress at intervals, until the receiver of `outputs` is dropped.
async fn report(meter: &Meter, outputs: &mpsc::Sender<v1::MoverOutput>) {
    let mut ticks = interval_at(Instant::now() + PROGRESS_INTERVAL, PROGRESS_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        if outputs.send(progress(meter.read())).await.is_err() {
            return;
        }
    }
}

fn progress(progress: v1::BackupProgress) -> v1::MoverOutput {
    v1::MoverOutput { kind: Some(mover_output::Kind::Progress(progress)) }
}
