//! `bell image …`.

use std::path::Path;

use bellwether_import::{Companions, Format, fetch, is_appliance};
use bellwether_input::has_extension;
use bellwether_proto::v1;

use super::Session;
use super::disk::volume::{self, Kind};
use super::transfer::appliance::Plan;
use super::transfer::import_url;
use super::transfer::upload::Destination;
use super::work::Local;
use crate::args::{DownloadArgs, FetchArgs, ImageCommand, ImageImportArgs};
use crate::exit::Failure;

pub async fn run(session: &Session<'_>, command: ImageCommand) -> Result<(), Failure> {
    match command {
        ImageCommand::Import(args) => import(session, args).await,
        ImageCommand::List => volume::list(session, Kind::Image).await,
        ImageCommand::Show { name } => volume::show(session, Kind::Image, &name).await,
        ImageCommand::Delete(args) => volume::delete(session, Kind::Image, &args).await,
    }
}

async fn import(session: &Session<'_>, args: ImageImportArgs) -> Result<(), Failure> {
    let ImageImportArgs { fetch: from, name, format, storage, with } = args;
    if from.download.on_cluster {
        let request = v1::ImportRequest {
            kind: Kind::Image.word().into(),
            name,
            storage: storage.unwrap_or_default(),
            // Do not send the format `raw`, because the API would take that to mean that the file must not be
            // decompressed.
            format: format
                .filter(|it| *it != Format::Raw)
                .map(|it| it.to_string())
                .unwrap_or_default(),
            ..Default::default()
        };
        let done = import_url(session, &session.cluster()?, &from, request).await?;
        return volume::report_new(session, Kind::Image, &done.volume.unwrap_or_default());
    }
    session.refuse_detached_transfer()?;
    let FetchArgs { source, download: DownloadArgs { checksum, .. } } = from;
    let cluster = session.cluster()?;
    let destination =
        Destination::new(&cluster, Kind::Image, storage.clone(), &source).read_with(format, &with);
    // For an OVA, do not check that `name` is free. It is then the name of the new VM, so an existing image may have it
    // too.
    if !["ova", "ovf"].iter().any(|it| has_extension(Path::new(&source.file_name()), it)) {
        destination.check(&name).await?;
    }
    let mut local = Local::new(session, format!("import `{source}`"))?;
    let from = source.clone();
    let (companions, is_vm, image) = local
        .run(move |job| {
            let companions = Companions::open(&with)?;
            let image = fetch(job, &from, checksum.as_ref())?;
            Ok((companions, format.is_none() && is_appliance(&image)?, image))
        })
        .await?;
    if is_vm {
        session.output.note("this is an appliance, so it becomes a VM rather than an image; `bell vm import` has the options for it");
        let plan = Plan::check(&cluster, Some(name), storage, Default::default()).await?;
        return plan.import(session, local, &source, image).await;
    }
    let raw = local.run(move |job| image.to_raw(job, format, &companions)).await?;
    let bytes = raw.bytes();
    let image = destination.upload(&mut local, &name, raw, bytes).await?;
    volume::report_new(session, Kind::Image, &image)
}
