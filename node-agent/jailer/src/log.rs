//! Copies a child's output into its log file, with a size limit. A child that wrote to the file directly could fill the
//! runtime directory.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::process::Command;
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::Duration;

/// A log that reaches this size is truncated. The agent normally rotates it earlier.
const LOG_BYTES_MAX: u64 = 2 << 20;
/// How long to wait for the end of a child's output. The pipe may never close, because a child can keep it open beyond
/// its own exit by sending the descriptor to the broker.
const FINISH_MAX: Duration = Duration::from_millis(200);

pub struct Copier {
    finished: Receiver<io::Result<u64>>,
}

impl Copier {
    /// Sends both outputs of `command` to this process's standard error.
    pub fn start(command: &mut Command) -> io::Result<Self> {
        let mut log = Log(io::stderr().as_fd().try_clone_to_owned()?.into());
        let (mut output, input) = io::pipe()?;
        command.stdout(input.try_clone()?).stderr(input);
        let (done, finished) = mpsc::channel();
        let copy = move || done.send(io::copy(&mut output, &mut log));
        thread::Builder::new().name("log".into()).spawn(copy)?;
        Ok(Self { finished })
    }

    /// Waits for the last lines of a child that has exited.
    pub fn finish(self) {
        let _the_rest_is_lost = self.finished.recv_timeout(FINISH_MAX);
    }
}

struct Log(File);

impl Write for Log {
    /// Never fails, because the child must be able to write even if the file system is full.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let is_full = self.0.metadata().is_ok_and(|it| it.len() >= LOG_BYTES_MAX);
        let room = if is_full { self.0.set_len(0) } else { Ok(()) };
        let _lost = room.and_then(|()| self.0.write_all(bytes));
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use rustix::fs::{MemfdFlags, OFlags, fcntl_setfl, memfd_create};

    use super::*;

    #[test]
    fn a_full_log_is_truncated() {
        let mut log = Log(memfd_create("log", MemfdFlags::CLOEXEC).unwrap().into());
        fcntl_setfl(&log.0, OFlags::APPEND).unwrap();
        io::copy(&mut io::repeat(b'x').take(2 * LOG_BYTES_MAX), &mut log).unwrap();
        log.write_all(b"last").unwrap();
        assert_eq!(log.0.metadata().unwrap().len(), 4);
    }
}
