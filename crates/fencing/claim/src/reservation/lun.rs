//! This host's view of a LUN: finds its paths, and keeps the reservation that a runner holds.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::fs::{major, minor};

use super::layout::{Layout, attribute, running_paths};
use super::multipath::Paths;
use super::scsi::{self, Kind, ScsiPath};
use super::{Device, Reservation, ReservationKey, Taken};

/// Why a block device cannot be a writable disk of a VM that other hosts may take over.
#[derive(Debug, thiserror::Error)]
pub enum LunError {
    #[error(
        "is {0}, and a persistent reservation always covers a whole LUN, which would block other hosts' \
         writes to the rest of it; use a whole SAN LUN, or a file"
    )]
    Part(&'static str),
    #[error(
        "does not support SCSI-3 persistent reservations, so other hosts cannot be fenced from it; use a \
         whole SAN LUN, or a file"
    )]
    NoReservations,
    #[error("cannot be examined in /sys/dev/block: {0}")]
    Sysfs(#[from] io::Error),
}

/// Checks that a block device is one whole LUN with persistent reservations. Changes nothing.
pub(crate) fn check_lun(device: &File) -> Result<(), LunError> {
    if let Layout::Part(what) = Lun::of(device)?.layout {
        return Err(LunError::Part(what));
    }
    if !knows_reservations(device) {
        return Err(LunError::NoReservations);
    }
    Ok(())
}

/// Whether the device supports persistent reservations, judged by its replies to reservation commands.
pub fn knows_reservations(device: &File) -> bool {
    let paths = Lun::of(device).and_then(|mut lun| lun.open_paths());
    paths.is_ok_and(|paths| paths.holder().is_ok() && paths.release(ReservationKey(0)).is_ok())
}

#[derive(Debug)]
struct Lun {
    file: File,
    layout: Layout,
    /// For a multipath LUN: the sysfs directory of each SAN path to which the last commands were sent.
    paths: BTreeSet<PathBuf>,
}

impl Lun {
    fn of(file: &File) -> io::Result<Self> {
        let sysfs = Path::new("/sys/dev/block").join(device_number(file)?);
        Ok(Self { file: file.try_clone()?, layout: Layout::of(&sysfs)?, paths: BTreeSet::new() })
    }

    /// Opens the SAN paths to the LUN that are up now. A LUN without multipath uses the reservation type
    /// `WriteExclusive`, which is stricter than `RegistrantsOnly`.
    fn open_paths(&mut self) -> io::Result<Paths<ScsiPath>> {
        let Layout::Multipath(map) = &self.layout else {
            let file = self.file.try_clone()?;
            return Ok(Paths(vec![ScsiPath { file, kind: Kind::WriteExclusive }]));
        };
        self.paths = running_paths(map)?;
        let files = self.paths.iter().filter_map(|path| open_path(path));
        Ok(Paths(files.map(|file| ScsiPath { file, kind: Kind::RegistrantsOnly }).collect()))
    }
}

/// `major:minor` of a block device.
fn device_number(file: &File) -> io::Result<String> {
    let metadata = file.metadata()?;
    if !metadata.file_type().is_block_device() {
        return Err(io::Error::other("not a block device"));
    }
    Ok(format!("{}:{}", major(metadata.rdev()), minor(metadata.rdev())))
}

/// Opens the device file in `/dev` of one SAN path. Returns `None` if the path has failed, or if that file's name now
/// belongs to another device.
pub(super) fn open_path(sysfs: &Path) -> Option<File> {
    let node = Path::new("/dev").join(sysfs.file_name()?);
    let file = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(node).ok()?;
    (device_number(&file).ok()? == attribute(sysfs, "dev").ok()?).then_some(file)
}

/// The LUNs that this process has reserved. They belong to one VM, because a VMM runs one.
static RESERVED: Mutex<Vec<HeldLun>> = Mutex::new(Vec::new());

/// A LUN that this process has reserved. The handle does nothing after `release_if_taken`.
#[derive(Clone, Debug)]
pub(crate) struct HeldLun(Arc<Mutex<Option<(Lun, Reservation)>>>);

impl HeldLun {
    /// Reserves a block device, or returns why it cannot be taken.
    pub(crate) fn take(file: &File, key: ReservationKey) -> io::Result<Result<Self, Taken>> {
        let mut lun = Lun::of(file)?;
        // Flush before reserving. An earlier runner may have left dirty pages on this host, and the LUN must accept or
        // reject them under the existing reservation, not under ours.
        scsi::drop_cache(file)?;
        let reservation = match super::take(&lun.open_paths()?, key)? {
            Taken::Ours(reservation) => reservation,
            refusal => return Ok(Err(refusal)),
        };
        // Another host may have overwritten blocks that this host has cached.
        scsi::drop_cache(file)?;
        let handle = Self(Arc::new(Mutex::new(Some((lun, reservation)))));
        RESERVED.lock().push(handle.clone());
        Ok(Ok(handle))
    }

    pub(crate) fn all() -> Vec<Self> {
        RESERVED.lock().clone()
    }

    /// Moves the reservation to a later epoch; false if it was preempted.
    pub(crate) fn raise(&self, key: ReservationKey) -> io::Result<bool> {
        let mut held = self.0.lock();
        let Some((lun, reservation)) = held.as_mut() else { return Ok(false) };
        let registered = lun.paths.clone();
        let paths = lun.open_paths();
        // `open_paths` has added any new paths to `lun.paths`, although they are not registered yet. Remove them again,
        // so that `has_new_path` still reports them.
        lun.paths.retain(|path| registered.contains(path));
        super::raise(&paths?, reservation, key)
    }

    /// Releases our reservation if the LUN had none before we reserved it. In either case, this handle and its clones
    /// do nothing afterwards.
    pub(crate) fn release_if_taken(&self) -> io::Result<()> {
        RESERVED.lock().retain(|other| !Arc::ptr_eq(&other.0, &self.0));
        let Some((mut lun, reservation)) = self.0.lock().take() else { return Ok(()) };
        super::release_if_taken(&lun.open_paths()?, reservation)
    }

    /// See [`crate::ReservedLun::has_new_path`].
    pub fn has_new_path(&self) -> bool {
        let mut held = self.0.lock();
        let Some((Lun { layout: Layout::Multipath(map), paths, .. }, _)) = held.as_mut() else {
            return false;
        };
        let Ok(running) = running_paths(map) else { return false };
        paths.retain(|path| running.contains(path));
        running.len() > paths.len()
    }

    /// See [`crate::ReservedLun::register_paths`].
    pub fn register_paths(&self) -> io::Result<bool> {
        let mut held = self.0.lock();
        let Some((lun, reservation)) = held.as_mut() else { return Ok(true) };
        scsi::drop_cache(&lun.file)?;
        super::register_again(&lun.open_paths()?, *reservation)
    }
}
