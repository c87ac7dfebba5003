//! `bell vm disk move`.

use bellwether_proto::v1;

use super::{finish_with, get, name_of};
use crate::args::DiskMoveArgs;
use crate::client::{Cluster, Machines};
use crate::commands::disk::keys::require_encryption;
use crate::commands::{Session, work};
use crate::exit::{Failure, Subject};
use crate::output::escape;

pub async fn run(
    session: &Session<'_>,
    cluster: &Cluster,
    DiskMoveArgs { vm, disk, all, to, encrypt, keep_source, bandwidth }: DiskMoveArgs,
) -> Result<(), Failure> {
    let what = format!("move a disk of VM {vm}");
    let subject = Subject::Vm(vm.clone());
    let disk = disk.unwrap_or_default();
    let bytes_per_s = bandwidth.unwrap_or(0);
    require_encryption(cluster, encrypt).await?;
    let request = v1::MoveDiskRequest {
        vm,
        disk,
        all,
        storage: to.unwrap_or_default(),
        encrypt,
        keep_source,
        bytes_per_s,
        keep_running: true,
        detach: session.global.detach,
    };
    let call = async |mut client: Machines| client.move_disk(request.clone()).await;
    let stream = cluster.change(&what, &subject, call).await?;
    let done = work::follow(session, cluster, &what, &subject, stream).await?;
    let reply = v1::VmReply {
        vm: Some(get(cluster, &done.vm_id).await?),
        task: done.move_task,
        notes: Vec::new(),
    };
    finish_with(session, cluster, reply, |vm, task| summary(vm, task, &done.move_notes)).await
}

/// One line for each disk.
fn summary(vm: &v1::Vm, task: Option<&v1::Task>, notes: &[String]) -> String {
    let lines = task.into_iter().flat_map(crate::legacy::moved_disks).chain(notes);
    match Vec::from_iter(lines.map(|line| escape(line))).join("\n") {
        none if none.is_empty() => format!("VM {} has no disks", name_of(vm)),
        text => text,
    }
}
