//! The warm copies that the cluster holds.

use std::time::Duration;

use bellwether_proto::v1;
use tokio::time::sleep;

use crate::client::{Cluster, RETRY_INTERVAL, Transfers};
use crate::commands::Session;
use crate::commands::transfer::appliance::task_updates;
use crate::commands::vm::if_implemented;
use crate::commands::work::{Follower, OnInterrupt};
use crate::exit::{Exit, Failure, Subject};

pub const COPYING: &str = "copying";
pub const READY: &str = "ready";
/// The step of a task whose copy is complete. It is meant for people, so it only makes `bell` ask sooner.
const WAITING_STEP: &str = "waiting for the cutover";
const ASK_INTERVAL: Duration = Duration::from_secs(2);

pub async fn list(cluster: &Cluster) -> Result<Vec<v1::WarmImport>, Failure> {
    let call = async |mut client: Transfers| {
        if_implemented(client.list_warm_imports(v1::ListWarmImportsRequest {}).await)
    };
    match cluster.query("list the warm imports", &Subject::Cluster, call).await? {
        Some(reply) => Ok(reply.imports),
        None => Err(too_old()),
    }
}

pub fn too_old() -> Failure {
    Failure::new(Exit::Refused, "the cluster is too old to import the VMs of other products")
        .remedy("upgrade the cluster to the release of this `bell`, or import the VM as an OVA")
}

/// The value of `ClientOrigin.host` for this machine.
pub fn this_host() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Shows the progress of a warm import until its copy is complete. Its task continues after that.
pub async fn wait_until_copied(
    session: &Session<'_>,
    cluster: &Cluster,
    what: &str,
    task: u64,
) -> Result<(), Failure> {
    let updates = task_updates(session, task);
    let mut follower = Follower::new(session, Some(cluster), what, &Subject::Cluster, updates);
    follower.is_enough = is_waiting;
    let copied = async {
        sleep(ASK_INTERVAL).await;
        until_copied(cluster, task, ASK_INTERVAL).await
    };
    let last: v1::WorkProgress = follower.result_unless(OnInterrupt::Cancel, copied).await?;
    if !last.done {
        follower.is_enough = |_| false;
        let copied = until_copied(cluster, task, RETRY_INTERVAL);
        let _: v1::WorkProgress = follower.result_unless(OnInterrupt::Cancel, copied).await?;
    }
    Ok(())
}

fn is_waiting(update: &v1::TaskProgress) -> bool {
    update.work.as_ref().is_some_and(|work| work.step == WAITING_STEP)
}

/// Completes once the cluster lists the copy as complete. Errors are left to whoever follows the task.
async fn until_copied(cluster: &Cluster, task: u64, interval: Duration) -> v1::TaskProgress {
    loop {
        let imports = list(cluster).await.unwrap_or_default();
        if imports.iter().any(|it| it.task == task && it.state != COPYING) {
            let work = v1::WorkProgress { done: true, ..Default::default() };
            return v1::TaskProgress { work: Some(work), ..Default::default() };
        }
        sleep(interval).await;
    }
}
