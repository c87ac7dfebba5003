//! Serves a point as read-only NBD, with a thread for each connection.

use std::os::unix::net::UnixStream;
use std::sync::{Arc, Weak};
use std::{io, thread};

use bellwether_nbd::Exports;
use bellwether_schedule::be_ordinary;
use tokio::net::UnixListener;
use tokio::sync::Semaphore;

use super::{Point, PointDisk};

/// The connection limit: one for each disk, and a few spares.
const CONNECTIONS_MAX: usize = 20;

/// A weak reference to the point, so that an open connection does not keep the point alive.
struct Served(Weak<Point>);

/// Accepts connections until an error occurs or this future is dropped.
pub async fn serve_nbd(point: &Arc<Point>, listener: &UnixListener) -> io::Result<()> {
    let connections = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(permit) = Arc::clone(&connections).acquire_owned().await {
        let stream: UnixStream = listener.accept().await?.0.into_std()?;
        stream.set_nonblocking(false)?;
        let served = Served(Arc::downgrade(point));
        thread::Builder::new().name("point".into()).spawn(move || {
            let _permit = permit;
            be_ordinary();
            if let Err(error) = bellwether_nbd::serve(stream, &served) {
                tracing::debug!(%error, "an NBD connection ended");
            }
        })?;
    }
    Ok(())
}

fn name(disk: &PointDisk) -> String {
    format!("disk-{}", disk.disk().index())
}

impl Exports for Served {
    fn list(&self) -> Vec<(String, u64)> {
        let point = self.0.upgrade();
        point.iter().flat_map(|it| &it.disks).map(|disk| (name(disk), disk.bytes())).collect()
    }

    fn read(&self, export: &str, offset: u64, into: &mut [u8]) -> io::Result<()> {
        let point = self.0.upgrade().ok_or_else(|| io::Error::other("the point has ended"))?;
        let end = offset.saturating_add(into.len() as u64);
        let disk = point.disks.iter().find(|disk| name(disk) == export && end <= disk.bytes());
        point.read(disk.ok_or(io::ErrorKind::InvalidInput)?, offset, into).map_err(io::Error::other)
    }
}
