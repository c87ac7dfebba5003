//! Reverts a VM's disks to a checkpoint, while their locks are held and no guest runs.
//!
//! Data that already matches is not written, so repeating a revert after a crash is cheap.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bellwether_broker::fs::{self, Open};
use bellwether_claim::identity::DiskVersion;
use bellwether_luks::Codec;
use bellwether_statefile::AlignedBuf;
use bellwether_tracking::Doubt;
use bellwether_tracking::thin::{self, Invalid, ThinCopy};
use bellwether_types::encryption::checkpoint_name;
use rustix::fs::FallocateFlags;

use super::background::{BackgroundCopy, Copied, Pace};
use super::{ThinPlace, about, disk_path};
use crate::devices::block::{Disk, DiskError, Locked, data_from, is_zero};
use crate::machine::Machine;

/// The amount that is read, compared and written at a time.
const PART: usize = 1 << 20;

/// A revert of a machine's disks that is in progress.
pub struct RunningRevert {
    /// The checkpoint's state file.
    from: PathBuf,
    copy: BackgroundCopy<()>,
    has_written: Arc<AtomicBool>,
}

impl RunningRevert {
    /// Starts a background thread that reverts the disks, and then hard-links the checkpoint's state file `from` as
    /// `to`. Loading and starting the VM later removes only `to`, so the checkpoint keeps its state file.
    ///
    /// If this returns an error, no disk was written. [`ErrorKind::InvalidInput`] means that the disks cannot be
    /// reverted on any host.
    pub fn start(
        machine: &Machine,
        from: &Path,
        to: &Path,
        thin: Option<PathBuf>,
    ) -> io::Result<Self> {
        let directory = from.parent().unwrap_or(Path::new("/"));
        let disks = machine.writable_disks();
        let task = directory.extension().and_then(|it| it.to_str()?.parse().ok());
        let thin = thin.zip(task).map(|(directory, task)| ThinPlace { directory, task });
        let (thin, kept) = count_copies(directory, thin)?;
        let mut files = Vec::with_capacity(disks.len());
        for unit in &disks {
            let disk = unit.device.disk();
            let file = match &thin {
                Some(place) => DiskCopy::open_thin(place, disk).map_err(explained)?,
                None => DiskCopy::open(directory, disk)?,
            };
            // Check the sizes before any disk is written. Otherwise a block device that is too small would leave the VM
            // half reverted.
            if disk.is_device() {
                set_length(disk, &file)?;
            } else {
                let bytes = file.file.metadata()?.len().saturating_sub(file.codec.start());
                fs::check_len(disk.file(), disk.codec().file_bytes(bytes))
                    .map_err(about(disk.path()))?;
            }
            files.push(file);
        }
        check_number(kept, disks.len())?;
        let of_bytes =
            files.iter().filter_map(|it| Some(it.file.metadata().ok()?.blocks() * 512)).sum();
        let (state_file, known_as) = (from.to_owned(), to.to_owned());
        let has_written = Arc::<AtomicBool>::default();
        let writes = Arc::clone(&has_written);
        let copy = BackgroundCopy::start(of_bytes, None, move |pace| {
            for (unit, file) in disks.iter().zip(&files) {
                let (Some(copy), disk) = (&file.thin, unit.device.disk()) else { continue };
                copy.verify(&|_| pace.advance(0)).map_err(explained)?;
                disk.thin().check_room(&Locked::confirmed(disk), copy)?;
            }
            writes.store(true, Ordering::SeqCst);
            for (unit, file) in disks.iter().zip(&files) {
                let disk = unit.device.disk();
                disk.tracker().forget(Doubt::Reverted);
                revert_disk(disk, file, pace).map_err(about(disk.path()))?;
                // Restoring a state file checks that the disks are unchanged since the save. The reverted disk has the
                // right content but a new modification time, so record this version of the disk as acceptable.
                if let Some(version) = DiskVersion::of(disk.file()).map_err(about(disk.path()))? {
                    version.accept_for(&known_as).map_err(about(&known_as))?;
                }
            }
            link(&state_file, &known_as)
        })?;
        Ok(Self { from: from.to_owned(), copy, has_written })
    }

    /// Whether a disk may have changed.
    pub fn has_written(&self) -> bool {
        self.has_written.load(Ordering::SeqCst)
    }

    pub fn is_from(&self, path: &Path) -> bool {
        self.from == path
    }

    pub fn copied(&self) -> io::Result<Copied> {
        self.copy.copied()
    }
}

/// The checkpoint's copy of a disk.
struct DiskCopy {
    file: File,
    codec: Codec,
    thin: Option<ThinCopy>,
}

fn explained(error: io::Error) -> io::Error {
    Invalid::of(&error).map_or(error, |why| io::Error::new(ErrorKind::InvalidInput, why.refusal()))
}

impl DiskCopy {
    fn open_thin(place: &ThinPlace, disk: &Disk) -> io::Result<Self> {
        let path = thin::find(&place.path(disk))?;
        let thin = Some(ThinCopy::open(&path, disk.path(), disk.file())?);
        Ok(Self { thin, file: fs::open(&path, Open::read())?, codec: Codec::of(&path)? })
    }

    fn open(directory: &Path, disk: &Disk) -> io::Result<Self> {
        let open = |path: &Path| {
            let file = fs::open(path, Open::read()).map_err(about(path))?;
            io::Result::Ok(Self {
                codec: Codec::open(path, &file).map_err(about(path))?,
                file,
                thin: None,
            })
        };
        match open(&disk_path(directory, disk)) {
            // The disk may have been encrypted since the checkpoint was taken.
            Err(error) if error.kind() == ErrorKind::NotFound => {
                open(&directory.join(checkpoint_name(disk.index(), None))).map_err(|_| error)
            }
            opened => opened,
        }
    }
}

