//! Moving a running guest's disk to another file. If I/O on the target file hangs, no command to the VMM may be
//! delayed.

use std::path::Path;

use bellwether_proto::v1::mirror_disk_request::Verb;
use bellwether_proto::v1::{MirrorDiskReply, MirrorDiskRequest, PauseRequest, ResumeRequest};
use bellwether_test_support::wait::wait_for;
use rustix::fs::{CWD, Mode, mkfifoat};
use tempfile::tempdir;
use tokio::time::timeout;
use tonic::{Code, Status};

use crate::common::{Config, LONG, Vmm, assert_refused, disk};

const BYTES: u64 = 8 << 20;

pub async fn mirror(
    vmm: &mut Vmm,
    verb: Verb,
    paths: [&Path; 2],
) -> Result<MirrorDiskReply, Status> {
    let [from, to] = paths.map(|path| path.display().to_string());
    let request = MirrorDiskRequest { verb: verb.into(), from, to, bytes_per_s: 0 };
    let reply = timeout(LONG, vmm.client.mirror_disk(request)).await.expect("the driver hangs");
    reply.map(tonic::Response::into_inner)
}

pub async fn copy(vmm: &mut Vmm, paths: [&Path; 2]) -> Result<(), Status> {
    wait_for("the copy does not end", async || match mirror(vmm, Verb::Copy, paths).await {
        Ok(reply) => reply.ready.then_some(Ok(())),
        Err(status) => Some(Err(status)),
    })
    .await
}

/// Configures a VM with two disks, whose guest writes to the second.
fn config(first: &Path, second: &Path) -> Config {
    let mut config = Config::new().with_disk(first).with_disk(second);
    config.spec().cmdline += " device=1";
    config
}

#[tokio::test]
async fn disk_move_succeeds_after_attempts_with_a_hung_and_a_locked_target() {
    let directory = tempdir().unwrap();
    let [first, second, hung, target] =
        ["first", "second", "hung", "target"].map(|name| disk(directory.path(), name, BYTES));
    let mut config = config(&first, &second);
    let mut vmm = Vmm::running(directory.path(), &config, 1).await;
    let mut console = vmm.console().await;
    console.wait_for("journal 2").await;

    // Opening a disk also reads its `.restoring` file. Make that file a FIFO without a writer, so that the open hangs.
    mkfifoat(CWD, hung.with_extension("restoring"), Mode::RUSR | Mode::WUSR).unwrap();
    assert!(!mirror(&mut vmm, Verb::Copy, [&second, &hung]).await.unwrap().ready);
    vmm.client.pause(PauseRequest::default()).await.unwrap();
    vmm.client.resume(ResumeRequest::default()).await.unwrap();
    console.wait_for("journal 20").await;
    mirror(&mut vmm, Verb::Abort, [&second, &hung]).await.unwrap();

    assert_refused(copy(&mut vmm, [&second, &first]).await, Code::FailedPrecondition, &["in use"]);

    copy(&mut vmm, [&second, &target]).await.unwrap();
    let switched = mirror(&mut vmm, Verb::Switch, [&second, &target]).await.unwrap();
    assert_eq!(switched.disks, [&first, &target].map(|path| path.display().to_string()));
    let left = std::fs::read(&second).unwrap();
    config.spec().disks[1].path = target.display().to_string();
    let mut next = vmm.moved(directory.path(), &config).await;
    next.console().await.wait_for("journal ").await;
    assert!(std::fs::read(&second).unwrap() == left && std::fs::read(&target).unwrap() != left);
    assert!(std::fs::read(&first).unwrap().iter().all(|byte| *byte == 0));
}
