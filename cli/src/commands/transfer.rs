//! `bell vm import` and `bell vm export`, and the upload that all imports share.

pub(super) mod appliance;
mod export;
mod hardware;
pub(super) mod upload;

use bellwether_import::fetch;

use self::appliance::Plan;
pub use self::export::{create_partial, export, publish, unwritable};
use self::upload::Destination;
use super::Session;
use super::disk::volume::Kind;
use super::work::Local;
use crate::args::{FetchArgs, VmImportArgs};
use crate::exit::Failure;

pub async fn import(session: &Session<'_>, args: VmImportArgs) -> Result<(), Failure> {
    session.refuse_detached_transfer()?;
    let VmImportArgs { fetch: FetchArgs { source, checksum }, name, storage, network, hardware } =
        args;
    let cluster = session.cluster()?;
    let disks = Destination::new(&cluster, Kind::Disk, storage, &source);
    let plan = Plan::check(&cluster, disks, name, network).await?;
    let mut local = Local::new(session, format!("import `{source}`"))?;
    let archive = local.run(move |job| fetch(job, &source, checksum.as_ref())).await?;
    plan.import(session, &mut local, archive, &hardware).await
}
