//! The warm copies that the cluster holds.

use bellwether_proto::v1;

use crate::client::{Cluster, Transfers};
use crate::commands::Session;
use crate::commands::transfer::appliance::task_updates;
use crate::commands::vm::if_implemented;
use crate::commands::work::{Follower, OnInterrupt};
use crate::exit::{Exit, Failure, Subject};

pub const COPYING: &str = "copying";
pub const READY: &str = "ready";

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
    follower.is_enough = |update| {
        update.work.is_some() && update.task.as_ref().is_some_and(|it| it.warm_copy == "waiting")
    };
    follower.result::<v1::WorkProgress>(OnInterrupt::Cancel).await.map(drop)
}
