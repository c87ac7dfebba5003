//! An open disk. Sector n of a raw disk is at byte offset `512 * n` of a file or block device. qcow2 images are
//! read-only (ADR 0026). In an encrypted file, the sectors follow the LUKS header (ADR 0061).

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bellwether_broker::fs::sync_all;
use bellwether_broker::host::{sector_bytes, tolerates_unstable_pages};
use bellwether_broker::is_jailed;
use bellwether_claim::DiskLock;
use bellwether_image::{ImageError, Qcow2, other_format};
use bellwether_luks::{Codec, Content};
use bellwether_statefile::AlignedBuf;
use bellwether_tracking::Tracker;
use bellwether_tracking::thin::ThinCopies;
use bellwether_types::encryption::disk_bytes;
pub use bellwether_types::size::SECTOR_BYTES;
use bellwether_types::vm::{DiskBus, DiskSpec, LARGE_SECTOR_BYTES, SECOND_CD_SERIAL};
use bellwether_types::{Discard, DiskFormat};
use parking_lot::RwLock;
use rustix::fs::{FallocateFlags, OFlags, fcntl_getfl, fcntl_setfl, fstatfs};

use super::filling::Filling;
use super::mirror::Mirror;
use super::old::{OldContent, data_from};
use super::preserved::Preserved;

const ID_BYTES: usize = 20;
/// The offset of the first volume descriptor of a CD or DVD, and its valid identifiers: ISO 9660, and pure UDF.
const VOLUME_DESCRIPTOR: u64 = 16 * 2048;
const VOLUME_IDENTIFIERS: [&[u8]; 2] = [b"CD001", b"BEA01"];

/// Why a disk cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    #[error("open disk {path} for {access}: {source}")]
    Open { path: PathBuf, access: &'static str, source: io::Error },
    #[error("disk {path} is neither a file nor a block device")]
    Kind { path: PathBuf },
    #[error(
        "disk {path} has {bytes} bytes, which is not a multiple of {sector_bytes}; is it a raw image?"
    )]
    Size { path: PathBuf, bytes: u64, sector_bytes: u64 },
    #[error("disk {path} is empty")]
    Empty { path: PathBuf },
    #[error("disk {path} is still being restored from a backup; wait until that is complete")]
    Restoring { path: PathBuf },
    #[error("this VM has no disk {path}")]
    Absent { path: PathBuf },
    #[error(
        "cannot resize disk {path} from {now} to {bytes} bytes: a disk can only grow, and must be writable"
    )]
    Shrink { path: PathBuf, bytes: u64, now: u64 },
    #[error("device {path} has {now} bytes, but {bytes} are needed; enlarge the device first")]
    Short { path: PathBuf, bytes: u64, now: u64 },
    #[error(
        "disk {path} is declared as raw but has a {format} header; convert it to raw (`bell disk \
         import` for qcow2, else `qemu-img convert -O raw`), or zero its first sector if it \
         really is a raw disk"
    )]
    OtherFormat { path: PathBuf, format: &'static str },
    #[error(
        "{path} is not an ISO 9660 or UDF image, so it cannot go into the CD drive; unpack it if it \
         is compressed, or attach it as a disk if it is a disk image"
    )]
    NotIso { path: PathBuf },
    #[error("open disk {path} as qcow2: {source}")]
    Image { path: PathBuf, source: ImageError },
}

/// A sync has failed, so the writes are not durable.
#[derive(Debug, thiserror::Error)]
pub enum SyncError {
    #[error("{0}")]
    Failed(#[from] io::Error),
    #[error("an earlier flush failed, so data written before it may be lost")]
    Lost,
}

impl From<SyncError> for io::Error {
    fn from(error: SyncError) -> Self {
        match error {
            SyncError::Failed(source) => source,
            SyncError::Lost => Self::other(error.to_string()),
        }
    }
}

/// `NFS_SUPER_MAGIC` of statfs(2).
const NFS_MAGIC: u64 = 0x6969;

/// Whether the host may cache the guest's writes until the guest flushes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caching {
    UntilFlush,
    None,
}

