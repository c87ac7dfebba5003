//! Passes the messages of one call to a data mover and back, until the mover is gone.

use std::io;
use std::time::Duration;

use bellwether_mover::{is_unchanged, keys, original_path, pipe, process, remove_abandoned_homes};
use bellwether_proto::v1::{self, mover_input, mover_job, mover_output, replica_frame};
use bellwether_types::DISKS_MAX;
use tokio::io::AsyncWriteExt;
use tokio::process::{ChildStdin, ChildStdout};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;
use tonic::{Status, Streaming};

use super::launch::{GrantsFile, Launched};
use super::{Outputs, check_sources};
use crate::files::FilesService;
use crate::own_files::OwnFiles;

/// How long to wait for a mover to exit before killing it. It normally exits by itself sooner.
const KILL_AFTER: Duration = process::GRACE.saturating_add(Duration::from_secs(1));
/// The most files that one backup can have been made from: the VM's disks, a kernel and an initrd.
const ORIGINALS_MAX: usize = DISKS_MAX + 2;

pub struct Mover {
    pub job: v1::MoverJob,
    pub process: Launched,
    /// The mover's grants; `None` if it is not jailed.
    pub grants: Option<GrantsFile>,
    pub own_files: OwnFiles,
    pub node: String,
    /// The mover's slot in the concurrency limit. It is held until the process has exited, which on a hung mount may be
    /// long after the kill.
    pub _permit: OwnedSemaphorePermit,
}

impl Mover {
    /// Relays both ways until the job has ended. Dropping the future closes the mover's input.
    pub async fn relay(
        &mut self,
        inputs: Streaming<v1::MoverInput>,
        outputs: &Outputs,
        files: &FilesService,
    ) -> Result<(), Status> {
        let (stdin, stdout) = (self.process.take_pipes())
            .map_err(|error| Status::internal(format!("connect to the data mover: {error}")))?;
        let checks_originals =
            matches!(&self.job.kind, Some(mover_job::Kind::Read(read)) if read.check_originals);
        let forward = async {
            match relay_inputs(
                &self.job,
                &self.own_files,
                files,
                self.grants.as_mut(),
                inputs,
                stdin,
            )
            .await
            {
                Ok(()) => std::future::pending().await,
                Err(error) => Status::aborted(format!(
                    "cannot give the data mover on node {} access to a file: {error}",
                    self.node
                )),
            }
        };
        let ended = tokio::select! {
            ended = relay_outputs(stdout, outputs, checks_originals.then_some(files)) => ended,
            status = forward => Ok(Err(status)),
        };
        match ended {
            Ok(outcome) => outcome,
            Err(error) => Err(self.describe_death(&error).await),
        }
    }

    async fn describe_death(&mut self, error: &io::Error) -> Status {
        let reason = match timeout(KILL_AFTER, self.process.wait()).await {
            Ok(Ok(status)) => status.to_string(),
            _ => error.to_string(),
        };
        tracing::warn!(reason, "a data mover ended before its job");
        Status::aborted(format!(
            "the data mover on node {} ended before its job ({reason}); if this recurs, see the log of \
             that node's agent",
            self.node
        ))
    }

    pub async fn end(mut self) {
        if timeout(KILL_AFTER, self.process.wait()).await.is_err()
            && let Err(error) = self.process.kill().await
        {
            tracing::warn!(%error, "cannot kill a data mover");
        }
        let _else_after_the_next_mover = tokio::task::spawn_blocking(remove_abandoned_homes).await;
    }
}

