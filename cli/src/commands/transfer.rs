//! `bell vm import` and `bell vm export`, and the code that all imports share.

pub(super) mod appliance;
mod export;
mod retry;
pub(super) mod upload;

use bellwether_import::{Location, fetch};
use bellwether_proto::v1;

use self::appliance::Plan;
pub use self::export::{create_partial, download_command, export, publish, unwritable};
use super::Session;
use super::work::{self, Local};
use crate::args::{FetchArgs, VmImportArgs};
use crate::client::{Cluster, Transfers};
use crate::exit::{Failure, Subject};

pub async fn import(session: &Session<'_>, args: VmImportArgs) -> Result<(), Failure> {
    let VmImportArgs { fetch: from, name, storage, network, start, hardware } = args;
    let cluster = session.cluster()?;
    let options =
        v1::ApplianceOptions { network: network.unwrap_or_default(), start, ..hardware.options() };
    let plan = Plan::check(&cluster, name, storage, options).await?;
    if from.on_cluster {
        let done = import_url(session, &cluster, &from, plan.request()).await?;
        return appliance::conclude(session, &cluster, done, &[]).await;
    }
    let FetchArgs { source, checksum, .. } = from;
    let mut local = Local::new(session, format!("import `{source}`"))?;
    let location = source.clone();
    let archive = local.run(move |job| fetch(job, &location, checksum.as_ref())).await?;
    plan.import(session, local, &source, archive).await
}

/// Has the cluster download and convert the file.
pub async fn import_url(
    session: &Session<'_>,
    cluster: &Cluster,
    FetchArgs { source, checksum, .. }: &FetchArgs,
    request: v1::ImportRequest,
) -> Result<v1::WorkProgress, Failure> {
    let Location::Url(url) = source else {
        return Err(Failure::usage("--on-cluster needs an http or https URL")
            .remedy("omit it to import a file of this machine"));
    };
    let request = v1::ImportRequest {
        url: url.to_string(),
        checksum: checksum.as_ref().map(ToString::to_string).unwrap_or_default(),
        keep_running: true,
        detach: session.global.detach,
        ..request
    };
    let what = format!("import `{source}`");
    let call = async |mut client: Transfers| client.import_url(request.clone()).await;
    let stream = cluster.change(&what, &Subject::Cluster, call).await?;
    work::follow(session, cluster, &what, &Subject::Cluster, stream).await
}
