//! A block device in memory that fails at one chosen operation.
//!
//! Operations are writes, length changes and flushes, counted from 0. After a power failure, each unflushed sector
//! may or may not survive. A failed flush loses its data: Linux marks the pages clean, so a later flush succeeds
//! without writing them.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use redb::{BackendError, StorageBackend};

use super::disk::{Change, SECTOR, apply, random};

/// How the device fails when it reaches the operation that the test has chosen.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// The operation fails without an effect, and all later operations succeed.
    Once,
    /// A write is partly applied, and reported as failed.
    Torn,
    /// Every operation fails from then on. This is how a power failure appears to the process.
    Forever,
    /// From the chosen operation on, every read fails. All other operations succeed.
    Reads,
}

#[derive(Debug, Default)]
struct Inner {
    /// The contents that a flush has confirmed.
    durable: Vec<u8>,
    /// The contents that a read returns.
    current: Vec<u8>,
    /// The changes since the last successful flush, and those that a failed flush lost.
    unflushed: Vec<Change>,
    lost: Vec<Change>,
    operations: u64,
    fault: Option<(u64, Fault)>,
    failed: bool,
}

/// A handle to the device; clones are the same device.
#[derive(Clone, Debug, Default)]
pub struct Device(Arc<Mutex<Inner>>);

impl Device {
    /// A device with these contents.
    pub fn holding(image: &[u8]) -> Self {
        let inner = Inner { durable: image.to_vec(), current: image.to_vec(), ..Inner::default() };
        Self(Arc::new(Mutex::new(inner)))
    }

    /// Injects a fault after `operation` more operations.
    pub fn fail_at(&self, operation: u64, fault: Fault) {
        let mut inner = self.0.lock();
        inner.fault = Some((inner.operations + operation, fault));
    }

    pub fn operations(&self) -> u64 {
        self.0.lock().operations
    }

    /// Whether the fault has occurred.
    pub fn has_failed(&self) -> bool {
        self.0.lock().failed
    }

    /// The possible contents after a power failure now: the flushed data, with none, all or some of the unflushed
    /// sectors.
    pub fn after_power_failure(&self, seed: u64) -> Vec<Vec<u8>> {
        let inner = self.0.lock();
        let rest: Vec<&Change> = inner.lost.iter().chain(&inner.unflushed).collect();
        let mut rng = seed;
        let mut images = vec![inner.durable.clone()];
        if rest.is_empty() {
            return images;
        }
        let some = u64::MAX / 8 * (2 + random(&mut rng) % 5);
        for odds in [u64::MAX, some] {
            let mut image = inner.durable.clone();
            for change in &rest {
                for part in sectors(change) {
                    let is_length = matches!(part, Change::Length(_));
                    if is_length || odds == u64::MAX || random(&mut rng) <= odds {
                        apply(&mut image, &part);
                    }
                }
            }
            images.push(image);
        }
        images.dedup();
        images
    }
}

fn sectors(change: &Change) -> Vec<Change> {
    match change {
        Change::Length(length) => vec![Change::Length(*length)],
        Change::Write(offset, bytes) => bytes
            .chunks(SECTOR)
            .enumerate()
            .map(|(number, sector)| {
                Change::Write(offset + (number * SECTOR) as u64, sector.to_vec())
            })
            .collect(),
    }
}

impl Inner {
    /// Counts an operation, and returns its fault, if any.
    fn operate(&mut self) -> Option<Fault> {
        let number = self.operations;
        self.operations += 1;
        let (at, fault) = self.fault?;
        let fails = match fault {
            Fault::Forever => number >= at,
            Fault::Once | Fault::Torn => number == at,
            Fault::Reads => false,
        };
        self.failed |= fails;
        fails.then_some(fault)
    }

    fn change(&mut self, change: Change) -> io::Result<()> {
        let Some(fault) = self.operate() else {
            apply(&mut self.current, &change);
            self.unflushed.push(change);
            return Ok(());
        };
        if let (Fault::Torn, Change::Write(offset, mut bytes)) = (fault, change) {
            bytes.truncate((bytes.len() / 2).next_multiple_of(SECTOR).min(bytes.len()));
            let part = Change::Write(offset, bytes);
            apply(&mut self.current, &part);
            self.unflushed.push(part);
        }
        Err(broken())
    }
}

fn broken() -> io::Error {
    // EIO.
    io::Error::from_raw_os_error(5)
}

impl StorageBackend for Device {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.lock().current.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let mut inner = self.0.lock();
        if let Some((at, fault)) = inner.fault {
            let gone = matches!(fault, Fault::Forever | Fault::Reads) && inner.operations >= at;
            inner.failed |= gone;
            if gone {
                return Err(broken().into());
            }
        }
        let start = offset as usize;
        let end = start + out.len();
        let bytes =
            inner.current.get(start..end).ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?;
        out.copy_from_slice(bytes);
        Ok(())
    }

    fn set_len(&self, length: u64) -> Result<(), BackendError> {
        Ok(self.0.lock().change(Change::Length(length))?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let mut inner = self.0.lock();
        let changes = std::mem::take(&mut inner.unflushed);
        if inner.operate().is_some() {
            inner.lost.extend(changes);
            return Err(broken().into());
        }
        for change in changes {
            apply(&mut inner.durable, &change);
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.0.lock().change(Change::Write(offset, data.to_vec()))?)
    }
}