/// An open disk.
pub struct Disk {
    index: usize,
    bus: DiskBus,
    path: PathBuf,
    file: File,
    /// The same file, opened a second time for syncs that the guest did not request. The kernel reports a write-back
    /// error only once per open file. With a separate open file, the guest's own flush still sees the error.
    for_syncs: File,
    may_be_cephfs: bool,
    is_vectored: bool,
    /// The qcow2 mapping, or `None` for a raw disk.
    image: Option<Qcow2>,
    codec: Codec,
    /// The current size, which a resize can change.
    sectors: AtomicU64,
    /// The sector size that the guest is told. Requests count in units of 512 bytes regardless.
    sector_bytes: u64,
    read_only: bool,
    serial: String,
    discard: Discard,
    caching: Caching,
    /// Set after a failed sync. Cached writes may be lost, and a later sync would not report that.
    has_lost: AtomicBool,
    /// While a checkpoint is being taken, its copy of this disk. Old data is saved there before the guest overwrites
    /// it.
    old: RwLock<Option<Arc<OldContent>>>,
    /// The active points of backups and replications. Before the guest overwrites data, the old data is saved for each
    /// of these points.
    preserved: RwLock<Vec<Weak<Preserved>>>,
    /// Set while the disk is being moved.
    mirror: RwLock<Option<Arc<Mirror>>>,
    written_bytes: AtomicU64,
    tracker: Tracker,
    thin: ThinCopies,
    filling: Filling,
}

impl Disk {
    /// Opens the disk without locking it. `index` is its slot among the disks.
    ///
    /// Under [`Caching::None`] each write reaches the storage before it completes. The lease arbiter needs that,
    /// because the host could otherwise write back dirty pages after the lease has expired. Disks on NFS and CephFS
    /// always use this mode, because those file systems report a full storage only at write-back, which is too late to
    /// retry the write.
    pub fn open(index: usize, spec: &DiskSpec, caching: Caching) -> Result<Self, DiskError> {
        let path = spec.path.clone();
        let access = if spec.read_only { "reading" } else { "reading and writing" };
        let failed = |source| DiskError::Open { path: spec.path.clone(), access, source };
        let for_syncs = DiskLock::open(&path, spec.read_only, 0).map_err(failed)?;
        let is_nfs = fstatfs(&for_syncs).is_ok_and(|storage| storage.f_type as u64 == NFS_MAGIC);
        let may_be_cephfs = bellwether_claim::may_be_cephfs(&for_syncs);
        if may_be_cephfs && !spec.read_only {
            // Sync the metadata. Without that, a disk that was just created on this host would shrink if the host
            // crashed. Retry once, because the first sync may report an old error from a time when Ceph had evicted
            // this host.
            sync_all(&for_syncs).or_else(|_| sync_all(&for_syncs)).map_err(failed)?;
        }
        let caching = if is_nfs || may_be_cephfs { Caching::None } else { caching };
        let flags = if caching == Caching::None { libc::O_DSYNC } else { 0 };
        let file = open_again(&for_syncs, spec, flags).map_err(failed)?;
        let codec = Codec::open(&path, &file).map_err(failed)?;
        let image = match spec.format {
            DiskFormat::Raw => None,
            DiskFormat::Qcow2 => Some(open_image(&file, &path)?),
        };
        let bytes = match &image {
            Some(image) => image.bytes(),
            None => size_of(&file, &path, access)?,
        };
        // Bytes after the last whole block of a CD, such as an appended signature, are ignored.
        let is_cd = spec.options.bus == DiskBus::Cdrom;
        if is_cd && bytes < VOLUME_DESCRIPTOR + 2048 {
            return Err(DiskError::NotIso { path });
        }
        if bytes == 0 {
            return Err(DiskError::Empty { path });
        }
        if !is_cd && !bytes.is_multiple_of(SECTOR_BYTES) {
            return Err(DiskError::Size { path, bytes, sector_bytes: SECTOR_BYTES });
        }
        let filling = Filling::open(&path).map_err(failed)?;
        if spec.read_only && filling.is_active() {
            return Err(DiskError::Restoring { path });
        }
        Ok(Self {
            index,
            bus: spec.options.bus,
            tracker: Tracker::new(path.clone(), index),
            thin: ThinCopies::new(path.clone()),
            filling,
            is_vectored: codec.key_id().is_none() && tolerates_unstable_pages(&file),
            path,
            file,
            for_syncs,
            may_be_cephfs,
            image,
            codec,
            sectors: AtomicU64::new(bytes / SECTOR_BYTES),
            sector_bytes: SECTOR_BYTES,
            read_only: spec.read_only,
            serial: spec.serial_at(index),
            discard: spec.options.discard,
            caching,
            has_lost: AtomicBool::new(false),
            old: RwLock::default(),
            preserved: RwLock::default(),
            mirror: RwLock::default(),
            written_bytes: AtomicU64::new(0),
        })
    }

