//! Copies the guest's console output to its log on the shared storage, where it outlives this process.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bellwether_claim::console_log::{self, ConsoleKind};

use crate::base::periodic::Periodic;
use crate::devices::console::Console;
use crate::machine::Machine;

/// The interval between copies. The log lags by at most this long, so a host crash loses at most this much output.
const PERIOD: Duration = Duration::from_millis(250);

/// Starts copying the serial and the virtio console into the log files for `epoch`.
pub fn start(machine: &Machine, directory: PathBuf, epoch: u64) -> io::Result<Periodic> {
    let mut copiers = machine.consoles().map(|(kind, console)| Copier {
        kind,
        console: Arc::clone(console),
        position: 0,
        is_failing: false,
    });
    Periodic::start("console-log", PERIOD, move || {
        copiers.iter_mut().for_each(|copier| copier.copy(&directory, epoch));
    })
}

struct Copier {
    kind: ConsoleKind,
    console: Arc<Console>,
    /// How much of the output has been copied.
    position: u64,
    is_failing: bool,
}

impl Copier {
    /// Copies new output to the log. After a failure the output stays in the console's ring buffer, and the next call
    /// tries again.
    fn copy(&mut self, directory: &Path, epoch: u64) {
        let mut chunk = self.console.read(self.position, usize::MAX);
        if chunk.bytes.is_empty() {
            return;
        }
        if chunk.dropped > 0 {
            let gap = format!("\n[{} bytes of output are missing here]\n", chunk.dropped);
            chunk.bytes.splice(..0, gap.into_bytes());
        }
        let outcome = console_log::append(directory, epoch, self.kind, &chunk.bytes);
        match &outcome {
            Ok(()) => self.position = chunk.next,
            Err(_) if self.is_failing => {}
            Err(error) => {
                tracing::warn!(directory = %directory.display(), %error, "cannot write the console log");
            }
        }
        self.is_failing = outcome.is_err();
    }
}