/// Forwards the caller's inputs to the mover. Fails only if the mover cannot be given a file or its key.
/// A failure of the mover itself shows in its output.
async fn relay_inputs(
    job: &v1::MoverJob,
    own: &OwnFiles,
    files: &FilesService,
    mut grants: Option<&mut GrantsFile>,
    mut inputs: Streaming<v1::MoverInput>,
    mut stdin: ChildStdin,
) -> io::Result<()> {
    let mut next = Some(v1::MoverInput { kind: Some(mover_input::Kind::Job(job.clone())) });
    let (mut checked, mut keyed) = (Vec::<String>::new(), Vec::new());
    while let Some(input) = next {
        // Check the source files only if their list has changed. The request for every recovery point repeats the list.
        // During a switchover's last recovery point the guest is paused, so another check would lengthen that pause.
        if let Some((paths, storage)) = cut_sources(job, &input).filter(|it| it.0 != checked) {
            checked.clone_from(&paths);
            let outcome = check_sources(own, paths, storage).await;
            outcome.map_err(|status| io::Error::other(status.message().to_owned()))?;
        }
        if let Some(grants) = &mut grants {
            grants.extend(job, &input).await?;
        }
        let needs = keys::needs(&input);
        if !needs.is_empty() && needs != keyed {
            for need in &needs {
                let key = files.key_for(need.clone()).await;
                if let Some(key) =
                    key.map_err(|status| io::Error::other(status.message().to_owned()))?
                {
                    let kind = Some(mover_input::Kind::Key(v1::DiskKey { key: key.passphrase() }));
                    let _noticed_below =
                        stdin.write_all(&pipe::encode(&v1::MoverInput { kind })).await;
                }
            }
            keyed = needs;
        }
        if stdin.write_all(&pipe::encode(&input)).await.is_err() {
            break;
        }
        next = inputs.message().await.unwrap_or(None);
    }
    Ok(())
}

/// If `input` asks a replication sender for a point, returns the paths of the files to replicate, and the path of the
/// default storage.
fn cut_sources<'a>(
    job: &'a v1::MoverJob,
    input: &v1::MoverInput,
) -> Option<(Vec<String>, &'a str)> {
    let Some(mover_job::Kind::Send(send)) = &job.kind else { return None };
    let Some(mover_input::Kind::Frame(frame)) = &input.kind else { return None };
    let Some(replica_frame::Kind::Cut(cut)) = &frame.kind else { return None };
    let paths = cut.sources.iter().filter_map(|source| Some(source.file.as_ref()?.path.clone()));
    let storage = send.replica.as_ref().and_then(|replica| replica.storage.as_ref());
    Some((paths.collect(), storage.map_or("", |storage| storage.path.as_str())))
}

/// Forwards the mover's outputs, and returns the job's outcome. Fails if the pipe ends before the job does.
///
/// The mover may report the original files from which a backup was made. If `files` is given, that service checks,
/// once, which of them are still unchanged, and their names are added to a later output.
async fn relay_outputs(
    mut stdout: ChildStdout,
    outputs: &Outputs,
    mut files: Option<&FilesService>,
) -> io::Result<Result<(), Status>> {
    let mut unchanged = Vec::new();
    loop {
        let mut output: v1::MoverOutput = pipe::read(&mut stdout).await?;
        let mut is_last = false;
        match &mut output.kind {
            Some(mover_output::Kind::Failure(failure)) => {
                return Ok(Err(Status::new(failure.code.into(), &failure.message)));
            }
            Some(mover_output::Kind::Originals(originals)) => {
                if let Some(files) = files.take() {
                    unchanged = unchanged_files(files, std::mem::take(originals)).await;
                }
                continue;
            }
            Some(mover_output::Kind::Data(data)) => {
                data.unchanged_files = std::mem::take(&mut unchanged);
            }
            Some(mover_output::Kind::Progress(progress)) => is_last = progress.done,
            _ => {}
        }
        if outputs.send(Ok(output)).await.is_err() || is_last {
            return Ok(Ok(()));
        }
    }
}

/// Returns the names of the backup's files whose originals, from which they were backed up, are unchanged. An original
/// on a storage that does not answer counts as changed.
async fn unchanged_files(files: &FilesService, originals: v1::BackupOriginals) -> Vec<String> {
    let mut checks = Vec::new();
    for (name, version) in originals.versions.into_iter().take(ORIGINALS_MAX) {
        checks.push(async move {
            let path = original_path(&version)?.to_owned();
            files.check(path, move |_| Ok(is_unchanged(&version))).await.ok()?.then_some(name)
        });
    }
    futures::future::join_all(checks).await.into_iter().flatten().collect()
}
