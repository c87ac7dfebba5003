//! `bell vm export`.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use bellwether_broker::fs::{parent, sync_parent};
use bellwether_proto::v1;
use bellwether_types::size::describe;
use bellwether_types::text::shell_word;
use serde_json::json;
use tempfile::NamedTempFile;
use tonic::{Status, Streaming};

use super::retry::{Retries, is_interruption, until_answered};
use crate::args::{DeleteVolumeArgs, ExportArgs};
use crate::client::{Cluster, Transfers};
use crate::commands::disk::volume::{self, Kind};
use crate::commands::work::{self, Interrupt, Meter};
use crate::commands::{Session, check_path, vm};
use crate::exit::{Exit, Failure, Subject, reason_of};
use crate::output::escape;

pub async fn export(session: &Session<'_>, args: ExportArgs) -> Result<(), Failure> {
    let ExportArgs { vm, to, storage, from, list, delete, yes } = args;
    if list {
        return volume::list(session, Kind::Export).await;
    }
    if let Some(name) = delete {
        return volume::delete(session, Kind::Export, &DeleteVolumeArgs { name, yes }).await;
    }
    if to.is_some() {
        let remedy = "omit --to; `bell task wait` then says how to download the OVA";
        session.refuse_detach("the OVA is written on this machine", remedy)?;
    } else if !session.global.detach || from.is_some() {
        return Err(Failure::usage("give the file to write with --to"));
    }
    let mut partial = None;
    if let Some(to) = &to {
        check_path("--to", to)?;
        partial = Some(create_partial(to).map_err(|error| unwritable(to, &error))?);
    }
    let cluster = session.cluster()?;
    let vm = match &vm {
        Some(vm) => vm::get(&cluster, vm).await?,
        None => v1::Vm::default(),
    };
    let vm_name = vm.spec.as_ref().map(|spec| spec.name.clone());
    let title = match (&vm_name, &from) {
        (Some(name), _) => format!("VM {name}"),
        (None, export) => export.clone().unwrap_or_default(),
    };
    let what = format!("export {title}");
    let name = match from {
        Some(name) => name,
        None => {
            let subject = Subject::Vm(vm_name.clone().unwrap_or_default());
            let storage = storage.unwrap_or_default();
            let detach = session.global.detach;
            let request =
                v1::ExportRequest { vm: vm.id.clone(), storage, keep_running: true, detach };
            let call = async |mut client: Transfers| client.export_vm(request.clone()).await;
            let stream = cluster.change(&what, &subject, call).await?;
            let done = work::follow(session, &cluster, &what, &subject, stream).await?;
            done.notes.iter().for_each(|note| session.output.warning(note));
            done.volume.unwrap_or_default().name
        }
    };
    let Some((to, partial)) = to.zip(partial) else { return Ok(()) };
    let request = v1::DownloadExportRequest {
        name: name.clone(),
        vm_id: vm.id.clone(),
        ..Default::default()
    };
    let mut interrupt = Interrupt::new(session)?;
    let downloaded = tokio::select! {
        biased;
        exit = interrupt.wait() => Err(work::cancelled(&what, exit)),
        downloaded = download(session, &cluster, &what, request, partial, &to) => downloaded,
    };
    let again = download_command(&name);
    let bytes = downloaded.map_err(|failure| match failure.exit {
        Exit::NotFound | Exit::Forbidden => failure,
        _ => failure
            .details([format!("the cluster keeps the OVA for a day; `{again}` downloads it")]),
    })?;
    if let Err(failure) = volume::remove(&cluster, Kind::Export, &name, None).await
        && failure.exit != Exit::NotFound
    {
        let kept = format!("the cluster keeps its copy for a day: {}", failure.message);
        session.output.warning(&kept);
    }
    let disks = if vm.spec.is_some() { Some(vm.hard_disks().count()) } else { None };
    let json = json!({ "vm": vm_name, "path": to, "bytes": bytes, "disks": disks });
    session.output.result(&json, || {
        escape(&format!("{title} exported to {} ({})", to.display(), describe(bytes)))
    })
}

/// The command that downloads an export which the cluster has written.
pub fn download_command(export: &str) -> String {
    format!("bell vm export --from {} --to FILE", shell_word(export))
}

