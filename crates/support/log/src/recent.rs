//! Keeps the end of this process's log for support bundles, because a service may be unable to read the journal.

use std::collections::VecDeque;
use std::io::{self, Write};

use parking_lot::Mutex;

const BYTES_MAX: usize = 512 << 10;

static RECENT: Mutex<VecDeque<u8>> = Mutex::new(VecDeque::new());

/// Writes to standard error, and keeps a copy for [`recent`].
pub struct Stderr;

impl Write for Stderr {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        {
            let mut recent = RECENT.lock();
            recent.extend(bytes);
            while recent.len() > BYTES_MAX {
                let line_end = recent.iter().position(|byte| *byte == b'\n').unwrap_or(BYTES_MAX);
                recent.drain(..=line_end);
            }
        }
        io::stderr().write_all(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The last lines that were logged.
pub fn recent() -> String {
    let mut recent = RECENT.lock();
    String::from_utf8_lossy(recent.make_contiguous()).into_owned()
}
