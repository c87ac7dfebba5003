//! A test write that shows that Ceph is working. No other Ceph client can block this write.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bellwether_broker::fs::CEPH_OBJECT_BYTES;
use tokio::sync::Mutex;

/// The number of objects that a probe writes. Each is in a random placement group, so a stalled OSD very likely delays
/// one of them.
const OBJECTS: u64 = 32;

/// An open, unlinked file for test writes. It is created in advance, because a dead client can block changes to a
/// directory.
#[derive(Clone, Debug, Default)]
pub struct Probe(Arc<Mutex<Option<Scratch>>>);

#[derive(Debug)]
struct Scratch {
    file: File,
    mode: u32,
    directory: PathBuf,
}

impl Probe {
    /// Writes to the test file and syncs it, which needs replies from the MDS and the OSDs, and a flush of the MDS's
    /// journal. Calls run one at a time, so one that blocks holds up the later ones.
    pub async fn write(&self, directory: &Path) -> io::Result<()> {
        self.write_objects(directory, OBJECTS).await
    }

    /// Like [`Self::write`], with a single object.
    pub async fn touch(&self, directory: &Path) -> io::Result<()> {
        self.write_objects(directory, 1).await
    }

    /// Closes the test file. The next write creates another.
    pub async fn close(&self) {
        let Some(scratch) = self.0.lock().await.take() else { return };
        let _only_closes = tokio::task::spawn_blocking(move || drop(scratch)).await;
    }

    async fn write_objects(&self, directory: &Path, objects: u64) -> io::Result<()> {
        let (mut held, directory) = (Arc::clone(&self.0).lock_owned().await, directory.to_owned());
        let write = move || -> io::Result<()> {
            // After a failure, the next call creates a new file. The old descriptor may be unusable, because this node
            // may itself have been evicted.
            let mut scratch = held
                .take()
                .filter(|it| it.directory == directory)
                .map_or_else(|| Scratch::create(&directory), Ok)?;
            scratch.write(objects)?;
            *held = Some(scratch);
            Ok(())
        };
        tokio::task::spawn_blocking(write).await?
    }
}

impl Scratch {
    fn create(directory: &Path) -> io::Result<Self> {
        let path = directory.join(format!(".probe-{}", uuid::Uuid::new_v4()));
        let file = File::create_new(&path)?;
        std::fs::remove_file(&path)?;
        Ok(Self { file, mode: 0o600, directory: directory.into() })
    }

    fn write(&mut self, objects: u64) -> io::Result<()> {
        for object in 0..objects {
            self.file.write_all_at(&[1], object * CEPH_OBJECT_BYTES)?;
        }
        // Syncing a change of the mode makes the MDS flush its journal.
        self.mode ^= 0o100;
        self.file.set_permissions(Permissions::from_mode(self.mode))?;
        self.file.sync_all()
    }
}
