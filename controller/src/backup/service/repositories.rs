//! RPCs that add and remove repositories, and list, verify, delete and read the backups in them.

use std::sync::Arc;

use bellwether_core::Node;
use bellwether_core::backup::{BackupChange, Location, Repository, Secrets};
use bellwether_proto::v1;
use bellwether_types::VmId;
use bellwether_types::text::excerpt;
use futures::future::join_all;
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;
use uuid::Uuid;

use super::{BoxStream, Reports, with_names};
use crate::backup::mover::{self, Access, INPUTS_MAX, Input, Job, Mover, Output};
use crate::backup::{self, Activity, choice, health, repository, schedule};
use crate::base::commit::{refusal, require_catalog};
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};
use crate::base::files::no_worker;
use crate::base::rpc::Incoming;
use crate::scope::Requester;
use crate::tasks::job::run_task;
use crate::tasks::{self, Begin, Task, job};

pub const VERIFY: tasks::Job = job!(Verify, verify);
pub const PRUNE: tasks::Job = job!(Prune, prune);
pub const DELETE: tasks::Job = job!(DeleteBackup, delete_one);

const READ_BYTES_MAX: u32 = 2 << 20;

fn view(controller: &Controller, name: &str, repository: &Repository) -> v1::Repository {
    let health = health::of_repository(controller, repository);
    v1::Repository {
        name: name.into(),
        location: Some(mover::location(&repository.location)),
        id: repository.id.clone(),
        created: false,
        health: health.as_str().into(),
        problem: health.problem(),
    }
}

pub async fn add_repository(
    controller: &Controller,
    _: &Requester,
    v1::AddRepositoryRequest { name, location, secrets, required_id }: v1::AddRepositoryRequest,
) -> Result<v1::Repository, Error> {
    require_catalog(controller)?;
    let v1::RepositoryLocation { path, s3_url, s3_region, s3_ca_pem, lock_s } =
        location.unwrap_or_default();
    let v1::RepositorySecrets { key, s3_access_key_id, s3_secret_access_key } =
        secrets.unwrap_or_default();
    let repository = Repository {
        id: required_id,
        location: Location { path, s3_url, s3_region, s3_ca_pem, lock_s },
        secrets: Secrets { key, s3_access_key_id, s3_secret_access_key },
        ..Repository::default()
    };
    controller.state().check_new_repository(&name, &repository).map_err(refusal)?;
    if lock_s > 0 {
        backup::require_recovery(controller)?;
    }
    let (mut access, nodes) = (Access { name, repository }, mover::nodes(&controller.state()));
    let (first, others) = nodes.split_first().ok_or_else(no_worker)?;
    let was_known = !access.repository.id.is_empty();
    let opened = open_repository(controller, first, &access, false).await?;
    access.repository.id = opened.id;
    access.repository.location.lock_s = opened.location.map_or(0, |it| it.lock_s);
    // Only an opening with a lock period and without an ID has checked the server's locks.
    if access.repository.location.lock_s > 0 && (was_known || lock_s == 0) {
        open_repository(controller, first, &access, true).await?;
    }
    let checks =
        join_all(others.iter().map(|node| open_repository(controller, node, &access, false)));
    if let Some(error) = checks.await.into_iter().find_map(Result::err) {
        return Err(Error::refused(format!(
            "{} opened the repository, but another node cannot: {}; every node must reach it, and a \
             directory must be on shared storage, at the same path",
            first.name,
            error.message()
        )));
    }
    let Access { name, repository } = access;
    let add = BackupChange::AddRepository { name: name.clone(), repository: repository.clone() };
    backup::change(controller, add).await?;
    controller.part::<Activity>().probes.note_reachable(&repository);
    Ok(v1::Repository { created: opened.created, ..view(controller, &name, &repository) })
}

async fn open_repository(
    controller: &Controller,
    node: &Node,
    access: &Access,
    check_writes: bool,
) -> Result<v1::Repository, Error> {
    let job = Job::Open(v1::OpenJob { check_writes, ..Default::default() });
    let mut mover = Mover::on(controller, node, access, job).await?;
    loop {
        if let Output::Opened(opened) = mover.next().await? {
            return Ok(opened);
        }
    }
}

pub async fn list_repositories(
    controller: &Controller,
    _: &Requester,
    _: v1::ListRepositoriesRequest,
) -> Result<v1::ListRepositoriesReply, Error> {
    let state = controller.state();
    let all = state.backups.repositories.iter().map(|(name, it)| view(controller, name, it));
    Ok(v1::ListRepositoriesReply { repositories: all.collect() })
}

