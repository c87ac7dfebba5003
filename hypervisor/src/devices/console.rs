//! Console output: a bounded ring buffer, readers that follow it, and an optional output file.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Write};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::base::barrier::Outlet;

/// The size of the ring buffer, which is the history that a late reader sees.
const RING_BYTES: usize = 64 * 1024;
/// Output that waits for a standby is dropped beyond this size.
const HELD_BYTES_MAX: usize = 1 << 20;
/// A line longer than this goes to the file in parts.
const LINE_BYTES_MAX: usize = 1024;

/// A file that receives a copy of the console output that goes into the ring buffer.
pub struct OutputFile {
    pub file: File,
    /// Whether to write each byte immediately, so that prompts appear on a terminal.
    pub unbuffered: bool,
}

#[derive(Default)]
struct Ring {
    bytes: VecDeque<u8>,
    /// The number of bytes ever written.
    end: u64,
    file: Option<OutputFile>,
    line: Vec<u8>,
    /// Set after a failed write has been logged, so that the guest cannot flood the log.
    is_failing: bool,
    is_closed: bool,
    /// While the barrier is closed: the waiting output, and how much of it the last sync covers.
    held: Option<(Vec<u8>, usize)>,
}

/// The output of a serial port or a console.
pub struct Console {
    ring: Mutex<Ring>,
    changed: watch::Sender<u64>,
}

/// The result of a read: the bytes, and how many earlier bytes the reader has missed because the ring overflowed.
#[derive(Debug, PartialEq, Eq)]
pub struct Chunk {
    pub bytes: Vec<u8>,
    pub dropped: u64,
    /// The position for the next read.
    pub next: u64,
}

impl Console {
    pub fn new(file: Option<OutputFile>) -> Self {
        let ring = Ring { file, ..Ring::default() };
        Self { ring: Mutex::new(ring), changed: watch::Sender::new(0) }
    }

    /// The output from position `from` on, at most `max` bytes.
    pub fn read(&self, from: u64, max: usize) -> Chunk {
        let ring = self.ring.lock();
        let start = ring.end - ring.bytes.len() as u64;
        let dropped = start.saturating_sub(from);
        let from = from.max(start).min(ring.end);
        let skip = (from - start) as usize;
        let bytes: Vec<u8> = ring.bytes.iter().skip(skip).take(max).copied().collect();
        Chunk { dropped, next: from + bytes.len() as u64, bytes }
    }

    /// Subscribes to the total number of bytes written.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Writes the unfinished last line to the file.
    pub fn flush(&self) {
        self.ring.lock().flush_line();
    }

    /// Flushes the file, and tells the readers that the output has ended.
    pub fn close(&self) {
        self.flush();
        self.ring.lock().is_closed = true;
        self.changed.send_modify(|_| {});
    }

    pub fn is_closed(&self) -> bool {
        self.ring.lock().is_closed
    }

    pub(crate) fn push(&self, bytes: &[u8]) {
        let mut ring = self.ring.lock();
        if let Some((held, _)) = &mut ring.held {
            held.extend(bytes.iter().take(HELD_BYTES_MAX - held.len()));
            return;
        }
        let end = ring.push(bytes);
        drop(ring);
        self.changed.send_replace(end);
    }
}

impl Outlet for Console {
    fn cut(&self, _: bool) {
        let mut ring = self.ring.lock();
        let (held, covered) = ring.held.get_or_insert_default();
        *covered = held.len();
    }

    fn release(&self, is_open: bool) {
        let mut ring = self.ring.lock();
        let Some((mut held, covered)) = ring.held.take() else { return };
        let rest = held.split_off(if is_open { held.len() } else { covered });
        ring.held = (!is_open).then_some((rest, 0));
        for part in held.chunks(RING_BYTES) {
            self.changed.send_replace(ring.push(part));
        }
    }
}

impl Ring {
    fn push(&mut self, bytes: &[u8]) -> u64 {
        let excess = (self.bytes.len() + bytes.len()).saturating_sub(RING_BYTES);
        self.bytes.drain(..excess.min(self.bytes.len()));
        self.bytes.extend(bytes);
        self.end += bytes.len() as u64;
        if let Some(output) = &self.file {
            let at_once = output.unbuffered;
            self.line.extend(bytes);
            if at_once || bytes.contains(&b'\n') || self.line.len() >= LINE_BYTES_MAX {
                self.flush_line();
            }
        }
        self.end
    }

    /// Writes the buffered line to the file. A failure loses the line, but never affects the guest.
    fn flush_line(&mut self) {
        let outcome = self.file.as_mut().map_or(Ok(()), |to| to.file.write_all(&self.line));
        if let Err(error) = &outcome
            && !self.is_failing
        {
            tracing::warn!(%error, "cannot write the serial output file");
        }
        self.is_failing = outcome.is_err();
        self.line.clear();
    }
}

/// The writer that the UART sends its output to.
pub struct Output(pub(super) Arc<Console>);

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.push(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_reader_gets_the_number_of_dropped_bytes() {
        let console = Console::new(None);
        console.push(&vec![b'a'; RING_BYTES]);
        console.push(b"tail");
        let chunk = console.read(0, RING_BYTES);
        assert_eq!((chunk.dropped, chunk.bytes.len()), (4, RING_BYTES));
        assert!(chunk.bytes.ends_with(b"atail"));
        assert_eq!(console.read(chunk.next, 10).bytes, b"");
        console.push(b"!");
        assert_eq!(console.read(chunk.next, 10).bytes, b"!");
    }

    #[test]
    fn write_errors_are_logged_once() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let subscriber =
            tracing_subscriber::fmt().with_writer(Arc::new(log.reopen().unwrap())).finish();
        let full = File::options().write(true).open("/dev/full").unwrap();
        let console = Console::new(Some(OutputFile { file: full, unbuffered: true }));
        tracing::subscriber::with_default(subscriber, || {
            (0..100).for_each(|_| console.push(b"x"));
        });
        let logged = std::fs::read_to_string(log.path()).unwrap();
        assert_eq!(logged.matches("cannot write the serial output file").count(), 1, "{logged}");
        assert_eq!(console.read(0, 200).bytes.len(), 100);
    }

    #[test]
    fn push_of_a_full_ring_drops_the_older_output() {
        let console = Console::new(None);
        console.push(b"old");
        console.push(&vec![b'x'; RING_BYTES]);
        assert_eq!(console.read(0, usize::MAX).dropped, 3);
    }
}