    pub fn with_large_sectors(mut self, are_large: bool) -> Result<Self, DiskError> {
        self.sector_bytes = if are_large { LARGE_SECTOR_BYTES } else { SECTOR_BYTES };
        self.check_size(self.bytes()).map(|()| self)
    }

    pub fn sector_bytes(&self) -> u64 {
        self.sector_bytes
    }

    pub fn has_large_sectors(&self) -> bool {
        self.sector_bytes > SECTOR_BYTES
    }

    fn check_size(&self, bytes: u64) -> Result<(), DiskError> {
        if bytes.is_multiple_of(self.sector_bytes) {
            return Ok(());
        }
        Err(DiskError::Size { path: self.path.clone(), bytes, sector_bytes: self.sector_bytes })
    }

    pub fn is_second_cd(&self) -> bool {
        self.bus == DiskBus::Cdrom && self.serial == SECOND_CD_SERIAL
    }

    /// Switches to direct I/O, unless the storage has larger sectors than the guest.
    ///
    /// The disk is not locked yet, so this cannot probe with a write. If the checks here miss that the storage needs
    /// larger requests, the worker falls back to buffered I/O at the first refused request.
    pub fn bypass_cache(&self) -> io::Result<()> {
        if let Some(bytes) = sector_bytes(&self.file).filter(|it| *it > self.sector_bytes) {
            return Err(io::Error::other(format!("its storage has sectors of {bytes} bytes")));
        }
        let flags = fcntl_getfl(&self.file)?;
        fcntl_setfl(&self.file, flags | OFlags::DIRECT)?;
        // Test direct I/O with a read. Read where the file has data, because a read of a hole succeeds at any
        // alignment.
        let data = data_from(&Default::default(), &self.file, 0).unwrap_or(0) / self.sector_bytes
            * self.sector_bytes;
        let mut sector = AlignedBuf::new(self.sector_bytes as usize);
        self.file.read_exact_at(sector.as_mut_slice(), data).inspect_err(|_| {
            let _cached_again = fcntl_setfl(&self.file, flags);
        })
    }

    /// Checks that a raw disk has no header of another image format, and that a CD is an ISO image. Call this only
    /// before the guest has used the disk, at boot or hotplug, because a running guest may write anything to its first
    /// sector.
    pub fn check_format(&self) -> Result<(), DiskError> {
        if self.bus == DiskBus::Cdrom {
            return self.check_iso();
        }
        let start = self.sector_at(0).map_err(|source| self.unreadable(source))?;
        match other_format(start.as_slice()) {
            Some(format) if self.is_raw() => {
                Err(DiskError::OtherFormat { path: self.path.clone(), format })
            }
            _ => Ok(()),
        }
    }

    fn check_iso(&self) -> Result<(), DiskError> {
        let found = self.sector_at(VOLUME_DESCRIPTOR).map_err(|source| self.unreadable(source))?;
        if VOLUME_IDENTIFIERS.contains(&&found.as_slice()[1..6]) {
            Ok(())
        } else {
            Err(DiskError::NotIso { path: self.path.clone() })
        }
    }

    /// Whether the first sector has boot code. The boot signature alone is not enough, because a plain partition
    /// table has it too.
    pub fn has_boot_loader(&self) -> Result<bool, DiskError> {
        let start = self.sector_at(0).map_err(|source| self.unreadable(source))?;
        Ok(start.as_slice()[510..512] == [0x55, 0xaa] && start.as_slice()[0] != 0)
    }