pub async fn remove_repository(
    controller: &Controller,
    _: &Requester,
    v1::RepositoryRequest { name }: v1::RepositoryRequest,
) -> Result<v1::Done, Error> {
    if let Some(backup) = controller.part::<Activity>().pinned(&name).first() {
        return Err(Error::refused(format!(
            "cannot remove repository {name}: its backup {backup} is being restored or read; wait for that"
        )));
    }
    if let Ok(access) = Access::to(controller, &name) {
        let _must_not_prevent_the_removal = backup::pins::release(controller, &access).await;
    }
    backup::change(controller, BackupChange::RemoveRepository { name }).await?;
    Ok(v1::Done {})
}

pub async fn list_backups(
    controller: &Arc<Controller>,
    _: &Requester,
    v1::ListBackupsRequest { repository, vm }: v1::ListBackupsRequest,
) -> Result<BoxStream<v1::Backup>, Error> {
    let access = Access::to(controller, &repository)?;
    let (controller, all) = (Arc::clone(controller), Job::List(v1::ListJob::default()));
    let mover = Mover::anywhere(&controller, &access, all).await?;
    let batches = stream::try_unfold(Some(mover), |mover: Option<Mover>| async move {
        let Some(mut mover) = mover else { return Ok::<_, Error>(None) };
        // The unreadable backups come last. Hold them back until they are recorded.
        let mut held = Vec::new();
        loop {
            match mover.next().await? {
                Output::Listed(backup) if backup.problem.is_empty() && held.is_empty() => {
                    return Ok(Some((vec![backup], Some(mover))));
                }
                Output::Listed(backup) => {
                    mover.note_if_unreadable(&backup);
                    held.push(backup);
                }
                Output::Progress(last) if last.done => {
                    mover.flush_findings().await;
                    return Ok(Some((held, None)));
                }
                _ => {}
            }
        }
    });
    let all = batches
        .map_ok(|batch: Vec<v1::Backup>| stream::iter(batch).map(Ok::<v1::Backup, Error>))
        .try_flatten();
    let mut named = choice::Named::default();
    Ok(Box::pin(all.try_filter_map(move |mut backup| {
        let state = controller.state();
        choice::describe(&state, &mut backup);
        // An unreadable backup may belong to any VM.
        let is_any = vm.is_empty() || !backup.problem.is_empty();
        let is_listed = is_any || named.includes(&state, &vm, &backup);
        let listed = if is_listed { Some(backup) } else { None };
        std::future::ready(Ok(listed))
    })))
}

pub async fn verify_backups(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::VerifyBackupsRequest,
) -> Result<Reports, Error> {
    run_task(controller, requester, &VERIFY, &request).await
}

async fn verify(
    controller: &Controller,
    _: &Requester,
    mut request: v1::VerifyBackupsRequest,
    task: &Arc<Task>,
) -> Result<v1::BackupProgress, Error> {
    let access = Access::of_task(task, &request.repository)?;
    task.progress.step("opening the repository");
    let note = resolve_once(controller, &access, &mut request.vm, task).await?;
    request.repository.clone_from(&access.name);
    task.begin(access.begin("verification", request.encode_to_vec())).await?;
    let mut result = repository::verify(controller, &access, request.vm, task).await?;
    result.notes.extend(note);
    Ok(with_names(controller, result))
}

/// Replaces a VM's name with the VM ID that it resolves to in the repository. Returns a note that explains the
/// choice.
pub async fn resolve_once(
    controller: &Controller,
    access: &Access,
    vm: &mut String,
    task: &Task,
) -> Result<Option<String>, Error> {
    if task.is_resumed {
        return Ok(None);
    }
    let (id, note) = choice::resolve(controller, access, vm, 0).await?;
    *vm = id;
    Ok(note)
}

pub async fn prune_backups(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::PruneBackupsRequest,
) -> Result<Reports, Error> {
    run_task(controller, requester, &PRUNE, &request).await
}