/// Counts the checkpoint's copies of disks, and returns their place if they are thin.
fn count_copies(
    directory: &Path,
    thin: Option<ThinPlace>,
) -> io::Result<(Option<ThinPlace>, usize)> {
    let is_disk = |entry: &fs::Entry| entry.name.to_string_lossy().starts_with("disk-");
    let full = fs::read_dir(directory)?.into_iter().filter(is_disk).count();
    if full != 0 {
        return Ok((None, full));
    }
    let Some(place) = thin else { return Ok((None, full)) };
    let task = |path: &PathBuf| bellwether_types::thin::task_of(path.file_name()?.to_str()?);
    let count =
        thin::list(&place.directory)?.iter().filter(|it| task(it) == Some(place.task)).count();
    Ok(((count > 0).then_some(place), count))
}

/// Checks that the checkpoint has as many writable disks as the VM, so that the reverted guest is not missing a disk.
fn check_number(kept: usize, disks: usize) -> io::Result<()> {
    if kept == disks {
        Ok(())
    } else {
        Err(io::Error::new(
            ErrorKind::InvalidInput,
            format!("the checkpoint has {kept} writable disks, but the VM has {disks}"),
        ))
    }
}

/// Sets a disk's length to the length of `then`, the checkpoint's copy of that disk. Returns the length.
fn set_length(disk: &Disk, then: &DiskCopy) -> io::Result<u64> {
    let bytes = then.file.metadata()?.len().saturating_sub(then.codec.start());
    match disk.set_length(bytes) {
        Ok(()) => Ok(bytes),
        Err(error @ DiskError::Short { .. }) => Err(io::Error::new(ErrorKind::InvalidInput, error)),
        Err(error) => Err(io::Error::other(error)),
    }
}

fn revert_disk(disk: &Disk, copy: &DiskCopy, pace: &Pace) -> io::Result<()> {
    let (locked, has_same_key) =
        (Locked::confirmed(disk), copy.codec.key_id() == disk.codec().key_id());
    // A thin copy with another key is full, because only a disk move encrypts a disk.
    if let Some(thin) = copy.thin.as_ref()
        && has_same_key
    {
        disk.thin().revert(&locked, thin, &|bytes| pace.advance(bytes))?;
        return disk.measure().map_err(io::Error::other);
    }
    preserve(disk, copy.file.metadata()?.len().saturating_sub(copy.codec.start())..u64::MAX, pace)?;
    let bytes = set_length(disk, copy)?;
    // Clone the file (reflink) if the file system supports that.
    if !has_same_key
        || disk.thin().load(&locked)?
        || fs::clone_file(&copy.file, disk.file()).is_err()
    {
        copy_back(disk, copy, bytes, pace)?;
    }
    disk.sync_version()?;
    disk.thin().settle(&locked)
}

/// Gives the disk's thin checkpoints the blocks that are about to change.
fn preserve(disk: &Disk, range: std::ops::Range<u64>, pace: &Pace) -> io::Result<()> {
    disk.thin().preserve_all(&Locked::confirmed(disk), &[disk.codec().to_file(&range)], &|_| {
        pace.advance(0)
    })
}

/// Copies the parts that differ. Ranges that are holes in both files are skipped.
fn copy_back(disk: &Disk, copy: &DiskCopy, bytes: u64, pace: &Pace) -> io::Result<()> {
    let (mut then, mut now) = (AlignedBuf::new(PART), AlignedBuf::new(PART));
    let both = [(&copy.file, &copy.codec), (disk.file(), disk.codec())]
        .map(|(file, codec)| (fs::DataMap::of(file, || pace.take(0)), file, codec.start()));
    let next = |from: u64| {
        both.iter()
            .filter_map(|(map, it, start)| Some(data_from(map, it, start + from)? - start))
            .min()
    };
    let mut offset = 0;
    while let Some(data) = next(offset).filter(|data| *data < bytes) {
        pace.advance(PART as u64)?;
        // Direct I/O needs sector-aligned offsets.
        offset = data - data % disk.sector_bytes();
        let len = (bytes - offset).min(PART as u64) as usize;
        let (then, now) = (&mut then.as_mut_slice()[..len], &mut now.as_mut_slice()[..len]);
        copy.codec.content(&copy.file).read_exact_at(then, offset)?;
        disk.content().read_exact_at(now, offset)?;
        if then != now {
            preserve(disk, offset..offset + len as u64, pace)?;
            write(disk, then, offset)?;
        }
        offset += len as u64;
    }
    Ok(())
}

/// Writes `bytes`, or punches a hole if they are all zero and the file system supports that.
fn write(disk: &Disk, bytes: &[u8], offset: u64) -> io::Result<()> {
    let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    if is_zero(bytes)
        && fs::fallocate(disk.file(), hole, disk.codec().start() + offset, bytes.len() as u64)
            .is_ok()
    {
        return Ok(());
    }
    disk.content().write_all_at(bytes, offset)
}

/// Creates a hard link and makes it durable. An existing link is not an error.
fn link(from: &Path, to: &Path) -> io::Result<()> {
    match fs::hard_link(from, to) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(about(to)(error)),
        _ => {}
    }
    fs::sync_parent(to)
}
