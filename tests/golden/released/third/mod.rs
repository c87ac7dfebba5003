//! Opens the formats that release 0.3 added.

mod ceph;
mod disks;
mod raft;
mod repository;
mod terraform;

use std::fs;
use std::path::PathBuf;

use bellwether_core::State;
use bellwether_raft::OfflineDatabase;
use serde_json::Value;
use tempfile::TempDir;

/// A copy of the files that the release stored.
struct Stored(TempDir);

impl Stored {
    fn unpack() -> Self {
        Self(crate::unpack("6b261094/stored.tar.xz"))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.path(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
    }

    fn text(&self, name: &str) -> String {
        String::from_utf8(self.read(name)).unwrap().trim().to_owned()
    }

    fn json(&self, name: &str) -> Value {
        serde_json::from_slice(&self.read(name)).unwrap()
    }

    /// Opens a database below `raft/`, and replays its log.
    fn state(&self, database: &str) -> State {
        OfflineDatabase::open(&self.path("raft").join(database), 1).unwrap().state
    }
}
