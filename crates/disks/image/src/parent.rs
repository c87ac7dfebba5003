//! The disk below an image that holds only changes.

use std::io;

use parking_lot::Mutex;

use crate::{Source, Stretch};

/// The contents of an image where it has no own data. The default is all zeroes, as is everything beyond the end of a
/// parent that is smaller than its child.
#[derive(Default)]
pub(crate) struct Parent {
    disk: Option<Box<Source>>,
    /// The last extent that was looked up, with its start. A child asks for each of its clusters, and finding the end
    /// of a raw file's extent can be slow.
    last: Mutex<Option<(u64, Stretch)>>,
}

impl Parent {
    pub fn new(disk: Source) -> Self {
        Self { disk: Some(Box::new(disk)), last: Mutex::default() }
    }

    pub fn disk(&self) -> Option<&Source> {
        self.disk.as_deref()
    }

    fn disk_at(&self, offset: u64) -> Option<&Source> {
        self.disk.as_deref().filter(|disk| offset < disk.bytes())
    }

    /// The extent that begins at `from`, cut off at `end`.
    pub fn stretch(&self, from: u64, end: u64) -> io::Result<Stretch> {
        let Some(disk) = self.disk_at(from) else { return Ok(Stretch { end, is_data: false }) };
        let mut last = self.last.lock();
        let stretch = match *last {
            Some((start, stretch)) if (start..stretch.end).contains(&from) => stretch,
            _ => disk.stretch(from)?,
        };
        *last = Some((from, stretch));
        Ok(Stretch { end: stretch.end.min(end), ..stretch })
    }

    pub fn read_exact_at(&self, into: &mut [u8], offset: u64) -> io::Result<()> {
        let Some(disk) = self.disk_at(offset) else {
            into.fill(0);
            return Ok(());
        };
        let inside_bytes = (disk.bytes() - offset).min(into.len() as u64);
        let (inside, beyond) = into.split_at_mut(inside_bytes as usize);
        beyond.fill(0);
        disk.read_exact_at(inside, offset)
    }
}
