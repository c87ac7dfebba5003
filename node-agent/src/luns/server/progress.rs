//! Notices a server whose file system or NFS server hangs, although it still confirms its reservation and answers probes.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant, SystemTime};

use bellwether_types::lun::LunTimes;

use super::{await_next_poll, spawn};
use crate::luns::error::{LunError, Result};
use crate::luns::network::Network;

/// The procedure NULL of NFS version 4, without credentials (RFC 5531): the record mark, an ID, CALL, the version of RPC,
/// the program, its version, the procedure, and two empty authentication fields.
const NULL_CALL: [u32; 11] = [1 << 31 | 40, 1, 0, 2, 100_003, 4, 0, 0, 0, 0, 0];

pub struct Progress {
    completed: Receiver<()>,
    last_completed: Instant,
    timeout: Duration,
}

impl Progress {
    /// Starts a thread that regularly commits a change of `file` to the LUN, and calls the NFS server.
    pub fn watch(file: PathBuf, network: Network, times: LunTimes) -> Result<Self> {
        let (sender, completed) = sync_channel(0);
        spawn("progress", move || {
            loop {
                await_next_poll(Duration::from_millis(times.nfs_lease_ms / 10));
                // An error is no hang. One that matters shuts the file system down, and the gate's checks see that.
                if let Err(error) = touch(&file).and_then(|()| call(network.nfs())) {
                    tracing::debug!(%error, "a test of the server has failed");
                }
                if sender.send(()).is_err() {
                    return;
                }
            }
        })?;
        // Only a hang may move the server. A busy array would be as slow for its successor.
        let timeout = Duration::from_millis(times.nfs_lease_ms);
        Ok(Self { completed, last_completed: Instant::now(), timeout })
    }

    /// Fails if the server must stop.
    pub fn check(&mut self) -> Result<()> {
        if self.completed.try_recv().is_ok() {
            self.last_completed = Instant::now();
        }
        if self.last_completed.elapsed() > self.timeout {
            return Err(LunError::Hung { seconds: self.timeout.as_secs() });
        }
        Ok(())
    }
}

fn touch(path: &Path) -> io::Result<()> {
    let file = File::open(path)?;
    file.set_modified(SystemTime::now())?;
    file.sync_all()
}

fn call(server: SocketAddr) -> io::Result<()> {
    let mut stream = TcpStream::connect(server)?;
    stream.write_all(NULL_CALL.map(u32::to_be_bytes).as_flattened())?;
    // The reply has a record mark and six words.
    stream.read_exact(&mut [0; 28])
}
