//! `bell vm import`, `bell vm cutover` and `bell vm export`, and the code that all imports share.

pub(super) mod appliance;
mod contents;
mod export;
mod retry;
mod source_vm;
pub(super) mod upload;
mod warm_copies;

use bellwether_import::source_vm::is_description;
use bellwether_import::{Location, fetch};
use bellwether_proto::v1;

use self::appliance::Plan;
pub use self::export::{create_partial, download_command, export, publish, unwritable};
pub use self::source_vm::cutover;
use self::source_vm::unreadable;
use super::Session;
use super::work::{self, Local};
use crate::args::{DescriptionArgs, DownloadArgs, FetchArgs, VmImportArgs};
use crate::client::{Cluster, Transfers};
use crate::exit::{Failure, Subject};

pub async fn import(session: &Session<'_>, mut args: VmImportArgs) -> Result<(), Failure> {
    let options = v1::ApplianceOptions {
        network: args.network.take().unwrap_or_default(),
        pool: args.pool.take().unwrap_or_default(),
        start: args.start,
        ..std::mem::take(&mut args.hardware).options()
    };
    match args.sources.as_slice() {
        [source] if !has_descriptions(source) => {
            import_appliance(session, source.clone(), args, options).await
        }
        _ => source_vm::import(session, args, options).await,
    }
}

fn has_descriptions(source: &Location) -> bool {
    matches!(source, Location::File(path) if is_description(path) || path.is_dir())
}

async fn import_appliance(
    session: &Session<'_>,
    source: Location,
    args: VmImportArgs,
    options: v1::ApplianceOptions,
) -> Result<(), Failure> {
    refuse_description_options(&source, &args.descriptions)?;
    let cluster = session.cluster()?;
    let plan = Plan::check(&cluster, args.name, args.storage, options).await?;
    if args.download.on_cluster {
        let from = FetchArgs { source, download: args.download };
        let done = import_url(session, &cluster, &from, plan.request()).await?;
        return appliance::conclude(session, &cluster, done, &[]).await;
    }
    let DownloadArgs { checksum, .. } = args.download;
    let mut local = Local::new(session, format!("import `{source}`"))?;
    let location = source.clone();
    let archive = local.run(move |job| fetch(job, &location, checksum.as_ref())).await?;
    if args.dry_run {
        return plan.show(local, archive).await;
    }
    plan.import(session, local, &source, archive).await
}

fn refuse_description_options(source: &Location, args: &DescriptionArgs) -> Result<(), Failure> {
    let option = if !args.map_network.is_empty() {
        "--map-network"
    } else if !args.disk_dir.is_empty() {
        "--disk-dir"
    } else if args.adopt {
        "--adopt"
    } else if args.warm {
        "--warm"
    } else if args.convert {
        "--convert"
    } else if !args.tags.is_empty() {
        "--tag"
    } else if args.no_nic_names {
        "--no-nic-names"
    } else if args.yes {
        "--yes"
    } else {
        return Ok(());
    };
    // A mistyped directory is not an OVA.
    if let Location::File(path) = source {
        path.metadata().map_err(|error| unreadable(path, &error))?;
    }
    Err(Failure::usage(format!("{option} does not apply to an OVA or an .ovf file"))
        .remedy("omit it, or give a .vmx, .conf, .xml or .json file, or a directory"))
}

/// Has the cluster download and convert the file.
pub async fn import_url(
    session: &Session<'_>,
    cluster: &Cluster,
    FetchArgs { source, download }: &FetchArgs,
    request: v1::ImportRequest,
) -> Result<v1::WorkProgress, Failure> {
    let Location::Url(url) = source else {
        return Err(Failure::usage("--on-cluster needs an http or https URL")
            .remedy("omit it to import a file of this machine"));
    };
    let request = v1::ImportRequest {
        url: url.to_string(),
        checksum: download.checksum.as_ref().map(ToString::to_string).unwrap_or_default(),
        keep_running: true,
        detach: session.global.detach,
        ..request
    };
    let what = format!("import `{source}`");
    let call = async |mut client: Transfers| client.import_url(request.clone()).await;
    let stream = cluster.change(&what, &Subject::Cluster, call).await?;
    work::follow(session, cluster, &what, &Subject::Cluster, stream).await
}
