//! The part of `bell setup` that puts the default storage on a SAN LUN.

use bellwether_proto::v1;

use super::conflict;
use super::host::Layout;
use super::run::Run;
use crate::args::SetupArgs;
use crate::client::Cluster;
use crate::commands::{luns, storage};
use crate::exit::Failure;

/// The request for the LUN that the arguments name, if they name one.
pub fn request(args: &SetupArgs, layout: &Layout) -> Result<Option<v1::AddLunRequest>, Failure> {
    let request = luns::request(&args.san, args.host.erase.first(), Some(&layout.base));
    if request.is_some() && (!args.host.ceph_disk.is_empty() || args.host.erase.len() > 1) {
        return Err(Failure::usage(
            "--lun cannot be used with --ceph-disk, or with several --erase",
        )
        .remedy("choose one storage; you can add others later"));
    }
    Ok(request)
}

/// Has the cluster serve the LUN, and moves the default storage there. Returns the storage's path.
pub async fn create(
    run: &mut Run<'_>,
    cluster: &Cluster,
    request: &v1::AddLunRequest,
    storage: &str,
    is_finished: bool,
) -> Result<String, Failure> {
    if storage == request.path {
        return Ok(storage.to_owned());
    }
    if is_finished {
        return Err(conflict(
            "this host is already set up with another storage",
            format!(
                "run `bell storage move default --lun {}`, or add the LUN with `bell storage add`",
                request.wwid
            ),
        ));
    }
    run.session.output.note(&format!("Preparing LUN {}", request.wwid));
    let path = luns::add(run.session, cluster, request).await?;
    storage::run_move(run.session, cluster, path.clone()).await?;
    Ok(path)
}
