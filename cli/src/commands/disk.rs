//! `bell disk …`.

mod import;
pub(super) mod keys;
mod remedy;
pub(super) mod volume;

use bellwether_import::{Companions, Location, fetch};
use bellwether_proto::v1;

use self::volume::Kind;
use super::transfer::upload::Destination;
use super::work::Local;
use super::{Session, work};
use crate::args::{DisksCommand, ImportArgs, NewDiskArgs};
use crate::client::Storages;
use crate::exit::{Failure, Subject};

pub async fn run(session: &Session<'_>, command: DisksCommand) -> Result<(), Failure> {
    match command {
        DisksCommand::List => volume::list(session, Kind::Disk).await,
        DisksCommand::Show { name } => volume::show(session, Kind::Disk, &name).await,
        DisksCommand::Create(args) => create(session, args).await,
        DisksCommand::Resize { name, size } => resize(session, name, size.bytes()).await,
        DisksCommand::Rename { name, new_name } => rename(session, name, new_name).await,
        DisksCommand::Delete(args) => volume::delete(session, Kind::Disk, &args).await,
        DisksCommand::Keys => keys::check(session).await,
        DisksCommand::ExportKey { name, to } => keys::export(session, name, &to).await,
        DisksCommand::Import(args) => {
            session.refuse_detached_transfer()?;
            match &args.to {
                Some(to) => import::run(session, &args, to).await,
                None => upload(session, args).await,
            }
        }
    }
}

async fn create(session: &Session<'_>, args: NewDiskArgs) -> Result<(), Failure> {
    let what = format!("create disk {}", args.name);
    let request = v1::NewDisk {
        name: args.name,
        storage: args.storage.unwrap_or_default(),
        bytes: args.size.unwrap_or(0) << 20,
        image: args.image.unwrap_or_default(),
        pool: args.pool.unwrap_or_default(),
        encrypt: args.encrypt,
        keep_running: true,
        detach: session.global.detach,
    };
    let call = async |mut client: Storages| client.create_disk(request.clone()).await;
    let cluster = session.cluster()?;
    keys::require_encryption(&cluster, request.encrypt).await?;
    let stream = cluster.change(&what, &Subject::Cluster, call).await?;
    let last = work::follow(session, &cluster, &what, &Subject::Cluster, stream).await?;
    volume::report_new(session, Kind::Disk, &last.volume.unwrap_or_default())
}

async fn resize(session: &Session<'_>, name: String, bytes: u64) -> Result<(), Failure> {
    let what = format!("resize disk {name}");
    let request = v1::ResizeVolumeRequest { name, bytes };
    let call = async |mut client: Storages| client.resize_volume(request.clone()).await;
    let disk = session.cluster()?.change(&what, &Subject::Cluster, call).await?;
    volume::report(session, &disk, "resized")
}

async fn rename(session: &Session<'_>, name: String, new_name: String) -> Result<(), Failure> {
    let what = format!("rename disk {name}");
    let request = v1::RenameDiskRequest { name, new_name };
    let call = async |mut client: Storages| client.rename_disk(request.clone()).await;
    let disk = session.cluster()?.change(&what, &Subject::Cluster, call).await?;
    volume::report(session, &disk, &format!("renamed from {}", request.name))
}

/// `bell disk import --name`.
async fn upload(session: &Session<'_>, args: ImportArgs) -> Result<(), Failure> {
    let ImportArgs { source, format, name, storage, size, with, .. } = args;
    let from = Location::File(source);
    let name = name.unwrap_or_default();
    let cluster = session.cluster()?;
    let destination =
        Destination::new(&cluster, Kind::Disk, storage, &from).read_with(Some(format), &with);
    destination.check(&name).await?;
    let mut local = Local::new(session, format!("import `{from}`"))?;
    let raw = local
        .run(move |job| {
            let companions = Companions::open(&with)?;
            fetch(job, &from, None)?.to_raw(job, Some(format), &companions)
        })
        .await?;
    let bytes = size.map_or(raw.bytes(), |mib| mib << 20);
    if bytes < raw.bytes() {
        let smaller = bellwether_image::ImportError::Smaller { disk: raw.bytes(), asked: bytes };
        return Err(Failure::usage(format!("cannot create disk {name}: {smaller}")));
    }
    let disk = destination.upload(&mut local, &name, raw, bytes).await?;
    volume::report_new(session, Kind::Disk, &disk)
}
