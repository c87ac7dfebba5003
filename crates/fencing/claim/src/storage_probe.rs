//! A probe of the shared storage: checks that one host sees the data and the lock of another.
//!
//! Marker files and mount options only describe what the storage should be. Detecting a copy of the storage, or a
//! mount whose locks are local to its host, takes a test between two hosts.
//!
//! 1. Host A creates a file, writes a token to it, flushes it and locks it.
//! 2. Host B must read that token, and find the file locked.
//! 3. Host A unlocks the file.
//! 4. Host B must find the file unlocked, and removes it.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use uuid::Uuid;

use crate::ofd::{self, Mode};

/// The prefix of probe file names.
const PREFIX: &str = "trial-";
/// A probe takes seconds, so a file this old was left by a host that died.
const STALE_AGE: Duration = Duration::from_secs(3600);

/// The path of a probe file: next to the claims, on the same mount.
pub fn probe_path(storage: &Path, probe: Uuid) -> PathBuf {
    storage.join("claims").join(format!("{PREFIX}{probe}"))
}

/// A probe file that is locked until this is dropped or the process exits. The file remains for other hosts to
/// check, and the last of them removes it.
#[derive(Debug)]
pub struct ProbeFile {
    _locked: File,
}

/// The content and lock state of a probe file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProbeFileState {
    pub word: Uuid,
    /// Another open file holds the lock.
    pub locked: bool,
}

impl ProbeFile {
    /// Creates the file, writes `word` to it, syncs it and locks it.
    ///
    /// # Errors
    /// Any I/O error, or [`io::ErrorKind::WouldBlock`] if the new file is already locked.
    pub fn begin(path: &Path, word: Uuid) -> io::Result<Self> {
        let mut file =
            OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(path)?;
        file.write_all(word.as_bytes())?;
        file.sync_all()?;
        match ofd::try_lock(&file, Mode::Write)? {
            true => Ok(Self { _locked: file }),
            false => Err(io::ErrorKind::WouldBlock.into()),
        }
    }
}

/// Reads a probe file, and briefly tests its lock.
pub fn read_probe(path: &Path) -> io::Result<ProbeFileState> {
    let file = OpenOptions::new().read(true).write(true).open(path)?;
    let locked = !ofd::try_lock(&file, Mode::Write)?;
    let mut word = [0; 16];
    file.read_exact_at(&mut word, 0)?;
    Ok(ProbeFileState { word: Uuid::from_bytes(word), locked })
}

/// Removes the probe files of hosts that died during a probe. Failure to remove one is ignored: it occupies only
/// one block.
pub fn sweep(storage: &Path, now: SystemTime) -> io::Result<()> {
    remove_stale(&storage.join("claims"), PREFIX, now)
}

pub(crate) fn remove_stale(directory: &Path, prefix: &str, now: SystemTime) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if !entry.file_name().to_string_lossy().starts_with(prefix) {
            continue;
        }
        let written = entry.metadata().and_then(|it| it.modified());
        let age = written.ok().and_then(|written| now.duration_since(written).ok());
        if age.is_some_and(|age| age > STALE_AGE) {
            let _stays = fs::remove_file(entry.path());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_file_shows_its_token_and_is_locked_until_dropped() {
        let storage = tempfile::tempdir().unwrap();
        fs::create_dir(storage.path().join("claims")).unwrap();
        let (path, word) = (probe_path(storage.path(), Uuid::from_u128(1)), Uuid::from_u128(7));
        let probe = ProbeFile::begin(&path, word).unwrap();
        assert_eq!(read_probe(&path).unwrap(), ProbeFileState { word, locked: true });
        assert!(ProbeFile::begin(&path, word).is_err(), "a probe must not reuse a file");
        drop(probe);
        assert_eq!(read_probe(&path).unwrap(), ProbeFileState { word, locked: false });
    }

    #[test]
    fn sweep_removes_only_stale_probe_files() {
        let storage = tempfile::tempdir().unwrap();
        let claims = storage.path().join("claims");
        fs::create_dir(&claims).unwrap();
        let path = probe_path(storage.path(), Uuid::from_u128(1));
        drop(ProbeFile::begin(&path, Uuid::nil()).unwrap());
        fs::write(claims.join("vm.claim"), b"").unwrap();
        sweep(storage.path(), SystemTime::now()).unwrap();
        assert!(path.exists());
        sweep(storage.path(), SystemTime::now() + 2 * STALE_AGE).unwrap();
        assert!(!path.exists() && claims.join("vm.claim").exists());
    }
}
