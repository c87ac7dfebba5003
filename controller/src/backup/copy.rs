//! Copies backups from one repository to another.

use std::collections::BTreeSet;
use std::sync::Arc;

use bellwether_core::State;
use bellwether_core::backup::BackupChange;
use bellwether_core::tasks::work::Target;
use bellwether_proto::v1;
use bellwether_types::VmId;
use prost::Message;

use super::damage::Unrecorded;
use super::mover::{Access, Job, Mover, Output};
use super::service::{Reports, with_names};
use super::{Activity, change, damage, record, repository, require_recovery};
use crate::backup::service::repositories::resolve_once;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::scope::Requester;
use crate::tasks::job::run_task;
use crate::tasks::{self, Begin, Task, job};

pub const COPY: tasks::Job = job!(CopyBackups, copy_missing);

pub struct Route {
    pub from: Access,
    pub to: Access,
    pub bytes_per_s: u64,
}

impl Route {
    pub fn begin(&self, request: Vec<u8>) -> Begin {
        let mut begin = self.from.begin("copy", request);
        begin.subject += &format!(" to {}", self.to.name);
        begin.targets.push(Target::Repository(self.to.repository.id.clone()));
        begin
    }

    pub async fn copy(
        &self,
        selection: v1::PruneJob,
        task: &Task,
    ) -> Result<v1::BackupProgress, Error> {
        let (controller, name, mut vms) = (&task.controller, &self.to.name, BTreeSet::new());
        let write = damage::begin_write(controller, &self.to);
        let copy = async {
            // Two copies at once would each add the same backups.
            let turn = controller.part::<Activity>().turn(&format!("copy to {name}"));
            if turn.try_lock().is_err() {
                task.progress.step(format!("waiting for another copy to repository {name}"));
            }
            let _turn = turn.lock().await;
            let damaged = [&self.from, &self.to]
                .into_iter()
                .flat_map(|it| it.renewed(controller).repository.damaged)
                .collect();
            let cluster_id = record::cluster_id(&controller.state());
            let job = v1::CopyJob {
                source: Some(Box::new(self.from.renewed(controller).job(None))),
                selection: Some(v1::PruneJob { damaged, cluster_id, ..selection }),
                bytes_per_s: self.bytes_per_s,
            };
            let mut mover = Mover::anywhere(controller, &self.to, Job::Copy(Box::new(job))).await?;
            let note = |output| match output {
                Output::Listed(copy) => vms.extend(newly_covered(&controller.state(), &copy)),
                Output::Progress(it) => task.progress.report(it.step, it.bytes, it.total_bytes),
                _ => {}
            };
            let copied = mover.drain(note).await?;
            for found in &copied.damaged {
                controller.part::<Unrecorded>().add(
                    &self.from.repository.id,
                    &found.id,
                    found.is_refused,
                );
            }
            damage::check_taken(task, &self.to, &write, &copied).await.map(|()| copied)
        };
        let result = task.unless_cancelled(copy).await;
        if result.is_err() {
            damage::note_failed_write(controller, &self.to, &write).await;
        }
        drop(write);
        damage::end_read(task, result.is_ok()).await;
        change(controller, BackupChange::NoteCopied { repository: name.clone(), vms }).await?;
        if result.is_ok() {
            let _left_to_the_leader = repository::correct_last(controller, name).await;
        }
        result
    }
}

/// The copy's VM, if the copy is newer than its last good backup in that repository.
fn newly_covered(state: &State, copy: &v1::Backup) -> Option<VmId> {
    let vm = state.vms.get(&copy.vm_id.parse().ok()?)?;
    let last = vm.profile.last_backups.get(&copy.repository);
    let is_newest = last.is_none_or(|it| it.order() < super::choice::order(copy));
    if is_newest { Some(vm.id) } else { None }
}

pub async fn copy_backups(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::CopyBackupsRequest,
) -> Result<Reports, Error> {
    require_recovery(controller)?;
    if request.from.is_empty() || request.to.is_empty() || request.from == request.to {
        return Err(Error::invalid("give two different repositories; see `bell backup repo list`"));
    }
    run_task(controller, requester, &COPY, &request).await
}

async fn copy_missing(
    controller: &Controller,
    _: &Requester,
    mut request: v1::CopyBackupsRequest,
    task: &Arc<Task>,
) -> Result<v1::BackupProgress, Error> {
    let (from, to) = (Access::of_task(task, &request.from)?, Access::of_task(task, &request.to)?);
    task.progress.step("opening the repository");
    let note = resolve_once(controller, &from, &mut request.vm, task).await?;
    let route = Route { from, to, bytes_per_s: request.bytes_per_s };
    task.begin(route.begin(request.encode_to_vec())).await?;
    let mut result =
        route.copy(v1::PruneJob { vm: request.vm, ..Default::default() }, task).await?;
    result.notes.extend(note);
    Ok(with_names(controller, result))
}
