//! The direct I/O check of a directory.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;
use std::{io, thread};

use bellwether_statefile::AlignedBuf;
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};

use super::Finding;
use crate::devices::block::SECTOR_BYTES;

/// The timeout for the check. A hard NFS mount blocks while its server is down, and the report must still be printed.
const TIMEOUT: Duration = Duration::from_secs(10);
const BLOCK_BYTES: usize = 4096;

/// The smallest direct request that the storage accepts.
enum DirectIo {
    Sector,
    Block,
    Unsupported,
}

pub fn direct_io(directory: &Path) -> Finding {
    const EFFECT: &str = "so disks there use the page cache, which lengthens downtime";
    let name = directory.display();
    match probe_with_timeout(directory) {
        Ok(DirectIo::Sector) => Finding::ok(format!("{name} accepts direct I/O of single sectors")),
        Ok(DirectIo::Block) => Finding::warning(format!(
            "{name} accepts direct I/O only in blocks of {BLOCK_BYTES} bytes, {EFFECT}; use storage \
             with 512-byte logical sectors"
        )),
        Ok(DirectIo::Unsupported) => Finding::warning(format!(
            "{name} does not support direct I/O, {EFFECT}; use a file system with O_DIRECT, such \
             as NFS, XFS or ext4"
        )),
        Err(error) => Finding::failed(format!(
            "cannot write and read back a file in {name}: {error}; check that the storage is \
             mounted, reachable, writable and not full"
        )),
    }
}

fn probe_with_timeout(directory: &Path) -> io::Result<DirectIo> {
    let (sender, receiver) = mpsc::channel();
    let directory = directory.to_owned();
    thread::Builder::new().name("direct-io".into()).spawn(move || {
        let _timed_out = sender.send(probe(&directory));
    })?;
    receiver.recv_timeout(TIMEOUT).unwrap_or_else(|_| {
        Err(io::Error::other(format!("no answer within {} s", TIMEOUT.as_secs())))
    })
}

fn probe(directory: &Path) -> io::Result<DirectIo> {
    // The file has no name, so hosts do not collide and a killed process leaves nothing behind.
    let file = tempfile::tempfile_in(directory)?;
    let flags = fcntl_getfl(&file)?;
    if fcntl_setfl(&file, flags | OFlags::DIRECT).is_err() || !accepts(&file, 0, BLOCK_BYTES)? {
        fcntl_setfl(&file, flags)?;
        round_trip(&file, 0, BLOCK_BYTES)?;
        return Ok(DirectIo::Unsupported);
    }
    let accepts_sectors = accepts(&file, SECTOR_BYTES, SECTOR_BYTES as usize)?;
    Ok(if accepts_sectors { DirectIo::Sector } else { DirectIo::Block })
}

/// False if the storage refuses a request of this size and alignment.
fn accepts(file: &File, offset: u64, length: usize) -> io::Result<bool> {
    match round_trip(file, offset, length) {
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => Ok(false),
        outcome => outcome.map(|()| true),
    }
}

fn round_trip(file: &File, offset: u64, length: usize) -> io::Result<()> {
    let (mut written, mut read) = (AlignedBuf::new(length), AlignedBuf::new(length));
    written.as_mut_slice().fill(1 + (offset / SECTOR_BYTES) as u8);
    file.write_all_at(written.as_slice(), offset)?;
    file.read_exact_at(read.as_mut_slice(), offset)?;
    if read.as_slice() == written.as_slice() {
        Ok(())
    } else {
        Err(io::Error::other("the data read differs from the data written"))
    }
}