/// Downloads the file, gives it its final name, and returns its size. After an interruption, it continues where it was.
async fn download(
    session: &Session<'_>,
    cluster: &Cluster,
    what: &str,
    mut request: v1::DownloadExportRequest,
    partial: NamedTempFile,
    to: &Path,
) -> Result<u64, Failure> {
    let mut meter = Meter::new(session.output);
    let unwritable = |error| unwritable(to, &error);
    let mut retries = Retries::default();
    let mut furthest_bytes = 0;
    let mut frames = request_frames(cluster, what, &request).await?;
    loop {
        let received = receive(&mut frames, &mut request, partial.as_file(), &mut meter).await;
        let Some(status) = received.map_err(unwritable)? else {
            return publish(partial, to).map_err(unwritable);
        };
        // Data that is received again is not progress. Otherwise a download that keeps starting again would never end.
        if request.offset > furthest_bytes {
            furthest_bytes = request.offset;
            retries.note_progress();
        }
        if !is_interruption(&status) || retries.are_exhausted() {
            return Err(download_failure(what, &status));
        }
        retries.note_failure(session.output, "download", &status);
        let answer = until_answered(|| request_frames(cluster, what, &request)).await;
        frames = answer.unwrap_or_else(|| Err(download_failure(what, &status)))?;
    }
}

async fn request_frames(
    cluster: &Cluster,
    what: &str,
    request: &v1::DownloadExportRequest,
) -> Result<Streaming<v1::DataFrame>, Failure> {
    let call = async |mut client: Transfers| client.download_export(request.clone()).await;
    cluster.query(what, &Subject::Cluster, call).await
}

/// Writes the reply to `request` into the file, and updates `request` so that it asks for the rest. Returns why the
/// reply broke off, or `None` if the file is complete.
async fn receive(
    frames: &mut Streaming<v1::DataFrame>,
    request: &mut v1::DownloadExportRequest,
    file: &File,
    meter: &mut Meter,
) -> io::Result<Option<Status>> {
    let mut is_first = true;
    loop {
        let v1::DataFrame { offset, data, total_bytes, last, version, .. } =
            match frames.message().await {
                Ok(Some(frame)) => frame,
                Ok(None) => return Ok(Some(Status::unknown("the reply ended early"))),
                Err(status) => return Ok(Some(status)),
            };
        if is_first && (version.is_empty() || version != request.version) {
            // The whole file follows, and it may have changed. Frames omit zeros, so they would not overwrite all of
            // the earlier data.
            file.set_len(0)?;
            request.version = version;
        }
        is_first = false;
        meter.show("downloading the OVA", offset, total_bytes);
        if last {
            file.set_len(total_bytes)?;
            file.sync_all()?;
            return Ok(None);
        }
        file.write_all_at(&data, offset)?;
        request.offset = offset.saturating_add(data.len() as u64);
    }
}

fn download_failure(what: &str, status: &Status) -> Failure {
    match Failure::from_status(what, &Subject::Cluster, status) {
        // A download changes nothing in the cluster, so do not report an unknown outcome.
        failure if failure.exit == Exit::Unknown => {
            Failure::new(Exit::Refused, format!("cannot {what}: the download broke off"))
                .details([reason_of(status)])
        }
        failure => failure,
    }
}

/// Creates a temporary file in the target's directory. It is removed on drop, unless [`publish`] renames it.
pub fn create_partial(target: &Path) -> io::Result<NamedTempFile> {
    let names_directory = target.as_os_str().as_encoded_bytes().ends_with(b"/");
    match target.symlink_metadata() {
        Ok(_) => return Err(ErrorKind::AlreadyExists.into()),
        Err(error) if names_directory || error.kind() != ErrorKind::NotFound => return Err(error),
        Err(_) => {}
    }
    // `tempfile_in` would add the temporary name to its errors.
    tempfile::Builder::new().prefix("bell-").suffix(".exporting").make_in(parent(target), |path| {
        File::options().write(true).create_new(true).mode(0o600).open(path)
    })
}

/// Renames the temporary file to `target`, but never replaces an existing file. Returns the size.
pub fn publish(partial: NamedTempFile, target: &Path) -> io::Result<u64> {
    let file = partial.persist_noclobber(target)?;
    sync_parent(target)?;
    Ok(file.metadata()?.len())
}

pub fn unwritable(target: &Path, error: &io::Error) -> Failure {
    let target = target.display();
    match error.kind() {
        ErrorKind::AlreadyExists => Failure::new(
            Exit::Conflict,
            format!("`{target}` already exists and is never overwritten"),
        )
        .remedy("choose another name with --to"),
        ErrorKind::NotFound => Failure::new(
            Exit::Refused,
            format!("cannot write `{target}`: the directory does not exist"),
        )
        .remedy("create it, or choose another path with --to"),
        _ => Failure::new(Exit::Refused, format!("cannot write `{target}`: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_directory_is_reported_without_the_temporary_name() {
        let directory = tempfile::tempdir().unwrap();
        for target in ["missing/web.ova", "missing/"] {
            let error = create_partial(&directory.path().join(target)).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::NotFound);
            assert!(!error.to_string().contains(".exporting"), "{error}");
        }
    }
}
