//! Downloads and converts disk images and OVAs. `bellwether-import` does the work, in temporary files on the storage.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bellwether_broker::fs::{self, Open, parent};
use bellwether_import::{
    Appliance, Checksum, Companions, Destination, Error, Export, Format, Image, Job, Location,
    Reach, Source, Visit, describe, fetch_into, for_each_extent,
};
use bellwether_proto::v1::{self, mover_output};
use bellwether_proxy::{ProxySettings, ProxyUrl};
use bellwether_types::encryption::is_encrypted;
use bellwether_types::size::SECTOR_BYTES;
use bellwether_volume::{
    self as volume, Context, Draft, Frame, Progress, Restored, Target, VolumeError,
};
use tonic::Status;

use crate::failure::{Failure, Result, cancelled, pass};
use crate::link::Link;
use crate::restore::target;

/// The free space that a job must leave on the storage: this many bytes, or 2 % of the storage if that is less. An
/// image can unpack to any size, and VMs pause when their storage is full.
const RESERVE_BYTES_MAX: u64 = 2 << 30;
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

pub fn fetch(
    fetch: &v1::FetchJob,
    proxy: Option<ProxyUrl>,
    link: &Link,
) -> Result<v1::BackupProgress> {
    let Ok(Location::Url(url)) = Location::parse(fetch.url.as_str().into()) else {
        return Err(Status::invalid_argument("the job has no http or https URL").into());
    };
    let reach = Reach::Remote {
        proxy: ProxySettings { url: proxy, except: fetch.proxy_exceptions.clone() }.into(),
        allowed: fetch.allowed_subnets.iter().filter_map(|it| it.parse().ok()).collect(),
    };
    let target = target(fetch.target.as_ref())?;
    let proceed = || link.check().map_err(|_| VolumeError::Cancelled);
    let Some(draft) = Draft::resume(&target, proceed)? else {
        return Ok(v1::BackupProgress::default());
    };
    beside(&target, link, |job| {
        let mut download = Download(draft);
        match fetch_into(job, &url, &reach, fetch.has_checksum, &mut download) {
            Ok(()) => Ok(download.0.commit()?),
            // The job was cancelled, perhaps only because the leader changed, so keep the partial file for the next
            // attempt. If the task itself was cancelled, the leader removes the file.
            Err(_) if link.check().is_err() => {
                download.0.interrupt();
                Err(cancelled())
            }
            Err(error) => Err(error.into()),
        }
    })
}

/// A download into a resumable file.
struct Download(Draft);

impl Destination for Download {
    fn file(&self) -> &File {
        self.0.file()
    }

    fn stored(&self) -> (u64, &str) {
        self.0.stored()
    }

    fn restart(&mut self, version: &str) -> io::Result<()> {
        self.0.restart(version).map_err(io_error)
    }

    fn advance(&self, offset: u64) -> io::Result<()> {
        self.0.advance(offset).map_err(io_error)
    }
}

fn io_error(error: VolumeError) -> io::Error {
    match error {
        VolumeError::Io { source, .. } => source,
        other => io::Error::other(other.to_string()),
    }
}

pub fn import(import: &v1::ImportJob, link: &Link) -> Result<v1::BackupProgress> {
    let source = target(import.source.as_ref())?;
    let file = fs::open(source.path(), Open::read()).context("open", source.path())?;
    let image = Image::unnamed(file, import.name.clone());
    let checksum: Option<Checksum> = parse_unless(&import.checksum, "")?;
    beside(&source, link, |job| {
        image.verify(job, checksum.as_ref())?;
        if import.is_appliance {
            return import_appliance(job, import, image.unpacked(job)?, link);
        }
        import_disk(
            job,
            &source,
            image,
            parse_unless(&import.format, "auto")?,
            import.disks.get(&0),
        )
    })
}

fn import_disk(
    job: &Job,
    source: &Target,
    image: Image,
    format: Option<Format>,
    disk: Option<&v1::FileRef>,
) -> Result<()> {
    let disk = target(disk)?;
    if format == Some(Format::Raw) || (!image.is_compressed()? && image.is_raw(job, format)?) {
        if is_encrypted(disk.path()) {
            let raw = image.into_bytes()?;
            if format.is_none() && !raw.bytes().is_multiple_of(SECTOR_BYTES) {
                let text = "the file is not a disk image; check it, or give the format `raw` to have it padded";
                return Err(Status::invalid_argument(text).into());
            }
            return write(job, &raw, raw.bytes(), disk);
        }
        return rename_to(source, &disk);
    }
    let image = image.unpacked(job)?;
    let raw = if image.is_raw(job, format)? {
        image.into_bytes()?
    } else {
        image.to_raw(job, format, &Companions::default())?
    };
    write(job, &raw, raw.bytes(), disk)
}

pub fn rename_to(source: &Target, disk: &Target) -> Result<()> {
    disk.create_directories()?;
    fs::rename(source.path(), disk.path()).context("rename", source.path())?;
    Ok(fs::sync_parent(disk.path()).context("flush", parent(disk.path()))?)
}

fn import_appliance(job: &Job, import: &v1::ImportJob, image: Image, link: &Link) -> Result<()> {
    let configuration = Some(import.configuration.as_str()).filter(|it| !it.is_empty());
    if import.only_describes {
        return link.send(mover_output::Kind::Appliance(describe(job, &image, configuration)?));
    }
    let appliance = Appliance::open(job, image, configuration)?;
    for (index, disk) in
        (0..).take(appliance.disk_count()).filter_map(|it| import.disks.get_key_value(&it))
    {
        let (raw, bytes) = appliance.disk(job, *index as usize)?;
        write(job, &raw, bytes, target(Some(disk))?)?;
    }
    if let Some(cd) = &import.cd
        && let Some(iso) = appliance.cd(job)?
    {
        write(job, &iso, iso.bytes(), target(Some(cd))?)?;
    }
    link.send(mover_output::Kind::Appliance(appliance.description()))
}