    /// The content of one sector.
    pub fn sector(&self, number: u64) -> Result<Vec<u8>, DiskError> {
        let sector = self.sector_at(number * self.sector_bytes);
        sector.map(|it| it.as_slice().to_vec()).map_err(|source| self.unreadable(source))
    }

    fn sector_at(&self, offset: u64) -> io::Result<AlignedBuf> {
        let mut start = AlignedBuf::new(self.sector_bytes as usize);
        match &self.image {
            None => self.content().read_exact_at(start.as_mut_slice(), offset)?,
            Some(image) => image.read_exact_at(start.as_mut_slice(), offset)?,
        }
        Ok(start)
    }

    /// Reads stored bytes through the host's page cache, without decrypting them. A short read is not an error.
    pub fn read_at(&self, into: &mut [u8], offset: u64) -> io::Result<usize> {
        match &self.image {
            None => self.file.read_at(into, offset),
            Some(image) => image.read_exact_at(into, offset).map(|()| into.len()),
        }
    }

    fn unreadable(&self, source: io::Error) -> DiskError {
        let access = if self.read_only { "reading" } else { "reading and writing" };
        DiskError::Open { path: self.path.clone(), access, source }
    }

    pub fn index(&self) -> usize {
        self.index
    }

    pub fn bus(&self) -> DiskBus {
        self.bus
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The open file that holds the disk's lock. All I/O goes through it.
    pub fn file(&self) -> &File {
        &self.file
    }

    pub fn codec(&self) -> &Codec {
        &self.codec
    }

    /// A raw disk as the guest sees it.
    pub fn content(&self) -> Content<'_> {
        self.codec.content(&self.file)
    }

    /// Whether the file holds the sectors in their order.
    pub fn is_raw(&self) -> bool {
        self.image.is_none()
    }

    pub fn sectors(&self) -> u64 {
        self.sectors.load(Ordering::SeqCst)
    }

    pub fn bytes(&self) -> u64 {
        self.sectors() * SECTOR_BYTES
    }

    pub fn tracker(&self) -> &Tracker {
        &self.tracker
    }

    pub(super) fn may_be_cephfs(&self) -> bool {
        self.may_be_cephfs
    }

    pub fn thin(&self) -> &ThinCopies {
        &self.thin
    }

    pub fn filling(&self) -> &Filling {
        &self.filling
    }

    /// Re-reads the disk's size, because the previous runner may have grown it.
    pub fn measure(&self) -> Result<(), DiskError> {
        if self.is_raw() {
            let bytes = size_of(&self.file, &self.path, "measuring")?;
            self.sectors.store(bytes / SECTOR_BYTES, Ordering::SeqCst);
        }
        Ok(())
    }

    /// Cuts off the zeros that Ceph may have added after a host's loss. The disk must be locked.
    pub fn restore_length(&self) -> io::Result<()> {
        if self.read_only || !bellwether_broker::fs::may_be_cephfs(&self.file) || self.is_device() {
            return Ok(());
        }
        if bellwether_broker::fs::restore_len(&self.file)? {
            tracing::warn!(path = %self.path.display(), "cut off the zeros that Ceph had added to a disk");
            self.measure().map_err(io::Error::other)?;
        }
        Ok(())
    }

    /// Grows the disk. A file is extended; a block device must already have been enlarged.
    pub fn resize(&self, bytes: u64) -> Result<(), DiskError> {
        let path = || self.path.clone();
        let now = self.sectors() * SECTOR_BYTES;
        self.check_size(bytes)?;
        if self.read_only || bytes < now {
            return Err(DiskError::Shrink { path: path(), bytes, now });
        }
        self.set_length(bytes)
    }

    /// Sets the disk's size to the one that a saved guest knows. Returns false if the disk does not match that size. A
    /// block device that has grown since the save still matches. The guest then resumes with the old size, and gets the
    /// additional space at a resize or its next boot.
    pub fn keep_length(&self, sectors: u64) -> bool {
        let is_first_part = || self.is_raw() && self.is_device() && sectors < self.sectors();
        sectors == self.sectors()
            || is_first_part() && self.set_length(sectors * SECTOR_BYTES).is_ok()
    }

