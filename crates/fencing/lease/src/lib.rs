//! The shared page through which a lease deadline reaches a VMM.
//!
//! The agent maps a 4 KiB file and writes to it. The node's VMMs map it and read it, without calling the agent, so
//! a VMM enforces its deadline even if the agent is dead.
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 8 | magic `BWLEASE\n` |
//! | 8 | 8 | version, 1 |
//! | 64 | 32 | slot 0: serial, epoch, deadline, check |
//! | 128 | 32 | slot 1: the same |
//! | 192 | 8 | held: not 0 while the VMM keeps its guest stopped, its I/O drained |
//!
//! All numbers are little-endian 64-bit words. A *grant* is an epoch with its lease deadline. It is written to the slot
//! that is not current, and becomes current through its higher serial, so a writer that dies or is preempted midway
//! leaves the previous grant intact. The check word is a hash of the other three. A slot with a wrong check word is
//! invalid, and a page with no valid slot is corrupt, which a reader must treat as an expired lease.
//!
//! Only the VMM writes *held*. The fencer reads it, and kills a VMM that keeps running after its deadline. *Held* must
//! be accurate at all times: set after the guest has stopped, and cleared before it resumes. A jailed VMM cannot write
//! the page, so its jailer writes *held* for it ([`PageService`]).
//!
//! Epoch 0 with deadline 0 is the page before the first grant. Deadlines are CLOCK_BOOTTIME
//! nanoseconds, so they mean nothing after a reboot: keep the file where a reboot removes it.

mod judge;
mod page;
pub mod promise;
mod service;

pub use judge::{Arbiter, Grant, LeaseValidity, grant, judge};
pub use service::PageService;

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use bellwether_broker::fs::Open;
use bellwether_broker::is_jailed;
use parking_lot::Mutex;

use page::MappedPage;
pub use page::{PAGE_BYTES, parse};

/// The contents of a lease page: an epoch and its lease deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct LeaseView {
    /// The epoch of the VM's runner that the lease is for; 0 before the first lease.
    pub epoch: u64,
    /// The time until which the runner may run its guest, in CLOCK_BOOTTIME nanoseconds; 0 if it may not run at all.
    pub deadline_ns: u64,
}

/// Why a lease page cannot be used, or a lease cannot be written to it.
#[derive(Debug, thiserror::Error)]
pub enum LeaseError {
    #[error("{operation} lease page {path}: {source}")]
    Io { operation: &'static str, path: PathBuf, source: io::Error },
    #[error("lease page {path} is corrupt; its lease counts as expired")]
    Corrupt { path: PathBuf },
    #[error(
        "lease page {path} is for epoch {current}; cannot grant a lease to the older epoch {asked}"
    )]
    OlderEpoch { path: PathBuf, current: u64, asked: u64 },
}

/// One lease page, mapped.
#[derive(Debug)]
pub struct LeasePage {
    path: PathBuf,
    page: MappedPage,
    granting: Mutex<()>,
}

impl LeasePage {
    /// Atomically creates a page that holds no lease yet, and maps it for writing. Fails if the file exists.
    pub fn create(path: &Path) -> Result<Self, LeaseError> {
        let failed = |operation| {
            move |source| LeaseError::Io { operation, path: path.to_path_buf(), source }
        };
        let mut partial = path.as_os_str().to_owned();
        partial.push(format!(".{}.tmp", std::process::id()));
        let written = write_fresh(Path::new(&partial)).and_then(|()| fs::hard_link(&partial, path));
        let removed = fs::remove_file(&partial);
        written.and(removed).map_err(failed("create"))?;
        Self::open_for_grants(path)
    }

    /// Maps an existing page for reading.
    pub fn open(path: &Path) -> Result<Self, LeaseError> {
        Self::map(path, false)
    }

    /// Maps an existing page for writing, as a restarted agent does.
    pub fn open_for_grants(path: &Path) -> Result<Self, LeaseError> {
        Self::map(path, true)
    }

    /// Maps an existing page so that a VMM can call [`Self::set_held`]. A jailed VMM maps it read-only, and has its
    /// jailer do the write.
    pub fn open_for_runner(path: &Path) -> Result<Self, LeaseError> {
        Self::map(path, !is_jailed())
    }

