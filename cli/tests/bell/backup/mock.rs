//! A controller that records the requests of `bell backup`, and answers with what a test has prepared.

use std::any::Any;
use std::pin::Pin;
use std::sync::Arc;

use bellwether_proto::v1::*;
use parking_lot::Mutex;
use prost::Message;
use tokio_stream::{Stream, StreamExt};
use tonic::{Status, Streaming};

use super::{disk, specification};
use crate::support::Lab;
use crate::support::routes::{Call, Reply};

#[derive(Default)]
pub struct State {
    pub repositories: Vec<&'static str>,
    pub backups: Vec<Backup>,
    pub vms: Vec<Vm>,
    pub status: BackupStatus,
    pub policies: Vec<BackupPolicy>,
    /// The replies to any request for long-running work. After them the stream stays open, unless `ends` is set.
    pub progress: Vec<Result<BackupProgress, Status>>,
    pub ends: bool,
    /// The final update that `AwaitTask` returns for long-running work. If `None`, the mock lacks `AwaitTask`, like
    /// release 0.2.
    pub result: Option<TaskProgress>,
    /// Whether it is too late to cancel the task.
    pub is_committed: bool,
    /// A read that includes this offset fails.
    pub damaged_at: Option<u64>,
    /// Whether the outcome of adding a repository is unknown.
    pub loses_addition: bool,
    requests: Vec<Box<dyn Any + Send>>,
}

impl State {
    /// The requests of one type, in order.
    pub fn requests<T: Clone + 'static>(&self) -> Vec<T> {
        self.requests.iter().filter_map(|request| request.downcast_ref().cloned()).collect()
    }

    pub fn last<T: Clone + 'static>(&self) -> T {
        self.requests().pop().unwrap()
    }
}

pub type Shared = Arc<Mutex<State>>;
type Replies<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

pub fn serve() -> (Lab, Shared) {
    let lab = Lab::new();
    let state = lab.serve_calls(route);
    (lab, state)
}

async fn route(call: Call<State>) -> Reply {
    macro_rules! answer {
        ($kind:ident, $request:ty, $reply:expr) => {{
            let record_and_reply = |state: &mut State, request: $request| {
                state.requests.push(Box::new(request.clone()));
                let reply: fn(&State, $request) -> _ = $reply;
                Ok(reply(state, request))
            };
            call.$kind(record_and_reply).await
        }};
    }
    let (has_result, is_committed, loses_addition) = {
        let state = call.state.lock();
        (state.result.is_some(), state.is_committed, state.loses_addition)
    };
    match call.method.as_str() {
        "AwaitTask" if has_result => answer!(stream, TaskRequest, |state, _| {
            tokio_stream::iter(state.result.clone().map(Ok::<_, Status>))
        }),
        "WatchTask" => answer!(stream, TaskRequest, |state, _| {
            tokio_stream::once(Ok::<_, Status>(task(state)))
        }),
        "ListTasks" => answer!(unary, ListTasksRequest, |_, _| ListTasksReply::default()),
        "GetTask" => answer!(unary, TaskRequest, |state, _| task(state)),
        "CancelTask" if is_committed => Status::failed_precondition("too late").into_http(),
        "CancelTask" => answer!(unary, TaskRequest, |_, _| CancelTaskReply::default()),
        "AddRepository" if loses_addition => Status::unavailable("the leader changed").into_http(),
        "AddRepository" => answer!(unary, AddRepositoryRequest, |_, it| {
            Repository {
                name: it.name,
                location: it.location,
                id: "1".into(),
                created: true,
                ..Default::default()
            }
        }),
        "ListRepositories" => answer!(unary, ListRepositoriesRequest, |state, _| {
            let named = |name: &&str| Repository { name: (*name).into(), ..Default::default() };
            ListRepositoriesReply { repositories: state.repositories.iter().map(named).collect() }
        }),
        "GetVm" => answer!(unary, VmRequest, |state, it| {
            VmReply {
                vm: state.vms.iter().find(|vm| vm.id == it.vm).cloned(),
                task: 0,
                notes: Vec::new(),
            }
        }),
        "ListVms" => {
            answer!(unary, ListVmsRequest, |state, _| ListVmsReply { vms: state.vms.clone() })
        }
        "CreateVm" => answer!(unary, CreateVmRequest, |_, _| VmReply::default()),
        "GetBackupStatus" => answer!(unary, BackupStatusRequest, |state, _| state.status.clone()),
        "SetBackupPolicy" => answer!(unary, BackupPolicy, |_, it| it),
        "ListBackupPolicies" => answer!(unary, ListBackupPoliciesRequest, |state, _| {
            ListBackupPoliciesReply { policies: state.policies.clone() }
        }),
        "ListBackups" => answer!(stream, ListBackupsRequest, list),
        "CreateBackup" => answer!(stream, CreateBackupRequest, work),
        "VerifyBackups" => answer!(stream, VerifyBackupsRequest, work),
        "PruneBackups" => answer!(stream, PruneBackupsRequest, work),
        "DeleteBackup" => answer!(stream, BackupChoice, work),
        "RestoreBackup" => answer!(stream, RestoreBackupRequest, work),
        "ReadBackup" => call.receive(read_all).await,
        _ => call.unimplemented(),
    }
}

async fn read_all(
    state: Shared,
    requests: Streaming<BackupRead>,
) -> Result<Replies<BackupData>, Status> {
    Ok(Box::pin(requests.map(move |it| read(&mut state.lock(), it?))))
}

fn task(state: &State) -> Task {
    state.result.clone().unwrap().task.unwrap()
}

fn list(state: &State, request: ListBackupsRequest) -> Replies<Backup> {
    if request.repository == "offline" {
        return Box::pin(tokio_stream::once(Err(Status::unavailable("it is not mounted"))));
    }
    let backups = state.backups.iter().filter(|it| it.repository == request.repository);
    Box::pin(tokio_stream::iter(backups.cloned().map(Ok).collect::<Vec<_>>()))
}

fn work<T>(state: &State, _: T) -> Replies<BackupProgress> {
    let replies = tokio_stream::iter(state.progress.clone());
    if state.ends { Box::pin(replies) } else { Box::pin(replies.chain(tokio_stream::pending())) }
}

fn read(state: &mut State, request: BackupRead) -> Result<BackupData, Status> {
    state.requests.push(Box::new(request.clone()));
    if request.choice.is_some() {
        let (backup, specification) =
            (state.backups.first().cloned(), specification().encode_to_vec());
        return Ok(BackupData { backup, specification, ..Default::default() });
    }
    let range = request.offset..request.offset + u64::from(request.length);
    if state.damaged_at.is_some_and(|offset| range.contains(&offset)) {
        return Err(Status::data_loss("a pack fails authentication"));
    }
    // Beyond the data of `disk`, a file is zero.
    Ok(match disk().get(range.start as usize..range.end as usize) {
        Some(data) => BackupData { data: data.to_vec(), ..Default::default() },
        None => BackupData { zero_until: u64::MAX, ..Default::default() },
    })
}
