//! Runs a periodic storage job on its own thread, so that hung storage blocks nothing else.

use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;
use std::{io, thread};

use bellwether_schedule::be_ordinary;

/// A handle to the job's thread. Dropping it ends the thread without waiting for it.
pub struct Periodic {
    finish: Sender<()>,
    /// Disconnects when the thread ends.
    ended: Receiver<()>,
}

impl Periodic {
    /// Runs `job` after each `period`.
    pub fn start(
        name: &str,
        period: Duration,
        mut job: impl FnMut() + Send + 'static,
    ) -> io::Result<Self> {
        let (finish, finishing) = channel();
        let (running, ended) = channel();
        thread::Builder::new().name(name.to_owned()).spawn(move || {
            let _running: Sender<()> = running;
            be_ordinary();
            loop {
                match finishing.recv_timeout(period) {
                    Err(RecvTimeoutError::Timeout) => job(),
                    Ok(()) => return job(),
                    Err(RecvTimeoutError::Disconnected) => return,
                }
            }
        })?;
        Ok(Self { finish, ended })
    }

    /// Runs the job one last time, and waits at most `timeout` for that.
    pub fn finish(self, timeout: Duration) {
        if self.finish.send(()).is_ok() {
            let _ended_or_stuck = self.ended.recv_timeout(timeout);
        }
    }
}