async fn prune(
    controller: &Controller,
    _: &Requester,
    mut request: v1::PruneBackupsRequest,
    task: &Arc<Task>,
) -> Result<v1::BackupProgress, Error> {
    let access = Access::of_task(task, &request.repository)?;
    repository::retention(request.keep).check().map_err(refusal)?;
    schedule::time_zone(&request.time_zone)?;
    let own_id = backup::record::cluster_id(&controller.state());
    if !own_id.is_empty() && request.release_pins_of == own_id {
        return Err(Error::invalid(
            "that is this cluster's ID; its pins end with its restores, see `bell backup status`",
        ));
    }
    task.progress.step("opening the repository");
    let note = match resolve_once(controller, &access, &mut request.vm, task).await {
        // The named VM has no backups, which is not an error. Prune with the nil ID, so that no backup is deleted
        // but unused space is still freed.
        Err(error) if error.kind() == ErrorKind::NotFound => {
            request.vm = VmId::from_uuid(Uuid::nil()).to_string();
            None
        }
        resolved => resolved?,
    };
    request.repository.clone_from(&access.name);
    if !request.dry_run {
        task.begin(access.begin("prune", request.encode_to_vec())).await?;
    }
    let v1::PruneBackupsRequest { vm, keep, time_zone, dry_run, release_pins_of, .. } = request;
    let job = v1::PruneJob { vm, keep, time_zone, dry_run, release_pins_of, ..Default::default() };
    let mut result =
        task.unless_cancelled(repository::prune(controller, &access, job, &task.progress)).await?;
    result.notes.extend(note);
    Ok(with_names(controller, result))
}

pub async fn delete_backup(
    controller: &Arc<Controller>,
    requester: &Requester,
    choice: v1::BackupChoice,
) -> Result<Reports, Error> {
    run_task(controller, requester, &DELETE, &choice).await
}

async fn delete_one(
    controller: &Controller,
    _: &Requester,
    choice: v1::BackupChoice,
    task: &Arc<Task>,
) -> Result<v1::BackupProgress, Error> {
    let access = Access::of_task(task, &choice.repository)?;
    // A backup that is named only by its ID is not opened, so that a damaged one can be deleted.
    let id = if choice.vm.is_empty() && !choice.id.is_empty() {
        choice.id
    } else {
        task.progress.step("opening the repository");
        repository::open(controller, &access, choice, false).await?.1.backup.unwrap_or_default().id
    };
    let by_id =
        v1::BackupChoice { repository: access.name.clone(), id: id.clone(), ..Default::default() };
    let subject = format!("deletion of backup {}", excerpt(&id));
    task.begin(Begin { subject, ..access.begin("", by_id.encode_to_vec()) }).await?;
    let job = v1::PruneJob { delete_id: id, ..Default::default() };
    match task.unless_cancelled(repository::prune(controller, &access, job, &task.progress)).await {
        // The previous leader already deleted it.
        Err(error) if task.is_resumed && error.kind() == ErrorKind::NotFound => {
            Ok(v1::BackupProgress::default())
        }
        result => Ok(with_names(controller, result?)),
    }
}

pub async fn read_backup(
    controller: &Controller,
    _: &Requester,
    mut requests: Incoming<v1::BackupRead>,
) -> Result<BoxStream<v1::BackupData>, Error> {
    let choice = requests.message().await?.and_then(|first| first.choice);
    let choice = choice.ok_or_else(|| Error::invalid("the first request chooses no backup"))?;
    let access = Access::to(controller, &choice.repository)?;
    let (mover, first) = repository::open(controller, &access, choice, false).await?;
    let id = first.backup.as_ref().map_or("", |backup| &backup.id);
    let pin = controller.part::<Activity>().pin(&access.name, id);
    let reader = Reader { mover, requests, is_open: true, unanswered: 0 };
    let rest = stream::try_unfold((reader, pin), |(mut reader, pin)| async move {
        Ok::<_, Error>(reader.next().await?.map(|data| (data, (reader, pin))))
    });
    Ok(Box::pin(stream::iter([Ok(first)]).chain(rest)))
}

/// Relays a client's read requests to a mover, several at a time, and relays the mover's replies to the client.
struct Reader {
    mover: Mover,
    requests: Incoming<v1::BackupRead>,
    is_open: bool,
    unanswered: usize,
}

impl Reader {
    async fn next(&mut self) -> Result<Option<v1::BackupData>, Error> {
        while self.is_open || self.unanswered > 0 {
            let may_ask = self.is_open && self.unanswered < INPUTS_MAX;
            tokio::select! {
                request = self.requests.message(), if may_ask => match request? {
                    Some(read) if read.length > READ_BYTES_MAX => {
                        return Err(Error::invalid("a read can have at most 2 MiB"));
                    }
                    Some(read) => {
                        self.unanswered += 1;
                        self.mover.send(Input::Read(read)).await;
                    }
                    None => self.is_open = false,
                },
                output = self.mover.next() => if let Output::Data(data) = output? {
                    self.unanswered = self.unanswered.saturating_sub(1);
                    return Ok(Some(data));
                },
            }
        }
        Ok(None)
    }
}