    /// Whether the disk is a block device, whose length the VMM cannot change.
    pub fn is_device(&self) -> bool {
        self.file.metadata().is_ok_and(|it| it.file_type().is_block_device())
    }

    /// Sets the disk's length. This can shrink the disk, so it is only for callers that rewrite the whole content. A
    /// block device keeps its size, and only its first `bytes` are used.
    pub fn set_length(&self, bytes: u64) -> Result<(), DiskError> {
        let path = || self.path.clone();
        let failed = |source| DiskError::Open { path: path(), access: "growing", source };
        if !self.is_device() {
            let file_bytes = self.codec.file_bytes(bytes);
            // A disk is emptied only to be filled again.
            if bytes == 0 {
                bellwether_broker::fs::set_interim_len(&self.file, file_bytes).map_err(failed)?;
            } else {
                bellwether_broker::fs::set_len(&self.file, file_bytes).map_err(failed)?;
            }
            if self.sectors() == 0 {
                self.codec.write_header(&self.file).map_err(failed)?;
            }
            // This sync may be the only one to see a write-back error, so record its result.
            self.synced(self.for_syncs.sync_all())
                .map_err(|error| failed(io::Error::other(error)))?;
        }
        let there = size_of(&self.file, &self.path, "growing")?;
        if there < bytes {
            return Err(DiskError::Short { path: path(), bytes, now: there });
        }
        self.sectors.store(bytes / SECTOR_BYTES, Ordering::SeqCst);
        Ok(())
    }

    /// Starts saving old data to `old` for a checkpoint (copy-before-write), or stops that if `old` is `None`. No
    /// request may be in flight when the saving starts.
    pub fn keep_old(&self, old: Option<Arc<OldContent>>) {
        *self.old.write() = old;
    }

    /// Starts preserving old data for a backup point (copy-before-write). That continues until the point is dropped.
    pub fn preserve(&self, preserved: &Arc<Preserved>) {
        let mut points = self.preserved.write();
        points.retain(|it| it.strong_count() > 0);
        points.push(Arc::downgrade(preserved));
    }

    /// Sets or clears the mirror, which records completed writes while the disk is being moved.
    pub fn set_mirror(&self, mirror: Option<Arc<Mirror>>) {
        *self.mirror.write() = mirror;
    }

    pub(super) fn mirror(&self) -> Option<Arc<Mirror>> {
        self.mirror.read().clone()
    }

