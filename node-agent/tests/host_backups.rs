//! Tests the HostBackups service and its data mover processes. The backup jobs themselves are tested in
//! `bellwether-mover`.

use std::fs;
use std::time::Duration;

use bellwether_agent::process::Process;
use bellwether_failpoint::ENV;
use bellwether_proto::v1::host_backups_client::HostBackupsClient;
use bellwether_proto::v1::mover_job::Kind as Job;
use bellwether_proto::v1::mover_output::Kind as Output;
use bellwether_proto::v1::{self, mover_input};
use rustix::process::Signal;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use crate::common::{Lab, new_vm, signal, stand_in};

const SOON: Duration = Duration::from_secs(30);

/// Creates a node with a backup repository. Every backup hangs once it reaches the stage `PREPARED`.
async fn lab() -> Lab {
    let mut lab = Lab::without_agent(stand_in()).await;
    lab.environment = vec![(ENV.into(), format!("dir:{}", lab.dir.path().display()))];
    lab.restart_agent().await;
    fs::write(lab.dir.path().join("mover-prepared.hold"), "").unwrap();
    fs::create_dir(lab.dir.path().join("repository")).unwrap();
    let outputs = finish(start(&lab, Job::Open(<_>::default())).await).await.unwrap();
    assert!(outputs.iter().any(|it| matches!(it, Output::Opened(opened) if opened.created)));
    assert!(matches!(outputs.last(), Some(Output::Progress(last)) if last.done));
    lab
}

/// A call to `HostBackups`. Dropping it closes both directions of the stream.
pub struct Call {
    pub outputs: Streaming<v1::MoverOutput>,
    _inputs: mpsc::Sender<v1::MoverInput>,
}

pub async fn start(lab: &Lab, kind: Job) -> Call {
    let path = lab.dir.path().join("repository").display().to_string();
    let job = v1::MoverJob {
        location: Some(v1::RepositoryLocation { path, ..<_>::default() }),
        secrets: Some(v1::RepositorySecrets { key: vec![7; 32], ..<_>::default() }),
        kind: Some(kind),
        ..<_>::default()
    };
    let first = v1::MoverInput { kind: Some(mover_input::Kind::Job(job)) };
    let (inputs, queue) = mpsc::channel(1);
    inputs.send(first).await.unwrap();
    let outputs = HostBackupsClient::new(lab.channel()).run(ReceiverStream::new(queue)).await;
    Call { outputs: outputs.unwrap().into_inner(), _inputs: inputs }
}

pub async fn finish(mut call: Call) -> Result<Vec<Output>, Status> {
    let mut outputs = Vec::new();
    while let Some(output) = call.outputs.message().await? {
        outputs.extend(output.kind);
    }
    Ok(outputs)
}

fn backup(lab: &Lab) -> v1::BackupJob {
    let storage = lab.storage().display().to_string();
    v1::BackupJob { vm_id: new_vm(), storage, ..<_>::default() }
}

/// Starts a backup, and returns the call and the mover's process once the job hangs. The mover keeps reporting
/// progress.
async fn hung(lab: &Lab) -> (Call, Process) {
    let reached = lab.dir.path().join("mover-prepared.reached");
    let mut call = start(lab, Job::Backup(backup(lab))).await;
    while !reached.exists() {
        call.outputs.message().await.unwrap().unwrap();
    }
    call.outputs.message().await.unwrap().unwrap();
    let pid = fs::read_to_string(&reached).unwrap().parse().unwrap();
    fs::remove_file(reached).unwrap();
    (call, Process::open(pid).unwrap())
}

#[tokio::test]
async fn a_job_that_cannot_run_says_why() {
    let lab = lab().await;
    let elsewhere = Some(v1::RunnerRef { vm_id: new_vm() });
    let unmounted = lab.dir.path().display().to_string();
    let jobs = [
        (Job::Backup(v1::BackupJob { runner: elsewhere, ..backup(&lab) }), Code::Aborted),
        (
            Job::Backup(v1::BackupJob { storage: unmounted, ..backup(&lab) }),
            Code::FailedPrecondition,
        ),
        (Job::Verify(v1::VerifyJob { vm: "web".into() }), Code::NotFound),
    ];
    for (job, code) in jobs {
        let status = finish(start(&lab, job).await).await.unwrap_err();
        assert_eq!(status.code(), code, "{status}");
    }
}

#[tokio::test]
async fn a_mover_that_is_killed_aborts_its_call() {
    let lab = lab().await;
    let (call, mover) = hung(&lab).await;
    mover.kill().unwrap();
    let status = finish(call).await.unwrap_err();
    assert!(status.code() == Code::Aborted && status.message().contains("SIGKILL"), "{status}");
}

#[tokio::test]
async fn hung_mover_exits_when_its_call_is_dropped_or_its_agent_dies() {
    let mut lab = lab().await;
    let (call, frozen) = hung(&lab).await;
    signal(frozen.pid(), Signal::STOP);
    drop(call);
    timeout(SOON, frozen.exited()).await.unwrap().unwrap();

    let (_call, orphan) = hung(&lab).await;
    lab.kill_agent();
    timeout(SOON, orphan.exited()).await.unwrap().unwrap();
}