    fn map(path: &Path, writable: bool) -> Result<Self, LeaseError> {
        let failed = |operation| {
            move |source| LeaseError::Io { operation, path: path.to_path_buf(), source }
        };
        let how = if writable { Open::read_write() } else { Open::read() };
        let file = bellwether_broker::fs::open(path, how).map_err(failed("open"))?;
        let bytes = file.metadata().map_err(failed("examine"))?.len();
        if bytes != PAGE_BYTES as u64 {
            return Err(LeaseError::Corrupt { path: path.to_path_buf() });
        }
        let page = MappedPage::map(&file, writable).map_err(failed("map"))?;
        Ok(Self { path: path.to_path_buf(), page, granting: Mutex::new(()) })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads the current epoch and lease deadline.
    pub fn read(&self) -> Result<LeaseView, LeaseError> {
        self.page.read().ok_or_else(|| LeaseError::Corrupt { path: self.path.clone() })
    }

    /// Like [`Self::read`], but returns `None` instead of an error, and so never allocates.
    pub fn view(&self) -> Option<LeaseView> {
        self.page.read()
    }

    /// Tells the fencer whether the guest is held paused. The VMM calls this, on a page opened with
    /// [`Self::open_for_runner`].
    pub fn set_held(&self, held: bool) -> Result<(), LeaseError> {
        let written = match self.page.set_held(held) {
            true => Ok(()),
            false if !is_jailed() => Err(io::ErrorKind::PermissionDenied.into()),
            false if self.page.is_held() == held => Ok(()),
            false => service::set_held(held),
        };
        written.map_err(|source| LeaseError::Io {
            operation: "write",
            path: self.path.clone(),
            source,
        })
    }

    /// Grants `epoch` a lease until `deadline_ns`, and returns the page's contents afterwards. Within an epoch the
    /// deadline never moves back, so an earlier deadline changes nothing.
    ///
    /// Only one process may call this, but its threads may share the page. The page must have been mapped for writing.
    pub fn grant(&self, epoch: u64, deadline_ns: u64) -> Result<LeaseView, LeaseError> {
        let _one_at_a_time = self.granting.lock();
        let current = self.read()?;
        let view = match grant(current, epoch, deadline_ns) {
            Grant::Write(view) => view,
            Grant::Keep => return Ok(current),
            Grant::OlderEpoch => {
                let (current, path) = (current.epoch, self.path.clone());
                return Err(LeaseError::OlderEpoch { path, current, asked: epoch });
            }
        };
        if !self.page.write(view) {
            let source = io::ErrorKind::PermissionDenied.into();
            return Err(LeaseError::Io { operation: "write", path: self.path.clone(), source });
        }
        Ok(view)
    }
}

fn write_fresh(path: &Path) -> io::Result<()> {
    let mut file: File = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(&page::fresh())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::os::unix::fs::FileExt;

    fn page() -> (tempfile::TempDir, LeasePage) {
        let directory = tempfile::tempdir().unwrap();
        let page = LeasePage::create(&directory.path().join("lease")).unwrap();
        (directory, page)
    }

    #[test]
    fn a_reader_sees_each_grant() {
        let (_directory, writer) = page();
        let reader = LeasePage::open(writer.path()).unwrap();
        assert_eq!(reader.read().unwrap(), LeaseView::default());
        for deadline_ns in [100, 200] {
            writer.grant(3, deadline_ns).unwrap();
            assert_eq!(reader.read().unwrap(), LeaseView { epoch: 3, deadline_ns });
        }
        assert!(reader.grant(4, 300).is_err(), "a reader cannot grant");
    }

    #[test]
    fn restarted_agent_continues_from_the_existing_page() {
        let (_directory, writer) = page();
        writer.grant(3, 100).unwrap();
        assert!(LeasePage::create(writer.path()).is_err(), "an existing page is not replaced");
        let again = LeasePage::open_for_grants(writer.path()).unwrap();
        assert_eq!(again.grant(3, 50).unwrap().deadline_ns, 100);
        assert!(matches!(again.grant(2, 500), Err(LeaseError::OlderEpoch { current: 3, .. })));
    }

    #[test]
    fn a_torn_grant_leaves_the_previous_one() {
        let (_directory, writer) = page();
        writer.grant(1, 100).unwrap();
        writer.grant(1, 200).unwrap();
        let file = File::options().write(true).open(writer.path()).unwrap();
        let newest = [64u64, 128].into_iter().find(|&slot| {
            let mut serial = [0; 8];
            File::open(writer.path()).unwrap().read_exact_at(&mut serial, slot).unwrap();
            u64::from_le_bytes(serial) == 3
        });
        file.write_all_at(&[0xff; 8], newest.unwrap() + 16).unwrap();
        assert_eq!(writer.read().unwrap().deadline_ns, 100);
    }

    #[test]
    fn parsing_a_copy_of_the_page_gives_the_same_grant() {
        let (_directory, writer) = page();
        let copy = || parse(&fs::read(writer.path()).unwrap().try_into().unwrap());
        assert_eq!(copy(), Some((LeaseView::default(), false)));
        writer.grant(3, 100).unwrap();
        writer.set_held(true).unwrap();
        writer.grant(3, 200).unwrap();
        assert_eq!(copy(), Some((LeaseView { epoch: 3, deadline_ns: 200 }, true)));
        writer.set_held(false).unwrap();
        assert_eq!(copy(), Some((writer.view().unwrap(), false)));
        assert!(LeasePage::open(writer.path()).unwrap().set_held(true).is_err());
        assert_eq!(parse(&[0; PAGE_BYTES]), None);
    }

    #[test]
    fn corrupt_page_is_reported() {
        let (directory, writer) = page();
        let file = File::options().write(true).open(writer.path()).unwrap();
        file.write_all_at(b"X", 0).unwrap();
        assert!(matches!(writer.read(), Err(LeaseError::Corrupt { .. })));
        let short = directory.path().join("short");
        fs::write(&short, b"BWLEASE\n").unwrap();
        assert!(matches!(LeasePage::open(&short), Err(LeaseError::Corrupt { .. })));
    }

    proptest! {
        #[test]
        fn grants_never_move_backwards(grants in proptest::collection::vec((0u64..4, 0u64..1000), 1..40)) {
            let (_directory, writer) = page();
            let mut last = LeaseView::default();
            for (epoch, deadline) in grants {
                let _refused = writer.grant(epoch, deadline);
                let now = writer.read().unwrap();
                prop_assert!((now.epoch, now.deadline_ns) >= (last.epoch, last.deadline_ns));
                last = now;
            }
        }
    }
}
