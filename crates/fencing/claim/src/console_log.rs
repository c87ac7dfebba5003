//! The console log of a VM on the shared storage. VMMs append to it, and agents read it.
//!
//! ```text
//! <storage>/logs/<vm-id>/<epoch>.<console>       the output under one VMM, which started at that epoch
//! <storage>/logs/<vm-id>/<epoch>.<console>.old   what came before, once the file has been rotated
//! ```
//!
//! Each VMM has files of its own, so a host that was cut off cannot disturb its successor's log.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};

use bellwether_broker::fs::{self, Entry, Open, refresh_name};
use bellwether_types::VmId;

/// A file is rotated when it has reached this size.
const FILE_BYTES: u64 = 128 << 10;
/// The logs of this many VMMs are kept: the current one and those before it.
const EPOCHS_KEPT: usize = 16;
/// A reader gets at most this much, counted from the end.
pub const READ_BYTES_MAX: usize = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConsoleKind {
    Serial,
    Virtio,
}

/// The directory with the logs of one VM.
pub fn directory(storage: &Path, vm: VmId) -> PathBuf {
    storage.join("logs").join(vm.to_string())
}

/// The paths of an epoch's current log file and of its rotated one.
fn files(directory: &Path, epoch: u64, kind: ConsoleKind) -> [PathBuf; 2] {
    let console = match kind {
        ConsoleKind::Serial => "serial",
        ConsoleKind::Virtio => "hvc0",
    };
    ["", ".old"].map(|suffix| directory.join(format!("{epoch}.{console}{suffix}")))
}

/// Appends to the log. The file is closed each time, which makes an NFS client send it to the server.
pub fn append(directory: &Path, epoch: u64, kind: ConsoleKind, output: &[u8]) -> io::Result<()> {
    let [current, rotated] = files(directory, epoch, kind);
    match fs::stat(&current) {
        Ok(found) if found.bytes >= FILE_BYTES => fs::rename(&current, rotated)?,
        Ok(_) => {}
        Err(_) => prepare(directory, epoch)?,
    }
    // Only the owner may read the log, because a console can show passwords.
    fs::open(current, Open::write().append().create(0o600))?.write_all(output)
}

/// Creates `directory` and its parent if they are missing, and removes the logs of the oldest epochs.
fn prepare(directory: &Path, epoch: u64) -> io::Result<()> {
    for path in [directory.parent(), Some(directory)].into_iter().flatten() {
        match fs::create_dir(path, 0o700) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
    }
    for old in epochs(directory)?.range(..epoch).rev().skip(EPOCHS_KEPT - 1) {
        for kind in [ConsoleKind::Serial, ConsoleKind::Virtio] {
            files(directory, *old, kind)
                .iter()
                .try_for_each(|it| or_absent(fs::remove_file(it)))?;
        }
    }
    Ok(())
}

fn epochs(directory: &Path) -> io::Result<BTreeSet<u64>> {
    let epoch_of = |entry: Entry| entry.name.to_str()?.split('.').next()?.parse().ok();
    or_absent(fs::read_dir(directory).map(|all| all.into_iter().filter_map(epoch_of).collect()))
}

/// The recent console output of each epoch that has any, oldest first.
pub fn read(directory: &Path, kind: ConsoleKind) -> io::Result<Vec<(u64, Vec<u8>)>> {
    refresh_name(directory);
    let (mut parts, mut left) = (Vec::new(), READ_BYTES_MAX);
    for epoch in epochs(directory)?.into_iter().rev() {
        let mut output = Vec::new();
        for path in files(directory, epoch, kind).iter().rev() {
            let read = |file: File| file.take(READ_BYTES_MAX as u64).read_to_end(&mut output);
            or_absent(fs::open(path, Open::read()).and_then(read))?;
        }
        output.drain(..output.len().saturating_sub(left));
        left -= output.len();
        if !output.is_empty() {
            parts.push((epoch, output));
        }
    }
    parts.reverse();
    Ok(parts)
}

/// Removes the logs of a deleted VM.
pub fn remove(directory: &Path) -> io::Result<()> {
    refresh_name(directory);
    or_absent(fs::remove_dir_all(directory))
}

fn or_absent<T: Default>(outcome: io::Result<T>) -> io::Result<T> {
    match outcome {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(T::default()),
        outcome => outcome,
    }
}

#[cfg(test)]
mod tests {
    use super::ConsoleKind::{Serial, Virtio};
    use super::*;

    fn log() -> (tempfile::TempDir, PathBuf) {
        let storage = tempfile::tempdir().unwrap();
        let log = directory(storage.path(), VmId::from_uuid(uuid::Uuid::from_u128(1)));
        (storage, log)
    }

    #[test]
    fn only_the_latest_epochs_are_kept_and_they_are_read_in_order() {
        let (_storage, log) = log();
        assert_eq!(read(&log, Serial).unwrap(), []);
        for epoch in 1..=20 {
            append(&log, epoch, Serial, b"a").unwrap();
            append(&log, epoch, Serial, b"b").unwrap();
        }
        append(&log, 20, Virtio, b"c").unwrap();
        let expected: Vec<_> = (5..=20).map(|epoch| (epoch, b"ab".to_vec())).collect();
        assert_eq!(read(&log, Serial).unwrap(), expected);
        assert_eq!(read(&log, Virtio).unwrap(), [(20, b"c".to_vec())]);
        remove(&log).unwrap();
        assert!(!log.exists());
    }

    #[test]
    fn a_guest_that_floods_its_console_does_not_fill_the_storage() {
        let (_storage, log) = log();
        for epoch in 1..=8 {
            for byte in 0..10 {
                append(&log, epoch, Serial, &[byte; 64 << 10]).unwrap();
            }
        }
        let parts = read(&log, Serial).unwrap();
        assert_eq!(parts.iter().map(|(_, output)| output.len()).sum::<usize>(), READ_BYTES_MAX);
        let (epoch, last) = parts.last().unwrap();
        assert_eq!((*epoch, last.len(), last[0], last[last.len() - 1]), (8, 256 << 10, 6, 9));
    }

    #[test]
    fn a_storage_that_is_not_mounted_is_not_created() {
        let (storage, log) = log();
        storage.close().unwrap();
        assert!(append(&log, 1, Serial, b"a").is_err());
    }
}
