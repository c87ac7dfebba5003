//! `bell disk import --to`, which runs locally and does not contact the cluster.

use std::ops::ControlFlow;
use std::path::Path;

use bellwether_image::{ImageError, Import, ImportError, Imported, Source};
use bellwether_import::{Companions, Error, Format, Image};
use bellwether_member::storage_owner;
use bellwether_pki::IdentityFiles;
use bellwether_types::disk::raw_disk_argument;
use bellwether_types::text::shell_word;
use bellwether_types::{ClusterId, DiskFormat};
use serde_json::json;
use tokio::sync::watch;

use super::remedy;
use crate::args::ImportArgs;
use crate::commands::work::{Interrupt, Local};
use crate::commands::{Session, check_path};
use crate::exit::{Exit, Failure};
use crate::output::{Progress, escape};

pub async fn run(session: &Session<'_>, args: &ImportArgs, to: &Path) -> Result<(), Failure> {
    let target = std::path::absolute(to)
        .map_err(|error| Failure::usage(format!("--to {}: {error}", to.display())))?;
    check_path("--to", &target)?;
    let direct = open_directly(args).map_err(|error| unusable(args, &target, &error))?;
    if let Some(warning) = elsewhere(session, &target) {
        session.output.warning(&warning);
    }
    let made = match direct {
        Some(source) => {
            import(session, &mut Interrupt::new(session)?, source, &target, args).await?
        }
        None => {
            let mut local = Local::new(session, format!("import `{}`", args.source.display()))?;
            let source = convert(&mut local, args, &target).await?;
            import(session, &mut local.interrupt, source, &target, args).await?
        }
    };
    let path = escape(&target.to_string_lossy());
    let json = json!({
        "path": target, "bytes": made.bytes, "written_bytes": made.written_bytes,
    });
    session.output.result(&json, || {
        let size = made.bytes >> 20;
        let written = made.written_bytes >> 20;
        format!("{path}: raw disk of {size} MiB, {written} MiB written")
    })?;
    if !session.output.is_json() {
        let disk = shell_word(raw_disk_argument(&target));
        session.output.note(&format!("attach it to a VM with --disk {disk}"));
    }
    Ok(())
}

/// Opens the image with the built-in reader. Returns `None` if the image needs `qemu-img`.
fn open_directly(args: &ImportArgs) -> Result<Option<Source>, ImageError> {
    let format = match args.format {
        Format::Raw => DiskFormat::Raw,
        Format::Qcow2 => DiskFormat::Qcow2,
        _ => return Ok(None),
    };
    match Source::open(&args.source, format) {
        Err(ImageError::Backing(_) | ImageError::ExternalData | ImageError::Features(_)) => {
            Ok(None)
        }
        opened => opened.map(Some),
    }
}

/// Converts the image into a temporary raw file.
async fn convert(
    local: &mut Local<'_>,
    args: &ImportArgs,
    target: &Path,
) -> Result<Source, Failure> {
    // The import checks this again, but only after the conversion.
    if target.symlink_metadata().is_ok() {
        let exists = ImportError::Exists { path: target.to_owned() };
        return Err(failure(target, &exists, Exit::Conflict));
    }
    let source = args.source.clone();
    let format = args.format;
    let with = args.with.clone();
    let convert = move |job: &_| -> Result<Source, Error> {
        Image::open(&source)?.to_raw(job, Some(format), &Companions::open(&with)?)
    };
    local.run(convert).await
}

fn unusable(args: &ImportArgs, target: &Path, error: &ImageError) -> Failure {
    let exit = if matches!(error, ImageError::Io(_)) { Exit::NotFound } else { Exit::Refused };
    let failure = Failure::new(exit, format!("cannot import `{}`: {error}", args.source.display()));
    Failure { remedy: remedy::remedy(args, target, error), ..failure }
}

/// A warning if the nodes may be unable to find the disk.
fn elsewhere(session: &Session<'_>, target: &Path) -> Option<String> {
    let owner = target.ancestors().skip(1).find_map(|above| storage_owner(above).ok().flatten());
    let of_which = match (owner, cluster(session)) {
        (None, _) => "not on any cluster's shared storage that is mounted on this machine",
        (Some(owner), Some(ours)) if owner != ours => "on the shared storage of another cluster",
        _ => return None,
    };
    let path = target.display();
    Some(format!("`{path}` is {of_which}; a VM's disk must be at the same path on every node"))
}

/// The cluster ID of the current context, found without contacting the cluster.
fn cluster(session: &Session<'_>) -> Option<ClusterId> {
    let all = session.contexts().and_then(|file| file.load()).ok()?;
    let (_, context) = all.choose(session.global.context.as_deref()).ok()?;
    IdentityFiles::load(&context.identity).ok().map(|files| files.cluster())
}

/// Runs the import on another thread, while this one shows progress and waits for an interrupt.
async fn import(
    session: &Session<'_>,
    interrupt: &mut Interrupt,
    source: Source,
    target: &Path,
    args: &ImportArgs,
) -> Result<Imported, Failure> {
    let bytes = args.size.map_or(source.bytes(), |mib| mib.saturating_mul(1 << 20));
    let (report, mut reports) = watch::channel((0, 0));
    let path = target.to_owned();
    let mut work = tokio::task::spawn_blocking(move || {
        // Cancellation drops the receiver, so a failed send stops the import.
        Import { source: &source, target: &path, bytes }.run(|done, total| {
            report.send((done, total)).map_or(ControlFlow::Break(()), ControlFlow::Continue)
        })
    });
    let mut progress = Progress::new(session.output);
    let mut exit = Exit::Refused;
    let outcome = loop {
        tokio::select! {
            outcome = &mut work => break outcome,
            why = interrupt.wait() => {
                drop(reports);
                exit = why;
                break work.await;
            }
            Ok(()) = reports.changed() => {
                let (done, total) = *reports.borrow_and_update();
                progress.show_text(&how_far(session, done, total));
            }
        }
    };
    progress.finish();
    let outcome = outcome.map_err(|error| Failure::new(Exit::Refused, error.to_string()))?;
    outcome.map_err(|error| failure(target, &error, exit))
}

/// The progress text. At a terminal it is updated in place, in steps of 1 %. Elsewhere each update prints a new line,
/// so the steps are 25 %.
fn how_far(session: &Session<'_>, done: u64, total: u64) -> String {
    let step = if session.output.stderr_is_terminal() { 1 } else { 25 };
    match (u128::from(done) * 100).checked_div(total.into()) {
        Some(percent) => format!("import: {} %", percent / step * step),
        None => "import: checking free space".to_owned(),
    }
}

fn failure(target: &Path, error: &ImportError, exit: Exit) -> Failure {
    let exit = match error {
        ImportError::Exists { .. } | ImportError::UnderWay { .. } => Exit::Conflict,
        ImportError::Smaller { .. } | ImportError::Odd { .. } => Exit::Usage,
        ImportError::Cancelled => exit,
        _ => Exit::Refused,
    };
    Failure::new(exit, format!("cannot create the disk `{}`: {error}", target.display()))
}