/// Creates the target file with the contents of `raw`, extended to at least `bytes`.
fn write(job: &Job, raw: &Source, bytes: u64, target: Target) -> Result<()> {
    write_extents(bytes, target, |visit| for_each_extent(job, "writing the disk", raw, visit))
}

/// Creates the target file, of at least `bytes`, with the extents that `read` visits.
pub fn write_extents(
    bytes: u64,
    target: Target,
    read: impl FnOnce(Visit<'_>) -> std::result::Result<ControlFlow<()>, Error>,
) -> Result<()> {
    pass("mover-importing")?;
    let file = Restored::create(target, bytes.next_multiple_of(SECTOR_BYTES))?;
    let mut written = Ok(());
    let _stopped_by_an_error = read(&mut |offset, data| {
        written = file.write(offset, data);
        if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    Ok(written.and_then(|()| file.commit(&[]))?)
}

pub fn export(export: &v1::ExportJob, link: &Link) -> Result<v1::BackupProgress> {
    let target = target(export.target.as_ref())?;
    let draft = Draft::empty(&target)?;
    beside(&target, link, |job| {
        let mut ova = Export::new(job, (&export.appliance.clone().unwrap_or_default()).into())?;
        for (number, v1::ExportedDisk { file, format }) in (1..).zip(&export.disks) {
            let path = file.as_ref().map_or("", |it| &it.path);
            let format = format
                .parse::<Format>()
                .map_err(|error| Status::invalid_argument(error.to_string()))?;
            ova.add_disk(
                job,
                read_locked(job, Path::new(path), format!("disk {number}"))?,
                format,
            )?;
        }
        ova.write(job, draft.file())?;
        Ok(draft.commit()?)
    })
}

/// Copies a disk into a temporary file, under the lock that keeps VMs from writing it.
fn read_locked(job: &Job, path: &Path, name: String) -> Result<Image> {
    let (file, step) = (job.file()?, format!("reading {name}"));
    let store = |Frame { offset, data, total_bytes, last }| {
        let written =
            if last { file.set_len(total_bytes) } else { file.write_all_at(&data, offset) };
        written.context("write a temporary copy of", path)
    };
    let report = |Progress { bytes, total_bytes }| {
        job.report(&step, bytes, total_bytes).map_err(|_| VolumeError::Cancelled)
    };
    volume::download(path, store, &report)?;
    Ok(Image::unnamed(file, name))
}

/// Runs `work`, which keeps its temporary files in the same directory as `file`. Aborts the work before the storage is
/// full.
pub fn beside(
    file: &Target,
    link: &Link,
    work: impl FnOnce(&Job) -> Result<()>,
) -> Result<v1::BackupProgress> {
    let (directory, own_link) = (parent(file.path()).to_owned(), link.clone());
    let (is_full, checked_at) = (Arc::new(OnceLock::new()), Cell::new(None::<Instant>));
    let noted = Arc::clone(&is_full);
    let job = Job::new(parent(file.path()), move |step, bytes, total_bytes| {
        own_link.meter.begin(step.into(), total_bytes);
        own_link.meter.advance(bytes);
        if checked_at.get().is_none_or(|at| at.elapsed() >= SPACE_CHECK_INTERVAL) {
            checked_at.set(Some(Instant::now()));
            let reserve = |space: &volume::Space| RESERVE_BYTES_MAX.min(space.total_bytes / 50);
            if volume::space(&directory).is_ok_and(|it| it.free_bytes < reserve(&it)) {
                noted.get_or_init(|| ());
            }
        }
        let proceeds = noted.get().is_none() && own_link.check().is_ok();
        if proceeds { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    match work(&job) {
        Err(_) if is_full.get().is_some() => Err(full()),
        outcome => outcome.map(|()| v1::BackupProgress::default()),
    }
}

fn full() -> Failure {
    Failure(Status::resource_exhausted(
        "the storage is nearly full, and a conversion needs space for up to three copies of a disk; free some \
         space, or choose another storage",
    ))
}

fn parse_unless<T: std::str::FromStr<Err: ToString>>(text: &str, none: &str) -> Result<Option<T>> {
    if text == none {
        return Ok(None);
    }
    let parsed = text.parse::<T>().map_err(|error| Status::invalid_argument(error.to_string()))?;
    Ok(Some(parsed))
}

/// Every error except a full storage becomes INVALID_ARGUMENT, which the leader does not retry.
impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match &error {
            Error::Cancelled => cancelled(),
            Error::Io { source, .. } | Error::Scratch { source, .. }
                if source.kind() == ErrorKind::StorageFull =>
            {
                full()
            }
            _ => Self(Status::invalid_argument(with_remedy(&error))),
        }
    }
}

/// An error's message, with the remedy that applies on a node.
pub fn with_remedy(error: &Error) -> String {
    let remedy = match error {
        Error::Scratch { .. } => Some("check the storage's mount on this node".into()),
        Error::Download { .. } => {
            Some("check the URL, and `[proxy]` in this node's agent.toml".into())
        }
        Error::NoQemuImg => Some("install the package qemu-utils on the nodes".into()),
        Error::Unlisted { .. } => {
            Some("import it with `bell image import FILE --with FILE`".into())
        }
        _ => error.remedy(),
    };
    let remedy = remedy.map(|it| format!("; {it}")).unwrap_or_default();
    format!("{error}{remedy}")
}
