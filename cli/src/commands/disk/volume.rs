//! Code shared by managed disks, images and exports: listing, showing, deleting and output.

use std::path::Path;

use bellwether_proto::v1;
use bellwether_schema::to_json;
use bellwether_types::size::describe;
use bellwether_types::text::{excerpt, shell_word};
use serde_json::json;

use crate::args::DeleteVolumeArgs;
use crate::client::{Cluster, Storages};
use crate::commands::Session;
use crate::commands::transfer::download_command;
use crate::exit::{Exit, Failure, Subject};
use crate::output::{Sheet, Table, escape, local};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    Disk,
    Image,
    Export,
}

impl Kind {
    /// The kind's name in the API and on the command line.
    pub const fn word(self) -> &'static str {
        match self {
            Self::Disk => "disk",
            Self::Image => "image",
            Self::Export => "export",
        }
    }

    /// A remedy that names the command which lists the volumes of this kind.
    fn see_list(self) -> String {
        let word = self.word();
        match self {
            Self::Disk | Self::Image => format!("`bell {word} list` shows the {word}s"),
            Self::Export => "`bell vm export --list` shows the exports".to_owned(),
        }
    }

    fn not_found(self, name: &str) -> Failure {
        Failure::new(Exit::NotFound, format!("there is no {} `{}`", self.word(), excerpt(name)))
            .remedy(self.see_list())
    }
}

pub async fn all(cluster: &Cluster, kind: Kind) -> Result<Vec<v1::Volume>, Failure> {
    let request = v1::ListVolumesRequest { kind: kind.word().into() };
    let call = async |mut client: Storages| client.list_volumes(request.clone()).await;
    let what = format!("list the {}s", kind.word());
    Ok(cluster.query(&what, &Subject::Cluster, call).await?.volumes)
}

pub async fn list(session: &Session<'_>, kind: Kind) -> Result<(), Failure> {
    let volumes = all(&session.cluster()?, kind).await?;
    let (mut table, empty) = match kind {
        Kind::Disk => (
            Table::new(&["NAME", "SIZE", "STORAGE", "STATE", "USED BY", "PATH"]),
            "no managed disks yet; see `bell disk create --help`",
        ),
        Kind::Image => (
            Table::new(&["NAME", "SIZE", "STORAGE", "STATE", "SOURCE"]),
            "no images yet; see `bell image import --help`",
        ),
        Kind::Export => (
            Table::new(&["NAME", "SIZE", "STORAGE", "STATE", "SOURCE", "CREATED", "EXPIRES"]),
            "no exports",
        ),
    };
    for volume in &volumes {
        let v1::Volume { name, storage, state, used_by, path, source, .. } = volume.clone();
        let mut row = vec![name, describe(volume.bytes), storage, state];
        match kind {
            Kind::Disk if used_by.is_empty() => row.extend(["-".to_owned(), path]),
            Kind::Disk => row.extend([used_by.join(", "), path]),
            Kind::Image => row.push(source),
            Kind::Export => {
                row.extend([source, local(volume.created_at_ms), local(volume.expires_ms)])
            }
        }
        table.row(row);
    }
    session.output.table(&volumes.iter().map(to_json).collect(), &table, empty)
}

pub async fn show(session: &Session<'_>, kind: Kind, name: &str) -> Result<(), Failure> {
    let volumes = all(&session.cluster()?, kind).await?;
    let volume = volumes.iter().find(|it| it.name == name).ok_or_else(|| kind.not_found(name))?;
    session.output.result(&to_json(volume), || {
        let mut sheet = Sheet::new();
        sheet
            .add("Name", &volume.name)
            .add("State", &volume.state)
            .add("Size", describe(volume.bytes))
            .add("Storage", &volume.storage)
            .add("Path", &volume.path)
            .add("Encryption", if volume.encrypted { "LUKS" } else { "" })
            .add("Pool", &volume.pool)
            .add("Used by", volume.used_by.join(", "))
            .add("Source", &volume.source)
            .add("Created", local(volume.created_at_ms));
        sheet.render()
    })
}

pub async fn delete(
    session: &Session<'_>,
    kind: Kind,
    args: &DeleteVolumeArgs,
) -> Result<(), Failure> {
    let word = kind.word();
    let name = shell_word(&args.name);
    let (command, question) = match kind {
        Kind::Disk | Kind::Image => {
            (format!("{word} delete {name}"), format!("Delete {word} {name} and all its data?"))
        }
        Kind::Export => (format!("vm export --delete {name}"), format!("Delete export {name}?")),
    };
    session.confirm(args.yes, &command, &question, &kind.see_list())?;
    let deleted = remove(&session.cluster()?, kind, &args.name, None).await;
    // Replace the cluster's "not found" failure. For an export it advises exporting the VM again, which makes sense for
    // a download but not for a deletion.
    deleted
        .map_err(|it| if it.exit == Exit::NotFound { kind.not_found(&args.name) } else { it })?;
    let json = json!({ "deleted": args.name });
    session.output.result(&json, || format!("{word} {} deleted", escape(&args.name)))
}

/// Deletes a volume. A `path` selects that exact volume, even if another one has taken its name.
pub async fn remove(
    cluster: &Cluster,
    kind: Kind,
    name: &str,
    path: Option<&str>,
) -> Result<(), Failure> {
    let request = v1::VolumeRequest {
        kind: kind.word().into(),
        name: name.to_owned(),
        path: path.unwrap_or_default().to_owned(),
    };
    let call = async |mut client: Storages| client.delete_volume(request.clone()).await;
    cluster.change(&format!("delete {} {name}", kind.word()), &Subject::Cluster, call).await?;
    Ok(())
}

/// Prints what was done to a volume.
pub fn report(session: &Session<'_>, volume: &v1::Volume, done: &str) -> Result<(), Failure> {
    session.output.result(&to_json(volume), || summary(volume, done))
}

pub fn summary(volume: &v1::Volume, done: &str) -> String {
    let v1::Volume { kind, name, storage, bytes, .. } = volume;
    let note = if volume.encrypted { ", encrypted" } else { "" };
    escape(&format!("{kind} {name} {done}: {} on storage {storage}{note}", describe(*bytes)))
}

/// Prints a new volume, and the command that uses it.
pub fn report_new(session: &Session<'_>, kind: Kind, volume: &v1::Volume) -> Result<(), Failure> {
    report(session, volume, "created")?;
    let hint = match kind {
        Kind::Disk => {
            let disk = shell_word(format!("name={}", volume.name));
            format!(
                "attach it with `bell vm disk add VM {disk}`, or to a new VM with --disk {disk}"
            )
        }
        Kind::Image if bellwether_input::has_extension(Path::new(&volume.source), "iso") => {
            format!(
                "boot from it with `bell vm create NAME --cdrom {} …`",
                shell_word(&volume.name)
            )
        }
        Kind::Image => {
            format!(
                "create a VM from it with `bell vm create NAME --image {}`",
                shell_word(&volume.name)
            )
        }
        Kind::Export => format!("download it with `{}`", download_command(&volume.name)),
    };
    if !session.output.is_json() {
        session.output.note(&hint);
    }
    Ok(())
}
