//! The locked disks of a guest, as NBD exports.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bellwether_claim::DiskLock;
use bellwether_luks::Codec;
use bellwether_nbd::Exports;
use bellwether_proto::v1;
use bellwether_types::DISKS_MAX;
use bellwether_volume::{Context, Source, lock_until, require_complete};
use parking_lot::Mutex;
use tonic::Status;

use crate::failure::{Result, volume_status};
use crate::restore::target;

/// The mover of an earlier leader's job ends within this time.
const LOCK_WAIT: Duration = Duration::from_secs(5);
/// The offsets and signatures of an MBR (which a GPT also has), ext2 to ext4, XFS, Btrfs, LVM, MD RAID and LUKS.
const SIGNATURES: [(usize, &[u8]); 7] = [
    (510, b"\x55\xaa"),
    (1080, b"\x53\xef"),
    (0, b"XFSB"),
    (0x1_0040, b"_BHRfS_M"),
    (512, b"LABELONE"),
    (4096, b"\xfc\x4e\x2b\xa9"),
    (0, b"LUKS\xba\xbe"),
];
const SIGNATURES_END: u64 = 68 << 10;

/// Dropping it closes the disks and releases their locks, even if a client is still connected.
pub struct Disks {
    pub exports: Arc<Served>,
    pub sector_bytes: Vec<u32>,
}

/// The name of each export is its position.
pub struct Served {
    open: Mutex<Vec<Disk>>,
    sizes: Vec<u64>,
    is_writable: AtomicBool,
    disconnects: AtomicUsize,
    /// The first I/O error. Every later request fails, because the kernel reports lost writes only once.
    error: Mutex<Option<Status>>,
}

struct Disk {
    path: PathBuf,
    file: File,
    codec: Codec,
    _lock: DiskLock,
}

impl Disks {
    /// Takes the locks that a VMM takes. The exports are read-only until [`Self::allow_writes`].
    pub fn open(disks: &[v1::GuestDisk], is_read_only: bool) -> Result<Self> {
        if disks.len() > DISKS_MAX {
            let text = format!("a guest can have at most {DISKS_MAX} disks");
            return Err(Status::invalid_argument(text).into());
        }
        let (mut open, mut sizes) = (Vec::new(), Vec::new());
        for disk in disks {
            let path = target(disk.file.as_ref())?.path().to_owned();
            sizes.push(Source::open(&path)?.bytes);
            let file = DiskLock::open(&path, is_read_only, 0).context("open", &path)?;
            let lock = lock_until(&file, &path, is_read_only, Instant::now() + LOCK_WAIT)?;
            require_complete(&path)?;
            let codec = Codec::open(&path, &file).context("open", &path)?;
            open.push(Disk { path, file, codec, _lock: lock });
        }
        let exports = Arc::new(Served {
            open: Mutex::new(open),
            sizes,
            is_writable: AtomicBool::new(false),
            disconnects: AtomicUsize::new(0),
            error: Mutex::new(None),
        });
        let sector_bytes = disks.iter().map(|disk| disk.sector_bytes.max(512)).collect();
        Ok(Self { exports, sector_bytes })
    }

    /// Whether a disk has a partition table, or a file system or volume that Linux could be on.
    pub fn may_hold_system(&self) -> Result<bool> {
        for (disk, bytes) in self.exports.open.lock().iter().zip(&self.exports.sizes) {
            let mut start = vec![0; SIGNATURES_END.min(*bytes) as usize];
            disk.read(0, &mut start)?;
            for (offset, signature) in SIGNATURES {
                if start.get(offset..).is_some_and(|it| it.starts_with(signature)) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Offers writes to the clients that connect from now on.
    pub fn allow_writes(&self) {
        self.exports.is_writable.store(true, Ordering::SeqCst);
    }

    /// How many clients have closed their connection in order.
    pub fn disconnects(&self) -> usize {
        self.exports.disconnects.load(Ordering::SeqCst)
    }

    /// Fails if any request has.
    pub fn check(&self) -> Result<()> {
        self.exports.error.lock().clone().map_or(Ok(()), |status| Err(status.into()))
    }

    /// Makes all writes durable, and serves no more requests. Fails if any request has.
    pub fn close(&self) -> Result<()> {
        let open = std::mem::take(&mut *self.exports.open.lock());
        self.check()?;
        if self.exports.is_writable() {
            open.iter().try_for_each(Disk::flush)?;
        }
        Ok(())
    }
}

impl Drop for Disks {
    fn drop(&mut self) {
        self.exports.open.lock().clear();
    }
}

impl Disk {
    fn read(&self, offset: u64, into: &mut [u8]) -> bellwether_volume::Result<()> {
        self.codec.content(&self.file).read_exact_at(into, offset).context("read", &self.path)
    }

    fn write(&self, offset: u64, data: &[u8]) -> bellwether_volume::Result<()> {
        self.codec.content(&self.file).write_all_at(data, offset).context("write", &self.path)
    }

    fn flush(&self) -> bellwether_volume::Result<()> {
        self.file.sync_data().context("flush", &self.path)
    }
}

impl Served {
    fn on_disk(
        &self,
        export: &str,
        request: impl FnOnce(&Disk) -> bellwether_volume::Result<()>,
    ) -> io::Result<()> {
        let open = self.open.lock();
        let disk = export.parse().ok().and_then(|n: usize| open.get(n));
        let disk = disk.ok_or(io::ErrorKind::NotFound)?;
        let mut error = self.error.lock();
        if error.is_none() {
            *error = request(disk).map_err(volume_status).err();
        }
        if error.is_some() { Err(io::ErrorKind::Other.into()) } else { Ok(()) }
    }
}

impl Exports for Served {
    fn list(&self) -> Vec<(String, u64)> {
        self.sizes.iter().enumerate().map(|(n, bytes)| (n.to_string(), *bytes)).collect()
    }

    fn read(&self, export: &str, offset: u64, into: &mut [u8]) -> io::Result<()> {
        self.on_disk(export, |disk| disk.read(offset, into))
    }

    fn is_writable(&self) -> bool {
        self.is_writable.load(Ordering::SeqCst)
    }

    fn write(&self, export: &str, offset: u64, data: &[u8]) -> io::Result<()> {
        self.on_disk(export, |disk| disk.write(offset, data))
    }

    fn flush(&self, export: &str) -> io::Result<()> {
        self.on_disk(export, Disk::flush)
    }

    fn disconnect(&self) {
        self.disconnects.fetch_add(1, Ordering::SeqCst);
    }
}