    /// The approximate number of bytes that the guest has written in this VMM.
    pub fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Relaxed)
    }

    /// Marks `range` as changed for the next backup. Returns false if that is not possible now, and the change must
    /// then wait.
    pub fn track(&self, range: &Range<u64>) -> bool {
        self.tracker.note(&self.file, self.bytes(), range)
    }

    /// Preserves the old data of `range` for checkpoints and points. Call it before every change to the disk.
    pub fn is_to_change(&self, range: &Range<u64>) {
        // Add at most 4 MiB per request to the count of written bytes. In practice, larger requests are discards, which
        // write no data.
        self.written_bytes.fetch_add((range.end - range.start).min(4 << 20), Ordering::Relaxed);
        let points = self.preserved.read();
        for preserved in points.iter().filter_map(Weak::upgrade) {
            preserved.save(&self.file, range);
        }
        if let Some(old) = &*self.old.read() {
            old.save(&self.file, &self.codec.to_file(range));
        }
    }

    /// Lets the points do their remaining work while submitted changes are in flight.
    pub(super) fn finish_preserving(&self) {
        for preserved in self.preserved.read().iter().filter_map(Weak::upgrade) {
            preserved.finish_saving();
        }
    }

    /// Whether direct I/O may use guest memory without a copy.
    pub fn is_vectored(&self) -> bool {
        self.is_vectored
    }

    pub fn is_read_only(&self) -> bool {
        self.read_only
    }

    /// The reply to GET_ID: the serial number, padded with zeros.
    pub fn id(&self) -> [u8; ID_BYTES] {
        let mut id = [0; ID_BYTES];
        let length = self.serial.len().min(ID_BYTES);
        id[..length].copy_from_slice(&self.serial.as_bytes()[..length]);
        id
    }

    /// Whether discarded ranges are deallocated.
    pub fn unmaps(&self) -> bool {
        self.discard == Discard::Unmap && !self.read_only
    }

    /// The `fallocate` mode that zeroes a range without writing to it.
    pub fn clearing(&self, may_unmap: bool) -> FallocateFlags {
        let hole = may_unmap && self.unmaps();
        let how = if hole { FallocateFlags::PUNCH_HOLE } else { FallocateFlags::ZERO_RANGE };
        how | FallocateFlags::KEEP_SIZE
    }

    /// Whether each write is on the storage before it completes.
    pub fn writes_through(&self) -> bool {
        self.caching == Caching::None
    }

    /// Whether a failed flush may have lost writes that the guest relies on.
    pub fn has_lost(&self) -> bool {
        self.has_lost.load(Ordering::SeqCst)
    }

    /// Makes all completed writes durable.
    pub fn sync(&self) -> Result<(), SyncError> {
        self.synced(self.for_syncs.sync_data())
    }

    /// Like [`Self::sync`], but on CephFS it also syncs the file's length and modification time. CephFS would otherwise
    /// lose them if this host failed. Call this before recording those two values.
    pub fn sync_version(&self) -> Result<(), SyncError> {
        if self.may_be_cephfs { self.sync_all() } else { self.sync() }
    }

    /// Like [`Self::sync`], with the length and the modification time.
    pub fn sync_all(&self) -> Result<(), SyncError> {
        self.synced(sync_all(&self.for_syncs))
    }

    /// Interprets the result of a sync. After one failure, all later syncs fail too: the kernel drops the pages
    /// that it could not write, so nothing may be acknowledged as durable afterwards. A write-through disk has no
    /// such pages, and its sync can be retried.
    pub fn synced(&self, outcome: io::Result<()>) -> Result<(), SyncError> {
        if self.has_lost() {
            return Err(SyncError::Lost);
        }
        outcome.map_err(|error| {
            self.has_lost.store(!self.writes_through(), Ordering::SeqCst);
            tracing::error!(disk = %self.path.display(), %error, "sync failed, writes may be lost");
            SyncError::Failed(error)
        })
    }
}

/// Opens `file` a second time. Outside a jail, this works even if its path now names another file. In a jail, it fails
/// if the file was replaced.
fn open_again(file: &File, spec: &DiskSpec, flags: i32) -> io::Result<File> {
    if !is_jailed() {
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        return DiskLock::open(Path::new(&path), spec.read_only, flags);
    }
    // A jailed VMM must open the disk by its path, because the jail has no /proc and the jailer opens only granted
    // paths. Then check that the path still names the same file.
    let again = DiskLock::open(&spec.path, spec.read_only, flags)?;
    let id = |file: &File| file.metadata().map(|it| (it.dev(), it.ino()));
    if id(file)? == id(&again)? {
        Ok(again)
    } else {
        Err(io::Error::other("the file was replaced while it was being opened; try again"))
    }
}

/// Opens a qcow2 image through a duplicate of the disk's descriptor. All the image's I/O then uses the open file that
/// holds the disk's lock.
fn open_image(file: &File, path: &Path) -> Result<Qcow2, DiskError> {
    let image = file.try_clone().map_err(ImageError::Io).and_then(Qcow2::open);
    image.map_err(|source| DiskError::Image { path: path.to_path_buf(), source })
}

fn size_of(file: &File, path: &Path, access: &'static str) -> Result<u64, DiskError> {
    let failed = |source| DiskError::Open { path: path.to_path_buf(), access, source };
    let metadata = file.metadata().map_err(failed)?;
    if metadata.file_type().is_block_device() {
        return (&*file).seek(SeekFrom::End(0)).map_err(failed);
    }
    if !metadata.is_file() {
        return Err(DiskError::Kind { path: path.to_path_buf() });
    }
    Ok(disk_bytes(path, metadata.len()))
}
